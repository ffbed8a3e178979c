"""`ImmediateCluster` and `RecordingCluster`: test clusters that run tasks in the test's thread."""

import asyncio
import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, ExitStack, closing
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Self

from timeball.client.api.client import Client
from timeball.client.api.proxy import ProxyTarget
from timeball.client.api.sync_client import SyncClient, run_sync
from timeball.client.handlers.context import WorkerAccess
from timeball.client.messages import Timetable
from timeball.client.runtime.mistakes import warn_of_mistake
from timeball.client.tasks import Task
from timeball.client.testing import enqueued as calls
from timeball.client.testing.catalog import Catalog, Tasks, as_task
from timeball.client.testing.cluster import (
    DAY,
    Instant,
    NotIdle,
    check_within,
    describe_unfinished,
    total_duration,
)
from timeball.client.testing.enqueued import Enqueued
from timeball.client.testing.inline_node import WORKER, InlineCluster, InlineNode, JobKey
from timeball.client.testing.inline_worker import InlineTransport, InlineWorker, Rules
from timeball.client.testing.lifespan import Lifespan
from timeball.client.testing.redirect import Redirect
from timeball.client.transport import guards
from timeball.client.worker.hosting.hooks import Hook

_MS = timedelta(milliseconds=1)
_TEST_RUNNERS = ("_pytest", "pytest", "pluggy", "unittest")


class _Redirect(Redirect):
    catalog: Catalog
    worker: InlineWorker

    def note_task(self, task: object) -> None:
        self.catalog.note(as_task(task))

    def holding_jobs(self) -> AbstractContextManager[None]:
        return self.worker.holding_jobs()


