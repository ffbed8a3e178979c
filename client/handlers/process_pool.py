"""A pool of processes for handlers that compute, hang or crash.

Each running handler has a process to itself, which is reused for the next one. A process that
dies fails only its own attempt. An interrupted handler is notified, and killed after
`END_GRACE_MS`. The processes that an attempt started are killed before its outcome is reported.
Nothing that a process sends counts once its kill has begun: it may have seen its programs end.

A process must import the same modules as its worker. `multiprocessing` runs `python -c`, which
looks in the working directory first, and the worker's `sys.path` does too. A `signal.py` or
`email.py` there would then replace the module that the worker imported before. So a process starts
with `-P`, and imports such modules before it gets that path.
"""

import asyncio
import atexit
import contextlib
import io
import logging
import multiprocessing
import multiprocessing.context
import multiprocessing.util  # registers its exit hook before ours, so that ours runs first
import os
import pickle
import subprocess
import sys
import sysconfig
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from multiprocessing import reduction, spawn, util
from multiprocessing.connection import Connection
from typing import Any

import msgspec

from timeball.client.api.proxy import ProxyTarget
from timeball.client.durable.base.interface import Durable
from timeball.client.durable.base.suspension import Suspended
from timeball.client.handlers import process_tree
from timeball.client.handlers.batches import for_process
from timeball.client.handlers.context import (
    CHECKPOINT_NOTE,
    OVERDUE_NOTE,
    ExecutionContext,
    WorkerAccess,
    post,
)
from timeball.client.handlers.executors import Handler, scoped
from timeball.client.handlers.orphan_guard import OrphanGuard
from timeball.client.handlers.outcomes import Failed, RemoteError
from timeball.client.handlers.process_client import ClientCall, ClientReply, ProxiedCalls
from timeball.client.handlers.process_main import Finished, Imported, Interrupt, Run, serve
from timeball.client.messages import Suspension
from timeball.client.runtime.script_names import variables_of
from timeball.client.transport import guards
from timeball.client.workflows.follow_ups import FollowUps

if sys.platform == "win32" or getattr(sys, "frozen", False):
    Process = multiprocessing.context.SpawnProcess
else:
    from multiprocessing import popen_spawn_posix

    class _Popen(popen_spawn_posix.Popen):
        """Differs from its base in the command line, and starts no resource tracker."""

        def _launch(self: Any, process: Any) -> None:
            data = io.BytesIO()
            multiprocessing.context.set_spawning_popen(self)
            try:
                reduction.dump(spawn.get_preparation_data(process.name), data)
                reduction.dump(process, data)
            finally:
                multiprocessing.context.set_spawning_popen(None)
            with contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs:
                self.sentinel, alive = os.pipe()
                ours.callback(os.close, self.sentinel)
                theirs.callback(os.close, alive)
                source, sink = os.pipe()
                ours.callback(os.close, sink)
                theirs.callback(os.close, source)
                command = _command(source)
                self.pid = util.spawnv_passfds(command[0], command, [*self._fds, source, alive])
                self.finalizer = util.Finalize(self, ours.pop_all().close)
            with open(sink, "wb", closefd=False) as file:
                file.write(data.getbuffer())

    class Process(multiprocessing.context.SpawnProcess):  # type: ignore[no-redef]
        """A process of the "spawn" start method."""

        _Popen = staticmethod(_Popen)


_NAME_PREFIX = "timeball-"
END_GRACE_MS = 750
"""How long an interrupted handler may take to end; less than a stopping worker waits."""
_FINISH_POLL_S = 0.25
_CRASH_REPORT_BYTES = 65_536
_CRASH_FRAMES = 30
_ORPHAN_KILL_S = 2
"""A process ends itself a second after its worker's death, unless C code holds its GIL."""


def _command(descriptor: int) -> list[Any]:
    program = (
        "from multiprocessing.spawn import spawn_main\n"
        "import contextlib, pkgutil\n"
        f"for name in {_shadowed_modules()!r}:\n"
        "    with contextlib.suppress(ImportError): __import__(name)\n"
        f"spawn_main({descriptor})"
    )
    if guards.ACTIVE and not guards.ALLOWED:  # the process cannot reach the test's cluster
        program = f"import os; os.environ[{guards.FORBID_VARIABLE!r}] = '1'\n{program}"
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return [spawn.get_executable(), *flags, "-P", "-c", program, "--multiprocessing-fork"]


def _shadowed_modules() -> list[str]:
    """List the imported modules that a file early in `sys.path` would replace in a new process."""
    names = set()
    for entry in sys.path:
        if entry == sysconfig.get_path("stdlib"):
            break
        directory = os.path.abspath(entry)
        with contextlib.suppress(OSError):
            for name in {file.removesuffix(".py") for file in os.listdir(directory)}:
                origin = getattr(sys.modules.get(name), "__file__", None)
                if origin and not os.path.abspath(origin).startswith(os.path.join(directory, name)):
                    names.add(name)
    return sorted(names - {"__main__"})


