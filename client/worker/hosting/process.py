"""The life of one worker process: start-up hooks, work, drain, shutdown hooks.

A process has one of two roles:

    supervised   a `Supervisor` has started it, as for `--processes`, and replaces it when needed.
                 It sends its status over a socket, the *link*.
    alone        it is the process that the user has started, and has no supervisor so far

A process *retires* when it reaches `--max-jobs` or `--max-memory` (it is *recycled*), or when a
handler is stuck: Python cannot end a thread, except with its process. It then claims no more, and
finishes its other jobs while a replacement starts. A process that is alone starts that replacement
itself. It then ends its stuck threads with `exec`, and goes on as the supervisor. That keeps the
process id, which a service manager or a container is watching.

A handler that still runs when its process ends is *abandoned*. Its job is reported only after that,
or at the last moment, so that the next attempt does not run beside it.

Each way out has a deadline, which a thread enforces even if the event loop is blocked:

    a signal, or the cluster stops it     the drain time, and `EXIT_S` for reports and hooks
    it is recycled, or a handler is stuck the timeouts of its jobs; one without gets a default
                                          (but it waits for a node to take their outcomes)
    the shutdown hooks                    the drain time or `EXIT_S`, whichever is longer
    threads that are left after them      the drain time, but 2 s to `EXIT_S`
"""

import asyncio
import atexit
import logging
import math
import multiprocessing
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, NoReturn, cast

from timeball._allocator import present_objects_frozen
from timeball.client.api.current import working_with
from timeball.client.handlers import process_tree
from timeball.client.handlers.context import post
from timeball.client.handlers.process_main import flush_output
from timeball.client.runtime.log_thread import wait_briefly_for
from timeball.client.worker.hosting.abandoned_handlers import report_at_exit, report_when_ended
from timeball.client.worker.hosting.exit_deadline import ExitDeadline
from timeball.client.worker.hosting.health.probe import Probe
from timeball.client.worker.hosting.hooks import Hook
from timeball.client.worker.hosting.hosted_worker import HostedWorker
from timeball.client.worker.hosting.lifespan import shut_down, start_up
from timeball.client.worker.hosting.link import EXIT_S, Abandoned, Status, SupervisorLink
from timeball.client.worker.hosting.locations import running_directories
from timeball.client.worker.hosting.supervisor import Supervisor
from timeball.client.worker.session import UNLIMITED_MS, Session
from timeball.client.worker.signals import on_stop_signal

log = logging.getLogger("timeball.worker")

_STUCK_DRAIN_MS = 86_400_000
"""The least time that a job without a timeout gets when another job is stuck. It is long, because
that job is not at fault, and the replacement already serves the queue."""
_STOP_S = EXIT_S - 2
"""The time to exit after the drain. A supervisor kills a process after `EXIT_S`. One that ends
itself before that can still name its abandoned jobs, which then lose no attempt."""
_MIN_THREADS_S = 2.0


class StopTimeouts(NamedTuple):
    """The time limits of a process."""

    drain_ms: int
    """How long running jobs may continue after a signal."""
    recycle_drain_ms: int
    """How long those without a timeout may continue in a recycled process."""
    kill_grace_ms: int | None
    """When an interrupted handler counts as stuck. With None, the process is not replaced."""


