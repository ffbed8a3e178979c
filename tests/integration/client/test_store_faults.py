"""Large values while workers, the leader and the store are killed.

The full form is `STORE_TASKS=300 STORE_MAX_BYTES=50000000 STORE_KEEP_S=60`, with `--timeout=0`.
"""

import asyncio
import os
from pathlib import Path

import pytest

from support.object_stores import DirectoryStore, S3Store, objects_in
from support.tasks import large
from timeball.bench.harness.runner import Runner
from timeball.client import InvalidRequest, OutcomeUnknown, Unavailable
from timeball.client.messages import Success
from timeball.cluster.dev.time_limits import in_time

TASKS = int(os.environ.get("STORE_TASKS", "9"))
MIN_BYTES, MAX_BYTES = 100_000, int(os.environ.get("STORE_MAX_BYTES", "3000000"))
KEEP_S = int(os.environ.get("STORE_KEEP_S", "10"))
LIMIT_S = 120 + 10 * KEEP_S
FAULTS = ["worker", "leader", "store"] * max(TASKS // 75, 1)


def size_of(number):
    """Spread the sizes evenly on a logarithmic scale, and over the faults."""
    return round(MIN_BYTES * (MAX_BYTES / MIN_BYTES) ** (number * 7 % TASKS / (TASKS - 1)))


@pytest.mark.slow
@pytest.mark.timeout(int(os.environ.get("STORE_TASKS", "0")) * 20 or 400)
@pytest.mark.parametrize("kind", [DirectoryStore, S3Store])
async def test_large_values_survive_kills_and_are_deleted_after_retention(
    kind, tmp_path, monkeypatch
):
    store = kind(tmp_path, f"{KEEP_S}s")
    monkeypatch.setenv("TIMEBALL_STORE", store.url)
    monkeypatch.setenv("PYTHONPATH", str(Path(large.__file__).parents[2]), os.pathsep)
    async with Runner(tmp_path, lambda _: None) as runner:
        runner.push_async_callback(store.kill)
        cluster, _ = await asyncio.gather(
            runner.cluster(limits={"keep_finished": 1}), store.start()
        )
        client = await runner.client(cluster.urls, timeout_ms=LIMIT_S * 1_000)
        workers = runner.workers(large.work, cluster.urls, 4_000)
        await workers.add()
        await workers.add()
        jobs, few = {}, asyncio.Semaphore(4)

        async def submit(number):
            async with few:
                data = large.document(number, size_of(number))
                once = large.convert.with_options(idempotency_key=str(number))
                while number not in jobs:
                    try:
                        jobs[number] = await once.submit(client, number, data)
                    except (Unavailable, OutcomeUnknown):  # the outage outlasted a short `keep`
                        await asyncio.sleep(0.1)

        async def check(number):
            async with few:
                expected = large.document(number, size_of(number))
                result = await jobs[number].result()
                assert large.digest(result) == large.digest(expected[::-1] + b"%d" % number)
                payload = (await client.job(jobs[number].job_id)).payload
                assert (await client._load_payload(payload))["args"]["number"] == number
                async for checkpoint in client.checkpoints(jobs[number].id):
                    await client.load(checkpoint.value)

        async def inject(fault):
            running = []
            while not running:
                await asyncio.sleep(0.02)
                running = [each async for each in client.workers() if each.running]
            if fault == "worker":
                pid = int(running[0].name.split("-")[-2])
                await workers.replace(
                    next((x for x in workers.started if x.pid == pid), workers.started[0])
                )
            elif fault == "leader":
                await cluster.kill(leader := await cluster.leader())
                await cluster.restart(leader)
            else:
                await store.kill()
                await asyncio.sleep(2)
                await store.start()

        for place, fault in enumerate(FAULTS):
            wave = map(submit, range(place, TASKS, len(FAULTS)))
            await in_time(
                f"a wave with a lost {fault}", asyncio.gather(inject(fault), *wave), LIMIT_S
            )
        await in_time("the results", asyncio.gather(*map(check, jobs)), LIMIT_S + TASKS * 2)

        # An object without a job goes. By then, any other that seemed unused would have gone too.
        data = b"x" * MIN_BYTES
        with pytest.raises(InvalidRequest):
            await client.create(payload=data, priority=99)
        before = {key.partition("/")[0] for key in objects_in(store.url)}
        assert len(before) == 3 * TASKS + 1

        async def until_values(count):
            while True:
                keys = await asyncio.to_thread(objects_in, store.url)
                if len({key[:64] for key in keys}) <= count:
                    return
                await asyncio.sleep(0.5)

        await in_time("the failed submit to be cleaned up", until_values(3 * TASKS), LIMIT_S)
        await in_time("the history", asyncio.gather(*map(check, jobs)), LIMIT_S + TASKS * 2)

        await client.update_queue("large", archive_keep_ms=1_000)
        await client.create(queue="other")  # it displaces the last job from memory
        [other] = (await client.claim(worker="test", queue="other", wait_ms=10_000)).executions
        await client.complete([Success(other.execution_id, other.token)])
        await in_time("an empty store", until_values(0), LIMIT_S)
        assert not [line for node in cluster.names for line in runner.logged_errors(node)]