class ProcessDied(Exception):
    """The process of a handler ended before the handler did: the attempt fails."""


def is_handler_process() -> bool:
    """Return whether a pool has started this process, which may still be importing `__main__`."""
    # Importing the user's script here must not start a second worker, so the code that starts one
    # asks this. `multiprocessing` sets the name before that import.
    return multiprocessing.current_process().name.startswith(_NAME_PREFIX)


class ProcessPool:
    """Processes that are started on demand, one for each thread that calls `run` at a time."""

    def __init__(
        self,
        name: str,
        loop: asyncio.AbstractEventLoop,
        access: WorkerAccess,
        durable: Callable[..., Durable],
    ) -> None:
        assert access.target is not None
        self._durable = pickle.dumps(durable)
        script = getattr(variables_of("__main__").get("__spec__"), "name", "")
        self._package_script = script if script.endswith(".__main__") else ""
        self._worker = access.name
        self._importing = access.importing
        self._target = access.target
        self._name = name
        self._loop = loop
        self._all: set[_Process] = set()
        self._idle: deque[_Process] = deque()
        self._closed = False
        atexit.register(self.close)  # multiprocessing would wait for the processes forever

    def run(self, function: Handler, context: ExecutionContext) -> msgspec.Raw:
        """Run a handler in a process, blocking this thread. Return its encoded result.

        Raises `Suspended`, `ProcessDied`, `RemoteError` for an exception of the handler, or what
        `raise_if_cancelled` raises if the handler ended because it was interrupted.
        """
        run = Run(
            function=pickle.dumps(scoped(for_process(function, context))),
            delivery=msgspec.msgpack.encode(context.delivery),
            worker=self._worker,
            log_level=logging.root.level,
            durable=self._durable,
            package_script=self._package_script,
        )
        process = self._take()
        reusable = False
        try:
            outcome, left_children, follow_ups, progress, warnings = process.handle(
                run, context, self._loop, self._target
            )
            # An interrupted process has a kill pending, and the programs that a handler has left
            # end only with their process.
            reusable = not (left_children or context.must_stop or self._closed)
        except ProcessDied:
            context.raise_if_cancelled()  # a kill after an interrupt is no crash
            raise
        finally:
            if reusable:
                self._idle.append(process)
            else:
                self._discard(process)
        context.packed_progress = progress or context.packed_progress
        if warnings is not None:  # middleware may have added some
            context.warnings = (*(context.warnings or ()), *warnings)
        if isinstance(outcome, Failed):
            raise RemoteError(outcome)
        if isinstance(outcome, Suspension):
            context.start_durable().suspend(outcome)
            raise Suspended("the execution suspends")
        if outcome is None:
            context.raise_if_cancelled()
        assert outcome is not None
        if follow_ups is not None:
            context.follow_ups = context.follow_ups or FollowUps()  # middleware may have added some
            context.follow_ups.add_encoded(follow_ups)
        return msgspec.Raw(outcome)

    def close(self) -> None:
        """Kill all processes."""
        self._closed = True
        atexit.unregister(self.close)
        for process in list(self._all):
            process.kill()
        while (idle := self._pop_idle()) is not None:
            self._discard(idle)

    def _take(self) -> _Process:
        while (process := self._pop_idle()) is not None:
            if process.is_alive():
                return process
            self._discard(process)
        process = _Process(self._name, self._importing)
        self._all.add(process)
        if self._closed:  # `close` may have run in another thread, and missed this process
            process.kill()
        return process

    def _pop_idle(self) -> _Process | None:
        try:
            return self._idle.pop()
        except IndexError:
            return None

    def _discard(self, process: _Process) -> None:
        self._all.discard(process)
        process.close()


