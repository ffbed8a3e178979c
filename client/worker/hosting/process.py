"""The life of one worker process: start-up hooks, work, drain, shutdown hooks.

Each way out has a deadline, which a thread enforces even if the event loop is blocked:

    a signal, or the cluster stops it     the drain time, and `EXIT_S` for reports and hooks
    it is recycled, or a handler is stuck the timeouts of its jobs; one without gets a default
                                          (but it waits for a node to take their outcomes)
    the shutdown hooks                    the drain time or `EXIT_S`, whichever is longer
    threads that are left after them      the drain time, but 2 s to `EXIT_S`
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import math
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, Self, cast

from timeball.client.api.current import working_with
from timeball.client.handlers import process_tree
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext, post
from timeball.client.handlers.error_groups import leaves
from timeball.client.middleware import Handle
from timeball.client.runtime.directory_layout import is_directory
from timeball.client.runtime.log_thread import wait_briefly_for
from timeball.client.tasks import Task
from timeball.client.worker.declarer import Declarer
from timeball.client.worker.hosting.abandoned_handlers import report_at_exit, report_when_ended
from timeball.client.worker.hosting.discovery import WorkerStartError
from timeball.client.worker.hosting.health.probe import Probe
from timeball.client.worker.hosting.hooks import Hook, call_hook
from timeball.client.worker.hosting.link import EXIT_S, Abandoned, Status, SupervisorLink
from timeball.client.worker.hosting.locations import (
    location_in,
    running_directories,
    stack_of,
    summary,
)
from timeball.client.worker.hosting.readiness import MAX_CLAIM_DELAY_S, log_readiness
from timeball.client.worker.hosting.slow_start import explaining_delay
from timeball.client.worker.hosting.stuck_jobs import log_stuck_jobs
from timeball.client.worker.hosting.supervisor import Supervisor
from timeball.client.worker.hosting.until_empty import log_when_empty, stop_when_empty
from timeball.client.worker.session import UNLIMITED_MS, Session
from timeball.client.worker.signals import on_stop_signal
from timeball.client.worker.worker import Worker

log = logging.getLogger("timeball.worker")

_STUCK_DRAIN_MS = 86_400_000
"""The least time that a job without a timeout gets when another job is stuck."""
_STOP_S = EXIT_S - 2
"""A process ends itself, and so can name its jobs, before its supervisor would kill it."""
_MIN_THREADS_S = 2.0
_TICK_S = 0.2
_CALM_TICK_S = 1.0
"""Shorter than any deadline, so that none is noticed late."""


class StopTimeouts(NamedTuple):
    """The time limits of a process; see `run_worker`."""

    drain_ms: int
    recycle_drain_ms: int
    kill_grace_ms: int | None


class HostedWorker(Worker):
    """The worker of a program. It logs its readiness, and `WorkerProcess` handles its signals."""

    _probe: Probe | None = None
    _shares_django_thread = False
    until_empty = False
    """Whether it stops when its queues are empty. Set it before the start."""
    says_that_it_waits = False
    """Whether it logs when its queues are first empty, so that a script does not seem to hang."""
    is_embedded = False

    def set_host(self, *, is_embedded: bool, created_tick: int) -> None:
        """Say whether it shares its process with the application, and when its set-up began."""
        self.is_embedded = is_embedded
        self._has_programs_address = is_embedded
        self._created_tick = created_tick

    def observe(self, probe: Probe | None) -> None:
        """Let a probe watch this worker, before it starts."""
        if probe is not None:
            self._probe = probe
            self._options = self._options._replace(on_outcome=probe.count_outcome)

    @property
    def declarer(self) -> Declarer:
        """Declares its tasks and schedules. Configure it before the start."""
        return self._declarer

    def among(self, program: Sequence[Task[..., Any]]) -> Self:
        """Name all tasks of the program, before `serve_tasks` gets those of some queues."""
        self._declarer.program = program
        return self

    def leave_outboxes(self) -> None:
        """Do not relay: another process of this worker does, and one connection is enough."""
        self._relays_outboxes = False

    def take_outboxes(self) -> None:
        """Undo `leave_outboxes`, because that process has ended for good."""
        session = self._session
        had_left = not self._relays_outboxes
        self._relays_outboxes = True
        if had_left and session is not None and not session.task.done():
            running = ExitStack()
            session.task.add_done_callback(lambda _: running.close())
            self._start_relays(running)

    def begin(self, grace_ms: int) -> Session:
        """Start, with the grace period for a stop that the cluster requests."""
        session = self._start()
        session.grace_ms = grace_ms
        return session

    def _start(self) -> Session:
        self._declarer.max_claim_delay_s = MAX_CLAIM_DELAY_S
        session = super()._start()
        cluster = self.client.connection_settings
        self.client._log_no_outages()
        readiness = asyncio.create_task(log_readiness(session, self.name, cluster))
        session.task.add_done_callback(lambda _: readiness.cancel())
        if self._probe is not None:
            self._probe.watch(session, self._queues)
        if is_directory(cluster.urls[0]) and self._relays_outboxes:  # in one of several processes
            checks = asyncio.create_task(log_stuck_jobs(session, self.client))
            session.task.add_done_callback(lambda _: checks.cancel())
        if self.until_empty or self.says_that_it_waits:
            when_empty = stop_when_empty if self.until_empty else log_when_empty
            watch = asyncio.create_task(when_empty(session, self.client, self.name))
            session.task.add_done_callback(lambda _: watch.cancel())
        return session


class WorkerProcess:
    """Runs one worker between its hooks, until a signal, a limit or the cluster stops it.

    `parent` is the link to its supervisor, or else the supervisor that it can become. Call `close`
    at the end.
    """

    reloads = False
    """Whether the supervisor watches the sources, which must include a module that hangs."""

    def __init__(
        self, parent: SupervisorLink | Supervisor, timeouts: StopTimeouts, probe: Probe | None
    ) -> None:
        self._probe = probe
        self._link = parent if isinstance(parent, SupervisorLink) else None
        self._supervisor = parent if isinstance(parent, Supervisor) else None
        self._supervising: asyncio.Task[None] | None = None
        self._timeouts = timeouts
        self._drain_ms = timeouts.drain_ms
        self._threads_s = min(max(timeouts.drain_ms / 1_000, _MIN_THREADS_S), EXIT_S)
        self._older_threads = set(threading.enumerate())
        self._worker: HostedWorker | None = None
        self._abandoned: Abandoned | None = None
        self._signals = 0
        """Counted by the signal handler itself."""
        self._exit_code = 1
        self._session: Session | None = None
        self._starting: asyncio.Future[Any] | None = None
        self._signalled = False
        self._recycled = False
        self._full_until_s = math.inf
        """A replacement is still to be asked for: when a slot is free, or at this time."""
        self._deadline = ExitDeadline(self._tick, self._exit)

    async def run(
        self,
        worker: HostedWorker,
        startup: Sequence[Hook],
        shutdown: Sequence[Hook],
        started: Callable[[], None],
    ) -> None:
        """Raises `WorkerStartError` if a start-up hook fails, and what `Worker.run` raises."""
        loop = asyncio.get_running_loop()
        worker.observe(self._probe)
        if self._link is not None:
            self._link.on_hurry = lambda: post(loop, self._stop, 0)
            self._link.on_relay = lambda: post(loop, worker.take_outboxes)
        closing: list[Hook] = []
        with (
            working_with(worker.client, owns_process=True, only_for_tasks=worker.is_embedded),
            on_stop_signal(self._on_signal, self._count_signal),
        ):
            try:
                await self._start_up(startup, closing)
                if not self._signalled:
                    self._worker, self._session = worker, worker.begin(self._drain_ms)
                    self._watch_for_stuck_handlers(self._session)
                    started()
                    await self._session.task
                    if self._link is not None and not (self._signalled or self._recycled):
                        self._link.send(Status("terminated"))
                self._exit_code = 0
            finally:
                self._deadline.within(max(self._drain_ms / 1_000, EXIT_S))
                self._abandon()
                if worker.is_embedded and self._session is not None:  # the program may live on
                    report_when_ended(
                        self._session.running(),
                        worker.client.connection_settings,
                        has_shutdown=bool(closing or shutdown),
                    )
                self._send_report()
                await shut_down([*closing, *shutdown])
                await self._finish_supervising()
                self._deadline.within(self._threads_s)

    def close(self) -> None:
        """Limit how long the interpreter may take to exit, if the tasks have left threads."""
        if self._link is not None:
            self._deadline.within(self._threads_s)
            return
        self._deadline.suspend()  # the program may go on after `run_worker`
        started = set(threading.enumerate()) - self._older_threads
        if self._abandoned is None and all(thread.daemon for thread in started):
            self._deadline.close()
        else:
            # Unlike `atexit`, this runs before the interpreter waits for its threads.
            threading._register_atexit(self._deadline.within, self._threads_s)  # type: ignore[attr-defined]
            atexit.register(self._report_abandoned)

    def recycle(self, reason: str) -> None:
        """Stop claiming, ask for a replacement, and exit when the running jobs have ended."""
        assert self._session is not None
        log.info("recycling this process: %s", reason)
        self._session.limit_running(self._timeouts.recycle_drain_ms)
        self._retire("recycled")
        # Not at once: with `--max-jobs 1`, each checkpoint would need a new process.
        hand_over_after_ms = self._timeouts.recycle_drain_ms // 2
        self._session.request_stop(UNLIMITED_MS, hand_over_after_ms)

    def _retire(self, reason: str) -> None:
        if self._recycled or self._session is None or self._session.stopping:
            return
        self._recycled = True
        if self._probe is not None:
            self._probe.count_restart(reason)
        self._full_until_s = time.monotonic() + self._drain_ms / 1_000
        self._ask_for_replacement()

    def _ask_for_replacement(self) -> None:
        """While every slot is busy, a replacement would only exceed the concurrency."""
        session = self._session
        if self._link is None or session is None or self._full_until_s == math.inf:
            return
        if time.monotonic() >= self._full_until_s or not session.is_full():
            self._full_until_s = math.inf
            self._link.send(Status("retiring"))

    def _watch_for_stuck_handlers(self, session: Session) -> None:
        can_exec = os.name == "posix" and sys.argv[0] not in ("", "-")
        can_restart = self._link is not None or can_exec
        if self._timeouts.kill_grace_ms is not None and can_restart:
            session.stopping_handlers.grace_ms = self._timeouts.kill_grace_ms
            session.stopping_handlers.on_stuck = self._replace

    def _replace(self, blocks_loop: bool) -> None:
        """Start another process, and end this one when its other jobs have ended."""
        assert self._session is not None
        self._retire("stuck")
        if self._recycled:
            self._full_until_s = 0.0
            self._ask_for_replacement()
        if blocks_loop:  # no other job can end
            self._exit_code = 0
            self._exit()
        if not self._session.stopping:
            self._session.limit_running(max(self._timeouts.recycle_drain_ms, _STUCK_DRAIN_MS))
            self._session.request_stop(UNLIMITED_MS)
            if self._supervisor is not None:
                self._supervisor.take_over()
                self._supervising = asyncio.create_task(self._supervisor.run())

    async def _finish_supervising(self) -> None:
        if self._supervising is not None:
            if not (self._signals or self._supervising.done()):
                self._exit()
            await self._supervising

    def _tick(self) -> bool:
        """Called regularly in the deadline's thread. Returns whether the next call can wait."""
        session = self._session
        if session is not None and session.stopping and not session.task.done():
            self._deadline.within(session.grace_left_ms() / 1_000 + _STOP_S)
        if self._link is not None:
            self._ask_for_replacement()
            self._link.send(None)
            if self.reloads and session is None:
                self._link.send(Status("starting", directories=running_directories()))
            self._send_report()
        reports = self._link is not None and self._probe is not None
        return not (session is None or session.stopping or reports)

    def _send_report(self) -> None:
        if self._link is not None and self._probe is not None:
            self._link.send(Status("health", report=self._probe.report()))

    def _count_signal(self) -> None:
        self._signals += 1
        hurried = self._link is None and self._signals > 1
        self._deadline.within(_STOP_S + (0 if hurried else self._drain_ms / 1_000))

    def _abandon(self) -> None:
        """Note the handlers that still run, and the other leases of a worker that is cut off."""
        if self._session is None or self._worker is None or self._abandoned is not None:
            return
        if leases := self._session.running() if self._session.task.done() else self._session.held():
            if self._probe is not None:
                for lease in leases:
                    if not lease.finished:
                        self._probe.count_attempt(lease, "released")
            self._abandoned = Abandoned.of(leases, self._worker.client.connection_settings)
            if self._link is not None:
                self._link.send(Status("leaving", abandoned=self._abandoned))

    def _report_abandoned(self) -> None:
        """Without a supervisor, report them at the last moment."""
        if self._abandoned is not None and self._supervisor is not None:
            report_at_exit()  # first, or a handler would fail because its program is killed
            self._supervisor.kill_strays()
            self._abandoned.report()

    def _exit(self) -> NoReturn:
        """End this process now, or turn it into the supervisor of its replacement."""
        try:
            session = self._session
            supervisor = self._supervisor
            working = session is not None and not session.task.done()
            if session is not None and working:
                self._abandon()
                self._send_report()
                for lease in session.held():  # a handler may return when its program is killed
                    lease.context.lose("its worker process is ending")
                for child in multiprocessing.active_children():
                    process_tree.kill(cast(int, child.pid))
            wait_briefly_for(_flush_output)
            if supervisor is not None and self._worker is not None and self._is_replaced(working):
                none = Abandoned.of((), self._worker.client.connection_settings)
                supervisor.hand_over(self._abandoned or none)
            self._report_abandoned()
        except Exception:
            log.exception("the process could not end in good order")
            self._exit_code = 1
        finally:
            os._exit(self._exit_code)

    def _is_replaced(self, working: bool) -> bool:
        if self._signals or self._session is None:
            return False
        if self._supervising is not None:
            return not self._supervising.done()
        return working and not self._session.stopping

    async def _start_up(self, hooks: Sequence[Hook], closing: list[Hook]) -> None:
        # The hooks run in this task, so that the handlers inherit their context variables.
        self._starting = asyncio.current_task()
        try:
            await start_up(hooks, closing)
            await asyncio.sleep(0)  # a signal that arrived during a plain hook
        except asyncio.CancelledError:
            if not self._signalled:
                raise
        finally:
            self._starting = None

    def _on_signal(self) -> None:
        alone = self._link is None
        if alone and not self._signalled:
            log.info("stopping when the running jobs end; signal again to interrupt them")
        self._stop(0 if alone and self._signalled else self._drain_ms)

    def _stop(self, grace_ms: int) -> None:
        self._signalled = True
        if self._session is not None:
            self._session.request_stop(grace_ms)
        elif self._starting is not None:
            self._starting.cancel()


