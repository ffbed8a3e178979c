"""A store that is down, full, shared by users or not the right one."""

import asyncio
import errno
import itertools
import os
import shutil
import sqlite3
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from datetime import timedelta

import pytest

from support.object_stores import objects_in
from timeball.client import (
    App,
    Client,
    InvalidRequest,
    Outbox,
    Retry,
    Unavailable,
    Worker,
    current_execution,
    task,
)
from timeball.client.messages import RateLimit
from timeball.client.outbox.sender import Sender
from timeball.client.store.access import GiveUpPolicy, StoreAttempt, wait_in_loop
from timeball.client.store.backends import Directory
from timeball.client.store.objects import Store
from timeball.client.testing import ImmediateCluster, VirtualCluster
from timeball.client.transport.failover import Backoff
from timeball.cluster.api.endpoints import store as store_endpoints
from timeball.cluster.monitoring.queue_metrics import QueueMetrics

LARGE = "x" * 100_000
ONCE = Retry(max_attempts=1)
SOON = timedelta(seconds=1)
running = {"now": 0, "most": 0}


@task(retry=ONCE)
async def work(text: str, stores: str = "") -> int | str:
    if stores == "checkpoint":
        await current_execution().checkpoint("large", str.__mul__, text, 100_000)
    running["now"] += 1
    running["most"] = max(running.values())
    await asyncio.sleep(0.1)
    running["now"] -= 1
    return text * 100_000 if stores == "result" else len(text)


@task
async def small() -> str:
    return "done"


def failing_workers(cluster):
    services = cluster._node.group.services
    families = QueueMetrics(services.state, services.dispatcher, 0).collect()
    [family] = [each for each in families if each.name == "timeball_store_failing_workers"]
    return {sample.labels["store"]: sample.value for sample in family.samples}


@pytest.mark.parametrize("large", ["argument", "checkpoint", "result"])
async def test_small_jobs_go_on_while_large_ones_wait_for_the_store(store, large):
    running.update(now=0, most=0)
    async with VirtualCluster(tasks=[work, small], temporary_store=False) as cluster:
        client, text = cluster.client(), LARGE if large == "argument" else "x"
        jobs = [await work.with_options(delay=SOON).submit(client, text, large) for _ in range(60)]
        await store.kill()
        await cluster.advance(seconds=30)
        assert await (await small.submit(client)).result(wait=SOON) == "done"

        name = store.url.partition("?")[0]
        [finding] = [each for each in (await client.findings()).findings if name in each.detail]
        assert "Not a directory" in finding.detail
        assert failing_workers(cluster) == {name: 1}
        for job in (jobs[0], jobs[-1]):
            assert name in (await client.execution(job.id)).warnings[0]

        await store.start()
        assert len({await job.result() for job in jobs}) == 1
        assert running["most"] <= 10
        await cluster.advance(seconds=5)
        assert [each for each in (await client.findings()).findings if name in each.detail] == []
        assert failing_workers(cluster) == {}


async def test_postponed_jobs_neither_hold_nor_escape_the_limits_of_their_queue(store):
    starts = []

    @task(retry=ONCE)
    async def note(text: str) -> None:
        starts.append(asyncio.get_running_loop().time())

    async with VirtualCluster(tasks=[note, small], temporary_store=False) as cluster:
        client = cluster.client()
        await client.update_queue(
            "default", max_concurrency=2, rate_limit=RateLimit(executions=5, per=SOON)
        )
        jobs = [await note.with_options(delay=SOON).submit(client, LARGE) for _ in range(40)]
        await store.kill()
        await cluster.advance(seconds=12)
        assert await (await small.submit(client)).result(wait=10 * SOON) == "done"
        await store.start()
        for job in jobs:
            await job.result()
        assert min(later - first for first, later in zip(starts, starts[5:], strict=False)) > 0.9