class WorkerProcess:
    """Runs one worker between its hooks, until a signal, a limit or the cluster stops it.

    `parent` is the link to its supervisor, or else the supervisor that it can become. So exactly
    one of `_link` and `_supervisor` is set. Call `close` at the end.

    Example: a process is alone, and a plain task hangs beyond its timeout. `_replace` stops the
    claims, and runs the supervisor in this event loop, which starts a new process. When the other
    jobs and the shutdown hooks have ended, `_exit` calls `exec`. The program starts again as that
    supervisor, and reports the stuck job, which is then retried.
    """

    reloads = False
    """Whether the supervisor watches the sources, which must include a module that hangs."""

    def __init__(
        self, parent: SupervisorLink | Supervisor, timeouts: StopTimeouts, probe: Probe | None
    ) -> None:
        self._probe = probe
        """Collects the process's health and metrics, if the worker has an endpoint for them."""
        self._link = parent if isinstance(parent, SupervisorLink) else None
        self._supervisor = parent if isinstance(parent, Supervisor) else None
        self._supervising: asyncio.Task[None] | None = None
        """Runs `_supervisor`, once this process has needed a replacement."""
        self._timeouts = timeouts
        self._drain_ms = timeouts.drain_ms
        self._threads_s = min(max(timeouts.drain_ms / 1_000, _MIN_THREADS_S), EXIT_S)
        """How long the interpreter may wait at its exit for threads that tasks have left."""
        self._older_threads = set(threading.enumerate())
        """The program's own threads, which are no reason to limit its exit."""
        self._worker: HostedWorker | None = None
        self._session: Session | None = None
        """The running worker. It is None until the start-up hooks have ended."""
        self._starting: asyncio.Future[Any] | None = None
        """The task that runs the start-up hooks, while it does."""
        self._signals = 0
        """Counted by the signal handler itself, so also while the event loop is blocked."""
        self._stop_requested = False
        """Whether the event loop has processed a signal, or the supervisor's order to hurry."""
        self._is_retiring = False
        self._has_stuck_handler = False
        self._replace_by_s = math.inf
        """If finite, a replacement is still to be requested: at a free slot, or at this time."""
        self._abandoned: Abandoned | None = None
        self._exit_code = 1
        """For `_exit`. A supervisor takes any but 0 for a crash, and delays the next process."""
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
        closing: list[Hook] = []  # the rests of the start-up hooks that are generators
        with (
            working_with(worker.client, owns_process=True, only_for_tasks=worker.is_embedded),
            on_stop_signal(self._on_signal, at_once=self._count_signal),
        ):
            try:
                await self._start_up(startup, closing)
                if not self._stop_requested:
                    with present_objects_frozen():
                        await self._work(worker, started)
                self._exit_code = 0
            finally:
                await self._shut_down(worker, [*closing, *shutdown])

    def close(self) -> None:
        """Limit how long the interpreter may take to exit, if the tasks have left threads."""
        if self._link is not None:
            self._deadline.within(self._threads_s)
            return
        # The program may go on after `run_worker`, so the time starts only when it exits.
        self._deadline.suspend()
        started = set(threading.enumerate()) - self._older_threads
        if self._abandoned is None and all(thread.daemon for thread in started):
            self._deadline.close()
        else:
            # Unlike `atexit`, this runs before the interpreter waits for its threads.
            threading._register_atexit(self._deadline.within, self._threads_s)  # type: ignore[attr-defined]
            atexit.register(self._report_abandoned)

    # --- the ordinary way --------------------------------------------------------------------

    async def _start_up(self, hooks: Sequence[Hook], closing: list[Hook]) -> None:
        # The hooks run in this task, so that the handlers inherit their context variables.
        self._starting = asyncio.current_task()
        try:
            await start_up(hooks, closing)
            # A plain hook blocks the loop. Process a signal that came meanwhile, before any claim.
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            if not self._stop_requested:  # `_stop` cancels the hooks, which is no error
                raise
        finally:
            self._starting = None

    async def _work(self, worker: HostedWorker, started: Callable[[], None]) -> None:
        session = worker.begin(self._drain_ms)
        self._worker = worker
        self._session = session
        self._watch_for_stuck_handlers(session)
        started()
        await session.task
        if self._link is not None and not (self._stop_requested or self._is_retiring):
            # The cluster has told it to exit, or its queues are empty. It must not be replaced.
            self._link.send(Status("terminated"))

    async def _shut_down(self, worker: HostedWorker, hooks: list[Hook]) -> None:
        self._deadline.within(max(self._drain_ms / 1_000, EXIT_S))
        # The supervisor learns of jobs and metrics before the hooks, which may hang.
        self._note_abandoned()
        if worker.is_embedded and self._session is not None:
            # The program may live on, and its handlers with it. A thread keeps their leases.
            report_when_ended(
                self._session.running(),
                worker.client.connection_settings,
                has_shutdown=bool(hooks),
            )
        self._send_health()
        await shut_down(hooks)
        await self._finish_supervising()
        self._deadline.within(self._threads_s)

    # --- signals -----------------------------------------------------------------------------

    def _count_signal(self) -> None:
        """Set the deadline in the signal handler: a blocked loop never calls `_on_signal`."""
        self._signals += 1
        skips_drain = self._link is None and self._signals > 1
        drain_s = 0 if skips_drain else self._drain_ms / 1_000
        self._deadline.within(_STOP_S + drain_s)

    def _on_signal(self) -> None:
        if self._link is not None:
            # A service manager may signal every process, and the supervisor passes its own signal
            # on. So a second one does not end the drain here. The supervisor orders that.
            self._stop(self._drain_ms)
        elif self._stop_requested:
            self._stop(0)
        else:
            log.info("stopping when the running jobs end; signal again to interrupt them")
            self._stop(self._drain_ms)

    def _stop(self, grace_ms: int) -> None:
        self._stop_requested = True
        if self._session is not None:
            self._session.request_stop(grace_ms)
        elif self._starting is not None:
            self._starting.cancel()

    # --- retiring ----------------------------------------------------------------------------

    def recycle(self, reason: str) -> None:
        """Stop claiming, ask for a replacement, and exit when the running jobs have ended."""
        assert self._session is not None
        log.info("recycling this process: %s", reason)
        self._session.limit_running(self._timeouts.recycle_drain_ms)
        self._retire("recycled")
        # After this time, durable runs suspend at their next checkpoint and continue elsewhere.
        # Not at once: with `--max-jobs 1`, each checkpoint would need a new process.
        hand_over_after_ms = self._timeouts.recycle_drain_ms // 2
        # Nothing is urgent, so the stop itself interrupts no job, and drops no outcome.
        self._session.request_stop(UNLIMITED_MS, hand_over_after_ms)

    def _retire(self, reason: str) -> None:
        if self._is_retiring or self._session is None or self._session.stopping:
            return
        self._is_retiring = True
        if self._probe is not None:
            self._probe.count_restart(reason)
        self._replace_by_s = time.monotonic() + self._drain_ms / 1_000
        self._ask_for_replacement()

    def _ask_for_replacement(self) -> None:
        """Ask the supervisor once, when a slot is free or the drain time has passed.

        While every slot is busy, a replacement would only exceed the concurrency. But a long job
        must not leave the queue unserved for longer than that time.
        """
        session = self._session
        if self._link is None or session is None or self._replace_by_s == math.inf:
            return
        if time.monotonic() >= self._replace_by_s or not session.is_full():
            self._replace_by_s = math.inf
            self._link.send(Status("retiring", has_stuck_handler=self._has_stuck_handler))

    def _watch_for_stuck_handlers(self, session: Session) -> None:
        # Windows has no `exec`, and a program from standard input or a prompt cannot run again.
        can_exec = os.name == "posix" and sys.argv[0] not in ("", "-")
        can_restart = self._link is not None or can_exec
        session.stand_in.stuck_drain_ms = self._timeouts.recycle_drain_ms
        if self._link is not None:
            session.stand_in.supervisor = self._link.socket
            session.stand_in.is_replaceable = self._timeouts.kill_grace_ms is not None
        if self._timeouts.kill_grace_ms is not None and can_restart:
            session.stopping_handlers.grace_ms = self._timeouts.kill_grace_ms
            session.stopping_handlers.on_stuck = self._replace

    def _replace(self, blocks_loop: bool) -> None:
        """Start another process because a handler is stuck, and end this one after its other jobs.

        If the handler blocks the event loop, this is called in another thread.
        """
        assert self._session is not None
        self._has_stuck_handler = True
        self._retire("stuck")
        if self._is_retiring:
            self._replace_by_s = 0.0  # at once, because a stuck handler never frees its slot
            self._ask_for_replacement()
        if blocks_loop:  # no other job can end, so there is nothing to wait for
            self._exit_code = 0
            self._exit()
        if not self._session.stopping:
            self._session.limit_running(max(self._timeouts.recycle_drain_ms, _STUCK_DRAIN_MS))
            self._session.request_stop(UNLIMITED_MS)
            if self._supervisor is not None:
                self._supervisor.take_over()
                self._supervising = asyncio.create_task(self._supervisor.run())

    async def _finish_supervising(self) -> None:
        """If this process supervises its replacement, go on doing so without its stuck threads."""
        if self._supervising is None:
            return
        if not (self._signals or self._supervising.done()):
            self._exit()
        await self._supervising  # the whole worker is stopping, so only wait for the replacement

    # --- the deadline and the forced exit ----------------------------------------------------

    def _tick(self) -> bool:
        """Called regularly in the deadline's thread. Returns whether the next call can wait."""
        session = self._session
        if session is not None and session.stopping and not session.task.done():
            # This also covers a stop without a signal, such as the cluster's instruction.
            self._deadline.within(session.grace_left_ms() / 1_000 + _STOP_S)
        if self._link is not None:
            self._ask_for_replacement()
            self._link.send(None)  # a sign of life, without which the supervisor kills the process
            if self.reloads and session is None:
                self._link.send(Status("starting", directories=running_directories()))
            self._send_health()
        is_steady = session is not None and not session.stopping
        sends_health = self._link is not None and self._probe is not None
        return is_steady and not sends_health

    def _send_health(self) -> None:
        if self._link is not None and self._probe is not None:
            self._link.send(Status("health", report=self._probe.report()))

    def _note_abandoned(self) -> None:
        """Record the leases that end with this process. A supervisor reports them after its end."""
        session = self._session
        if session is None or self._worker is None or self._abandoned is not None:
            return
        # A worker that is cut off in its work also has buffered and unreported leases.
        leases = session.running() if session.task.done() else session.held()
        if not leases:
            return
        if self._probe is not None:
            for lease in leases:
                if not lease.finished:
                    self._probe.count_attempt(lease, "released")
        self._abandoned = Abandoned.of(leases, self._worker.client.connection_settings)
        if self._link is not None:
            self._link.send(Status("leaving", abandoned=self._abandoned))

    def _report_abandoned(self) -> None:
        """Without a supervisor, report them at the last moment, once their programs are killed."""
        if self._abandoned is not None and self._supervisor is not None:
            # The handlers of an embedded worker come first, or one would be reported as failed
            # because its program is killed.
            report_at_exit()
            self._supervisor.kill_strays()
            self._abandoned.report()

    def _exit(self) -> NoReturn:
        """End this process now, or make it the supervisor of its replacement; in any thread."""
        try:
            session = self._session
            is_working = session is not None and not session.task.done()
            if session is not None and is_working:
                self._cut_off(session)
            wait_briefly_for(flush_output)  # a flush blocks if nothing reads the output
            supervisor = self._supervisor
            if supervisor is not None and self._worker is not None and self._lives_on(is_working):
                none = Abandoned.of((), self._worker.client.connection_settings)
                supervisor.hand_over(self._abandoned or none)  # calls `exec`, and does not return
            self._report_abandoned()
        except Exception:
            log.exception("the process could not end in good order")
            self._exit_code = 1
        finally:
            # `sys.exit` would end only this thread, or wait for those that do not end.
            os._exit(self._exit_code)

    def _cut_off(self, session: Session) -> None:
        """End the work of a worker that has not stopped by itself."""
        self._note_abandoned()  # first, because it leaves out the leases that are lost
        self._send_health()
        # A handler may return when its program is killed, which must not count as a success.
        for lease in session.held():
            lease.context.lose("its worker process is ending")
        for child in multiprocessing.active_children():
            process_tree.kill(cast(int, child.pid))

    def _lives_on(self, is_working: bool) -> bool:
        """Whether a process that is alone must become a supervisor, since no stop was requested."""
        if self._signals or self._session is None:
            return False
        if self._supervising is not None:
            return not self._supervising.done()
        return is_working and not self._session.stopping  # a stuck handler blocks its event loop
