"""`ImmediateCluster` and `RecordingCluster`."""

import asyncio
import contextlib
import os
import random
import sys
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, timedelta

import pytest

from timeball.client import (
    After,
    App,
    At,
    Debounce,
    Every,
    Retry,
    RetryLater,
    TaskFailed,
    Worker,
    Workflow,
    current_execution,
    task,
)
from timeball.client.testing import (
    ImmediateCluster,
    NotIdle,
    RecordingCluster,
    SyncVirtualCluster,
    TimeStood,
    inline_worker,
)

ran = []


@pytest.fixture(autouse=True)
def _forget_runs():
    ran.clear()


@task(queue="mail", priority=7)
def remind(to: str, day: date = date(2030, 1, 1)) -> date:
    ran.append((to, threading.get_ident()))
    return day + timedelta(days=1)


@task
async def triple(number: int) -> int:
    await asyncio.sleep(0)
    ran.append((current_execution().attempt, threading.get_ident()))
    return 3 * number


@task(retry=Retry(max_attempts=3, initial_ms=60_000, jitter_pct=0))
def flaky(failures: int) -> int:
    if (attempt := current_execution().attempt) <= failures:
        raise ConnectionError(f"attempt {attempt}")
    return attempt


@task(run_in="process")
def process_id() -> int:
    return os.getpid()


def recipients():
    return [to for to, _ in ran]


def test_tasks_run_in_the_callers_thread_with_real_encoding(timeball_immediate):
    first, second = remind.enqueue("ann", date(2030, 5, 1)), triple.enqueue(2)
    assert ran == [("ann", threading.get_ident()), (1, threading.get_ident())]
    assert (first.result(), second.result()) == (date(2030, 5, 2), 6)
    with pytest.raises(RuntimeError, match="outside a handler"):
        current_execution()


async def test_both_kinds_of_enqueue_work_in_an_async_test(timeball_immediate):
    await remind.aenqueue("ann")
    job = await triple.aenqueue(2)
    remind.enqueue("bob")
    assert ran == [(each, threading.get_ident()) for each in ("ann", 1, "bob")]
    assert (await job.result(), triple.enqueue(3).result()) == (6, 9)


def test_each_thread_runs_the_job_that_it_enqueued(timeball_immediate):
    def enqueue(number):
        remind.enqueue(str(number))
        return (str(number), threading.get_ident()) in ran

    with ThreadPoolExecutor(4) as threads:
        assert all(threads.map(enqueue, range(12)))


def test_the_tasks_own_exception_is_raised_and_its_retry_waits(timeball_immediate):
    with pytest.raises(ConnectionError, match="attempt 1"):
        flaky.enqueue(1)
    began = timeball_immediate.now
    timeball_immediate.run_until_idle()
    assert timeball_immediate.now - began == timedelta(minutes=1)


def test_with_retry_only_the_last_error_is_raised():
    with ImmediateCluster(retry=True) as cluster:
        assert flaky.enqueue(2).result(wait_ms=0) == 3
        with pytest.raises(ConnectionError, match="attempt 3"):
            flaky.enqueue(3)
        assert len(cluster.errors) == 5


def test_errors_can_be_collected_instead():
    with ImmediateCluster(raise_errors=False) as cluster:
        with pytest.raises(TaskFailed, match="attempts_exhausted"):
            flaky.enqueue(3).result()
        assert [str(each) for each in cluster.errors] == ["attempt 1", "attempt 2", "attempt 3"]


def test_a_failure_that_the_application_swallows_fails_the_test():
    view = {"__name__": "shop.views", "flaky": flaky}
    exec("def post():\n  try: flaky.enqueue(1)\n  except Exception: return 500", view)
    with pytest.raises(AssertionError, match="caught the exception"), ImmediateCluster():
        view["post"]()


def test_retry_later_is_not_an_error(timeball_immediate):
    @task
    def poll() -> int:
        if current_execution().attempt == 1:
            raise RetryLater(after_ms=5_000)
        return 2

    assert poll.enqueue().result() == 2


@pytest.mark.usefixtures("real_start")
def test_delayed_jobs_wait_for_the_clock(timeball_immediate):
    remind.with_options(schedule=At(datetime.now(UTC))).enqueue("now")
    remind.with_options(schedule=After(timedelta(hours=1))).enqueue("later")
    last = remind.with_options(schedule=After(timedelta(minutes=61))).enqueue("last")
    timeball_immediate.advance(minutes=59)
    assert recipients() == ["now"]
    timeball_immediate.advance(minutes=1)
    assert recipients() == ["now", "later"]
    with pytest.raises(TimeoutError):
        last.result(wait_ms=1_000)
    assert last.result() == date(2030, 1, 2)


