"""A worker drains before the signal handlers of its program's event loop can end it."""

import asyncio
import os
import signal

import pytest
import uvloop

from support.api_keys import APP, real_worker


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_host_that_cancels_its_worker_at_sigterm_lets_the_job_finish(shared_cluster, run):
    async def pay(_):
        os.kill(os.getpid(), signal.SIGTERM)
        await other_signal()
        await other_signal()
        events.append("finished")

    async def other_signal():
        os.kill(os.getpid(), signal.SIGHUP)
        await asyncio.wait_for(reloads.get(), 30)

    async def work(client):
        await real_worker(client, queue, pay).run()
        await other_signal()
        events.append("cleaned up")

    async def main():
        def shut_down():
            events.append("host")
            running.cancel()

        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, shut_down)
        loop.add_signal_handler(signal.SIGHUP, reloads.put_nowait, None)
        try:
            async with APP.client(shared_cluster.urls) as client:
                job = await client.create(queue=queue)
                running = asyncio.create_task(work(client))
                await asyncio.wait([running])
                return (await client.execution(job.execution_id, consistency="strong")).state
        finally:
            loop.remove_signal_handler(signal.SIGTERM)
            loop.remove_signal_handler(signal.SIGHUP)

    events, reloads, queue = [], asyncio.Queue(), f"signals-{run.__module__}"
    assert (run(main()), events) == ("succeeded", ["finished", "host", "cleaned up"])
