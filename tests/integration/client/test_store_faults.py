"""Large values while workers, the leader and the store are killed.

The full form is `STORE_TASKS=300 STORE_MAX_BYTES=50000000 STORE_KEEP_S=20`. It needs 8 GB of disk,
and also uses a directory, whose outages CI has in virtual time.
"""

import asyncio
import hashlib
import os
from pathlib import Path

import msgspec
import pytest

from support.api_keys import ADMIN, TESTER, WORKER
from support.object_stores import DirectoryStore, S3Store, objects_in
from support.real_clusters import RealCluster
from support.tasks import large
from timeball.bench.harness.runner import Runner
from timeball.client import InvalidRequest, OutcomeUnknown, Unavailable
from timeball.client.messages import Success
from timeball.client.store.copies import UNUSED
from timeball.cluster.dev.timeouts import in_time

TASKS = int(os.environ.get("STORE_TASKS", "6"))
IS_FULL = "STORE_TASKS" in os.environ
MIN_BYTES, MAX_BYTES = 100_000, int(os.environ.get("STORE_MAX_BYTES", "3000000"))
KEEP_S = int(os.environ.get("STORE_KEEP_S", "10"))
ORPHAN = b"x" * MIN_BYTES
LIMIT_S = 120 + 10 * KEEP_S
FAULTS = ["worker", "leader", "store"] * max(TASKS // 75, 1)


def size_of(number):
    """Spread the sizes evenly on a logarithmic scale, and over the faults."""
    return round(MIN_BYTES * (MAX_BYTES / MIN_BYTES) ** (number * 7 % TASKS / (TASKS - 1)))


async def objects_when(store, condition):
    """Wait until the keys in the store meet a condition."""
    while not condition(await asyncio.to_thread(objects_in, store.url)):  # noqa: ASYNC110
        await asyncio.sleep(0.5)


@pytest.mark.slow
@pytest.mark.timeout(400 + 2 * TASKS)
@pytest.mark.parametrize("kind", [DirectoryStore, S3Store] if IS_FULL else [S3Store])
async def test_large_values_survive_kills_and_are_deleted_after_retention(
    kind, tmp_path, monkeypatch
):
    store = kind(tmp_path, f"{KEEP_S}s")
    monkeypatch.setenv("TIMEBALL_STORE", store.url)
    monkeypatch.setenv("PYTHONPATH", str(Path(large.__file__).parents[2]), os.pathsep)
    async with Runner(tmp_path, lambda _: None) as runner:
        runner.push_async_callback(store.remove)
        cluster = RealCluster.in_directory(tmp_path, limits={"keep_finished": 1})
        await asyncio.gather(runner.enter_async_context(cluster), store.start())
        WORKER.export(monkeypatch, cluster.urls)
        client = await runner.client(cluster.urls, timeout_ms=LIMIT_S * 1_000, **TESTER.options)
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
                    except Unavailable, OutcomeUnknown:  # the outage outlasted a short `keep`
                        await asyncio.sleep(0.1)

        async def check(number):
            async with few:
                expected = large.document(number, size_of(number))
                is_right = await jobs[number].result() == expected[::-1] + b"%d" % number
                assert is_right, number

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
        for job in jobs.values():
            while (state := (await client.execution(job.id)).state) != "succeeded":
                assert state != "dead"
                await asyncio.sleep(0.1)

        # This is the last upload, so a sweep that finds it unused has judged all the others.
        with pytest.raises(InvalidRequest):
            await client.create(payload=ORPHAN, priority=99)
        await in_time("the results", asyncio.gather(*map(check, jobs)), LIMIT_S + TASKS)
        orphan = hashlib.sha256(msgspec.msgpack.encode(ORPHAN)).hexdigest()

        def is_judged(keys):
            own = [key for key in keys if key.startswith(orphan)]
            return not own or any(UNUSED in key for key in own)

        await in_time("a sweep by a worker", objects_when(store, is_judged), LIMIT_S)
        # Each argument, checkpoint and result is still there, and is known to be in use.
        assert (await client.clean_store()).kept == 3 * TASKS

        admin = await runner.client(cluster.urls, **ADMIN.options)
        await admin.update_queue("large", archive_keep_ms=1_000)
        await client.create(queue="other")  # it displaces the last job from memory
        [other] = (await client.claim(worker="test", queue="other", wait_ms=10_000)).executions
        await client.complete([Success(other.execution_id, other.token)])
        await in_time("an empty store", objects_when(store, lambda keys: not keys), LIMIT_S)
        assert not [line for node in cluster.names for line in runner.logged_errors(node)]