def test_a_recurring_job_runs_as_the_clock_advances(timeball_immediate):
    timeball_immediate.client().create(
        queue="mail", payload=remind.envelope("ann"), schedule=Every(timedelta(hours=1))
    )
    ran.clear()
    timeball_immediate.advance(hours=3)
    assert recipients() == ["ann"] * 3


def test_nested_jobs_run_after_their_task_unless_it_waits_for_them(timeball_immediate):
    @task
    def parent() -> None:
        assert triple.enqueue(1).result() == 3
        remind.enqueue("nested")
        current_execution().follow_up(remind.step("follow-up"))
        ran.append(("parent", 0))

    parent.enqueue()
    assert recipients() == [1, "parent", "nested", "follow-up"]


def test_a_batch_runs_in_order(timeball_immediate):
    names = [str(number) for number in range(60)]
    remind.submit_many(timeball_immediate.client(), [(name,) for name in names])
    assert recipients() == names


def test_a_workflow_runs_to_its_end(timeball_immediate):
    last = triple.step(triple.step(1).output)
    run = Workflow(last).submit(timeball_immediate.client())
    assert len(ran) == 2
    assert run.result() == 9


def test_an_idempotency_key_runs_once(timeball_immediate):
    once = remind.with_options(idempotency_key="k", requires=["gpu"])
    assert [once.enqueue("ann").status for _ in range(2)] == ["created", "duplicate"]
    assert recipients() == ["ann"]


def test_debounced_enqueues_run_once_with_the_last_arguments(timeball_immediate):
    for to in ("ann", "bob"):
        remind.with_options(debounce=Debounce("k", delay_ms=1)).enqueue(to)
    assert [each.args["to"] for each in timeball_immediate.enqueued()] == ["bob"]
    timeball_immediate.run_until_idle()
    assert recipients() == ["bob"]


def test_a_task_that_enqueues_itself_is_stopped(timeball_immediate, monkeypatch):
    @task
    def again() -> None:
        again.enqueue()

    monkeypatch.setattr(inline_worker, "MAX_RUNS", 5)
    with pytest.raises(NotIdle, match="enqueue itself"):
        again.enqueue()


def test_jobs_are_found_by_name_and_others_are_left_alone(timeball_immediate):
    client = timeball_immediate.client()
    foreign = client.create(queue="mail", payload="for another service")
    client.create(queue="mail", payload={"task": "remind", "args": {"to": "ann"}})
    assert recipients() == ["ann"]
    assert client.execution(foreign.execution_id).attempts_used == 0
    with pytest.raises(TimeStood, match="cannot run"):
        remind.result(client, foreign.execution_id)
    with pytest.raises(NotIdle, match="due but unclaimed"):
        timeball_immediate.run_until_idle(within=timedelta(seconds=1))


def test_app_middleware_wraps_a_plain_task_that_stays_in_this_thread(timeball_immediate):
    async def add_one(context, call_next):
        await asyncio.sleep(0)
        return await call_next(context) + 1

    @App("inline", middleware=[add_one]).task
    def thread() -> int:
        return threading.get_ident()

    assert thread.enqueue().result() == threading.get_ident() + 1


def test_hooks_run_and_headers_pass_on(timeball_immediate):
    app, calls = App("hooked"), []

    @app.before_enqueue
    def add_tenant(job):
        job.headers["tenant"] = "acme"

    @app.on_failure
    async def note_failure(run):
        calls.append(run.error)

    @app.task(retry_on=(ConnectionError,))
    def parent() -> None:
        remind.enqueue(current_execution().headers["tenant"])
        raise KeyError("final")

    with pytest.raises(KeyError) as raised:
        parent.enqueue()
    assert calls == [raised.value]
    assert timeball_immediate.assert_enqueued(remind, "acme").headers == {"tenant": "acme"}


def test_a_task_for_a_process_runs_inline(timeball_immediate):
    assert process_id.enqueue().result() == os.getpid()


def test_recorded_jobs_run_only_on_request(timeball_recording):
    job = remind.enqueue("ann", date(2030, 5, 1))
    remind.with_options(schedule=After(delay_ms=60_000), tags=["late"]).enqueue("bob")
    found = timeball_recording.assert_enqueued(remind, "bob")
    assert found.args == {"to": "bob", "day": date(2030, 1, 1)}
    assert (found.job.priority, found.job.tags) == (7, ("late",))
    assert (found.delay, found.headers) == (timedelta(minutes=1), {})
    timeball_recording.assert_enqueued("remind", day=date(2030, 5, 1))
    timeball_recording.assert_not_enqueued(triple)
    with pytest.raises(AssertionError, match="only been recorded"):
        job.result()
    assert ran == []
    timeball_recording.run_due()
    assert (recipients(), job.result()) == (["ann"], date(2030, 5, 2))
    timeball_recording.clear()
    timeball_recording.assert_not_enqueued()
    timeball_recording.run_until_idle()
    assert recipients() == ["ann", "bob"]


