"""A program and its directory's node are stopped together, as under `docker pause`."""

import os
import signal
import time

from support.directories import processes_in, until

PROGRAM = """
    import asyncio
    import time
    from datetime import timedelta
    from pathlib import Path

    from timeball import App, Retry, configure

    configure(failover_wait=timedelta(seconds=6))  # which shortens the limits of its waits
    app = App("shop")

    def start(name):
        with open("started", "a") as file:
            print(name, file=file)

    @app.task(retry=Retry(max_attempts=1))
    def in_thread() -> str:
        start("thread")
        while not Path("resumed").exists():
            time.sleep(0.05)
        return "thread"

    @app.task(retry=Retry(max_attempts=1))
    async def in_loop() -> str:
        start("loop")
        while not Path("resumed").exists():
            await asyncio.sleep(0.05)
        return "loop"

    with app.running():
        for job in [in_thread.enqueue(), in_loop.enqueue()]:
            print(job.result())
"""


def test_jobs_and_waits_go_on_after_a_freeze_longer_than_a_lease(product):
    product.write("main.py", PROGRAM)
    program = product.start("main.py")
    until(lambda: len(product.lines("started")) == 2 or program.poll() is not None)
    pids = sorted(processes_in(product.root), key=lambda pid: pid != product.node)
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(12)
    for pid in pids:  # the node goes on first, and hears no heartbeat yet
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.3)
    time.sleep(4)  # a lease in doubt would have ended by now
    product.write("resumed", "")
    assert product.finish(program) == "thread\nloop\n"
    assert sorted(product.lines("started")) == ["loop", "thread"]
