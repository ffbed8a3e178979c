"""The hooks around a run agree with what the cluster does with the execution."""

import asyncio
import contextvars
import os
import threading
from unittest.mock import Mock

import pytest

from support.tasks import hooks_elsewhere
from timeball.client import App, NonRetryable, Retry, RetryLater, Worker, current_execution, task
from timeball.client.messages import NewJob
from timeball.client.testing import ImmediateCluster, VirtualCluster

TWICE = Retry(max_attempts=2, backoff="list", delays_ms=(10,), non_retryable_errors=(LookupError,))
KINDS = ("before_run", "on_retry", "on_failure", "after_run")
tenant = contextvars.ContextVar("tenant", default="")


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        yield cluster


def record(owner, kinds=KINDS):
    """Register hooks that append their kind and the error's type to the returned list."""
    calls = []
    for kind in kinds:

        def hook(run, kind=kind):
            calls.append(kind if run.error is None else f"{kind} {type(run.error).__name__}")

        getattr(owner, kind)(hook)
    return calls


def make(function, is_async, **options):
    async def awaited(n: int = 0):
        return function()

    def plain(n: int = 0):
        return function()

    return task(retry=TWICE, **options)(awaited if is_async else plain)


def raising(error):
    def function():
        raise error

    return function


async def run_once(cluster, one, payload=None, **worker_options):
    client = cluster.client()
    async with Worker(client, tasks=[one], **worker_options):
        job = await client.create(payload=payload or one.envelope(), **one.options)
        return await client.wait(job.execution_id)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("function", "error", "attempts"),
    [
        (raising(ValueError()), "ValueError", 2),
        (raising(RetryLater(after_ms=5)), "RetryLater", 2),
        (raising(SystemExit()), "SystemExit", 2),
        (raising(NonRetryable()), "NonRetryable", 1),
        (raising(KeyError()), "KeyError", 1),
        (lambda: object(), "ResultNotStored", 1),
        (lambda: "x" * 1_100_000, "ResultNotStored", 1),
    ],
)
async def test_on_failure_runs_once_and_only_for_the_last_attempt(
    cluster, is_async, function, error, attempts
):
    calls = record(one := make(function, is_async))
    view = await run_once(cluster, one)
    assert (view.state, len(view.attempts)) == ("dead", attempts)
    retried = ["before_run", f"on_retry {error}", f"after_run {error}"] * (attempts - 1)
    assert calls == [*retried, "before_run", f"on_failure {error}", f"after_run {error}"]


async def test_an_error_outside_retry_on_is_final(cluster):
    errors = [ValueError(), ConnectionError()]
    one = make(lambda: raising(errors.pop())(), True, retry_on=(ConnectionError,))
    calls = record(one, ["on_retry", "on_failure"])
    await run_once(cluster, one.with_options(retry=Retry(max_attempts=5)))
    assert calls == ["on_retry ConnectionError", "on_failure ValueError"]


@pytest.mark.parametrize("is_async", [False, True])
def test_hooks_and_headers_work_in_immediate_mode(is_async):
    child = make(raising(NonRetryable()), is_async, name="child")
    parent = make(lambda: current_execution().follow_up(child.step()), is_async, name="parent")
    seen = []

    @child.before_enqueue
    async def stamp(job):
        job.headers["stamp"] = "1"

    child.on_failure(lambda run: seen.append(dict(run.headers)))
    with ImmediateCluster(), pytest.raises(NonRetryable):
        parent.with_options(headers={"tenant": "acme"}).enqueue()
    assert seen == [{"tenant": "acme", "stamp": "1"}]


async def test_hooks_see_arguments_that_cannot_be_decoded(cluster):
    one, seen = make(int, False), []
    one.on_failure(lambda run: seen.append((type(run.error).__name__, dict(run.arguments))))
    view = await run_once(cluster, one, {"task": one.name, "args": {"n": "seven"}})
    assert (view.state, seen) == ("dead", [("InvalidArguments", {"n": "seven"})])


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("hook_is_async", [False, True])
async def test_the_task_sees_what_before_run_sets(cluster, is_async, hook_is_async):
    one = make(tenant.get, is_async).with_options(headers={"tenant": "acme"})
    results = []

    def enter(run):
        tenant.set(run.headers["tenant"])

    async def enter_async(run):
        enter(run)

    one.before_run(enter_async if hook_is_async else enter)
    one.after_run(lambda run: results.append((run.result, tenant.get())))
    assert (await run_once(cluster, one)).result == "acme"
    assert results == [("acme", "acme")]