async def start_up(hooks: Sequence[Hook], closing: list[Hook], hint: str = "") -> None:
    """Call hooks, and add the rest of each generator to `closing`. Raises `WorkerStartError`."""
    for hook in hooks:
        activity = f"running the start-up hook {_name(hook)}"
        try:
            with explaining_delay(activity, "call the task's function directly", hint):
                rest = await call_hook(hook)
            if rest is not None:
                closing.append(rest)
        except (Exception, SystemExit) as error:
            detail = f"the start-up hook {_name(hook)} failed: {summary(leaves(error)[0])}"
            raise WorkerStartError(detail) from error


async def shut_down(hooks: Sequence[Hook]) -> None:
    """Call hooks in reverse order, and log their errors."""
    for hook in reversed(hooks):
        try:
            await call_hook(hook)
        except (Exception, asyncio.CancelledError) as error:  # as by a lifespan's task group
            cause = leaves(error)[0]
            name = _name(hook)
            kind = type(cause).__name__
            log.exception("the shutdown hook %s failed: %s: %s", name, kind, cause)


def _name(hook: Hook) -> str:
    return repr(getattr(hook, "__name__", hook))


class ExitDeadline:
    """A thread that calls `expired` when the earliest deadline has passed, and `tick` until then.

    Setting a deadline takes no lock, so a signal handler may do it.
    """

    def __init__(self, tick: Callable[[], bool], expired: Callable[[], None]) -> None:
        self._tick = tick
        self._expired = expired
        self._at_s = math.inf
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="timeball-deadline", daemon=True).start()

    def within(self, seconds: float) -> None:
        """Require the process to end within this time."""
        self._at_s = min(self._at_s, time.monotonic() + seconds)

    def suspend(self) -> None:
        """Forget the deadline."""
        self._at_s = math.inf

    def close(self) -> None:
        """End the thread."""
        self._closed.set()

    def _watch(self) -> None:
        is_calm = False
        while not self._closed.wait(_CALM_TICK_S if is_calm else _TICK_S):
            is_calm = self._tick() and self._at_s == math.inf
            if time.monotonic() >= self._at_s:
                wait_briefly_for(_log_late_exit)
                self._expired()