def test_a_failed_assertion_says_what_differs(timeball_recording):
    triple.enqueue(1)
    remind.enqueue("ann")
    with pytest.raises(AssertionError) as failure:
        timeball_recording.assert_enqueued(remind, to="bob")
    assert str(failure.value).splitlines() == [
        "expected one job remind(to='bob'), found 0. Enqueued:",
        "  remind(to='ann', day=datetime.date(2030, 1, 1)) in queue 'mail'",
        "    to is 'ann', not 'bob'",
        "  triple(number=1) in queue 'default'",
    ]
    with pytest.raises(AssertionError, match="expected no job triple"):
        timeball_recording.assert_not_enqueued(triple)
    with pytest.raises(TypeError, match="too"):
        timeball_recording.assert_not_enqueued(remind, too="ann")


def test_name_without_its_module_cannot_pass_for_a_task_that_was_not_enqueued():
    with RecordingCluster(tasks=[triple]) as cluster:
        task(name="shop.wrap_gift")(lambda: None).enqueue()
        cluster.assert_not_enqueued("gift")
        for check in (cluster.assert_not_enqueued, cluster.enqueued):
            with pytest.raises(AssertionError, match=r"named 'wrap_gift'.*'shop\.wrap_gift'"):
                check("wrap_gift")
        task(name="shop.triple")(lambda: None).enqueue()
        cluster.assert_not_enqueued("triple")  # another task has this name


@pytest.mark.parametrize("kind", ["plain", "async", "batch"])
def test_exit_fails_the_attempt_as_on_a_worker(kind):
    app = App("shop", retry=Retry(max_attempts=2))

    def leave(numbers: list[int]) -> None:
        sys.exit(0)

    async def leave_async(numbers: list[int]) -> None:
        sys.exit(0)

    define = app.batch(size=2) if kind == "batch" else app.task
    leaving = define(leave_async if kind == "async" else leave)
    with RecordingCluster(raise_errors=False) as cluster:
        jobs = leaving.enqueue_many([(1 if kind == "batch" else [1],)] * 2)
        cluster.run_until_idle()
        assert [job.state() for job in jobs] == ["dead", "dead"]
        assert [type(error) for error in cluster.errors] == [SystemExit] * 4


def test_the_clusters_work_with_unittest():
    class Plain(unittest.TestCase):
        def test(self):
            self.enterContext(ImmediateCluster())
            with self.assertRaises(ConnectionError):  # noqa: PT027
                flaky.enqueue(1)

    class Async(unittest.IsolatedAsyncioTestCase):
        def setUp(self):
            self.cluster = self.enterContext(RecordingCluster())

        async def test(self):
            job = await triple.aenqueue(2)
            await self.cluster.arun_due()
            assert await job.result() == 6

    result = unittest.TestSuite([Plain("test"), Async("test")]).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (2, [], [])


def test_within_is_no_number(timeball_immediate):
    with pytest.raises(TypeError, match="within: expected a timedelta, got 60"):
        timeball_immediate.run_until_idle(within=60)


def order_of_runs(kind, keys, limits):
    """Enqueue a job for each key while none can start, and return the order of their runs."""
    app, order = App("shop"), []
    api = app.limit("api", max_concurrency=5)

    @app.task(limits=[api] if limits else [])
    async def note(number: int) -> None:
        order.append(number)

    with kind() as cluster, contextlib.ExitStack() as stack:
        cluster.client().pause_queue(note.queue)
        for number, key in enumerate(keys):
            note.with_options(partition_key=key).enqueue(number)
        if kind is SyncVirtualCluster:
            stack.enter_context(cluster.working(lambda c: Worker(c, tasks=[note], concurrency=1)))
        cluster.client().resume_queue(note.queue)
        cluster.run_due()
    return order


@pytest.mark.parametrize("limits", [False, True])
@pytest.mark.parametrize("kind", [RecordingCluster, ImmediateCluster])
def test_keys_take_turns_as_they_do_for_a_worker(kind, limits):
    assert order_of_runs(kind, "aaabbc", limits) == [0, 3, 5, 1, 4, 2]
    keys = random.Random(0).choices(["", "a", "a", "a", "b", "c", "d"], k=40)
    assert order_of_runs(kind, keys, limits) == order_of_runs(SyncVirtualCluster, keys, limits)


@pytest.mark.parametrize("kind", [RecordingCluster, ImmediateCluster])
def test_jobs_without_a_key_run_in_the_order_of_their_enqueues(kind):
    assert order_of_runs(kind, 40 * [""], limits=False) == list(range(40))


def test_a_cluster_leaves_the_limit_of_open_files_alone():
    resource = pytest.importorskip("resource")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft - 1, hard))
    try:
        with RecordingCluster():
            assert resource.getrlimit(resource.RLIMIT_NOFILE) == (soft - 1, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