@pytest.mark.parametrize("is_async", [False, True])
async def test_plain_hooks_run_outside_the_event_loop_and_can_reset_variables(cluster, is_async):
    one, threads, tokens = make(threading.get_ident, is_async), [], []
    one.before_run(lambda _: tokens.append(tenant.set("acme")))
    one.after_run(lambda _: threads.append(tenant.reset(tokens[0]) or threading.get_ident()))
    view = await run_once(cluster, one)
    assert threads[0] != threading.get_ident()
    assert view.result == (threading.get_ident() if is_async else threads[0])


async def test_an_apps_hooks_surround_a_tasks_whenever_they_are_registered(cluster):
    app, calls = App("shop"), []
    one = app.task(name="one")(lambda: calls.append("task")).with_options(priority=1)
    for name, owner in (("own", one), ("app", app)):
        owner.before_run(lambda _, name=name: calls.append(name))
        owner.after_run(lambda _, name=name: calls.append(name))
    await run_once(cluster, one)
    assert calls == ["app", "own", "task", "own", "app"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_error_in_before_run_fails_the_attempt(cluster, is_async):
    calls = record(one := make(pytest.fail, is_async), KINDS[1:])
    one.before_run(lambda run: run.headers["tenant"])
    assert (await run_once(cluster, one)).attempts[0].error_type == "KeyError"
    assert calls == ["on_failure KeyError", "after_run KeyError"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_error_in_a_later_hook_is_logged_and_changes_nothing(cluster, is_async, caplog):
    calls = record(one := make(lambda: 7, is_async), ["after_run"])
    one.after_run(lambda _: 1 / 0)
    assert ((await run_once(cluster, one)).result, calls) == (7, ["after_run"])
    [logged] = [each for each in caplog.records if each.levelname == "ERROR"]
    assert "the after_run hook" in logged.getMessage()
    assert logged.exc_info[0] is ZeroDivisionError


@pytest.mark.parametrize("hook", [lambda: None, lambda run: (yield), "name", task(lambda run: 1)])
def test_a_function_that_cannot_be_a_hook_is_refused(hook):
    with pytest.raises(TypeError, match=r"one argument|generator|plain or async function"):
        App("shop").on_failure(hook)


async def test_a_timeout_is_a_failure(cluster):
    @task(retry=TWICE, timeout_ms=1_000)
    async def slow():
        await asyncio.sleep(3_600)

    calls = record(slow, KINDS[1:])
    await run_once(cluster, slow)
    expected = ["on_retry", "after_run", "on_failure", "after_run"]
    assert calls == [f"{kind} AttemptTimedOut" for kind in expected]


@pytest.mark.parametrize("how", ["cancel", "shutdown"])
async def test_a_cancel_or_a_release_is_no_failure(cluster, how):
    client, started = cluster.client(), asyncio.Event()

    @task(retry=Retry(max_attempts=1 if how == "cancel" else 2))
    async def slow():
        started.set()
        try:
            await asyncio.sleep(3_600)
        finally:
            if how == "cancel":
                raise ValueError

    calls = record(slow, KINDS[1:])
    async with Worker(client, tasks=[slow]):
        job = await slow.submit(client)
        await started.wait()
        if how == "cancel":
            await client.cancel(job.job_id)
            assert (await client.wait(job.execution_id)).state == "cancelled"
    assert [call.split()[0] for call in calls] == ["after_run"]


async def test_a_stuck_handler_gets_on_failure_once_while_it_still_runs(cluster):
    client, may_end = cluster.client(), asyncio.Event()

    @task(retry=Retry(max_attempts=1), timeout_ms=1_000)
    async def stuck():
        try:
            await asyncio.sleep(3_600)
        finally:
            await may_end.wait()

    calls = record(stuck, KINDS[1:])
    async with Worker(client, tasks=[stuck]):
        job = await stuck.submit(client)
        await cluster.advance(seconds=30)
        early = list(calls)
        may_end.set()
        await client.wait(job.execution_id)
    assert early == ["on_failure AttemptTimedOut"]
    assert calls == [*early, "after_run AttemptTimedOut"]


async def test_follow_ups_that_the_cluster_refuses_for_good_are_a_final_failure(cluster):
    invalid = NewJob(schedule=None, idempotency_key="k")
    await cluster.client().create(queue="other", idempotency_key="k")
    one = make(lambda: current_execution().follow_up(invalid), True)
    calls = record(one, ["on_retry", "on_failure"])
    view = await run_once(cluster, one)
    assert (view.state, len(view.attempts), calls) == ("dead", 1, ["on_failure CompletionRefused"])


async def test_each_run_that_middleware_repeats_gets_after_run(cluster, caplog):
    async def again(context, call_next):
        try:
            return await call_next(context)
        except NonRetryable:
            return await call_next(context)

    functions = [int, raising(NonRetryable())]
    calls = record(one := make(lambda: functions.pop()(), True))
    assert (await run_once(cluster, one, middleware=[again])).state == "succeeded"
    first = ["before_run", "on_failure NonRetryable", "after_run NonRetryable"]
    assert calls == [*first, "before_run", "after_run"]
    assert "succeeds although the on_failure hooks" in caplog.text


async def test_a_hook_of_a_follow_up_from_a_plain_tasks_own_loop_fails_only_the_attempt(cluster):
    child, threads = make(int, False, name="child"), set()
    child.before_enqueue(lambda _: threads.add(threading.current_thread()))
    hook = child.before_enqueue(Mock(side_effect=NonRetryable("no tenant")))

    async def add():
        threads.add(threading.current_thread())
        current_execution().follow_up(child.step())

    view = await run_once(cluster, make(lambda: asyncio.run(add()), False))
    assert (view.state, view.attempts[-1].message, hook.call_count) == ("dead", "no tenant", 1)
    assert len(threads) == 1


async def test_an_error_in_middleware_reaches_the_hooks(cluster):
    async def refuse(context, call_next):
        raise ValueError

    calls = record(one := make(int, False))
    await run_once(cluster, one, middleware=[refuse])
    assert calls == ["on_retry ValueError", "on_failure ValueError"]


@pytest.mark.slow
@pytest.mark.parametrize(("action", "error"), [("decline", "Declined"), ("crash", "ProcessDied")])
async def test_hooks_run_in_the_tasks_process_unless_it_has_died(cluster, tmp_path, action, error):
    file = tmp_path / "calls"
    one = hooks_elsewhere.recorded.with_options(
        headers={"file": str(file)}, retry=Retry(max_attempts=1)
    )
    await run_once(cluster, one, one.envelope(action))
    calls = [line.split() for line in file.read_text().splitlines()]
    in_worker = action == "crash"
    assert [(kind, name, int(pid) == os.getpid()) for kind, name, pid in calls] == [
        ("before_run", "NoneType", False),
        ("on_failure", error, in_worker),
        ("after_run", error, in_worker),
    ]


@pytest.mark.slow
async def test_after_run_follows_a_process_that_is_killed_for_a_cancel(tmp_path):
    (file := tmp_path / "calls").touch()
    one = hooks_elsewhere.recorded.with_options(headers={"file": str(file)})

    async def until_lines(count):
        while file.read_text().count("\n") < count:
            await asyncio.to_thread(threading.Event().wait, 0.01)
            await asyncio.sleep(0.1)

    async with VirtualCluster(patience_s=0.02) as cluster, Worker(cluster.client(), tasks=[one]):
        job = await one.submit(cluster.client(), "hang")
        await until_lines(1)
        await cluster.client().cancel(job.job_id)
        await until_lines(2)
    calls = [line.split()[:2] for line in file.read_text().splitlines()]
    assert calls == [["before_run", "NoneType"], ["after_run", "ExecutionCancelled"]]


@pytest.mark.parametrize("how", ["async", "batch", "cleanup", "suspended", "no steps", "returns"])
async def test_a_deadline_that_stops_a_task_is_one_failure(cluster, how):
    async def single(n: int) -> None:
        run = current_execution()
        if how in ("cleanup", "suspended"):
            await run.checkpoint("paid", int)
        try:
            await (run.receive("never") if how == "suspended" else asyncio.sleep(3_600))
        except asyncio.CancelledError:
            if not (how == "returns" and run.cancelled):
                raise

    async def many(items: list[int]) -> None:
        await asyncio.sleep(3_600)

    cleans = {"cleanup_timeout_ms": 60_000} if how in ("cleanup", "suspended", "no steps") else {}
    if how == "batch":
        slow = App("late").batch(size=1, deadline_ms=20_000)(many)
    else:
        slow = task(deadline_ms=20_000, **cleans)(single)
    calls, client = record(slow, ("on_retry", "on_failure")), cluster.client()
    async with Worker(client, tasks=[slow]):
        job = await slow.submit(client, 1)
        await cluster.advance(minutes=2)
    view = await client.execution(job.execution_id)
    assert view.state == ("succeeded" if how == "returns" else "cancelled")
    assert calls == ([] if how == "returns" else ["on_failure ExecutionCancelled"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run_in", "action"), [("thread", "stop"), ("process", "stop"), ("process", "hang")]
)
@pytest.mark.parametrize("options", [{}, {"cleanup_timeout_ms": 3_600_000}], ids=["", "cleanup"])
async def test_a_deadline_is_a_failure_in_a_thread_or_a_process(tmp_path, run_in, action, options):
    (file := tmp_path / "calls").touch()
    one = hooks_elsewhere.recorded if run_in == "process" else hooks_elsewhere.recorded_in_thread
    one = one.with_options(headers={"file": str(file)}, deadline_ms=60_000, **options)

    async def pass_time(virtual_s):
        threading.Event().wait(0.01)
        await asyncio.sleep(virtual_s)

    async def until(kind):
        while kind not in file.read_text():
            await pass_time(0.005 if kind == "before_run" or action == "stop" else 0.5)

    async with VirtualCluster(patience_s=0.02) as cluster, Worker(cluster.client(), tasks=[one]):
        job = await one.submit(cluster.client(), action)
        await until("before_run")
        view = await cluster.client().execution(job.execution_id)
        while not view.cancel_requested:
            await asyncio.sleep(0.1)
            view = await cluster.client().execution(job.execution_id)
        await until("after_run")
        # A stopping worker would skip the process's grace period in virtual time. If it killed the
        # process before that has reported its hooks, it would call them again.
        while await job.state() != "cancelled":
            await pass_time(0.005)
    calls = [line.split()[:2] for line in file.read_text().splitlines()]
    assert calls[1:] == [["on_failure", "ExecutionCancelled"], ["after_run", "ExecutionCancelled"]]


@pytest.mark.slow
async def test_a_killed_process_with_a_checkpoint_leaves_on_failure_to_its_cleanup(tmp_path):
    (file := tmp_path / "calls").touch()
    one = hooks_elsewhere.recorded.with_options(
        headers={"file": str(file)}, deadline_ms=60_000, cleanup_timeout_ms=3_600_000
    )
    async with VirtualCluster(patience_s=0.02) as cluster, Worker(cluster.client(), tasks=[one]):
        job = await one.submit(cluster.client(), "hang after a step")
        while "stored" not in file.read_text():
            threading.Event().wait(0.01)
            await asyncio.sleep(0.005)
        while await job.state() != "cancelled":  # noqa: ASYNC110
            await asyncio.sleep(0.5)
    assert file.read_text().count("on_failure") == 1


def test_hook_reads_the_id_and_the_attempts_as_a_task_does():
    seen = []

    def note(run):
        seen.append((run.execution_id, run.attempt, run.max_attempts))

    one = make(lambda: note(current_execution()) or 1 / 0, is_async=False)
    one.after_run(note)
    with ImmediateCluster(retry=True, raise_errors=False):
        job = one.enqueue()
    assert seen == [(job.id, 1, 2)] * 2 + [(job.id, 2, 2)] * 2