def _log_late_exit() -> None:
    log.error("the process did not end in time: ending it; %s", _describe_threads())


def _flush_output() -> None:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()


def _describe_threads() -> str:
    """Name the threads that keep the interpreter from exiting, and where each one is."""
    return ", ".join(
        f"thread {thread.name!r} is at {location_in(stack)}"
        for thread in threading.enumerate()
        if not thread.daemon and (stack := stack_of(thread))
    )


class Recycler:
    """Middleware that calls `recycle` with the reason when a limit is reached.

    A job that arrives after that is released, which uses no attempt. Memory is measured after each
    job, so a process that is too large from the start still makes progress.
    """

    def __init__(
        self, max_jobs: int | None, max_memory_bytes: int | None, recycle: Callable[[str], None]
    ) -> None:
        self._max_jobs = max_jobs
        self._max_memory_bytes = max_memory_bytes
        self._recycle = recycle
        self._started = 0
        self._reached = False

    async def __call__(self, context: ExecutionContext, call_next: Handle) -> object:
        """Run one job, unless a limit has been reached."""
        if self._reached:
            context.stop()
            raise ExecutionCancelled
        self._started += 1
        if self._started == self._max_jobs:
            self._reach(f"it has started its limit of {self._max_jobs} jobs")
        try:
            return await call_next(context)
        finally:
            limit = self._max_memory_bytes
            if limit is not None and not self._reached and (used := resident_bytes()) > limit:
                self._reach(f"it uses {used >> 20} MiB of memory; the limit is {limit >> 20} MiB")

    def _reach(self, reason: str) -> None:
        self._reached = True
        self._recycle(reason)


def resident_bytes() -> int:
    """Return the resident memory of this process and its handler processes.

    Without /proc, return the peak of this process.
    """
    if own := _resident_bytes_of(os.getpid()):
        return own + sum(_resident_bytes_of(each.pid) for each in multiprocessing.active_children())
    import resource  # not on Windows

    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return peak if sys.platform == "darwin" else peak * 1024


def _resident_bytes_of(pid: int | None) -> int:
    try:
        pages = int(Path(f"/proc/{pid}/statm").read_bytes().split()[1])
    except OSError:
        return 0
    return pages * os.sysconf("SC_PAGE_SIZE")