async def test_a_small_enqueue_shares_no_request_with_a_large_one(store):
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client(gather_creates_ms=5)
        await store.kill()
        submits = [work.submit(client, LARGE if number == 10 else "x") for number in range(20)]
        outcomes = await asyncio.gather(*submits, return_exceptions=True)
        assert [at for at, each in enumerate(outcomes) if isinstance(each, Unavailable)] == [10]


@pytest.mark.usefixtures("with_store")
def test_a_large_outbox_row_holds_up_only_its_own_queue(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError("down")

    with ImmediateCluster([work, small]) as cluster:
        outbox = Outbox(str(tmp_path / "app.db"))
        outbox.create_tables()
        client = cluster.client()
        monkeypatch.setattr("timeball.client.outbox.sender.REQUEST_TIMEOUT_MS", 300)
        with closing(sqlite3.connect(tmp_path / "app.db")) as connection, connection:
            work.using(connection).enqueue(LARGE)
            small.using(connection).enqueue()
            small.with_options(queue="other").using(connection).enqueue()
            monkeypatch.setattr(Directory, "put", refuse)
        with outbox._table() as table:
            Sender(table, client).send()
            assert [row.queue for row in table.pending([], 10**6)] == ["default", "default"]


async def test_a_worker_frees_the_space_of_a_store_that_refuses_every_write(store, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setenv("TIMEBALL_STORE", f"{store.root}?keep=20s")
    async with VirtualCluster(tasks=[work], temporary_store=False) as cluster:
        with pytest.raises(InvalidRequest):
            await cluster.client().create(payload=LARGE, priority=99)
        monkeypatch.setattr(Directory, "put", refuse)
        await cluster.advance(seconds=20)
        [warning] = (await cluster.client().clean_store()).warnings
        assert "only a worker that keeps running" in warning
        await cluster.advance(seconds=60)
        assert objects_in(store.url) == []


async def test_a_worker_with_another_store_stops_before_it_runs_a_job(store, monkeypatch):
    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()

        async def run_with(directory, tasks=(work,)):
            monkeypatch.setenv("TIMEBALL_STORE", str(directory))
            job = await tasks[0].submit(client, "x", "result")
            async with Worker(cluster.client(), tasks=tasks):
                await cluster.advance(seconds=5)
            return await job.result()

        assert await run_with(store.root) == LARGE
        other, copy = store.root.with_name("other"), store.root.with_name("copy")
        with pytest.raises(InvalidRequest, match=f"{other}, but .* the store {store.root}"):
            await run_with(other)
        assert objects_in(str(other)) == []
        [waiting] = [each async for each in client.executions(state="scheduled")]
        assert (await client.execution(waiting.execution_id)).attempts == []

        assert await run_with(shutil.copytree(store.root, copy)) == LARGE
        assert await run_with(other, [App("mail").task(work.function, name="mail")]) == LARGE
        assert len((await client.reset_stores()).uses) == 2
        assert await run_with(other) == LARGE


async def test_jobs_wait_while_the_volume_of_a_running_worker_is_unmounted(store):
    async with VirtualCluster(tasks=[work], temporary_store=False) as cluster:
        client, later = cluster.client(), work.with_options(delay=SOON)
        jobs = [await later.submit(client, LARGE), await later.submit(client, "y", "result")]
        store.root.rename(volume := store.root.with_name("volume"))
        store.root.mkdir()
        await cluster.advance(seconds=20)
        assert "is its volume mounted?" in (await client.findings()).findings[0].detail
        volume.replace(store.root)
        assert [await job.result() for job in jobs] == [len(LARGE), "y" * 100_000]


async def test_a_running_worker_notices_that_its_queue_has_got_another_store(store, monkeypatch):
    async with VirtualCluster(temporary_store=False) as cluster:
        client, old = cluster.client(), Worker(cluster.client(), tasks=[work])
        old.start()
        await cluster.advance(seconds=5)
        await client.reset_stores()
        with monkeypatch.context() as patch:
            patch.setenv("TIMEBALL_STORE", str(store.root.with_name("other")))
            async with Worker(cluster.client(), tasks=[work]):
                await cluster.advance(seconds=1)
        job = await work.with_options(retry=Retry(max_attempts=2)).submit(client, "x", "result")
        await cluster.advance(seconds=20)
        with pytest.raises(InvalidRequest, match="nobody could read its results"):
            await old.stop()
        view = await client.execution(job.id)
        assert (view.state, view.attempts_used, objects_in(store.url)) == ("scheduled", 0, [])


async def test_a_submitter_with_another_store_is_warned(store, monkeypatch, caplog):
    async with VirtualCluster(tasks=[work], temporary_store=False) as cluster:
        await cluster.advance(seconds=1)
        await work.submit(cluster.client(), LARGE)
        assert "no worker of this cluster has used" not in caplog.text
        monkeypatch.setenv("TIMEBALL_STORE", str(store.root.with_name("other")))
        await cluster.client().create(queue="other", payload=LARGE)
        assert "no worker of this cluster has used" in caplog.text


async def test_a_worker_that_stops_during_an_outage_uses_up_no_attempt(store):
    async with VirtualCluster(temporary_store=False) as cluster:
        async with Worker(cluster.client(), tasks=[work]):
            await cluster.advance(seconds=1)
            await store.kill()
            twice = work.with_options(retry=Retry(max_attempts=2))
            job = await twice.submit(cluster.client(), "x", "result")
            await cluster.advance(seconds=3)
        await cluster.advance(seconds=15)
        assert (await cluster.client().execution(job.id)).attempts_used == 0
        await store.start()
        async with Worker(cluster.client(), tasks=[work]):
            assert await job.result() == LARGE


@pytest.mark.parametrize("mode", [0o2770, 0o777, 0o1777])
def test_objects_get_the_permissions_of_a_shared_directory(tmp_path, mode):
    tmp_path.chmod(mode)
    backend, umask = Store(str(tmp_path)).backend, os.umask(0o077)
    try:
        backend.put("new/object", memoryview(b"x"))
        (tmp_path / "earlier").mkdir()
    finally:
        os.umask(umask)
    assert list(backend.keys()) == ["new/object"]
    modes = [stat.S_IMODE((tmp_path / x).stat().st_mode) for x in ("new", "earlier", "new/object")]
    assert modes == [mode & 0o2777, mode & 0o2777, mode & 0o666]


async def test_a_clean_up_goes_on_after_an_object_that_it_may_not_delete(store, monkeypatch):
    async with VirtualCluster(temporary_store=False) as cluster:
        client, delete = cluster.client(), Directory.delete
        await upload_unused(client, 3)
        foreign = objects_in(store.url)[0]

        def delete_own(self, key):
            if key == foreign:
                raise PermissionError(errno.EACCES, "Permission denied")
            delete(self, key)

        monkeypatch.setattr(Directory, "delete", delete_own)
        for _ in range(2):
            await cluster.advance(hours=1)
            result = await client.clean_store()
        assert result.deleted == 2
        assert "Permission denied" in result.warnings[0]


async def upload_unused(client, count):
    for number in range(count):
        with pytest.raises(InvalidRequest):
            await client.create(payload=LARGE + str(number), priority=99)


async def test_a_clean_up_ends_although_some_requests_fail(store, monkeypatch):
    numbers = itertools.count()

    def flaky(method):
        def call(*arguments):
            if not next(numbers) % 7:
                raise OSError("503 Service Unavailable")
            return method(*arguments)

        return call

    async with VirtualCluster(temporary_store=False) as cluster:
        await upload_unused(client := cluster.client(), 10)
        for name in ("put", "keys", "delete"):
            monkeypatch.setattr(Directory, name, flaky(getattr(Directory, name)))
        for _ in range(2):
            await cluster.advance(hours=1)
            result = await client.clean_store()
        assert result.deleted == 10


async def test_a_clean_up_with_a_short_keep_respects_that_of_the_uploader(store, monkeypatch):
    async with VirtualCluster(temporary_store=False) as cluster:
        monkeypatch.setenv("TIMEBALL_STORE", f"{store.root}?keep=35s")
        await upload_unused(client := cluster.client(), 1)
        monkeypatch.setenv("TIMEBALL_STORE", f"{store.root}?keep=10s")
        deleted = []
        for seconds in (36, 12, 24):
            await cluster.advance(seconds=seconds)
            deleted.append((await client.clean_store()).deleted)
        assert deleted == [0, 0, 1]


async def test_a_worker_holds_a_bounded_number_of_checkpoints_for_the_store(store):
    computed = []

    def compute(number: int) -> str:
        computed.append(number)
        return LARGE

    @task(retry=ONCE)
    async def render(number: int) -> None:
        await asyncio.sleep(1)
        await current_execution().checkpoint("large", compute, number)

    async with VirtualCluster(tasks=[render, small], temporary_store=False) as cluster:
        client = cluster.client()
        jobs = [await render.with_options(delay=SOON).submit(client, n) for n in range(90)]
        await store.kill()
        await cluster.advance(seconds=18)
        assert len(computed) <= 60
        assert await (await small.submit(client)).result(wait=SOON) == "done"
        await store.start()
        for job in jobs:
            await job.result()
        assert sorted(computed) == list(range(90))


async def test_a_worker_that_may_not_delete_neither_litters_nor_reports_it(store, monkeypatch):
    def refuse(*_):
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(Directory, "delete", refuse)
    monkeypatch.setattr(Backoff, "draw_ms", lambda *_: 100)
    async with VirtualCluster(tasks=[work], temporary_store=False) as cluster:
        await cluster.advance(seconds=20)
        assert failing_workers(cluster) == {}
        assert len(objects_in(store.url)) == 1


async def test_waiting_for_a_request_that_hangs_takes_no_more_memory_over_time():
    attempt = StoreAttempt(lambda _: None)
    for _ in range(5):
        await wait_in_loop([attempt], 0)
    assert len(attempt.future._done_callbacks) == 1
    attempt.run()
    await wait_in_loop([attempt], 3_600_000)


async def test_a_run_that_loads_values_still_knows_that_it_follows_a_crash(store):
    @task
    async def limited(text: str) -> None:
        run = current_execution()

        async def step() -> None:
            if run.attempt == 1:
                run.lose("its worker has died")

        async with asyncio.timeout(45):
            await run.checkpoint("first", step)

    async with VirtualCluster(tasks=[limited], temporary_store=False) as cluster:
        client = cluster.client()
        job = await limited.submit(client, LARGE)
        await job.result()
        [warning] = (await client.execution(job.id)).warnings
        assert "starts over" in warning


async def test_the_clean_up_goes_on_after_a_search_that_never_responds(store, monkeypatch):
    search, hangs = store_endpoints._Search.run, [True]

    async def run(self):
        await (asyncio.Event().wait() if hangs and hangs.pop() else search(self))

    monkeypatch.setattr(store_endpoints._Search, "run", run)
    monkeypatch.setenv("TIMEBALL_STORE", f"{store.root}?keep=10s")
    async with VirtualCluster(tasks=[work], temporary_store=False) as cluster:
        services = cluster._node.group.services
        object.__setattr__(services, "store_search_lock", nullcontext())  # as with another node
        await upload_unused(cluster.client(), 1)
        await cluster.advance(seconds=90)
        assert (hangs, objects_in(store.url)) == ([], [])


async def test_a_large_value_is_encoded_while_the_default_pool_is_full(tmp_path):
    loop, is_over = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, is_over.wait)
    try:
        async with Client("http://127.0.0.1:1") as client, asyncio.timeout(20):
            access = client._access(Store(str(tmp_path)), GiveUpPolicy())
            assert await access.compute(LARGE.encode) == LARGE.encode()
    finally:
        is_over.set()
        await busy