class _Process:
    """One process and the pipe to it."""

    def __init__(
        self, name: str, importing: Callable[[int], contextlib.AbstractContextManager[object]]
    ) -> None:
        self._importing = importing
        self._imported: set[str] = set()
        """The tasks that it is known to have loaded."""
        ours, theirs = multiprocessing.Pipe()
        self._pipe: Connection = ours
        self._crash_report, their_report = multiprocessing.Pipe(duplex=False)
        self._process = Process(
            target=serve, args=(theirs, their_report), name=_NAME_PREFIX + name, daemon=True
        )
        self._lock = threading.Lock()
        self._killed = False
        try:
            self._process.start()
        except OSError as error:
            ours.close()
            self._crash_report.close()
            raise ProcessDied(f"the handler's process could not be started: {error}") from error
        finally:
            # While the worker holds this end, the death of the process would not end the pipe.
            theirs.close()
            their_report.close()
        self._guard: OrphanGuard | None = None
        if sys.platform != "win32":
            with contextlib.suppress(OSError):  # an image may have no shell
                self._guard = OrphanGuard(self._pid, _ORPHAN_KILL_S)

    def is_alive(self) -> bool:
        return not self._killed and self._process.is_alive()

    def handle(
        self,
        run: Run,
        context: ExecutionContext,
        loop: asyncio.AbstractEventLoop,
        target: ProxyTarget,
    ) -> Finished:
        """Send a delivery and wait for its outcome, serving the handler. Raises `ProcessDied`."""
        calls = ProxiedCalls(target, self._reply)
        importing = contextlib.ExitStack()
        delivery = context.delivery
        # A slow first import must not use up the job's timeout, so it gets a limit of its own.
        if delivery.timeout_ms and delivery.task not in self._imported:
            run = run._replace(reports_import=True)
            for job in context.batch:
                importing.enter_context(self._importing(job.token))
        try:
            self._pipe.send(run)
            # This follows the send, because a process ignores an interrupt that precedes its `Run`.
            with context.on_interrupt(partial(self._interrupt, context, loop)):
                while not isinstance(message := self._receive(), Finished):
                    if isinstance(message, ClientCall):
                        calls.start(message)
                    elif isinstance(message, Imported):
                        self._imported.add(delivery.task)
                        importing.close()
                    elif message.token == context.token:  # else it is of an earlier handler
                        message.apply(context, *message.args)
        except (EOFError, OSError) as error:
            raise ProcessDied(self._describe_exit()) from error
        finally:
            importing.close()
            calls.cancel()
            # A killed process sends no notes, but the hooks must know whether a clean-up follows.
            if calls.has_sent_checkpoint:
                context.notes[CHECKPOINT_NOTE] = True
        return message

    def kill(self) -> None:
        """Kill the process and its descendants; from any thread."""
        with self._lock:
            if not self._killed:
                self._killed = True
                process_tree.kill(self._pid)
                # A process that is still starting leads no group yet, so the tree's kill misses it.
                self._process.kill()

    def close(self) -> None:
        self.kill()
        if self._guard is not None:
            self._guard.dismiss()
        self._process.join(1)
        with self._lock:
            self._pipe.close()
            self._crash_report.close()

    @property
    def _pid(self) -> int:
        assert self._process.pid is not None
        return self._process.pid

    def _receive(self) -> Any:
        message = self._pipe.recv()
        # The kill ends the handler's programs too. A handler that ignores their exit codes then
        # returns, and its job would be recorded as a success.
        if self._killed:
            raise EOFError
        return message

    def _reply(self, reply: ClientReply) -> None:
        with self._lock, contextlib.suppress(OSError):
            self._pipe.send(reply)

    def _interrupt(self, context: ExecutionContext, loop: asyncio.AbstractEventLoop) -> None:
        lost = str(context.loss) if context.loss is not None else ""
        # Only Linux can list the descendants, so elsewhere the handler is assumed to have some.
        if lost and (sys.platform != "linux" or process_tree.descendants(self._pid)):
            context.forfeit()  # the handler may return because its programs are terminated
        cancelled = context.is_cancelled
        overdue = OVERDUE_NOTE in context.notes
        lapsed = context.has_lapsed()
        message = Interrupt(
            token=context.token,
            lost=lost,
            cancelled=cancelled,
            may_finish=context.may_finish,
            overdue=overdue,
            has_lapsed=lapsed,
        )
        with self._lock, contextlib.suppress(OSError):
            self._pipe.send(message)
            if lost and not (lapsed or self._killed):  # the next attempt may begin within the grace
                process_tree.terminate_descendants(self._pid)
        post(loop, self._kill_later, context, loop)

    def _kill_later(self, context: ExecutionContext, loop: asyncio.AbstractEventLoop) -> None:
        # A cancelled durable task may first store its running checkpoints.
        if context.may_finish and not self._killed:
            loop.call_later(_FINISH_POLL_S, self._kill_later, context, loop)
        else:
            loop.call_later(END_GRACE_MS / 1_000, self.kill)

    def _describe_exit(self) -> str:
        self._process.join(1)
        code = self._process.exitcode
        if code is not None and code < 0:
            name = process_tree.signal_name(-code)
            return f"the handler's process was killed by {name}{self._crash_stack()}"
        return f"the handler's process ended with exit code {code}"

    def _crash_stack(self) -> str:
        """Return the frames that `faulthandler` has written, innermost first, or ""."""
        if sys.platform == "win32" or not self._crash_report.poll():
            return ""
        report = os.read(self._crash_report.fileno(), _CRASH_REPORT_BYTES).decode(errors="replace")
        frames = [line for line in report.splitlines() if line.startswith("  File ")]
        return "".join(f"\n{line}" for line in frames[:_CRASH_FRAMES])
