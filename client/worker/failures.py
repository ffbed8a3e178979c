"""Passes a worker's failed attempts to error trackers, and to hooks that have not seen them.

Most failures reach their hooks inside the task; see `handlers.run_hooks`. These do not: a handler
that is stuck or whose process has ended, an error in middleware, and a completion that the cluster
refuses. Their hooks run here, in a thread of the worker, while the failure is reported.

An *observer* is an error tracker, such as Sentry. It gets only the failures that are not retried.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractContextManager
from contextvars import copy_context
from functools import partial
from itertools import chain
from typing import Any

from timeball.client.errors import TimeballError
from timeball.client.handlers.context import (
    CURRENT,
    ExecutionCancelled,
    ExecutionContext,
    WorkerAccess,
    post,
)
from timeball.client.handlers.error_frames import free_frames
from timeball.client.handlers.executors import HandlerSpec
from timeball.client.handlers.flask_context import own_flask_context
from timeball.client.handlers.outcomes import is_final, original_error
from timeball.client.handlers.run_hooks import (
    OBSERVERS,
    TaskRun,
    claim,
    claim_failure,
    deadline_error,
    logging_errors,
)
from timeball.client.handlers.timeouts import AttemptTimedOut
from timeball.client.hooks.registry import HookKind, Hooks, call_blocking
from timeball.client.runtime.django_project import closing_connections
from timeball.client.tasks.definition import Task
from timeball.client.tasks.routing import TaskRoute
from timeball.client.worker.lease import BatchCall, Lease, Route

log = logging.getLogger("timeball.worker")

_MAX_THREADS = 16
_BLOCKED_WAIT_S = 3.0
"""How long hooks may delay the replacement of a process whose event loop is blocked."""


def observed(route: Route) -> Route:
    """Return a route whose handlers the error trackers wrap, if there are any."""
    if not OBSERVERS:
        return route

    def choose(context: ExecutionContext) -> HandlerSpec:
        handler = route(context)
        for observer in OBSERVERS:
            handler = observer.wrap(handler)
        return handler

    return choose


class FailureNotifier:
    """Gets each failed attempt of one worker, at least once. `routes` are by queue."""

    def __init__(
        self,
        routes: Mapping[str, Route],
        access: WorkerAccess,
        outside_loop: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._routes = routes
        self._access = access
        self._outside_loop = outside_loop
        self._loop = asyncio.get_running_loop()
        # Hooks get the worker's context variables, and not those of whichever job calls `notify`.
        self._variables = copy_context()
        self._threads = asyncio.Semaphore(_MAX_THREADS)
        self._tasks: dict[Lease, list[asyncio.Task[None]]] = {}

    def notify(self, lease: Lease, error: BaseException) -> None:
        """Record a failure, and start its hooks."""
        if work := self._record(lease, error, in_worker_loop=True):
            self._start(lease, self._call(work))

    def notify_interrupted(self, lease: Lease) -> None:
        """Start the hooks that an interrupted attempt has missed, as in a killed process."""
        error = lease.context.loss or ExecutionCancelled("the handler's process was ended")
        if lease.started and (work := self._hook_calls(lease, None, error, in_worker_loop=True)):
            self._start(lease, self._call(work))

    def notify_refusal(self, lease: Lease, error: BaseException) -> None:
        """Like `notify`, for an attempt that the cluster has failed, and may retry."""

        async def run() -> None:
            delivery = lease.delivery  # `retry_on` has no say: the cluster has decided
            final = delivery.attempt >= delivery.max_attempts or await self._is_dead(lease)
            if work := self._record(lease, error, in_worker_loop=True, final=final):
                await self._call(work)

        if OBSERVERS or self._hooked_task(lease) is not None:
            self._start(lease, run())

    def notify_while_blocked(self, lease: Lease, error: BaseException) -> None:
        """Like `notify`, from another thread while the loop is blocked. It waits for the hooks."""
        if work := self._record(lease, error, in_worker_loop=False):
            self._start_thread(work).join(_BLOCKED_WAIT_S)
        # The process may end with `os._exit` next, which lets no tracker send its events.
        _flush()

    def after_hooks(self, lease: Lease, then: Callable[[], None]) -> None:
        """Call `then` once no hook of this attempt is running, or waiting for a thread."""
        if lease in self._tasks:
            # It checks again afterwards, because the attempt may have further hooks by then.
            self._tasks[lease][0].add_done_callback(lambda _: self.after_hooks(lease, then))
        else:
            then()

    def free_frames(self, lease: Lease) -> None:
        """Free the variables of an attempt's errors, once its hooks have seen them."""
        self.after_hooks(lease, lambda: free_frames(lease.context))

    def warn_if_recovered(self, lease: Lease) -> None:
        """Warn if middleware has made a success of an attempt whose `on_failure` hooks have run."""
        task = self._hooked_task(lease) if "on_failure" in lease.context.notes else None
        if task is not None and "on_failure" in task._hooks.of_run:
            log.warning(
                "execution %s succeeds although the on_failure hooks of task %r have run, because "
                "middleware has handled the error; handle it in the task to keep them from running",
                lease.delivery.execution_id,
                task.name,
            )

    async def close(self, abandoned: list[Lease], wait_ms: int) -> None:
        """Wait for the hooks that are running, and let the error trackers send their events."""
        for lease in abandoned:
            if isinstance(lease.context.loss, AttemptTimedOut):
                self.notify(lease, lease.context.loss)
        if self._tasks:
            await asyncio.wait(chain(*self._tasks.values()), timeout=wait_ms / 1_000)
        if self._tasks:
            log.error("abandoning the hooks of %d failed attempts", len(self._tasks))
            self.cancel()
        if OBSERVERS:
            await self._in_thread(_flush)

    def cancel(self) -> None:
        """Stop waiting for hooks."""
        for task in chain(*self._tasks.values()):
            task.cancel()

    def _record(
        self, lease: Lease, error: BaseException, in_worker_loop: bool, final: bool | None = None
    ) -> Callable[[], None] | None:
        """Tell the error trackers. Return a function that calls the hooks, if any are due."""
        context = lease.context
        task = self._hooked_task(lease)
        if not (task or OBSERVERS):
            return None
        # An error after a cancellation is no failure of the job, so trackers do not get it.
        if context.must_stop and context.cancelled:
            return self._hook_calls(lease, None, error, in_worker_loop)
        if final is None:
            final = is_final(error, context)
        # `claim` is True only the first time, so a failure that the task's own process or an
        # earlier call has passed on is not passed on again.
        if final and claim(context, "observed"):
            for observer in OBSERVERS:
                observer.failed(context, error)
        return self._hook_calls(lease, claim_failure(context, final), error, in_worker_loop)

    def _hook_calls(
        self, lease: Lease, failure: HookKind | None, error: BaseException, in_worker_loop: bool
    ) -> Callable[[], None] | None:
        if (task := self._hooked_task(lease)) is None:
            return None
        context = lease.context
        hooks = task._hooks
        # A job that its deadline has cancelled has failed for good, unlike one that a user has
        # cancelled.
        if failure is None and (overdue := deadline_error(context)):
            failure = claim_failure(context, final=True)
            error = overdue
        kinds = [failure]
        # `after_run` runs in the task's process, which may have been killed before it got there.
        if task.handling.run_in == "process" and lease.started and claim(context, "after_run"):
            kinds.append("after_run")
        due = [kind for kind in kinds if kind is not None and kind in hooks.of_run]
        if not due:
            return None
        context.worker_access = self._access  # if the handler has not started
        run: TaskRun = TaskRun(task, context)
        run.error = original_error(error)
        return partial(_call_hooks, hooks, due, run, in_worker_loop)

    def _hooked_task(self, lease: Lease) -> Task[..., Any] | None:
        # A batch's call is no job. Each of its jobs is reported, and gets its hooks, by itself.
        route = None if isinstance(lease, BatchCall) else self._routes[lease.queue]
        task = route.task_of(lease.context) if isinstance(route, TaskRoute) else None
        return task if task is not None and task._hooks.of_run else None

    async def _is_dead(self, lease: Lease) -> bool:
        assert self._access.target is not None
        delivery = lease.delivery
        try:
            view = await self._access.target.client.execution(delivery.execution_id)
        except TimeballError as error:
            log.warning("cannot tell whether %s is retried: %s", delivery.execution_id, error)
            return False
        # With another token, a later attempt has ended the job, and its worker calls the hooks.
        return view.state == "dead" and view.attempts[-1].token == delivery.token

    def _start(self, lease: Lease, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work, context=self._variables.copy())
        self._tasks.setdefault(lease, []).append(task)
        task.add_done_callback(partial(self._forget, lease))

    def _forget(self, lease: Lease, task: asyncio.Task[None]) -> None:
        self._tasks[lease].remove(task)
        if not self._tasks[lease]:
            del self._tasks[lease]

    async def _call(self, work: Callable[[], None]) -> None:
        async with self._threads:
            await self._in_thread(work)

    async def _in_thread(self, work: Callable[[], None]) -> None:
        ended = asyncio.Event()

        def run() -> None:
            try:
                work()
            finally:
                post(self._loop, ended.set)

        # This keeps the virtual time of a test from passing while a real thread works.
        with self._outside_loop():
            self._start_thread(run)
            await ended.wait()

    def _start_thread(self, work: Callable[[], None]) -> threading.Thread:
        run = partial(self._variables.copy().run, work)
        # A daemon thread, so that a hook that hangs does not keep the process from exiting.
        thread = threading.Thread(target=run, name="timeball-hooks", daemon=True)
        thread.start()
        return thread


@closing_connections()
def _call_hooks(hooks: Hooks, kinds: list[HookKind], run: TaskRun, in_worker_loop: bool) -> None:
    CURRENT.set(run.context)
    for kind in kinds:
        for hook in hooks.of_run[kind]:
            with logging_errors(kind, hook, run), own_flask_context():
                call_blocking(hook, run, in_worker_loop)


def _flush() -> None:
    for observer in OBSERVERS:
        observer.flush()