class RecordingCluster:
    """Records the jobs of a test, and runs them only on request: ``with RecordingCluster() as c:``.

    It is a real node in this process, without workers. While it is open, all of the process's
    clients use it. It works in plain and async tests, and from any thread. Its clock stands still
    between calls of `advance` and `run_until_idle`.

    Args:
        tasks: An `App`, or a list of tasks and apps. Needed only for a job that was created by
            name, if no imported module or more than one has a task of that name.
        retry: Run the retries of a failed job at once, and count only its last error.
        skip_delays: Make each new job due at once, whatever its `delay`, `run_at` or debounce. The
            clock does not move, and `enqueued` still shows when the job was meant to run.
        raise_errors: Raise a task's exception from the call that ran it. If False, see `errors`.
        start: The initial time. Default: the real time, or the time that the test sets with
            freezegun or time-machine.
        queues: The only queues that the cluster serves. Default: any queue.
        seed: Seeds the cluster's randomness. The jitter of retries also depends on the time, so
            repeatable retries need `start`.
        check_replays: By default, each durable task is replayed once more when it returns, and
            a replay that would park its run raises `CheckpointMismatch`. True also compares times,
            floats, enqueues and results. With false, runs are parked as in production.
        on_startup: Hooks to call when the cluster opens, such as a lifespan; see `run_worker`.
            Async tasks then always run in the event loop of these hooks.
        on_shutdown: Hooks to call when it closes, in reverse order.
    """

    _IMMEDIATE = False

    def __init__(
        self,
        tasks: Tasks = (),
        *,
        retry: bool = False,
        skip_delays: bool = False,
        raise_errors: bool = True,
        start: Instant | None = None,
        queues: Sequence[str] | None = None,
        seed: int = 0,
        check_replays: bool | None = None,
        on_startup: Sequence[Hook] = (),
        on_shutdown: Sequence[Hook] = (),
    ) -> None:
        self._catalog = Catalog(tasks)
        self._rules = Rules(self._IMMEDIATE, retry, raise_errors, check_replays)
        self._start = start
        self._queues = queues
        self._seed = seed
        self._skip_delays = skip_delays
        self._lifespan = Lifespan(on_startup, on_shutdown)
        self._stack = ExitStack()
        self._started: tuple[InlineNode, InlineWorker] | None = None
        self._cleared: set[JobKey] = set()
        self._opener: object = None

    def __enter__(self) -> Self:
        if self._started is not None:
            raise RuntimeError("this cluster was already started; create a new one")
        # An error that the module with the `with` block catches has reached the test.
        self._opener = sys._getframe(1).f_globals
        cluster = InlineCluster(start=self._start, queues=self._queues, seed=self._seed)
        with ExitStack() as stack:
            node = InlineNode(cluster, self._catalog, self._start is None, self._skip_delays)
            stack.callback(node.stop)
            worker = InlineWorker(node, self._catalog, self._rules, self._lifespan)
            redirect = _Redirect(
                InlineTransport(node, worker, blocking=True),
                InlineTransport(node, worker, blocking=False),
                cluster._environment,
                spares_named=False,
            )
            redirect.catalog = self._catalog
            redirect.worker = worker
            self._redirect = redirect
            worker.access = WorkerAccess(WORKER, redirect.sync_client, _target(redirect.client))
            stack.enter_context(guards.forbidding())  # for the processes that the test starts
            stack.enter_context(redirect.applied())
            stack.callback(worker.task_loop.close)  # leftover tasks may still use the cluster
            if self._lifespan.has_hooks:
                # A job that a start-up hook enqueues may need what the later hooks set up.
                with worker.holding_jobs():
                    worker.task_loop.run(self._lifespan.start())
                    stack.callback(lambda: worker.task_loop.run(self._lifespan.stop()))
            self._started = (node, worker)
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stack.close()
        worker = self._parts()[1]
        # A replay that differs fails the test also with `raise_errors=False`.
        worker.replay_checks.raise_unseen(worker.raised)
        # In production an enqueue never raises a task's error.
        # So the application's `except` would hide a failure here, and the test would pass.
        hidden = next(filter(self._was_hidden, worker.raised), None)
        if hidden is not None and error is None:
            raise AssertionError(
                f"a task failed with {hidden!r}, but the code that enqueued it caught the "
                "exception before it reached the test. If the test expects the failure, pass "
                "raise_errors=False and check `errors`"
            ) from hidden

    def _was_hidden(self, error: BaseException) -> bool:
        """A traceback begins at the frame that caught it. `assertRaises` removes the traceback."""
        if error.__traceback__ is None:
            return False
        names = error.__traceback__.tb_frame.f_globals
        package = str(names.get("__name__")).partition(".")[0]
        return not (
            names is self._opener or package in _TEST_RUNNERS or guards.is_test_module(names)
        )

    def client(self) -> SyncClient:
        """Return a blocking client. Any other `SyncClient` or `Client` uses this cluster too."""
        return self._parts()[1].access.sync_client

    # --- what happened -----------------------------------------------------------------------

    @property
    def errors(self) -> list[BaseException]:
        """The exceptions of all failed attempts so far, in order."""
        return list(self._parts()[1].errors)

    def enqueued(self, task: object = None) -> list[Enqueued]:
        """Return the jobs that were created, in order, whether they have run or not.

        Each run of a schedule counts as a job, from when it is due.

        Args:
            task: Only the jobs of this task, Django task or task name.
        """
        self._relay()
        if isinstance(task, str):
            self._refuse_short_name(task)
        name = None if task is None else _name_of(task)
        recorded = self._parts()[0].recorded.copy()
        jobs = {key: each for key, each in recorded.items() if name in (None, each.job.task)}
        if not (jobs or task is None or isinstance(task, str)):
            # A check for no jobs would pass for the wrong reason.
            problem = self._missed_schedule([as_task(task)])
            if problem is not None:
                raise AssertionError(problem)
        return [
            calls.decode(each, self._catalog.find(each.job.queue, each.job.task))
            for key, each in jobs.items()
            if key not in self._cleared
        ]

    def _relay(self) -> None:
        """Let the jobs in the test's outboxes arrive. One that runs at once may write more."""
        while self._redirect.relay():
            pass

    def assert_enqueued(self, task: object, /, *args: Any, **kwargs: Any) -> Enqueued:
        """Check that exactly one job of a task has these arguments, and return it.

        Arguments that are left out may have any value. Raises AssertionError, listing the jobs.
        """
        __tracebackhide__ = True
        return self._expect(1, task, args, kwargs)[0]

    def assert_not_enqueued(self, task: object = None, /, *args: Any, **kwargs: Any) -> None:
        """Check that no job of a task has these arguments; without a task, that there is no job."""
        __tracebackhide__ = True
        if task is not None:
            self._expect(0, task, args, kwargs)
        elif jobs := self.enqueued():
            raise AssertionError(f"expected no jobs. {calls.format_jobs(jobs, '', {})}")

    def clear(self) -> None:
        """Leave the jobs so far out of `enqueued` and the assertions. They can still run."""
        self._relay()
        self._cleared = set(self._parts()[0].recorded)

    def _refuse_short_name(self, name: str) -> None:
        """A name that lacks its module matches no job, so a check for none would always pass."""
        jobs = [each.job for each in list(self._parts()[0].recorded.values())]
        meant = next((job for job in jobs if job.task.endswith(f".{name}")), None)
        if meant is None or any(job.task == name for job in jobs):
            return
        if self._catalog.find(meant.queue, name) is None:
            raise AssertionError(
                f"no task is named {name!r}; pass the task itself, or its full name {meant.task!r}"
            )

    def _expect(
        self, count: int, task: object, args: Sequence[Any], kwargs: dict[str, Any]
    ) -> list[Enqueued]:
        __tracebackhide__ = True
        name = _name_of(task)
        expected = calls.by_name(task, args, kwargs)
        found = [job for job in self.enqueued(task) if not calls.differences(job, expected)]
        if len(found) != count:
            raise AssertionError(
                f"expected {'one job' if count else 'no job'} {calls.format_call(name, expected)}, "
                f"found {len(found)}. {calls.format_jobs(self.enqueued(), name, expected)}"
            )
        return found

    # --- running -----------------------------------------------------------------------------

    @property
    def now(self) -> datetime:
        """The cluster's time, in UTC."""
        return self._parts()[0].cluster.now

    def run_due(self) -> None:
        """Run the jobs that are due, and those that they enqueue. The clock does not move."""
        run_sync(self._run_due(blocking=True))

    async def arun_due(self) -> None:
        """Like `run_due`. Async tasks run in the caller's event loop."""
        await self._run_due(blocking=False)

    def advance(self, by: timedelta | None = None, **length: float) -> None:
        """Move the clock, and run each job at its due time: ``advance(hours=1)``."""
        run_sync(self._advance(total_duration(by, **length), blocking=True))

    async def aadvance(self, by: timedelta | None = None, **length: float) -> None:
        """Like `advance`. Async tasks run in the caller's event loop."""
        await self._advance(total_duration(by, **length), blocking=False)

    def run_until_idle(self, *, within: timedelta = DAY) -> None:
        """Run all jobs, including delayed ones and retries, and move the clock as needed.

        Future occurrences of recurring jobs are not awaited. Raises `NotIdle` if anything else is
        unfinished after `within`, such as a job without a task.
        """
        run_sync(self._run_until_idle(within, blocking=True))

    async def arun_until_idle(self, *, within: timedelta = DAY) -> None:
        """Like `run_until_idle`. Async tasks run in the caller's event loop."""
        await self._run_until_idle(within, blocking=False)

    async def _run_due(self, blocking: bool) -> None:
        worker = self._parts()[1]
        await worker.run_due(blocking)
        while self._redirect.relay():
            await worker.run_due(blocking)

    async def _advance(self, by: timedelta, blocking: bool) -> None:
        node, worker = self._parts()
        to_ms = node.step(node.end_of_advance(by))
        await self._run_due(blocking)
        await worker.run_until(to_ms, blocking)
        await self._run_due(blocking)
        if not node.step(node.has_had_jobs()):  # so the time has passed for nothing else
            problem = self._missed_schedule(self._catalog.listed_or_imported())
            if problem is not None:
                warn_of_mistake(problem)

    def _missed_schedule(self, tasks: Iterable[Task[..., Any]]) -> str | None:
        """Explain it if workers would have run a schedule that one of these tasks declares."""
        node = self._parts()[0]
        if node.cluster.now_ms <= node.started_ms:
            return None
        for task in tasks:
            for options in (task.declared_options, *(x.options for x in task.declared_schedules)):
                schedule = options.get("schedule")
                if isinstance(schedule, Timetable) and node.step(node.has_come_due(schedule)):
                    return (
                        f"the schedule of task {task.name!r} has come due, but only a worker "
                        "declares it, and this test cluster has none: use timeball_sync_cluster, "
                        "or a virtual cluster, with the task's app"
                    )
        return None

    async def _run_until_idle(self, within: timedelta, blocking: bool) -> None:
        check_within(within)
        node, worker = self._parts()
        by_ms = node.cluster.now_ms + within // _MS
        await self._run_due(blocking)
        while left := node.step(node.unfinished()):
            now_ms = node.cluster.now_ms
            if now_ms >= by_ms:
                raise NotIdle(describe_unfinished(left, now_ms, within))
            first_ms = min(node.step(node.next_deadline_ms()), *(each.due_ms for each in left))
            if first_ms <= now_ms:  # perhaps a rate limit holds it back: wait ever longer
                first_ms = now_ms + max(now_ms - first_ms, 100)
            await worker.run_until(min(first_ms, by_ms), blocking)
            await self._run_due(blocking)

    def _parts(self) -> tuple[InlineNode, InlineWorker]:
        if self._started is None:
            raise RuntimeError("the cluster is not started: use it in a `with` block")
        return self._started


class ImmediateCluster(RecordingCluster):
    """Runs each job before its enqueue returns: ``with ImmediateCluster():``.

    It has the arguments and methods of `RecordingCluster`. A task runs in the caller's thread, so
    it sees the test's mocks and database transaction, and its exception is raised from the enqueue.
    Jobs that a task enqueues run when it has returned. Delayed jobs wait for `advance`,
    `run_until_idle` or their `result`, unless `skip_delays` is set.
    """

    _IMMEDIATE = True


def _target(client: Client) -> ProxyTarget:
    """Return a target whose event loop is closed, so that no hook is sent there to run."""
    with closing(asyncio.SelectorEventLoop()) as loop:
        return ProxyTarget(client, loop=loop)


def _name_of(task: object) -> str:
    return task if isinstance(task, str) else as_task(task).name
