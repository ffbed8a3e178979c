"""The virtual cluster in plain tests: its loop runs only while the test calls."""

import asyncio
import functools
import inspect
import threading
from annotationlib import Format
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from timeball.client import (
    After,
    App,
    Cron,
    ExecutionContext,
    Retry,
    SyncClient,
    Unavailable,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import NotIdle, SyncVirtualCluster, VirtualCluster


@pytest.fixture
def cluster():
    with SyncVirtualCluster(start="2026-03-08T06:00Z") as cluster:
        yield cluster


@pytest.fixture
def client(cluster) -> SyncClient:
    return cluster.client()


@task(queue="mail", retry=Retry(max_attempts=3, initial_ms=60_000, jitter_pct=0))
async def send(to: str) -> str:
    if to == "nobody":
        raise ValueError("there is nobody")
    return f"sent to {to}"


def test_sync_virtual_cluster_creates_a_job_advances_time_and_reads_it(cluster, client) -> None:
    job = send.with_options(schedule=After(delay_ms=3_600_000)).submit(client, "ann")
    with cluster.working(lambda client: Worker(client, tasks=[send])) as worker:
        cluster.advance(minutes=59)
        assert client.execution(job.execution_id).state == "scheduled"
        cluster.advance(timedelta(minutes=1))
        assert client.execution(job.execution_id).state == "succeeded"
    assert worker.counts["completed"] == 1
    assert cluster.now.isoformat() == "2026-03-08T07:00:00+00:00"


def test_sync_virtual_cluster_runs_retries_until_the_job_is_dead(cluster, client) -> None:
    job = send.submit(client, "nobody")
    with cluster.working(lambda client: Worker(client, tasks=[send])):
        assert cluster.run_due() == timedelta()
        assert cluster.run_until_idle() == timedelta(minutes=3)
    assert [letter.execution_id for letter in client.dead()] == [job.execution_id]
    assert client.execution(job.execution_id).attempts_used == 3
    client.replay([job.execution_id])
    with pytest.raises(NotIdle):
        cluster.run_due(within=timedelta(seconds=1))


def test_long_poll_in_a_sync_test_advances_virtual_time(cluster, client) -> None:
    client.create(schedule=Cron("0 * * * *"))
    cluster.advance_to("2026-03-08T06:59:40Z")
    [delivery] = client.claim(worker="w", wait_ms=60_000).executions
    assert cluster.now.isoformat() == "2026-03-08T07:00:00+00:00"
    assert delivery.attempt == 1


def test_a_handler_in_a_thread_uses_the_clusters_client(cluster, client) -> None:
    def more(context: ExecutionContext) -> str:
        if context.payload > 0:
            client.create(queue="more", payload=context.payload - 1)
        return threading.current_thread().name

    client.create(queue="more", payload=3)
    with cluster.working(lambda client: Worker(client, "more", more)):
        cluster.run_until_idle()
    results = [execution.result for execution in client.executions(queue="more")]
    assert len(results) == 4
    assert threading.current_thread().name not in results


class Gap:
    """Holds a task back until the test is between two calls."""

    def __init__(self):
        self.reached, self.opened, self.passed = (threading.Event() for _ in range(3))

    def wait(self):
        self.reached.set()
        assert self.opened.wait(30)

    def open(self, client):
        while not self.reached.wait(0.001):
            client.create(queue="unserved")  # runs the loop for a moment
        self.opened.set()
        self.passed.wait(0.2)  # time for the task to reach the paused loop


def create_in_new_thread(run):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(run.sync_client.create, queue="other").result()


@pytest.mark.parametrize(
    "call",
    [
        lambda run: run.sync.checkpoint("step", int),
        lambda run: run.sync_client.create(queue="other"),
        lambda run: send.enqueue("ann"),
        create_in_new_thread,
    ],
    ids=["checkpoint", "client", "enqueue", "new thread"],
)
def test_a_task_that_calls_between_two_calls_of_the_test_waits_for_the_next(call) -> None:
    gap = Gap()

    @App("gap").task(retry=Retry(max_attempts=1))
    def work() -> str:
        gap.wait()
        call(current_execution())
        gap.passed.set()
        return "done"

    with SyncVirtualCluster(tasks=[work], patience_s=100) as cluster:
        job = work.enqueue()
        gap.open(cluster.client())
        assert not gap.passed.is_set()
        assert job.result() == "done"


def test_an_async_hook_between_two_calls_of_the_test_runs_in_the_workers_loop() -> None:
    app, gap, loops = App("gap"), Gap(), []

    @app.task
    def work() -> None:
        gap.wait()

    async def note_loop(_=None) -> None:
        loops.append(asyncio.get_running_loop())

    async def start() -> None:
        await note_loop()

    app.after_run(note_loop)
    with SyncVirtualCluster(tasks=[work], patience_s=100, on_startup=[start]) as cluster:
        job = work.enqueue()
        gap.open(cluster.client())
        job.result()
    assert loops == [loops[0]] * 2


def test_the_tests_own_thread_does_not_wait_for_its_next_call() -> None:
    gap, kept = Gap(), []

    @App("gap").task
    def work() -> None:
        kept.append(current_execution().sync_client)
        gap.wait()

    with SyncVirtualCluster(tasks=[work], patience_s=100) as cluster:
        work.enqueue()
        gap.open(cluster.client())
        with pytest.raises(RuntimeError, match="its client cannot be used"):
            kept[0].create()


def test_a_thread_that_the_test_joins_gives_up_while_a_task_is_running(monkeypatch) -> None:
    monkeypatch.setattr("timeball.client.testing.loops._MIN_TIMEOUT_S", 0)
    gap, kept = Gap(), []

    @App("gap").task
    def work() -> None:
        kept.append(current_execution())
        gap.wait()

    with SyncVirtualCluster(tasks=[work], patience_s=0.5) as cluster:
        work.enqueue()
        gap.open(cluster.client())
        with pytest.raises(RuntimeError, match="its client cannot be used"):
            create_in_new_thread(kept[0])


def test_a_workers_client_refuses_a_call_that_would_wait_forever() -> None:
    kept = []
    with SyncVirtualCluster() as cluster:
        cluster.client().create(queue="keep")
        with cluster.working(lambda own: Worker(own, "keep", lambda run: kept.append(run))):
            cluster.run_until_idle()
        with pytest.raises(RuntimeError, match="the worker has stopped"):
            kept[0].sync_client.create()
        with pytest.raises(RuntimeError, match="the worker has stopped"):
            create_in_new_thread(kept[0])
    with pytest.raises(RuntimeError, match="the worker has stopped"):
        create_in_new_thread(kept[0])


def test_sync_virtual_cluster_network_can_be_cut(cluster, client) -> None:
    with cluster.unreachable(), pytest.raises(Unavailable, match="the network is disconnected"):
        client.create()
    client.create()


async def test_sync_virtual_cluster_refuses_to_run_inside_an_event_loop() -> None:
    with pytest.raises(RuntimeError, match="cannot be called from a running event loop"):
        SyncVirtualCluster().__enter__()


def test_sync_virtual_cluster_has_every_method_of_the_async_one() -> None:
    def public(kind: type) -> set[str]:
        return {name for name in vars(kind) if not name.startswith("_")}

    assert public(VirtualCluster) - public(SyncVirtualCluster) == {"way", "elsewhere"}
    signature = functools.partial(inspect.signature, annotation_format=Format.STRING)
    for name in ("advance", "advance_to", "run_due", "run_until_idle", "__init__"):
        theirs = signature(getattr(VirtualCluster, name)).parameters
        ours = signature(getattr(SyncVirtualCluster, name)).parameters
        assert ours == theirs, name


def test_sync_virtual_cluster_streams_events(client) -> None:
    job = client.create()
    events = client.events(after="oldest")
    assert next(events).execution_id == job.execution_id
    events.close()
    assert [each.type for each in client.events(after="oldest", follow=False)] == [
        "execution.created"
    ]


def test_advance_by_a_number_asks_for_a_unit(cluster):
    with pytest.raises(TypeError, match=r"timedelta\(seconds=60\)"):
        cluster.advance(60)
