"""The main function of a process that runs handlers, one at a time.

It exchanges pickles with its worker over one pipe:

    worker → child   Run          handle this delivery
                     Interrupt    the lease is lost, the job is cancelled, or the worker stops
                     ClientReply  the outcome of a `ClientCall`
    child → worker   Update       progress, output, a log record, the handler's stack, or `notes`
                     Imported     the handler starts now; sent if `Run` asks for it
                     ClientCall   a call of `context.sync_client`
                     Finished     the outcome, with the last progress and the warnings

When the pipe closes, the worker is dead. The running handler is notified that its lease is lost,
and the process kills itself and its descendants after `ORPHAN_GRACE_MS`.
"""

import contextlib
import faulthandler
import importlib
import io
import logging
import multiprocessing
import os
import pickle
import sys
import threading
import time
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any, NamedTuple, NoReturn

import msgspec

from timeball._system import WINDOWS
from timeball.client.api.current import use_client
from timeball.client.api.proxy import client_proxy
from timeball.client.durable.base.interface import Durable
from timeball.client.durable.base.sqlalchemy_writes import observe_sqlalchemy
from timeball.client.durable.base.suspension import Snooze
from timeball.client.errors import LeaseLost
from timeball.client.handlers import process_tree
from timeball.client.handlers.attempt_output import ForwardedOutput
from timeball.client.handlers.context import (
    CURRENT,
    ExecutionCancelled,
    ExecutionContext,
    WorkerAccess,
    masker_of,
)
from timeball.client.handlers.error_frames import ERRORS_NOTE, free_frames, free_later
from timeball.client.handlers.error_groups import is_only, unwrap_snooze
from timeball.client.handlers.flask_context import call_isolated
from timeball.client.handlers.log_capture import (
    DefaultHandler,
    application_handlers,
    capture_log_records,
    log_for,
    mask_record,
)
from timeball.client.handlers.outcomes import Failed, encode_result, failed, prepare_tracebacks
from timeball.client.handlers.process_client import ChildCalls, ClientCall, ClientReply
from timeball.client.handlers.stop_handlers import STOP_SIGNALS, install_stop_handler
from timeball.client.handlers.threads import observe_threads, wait_for_outlasting_work
from timeball.client.handlers.timeouts import AttemptTimedOut, stack_of
from timeball.client.messages import Delivery, Suspension
from timeball.client.runtime.lazy_imports import load_registrations
from timeball.client.runtime.logs import extra_of, flush_each_printed_line
from timeball.client.workflows.follow_ups import EncodedFollowUps

PROGRESS_INTERVAL_MS = 250
"""Shortest time between two progress messages; only the latest progress is sent."""
ORPHAN_GRACE_MS = 1_000
"""How long a handler may clean up after its worker has died."""

_decode_delivery = msgspec.msgpack.Decoder(Delivery).decode


class Run(NamedTuple):
    """Handle a delivery. The function is pickled separately, because loading it may fail."""

    function: bytes
    delivery: bytes
    worker: str
    log_level: int
    """The level of the worker's root logger."""
    durable: bytes
    """A pickled function that creates the durable state. Only a durable call imports it."""
    reports_import: bool = False
    package_script: str = ""
    """The worker's script, if it is `PACKAGE.__main__`."""


class _HandlerUnpickler(pickle.Unpickler):
    """Loads the script of `python -m PACKAGE`, which `multiprocessing` leaves out.

    Many such scripts have no main guard, so only a handler that refers to it loads it.
    """

    def __init__(self, run: Run) -> None:
        super().__init__(io.BytesIO(run.function))
        self._script = run.package_script

    def find_class(self, module: str, name: str) -> Any:
        if module == "__main__" and self._script:
            sys.modules[module] = importlib.import_module(self._script)
        return super().find_class(module, name)


class Imported:
    """The process has loaded the function of a `Run`."""


class Interrupt(NamedTuple):
    """Interrupt the handler of `token`. `lost` is why its lease was lost, if it was."""

    token: int
    lost: str
    cancelled: bool
    may_finish: bool = False
    overdue: bool = False
    has_lapsed: bool = False


class Update(NamedTuple):
    """Has the worker call `apply(context, *args)` with its own context for `token`."""

    token: int
    apply: Callable[..., object]
    args: tuple[object, ...]


def _log_record(context: ExecutionContext, fields: dict[str, object], unformatted: bytes) -> None:
    """Log a record that no log handler in the handler's process has taken.

    `unformatted` is its pickled message and arguments, if they allow it: a filter may mask them.
    """
    record = logging.makeLogRecord(fields)
    with contextlib.suppress(Exception):
        record.msg, record.args = pickle.loads(unformatted)
    log_for(context, record)


def _set_stack(context: ExecutionContext, stack: str) -> None:
    """Record where the handler was when its lease was lost."""
    if isinstance(context.loss, AttemptTimedOut):
        context.loss.stack = stack


def _add_notes(context: ExecutionContext, notes: dict[str, object]) -> None:
    context.notes.update(notes)


class Finished(NamedTuple):
    """The encoded result, failure or suspension; None if the handler obeyed an interrupt."""

    outcome: bytes | Failed | Suspension | None
    left_children: bool
    follow_ups: EncodedFollowUps | None
    progress: bytes | None = None
    warnings: tuple[str, ...] | None = None


def serve(pipe: Connection, crash_report: Connection) -> None:
    """Run the handlers that arrive over the pipe, until it closes.

    After a fatal signal, `crash_report` gets the stack of the thread that has caused it.
    """
    descriptor = 2 if WINDOWS else crash_report.fileno()  # on Windows it has only a handle
    faulthandler.enable(descriptor, all_threads=False, c_stack=False)
    process_tree.become_root()
    multiprocessing.current_process().daemon = False  # else multiprocessing refuses children
    # A service manager signals every process of the service: the worker drains, and its handlers
    # with it. A function rather than SIG_IGN, which programs started from here would inherit.
    for number in STOP_SIGNALS:
        install_stop_handler(number, lambda *_: None)
    if hasattr(os, "register_at_fork"):
        # A child that kept the pipe open would hide a crash of this process from the worker.
        os.set_inheritable(pipe.fileno(), False)
        os.register_at_fork(after_in_child=pipe.close)
    flush_each_printed_line()
    capture_log_records()
    prepare_tracebacks()
    child = _Child(pipe)
    with use_client(child.client):
        child.work()


def flush_output() -> None:
    """Write what is buffered of standard output and error, if they are usable."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            stream.flush()


def _outcome(
    ended: bytes | BaseException, context: ExecutionContext
) -> bytes | Failed | Suspension | None:
    if context.durable is not None or isinstance(ended, Snooze):
        ended = (durable := context.start_durable()).end(ended)
        if durable.suspension is not None:
            return durable.suspension
    if isinstance(ended, bytes):
        return ended
    # For None, the pool raises the interrupt's own error, so the worker sees no handler's failure.
    obeyed = context.must_stop and is_only(ended, ExecutionCancelled, LeaseLost)
    return None if obeyed else failed(ended, context)


class _Relay(DefaultHandler):
    """Passes records to the worker, whose log handlers decide what is written and stored."""

    def __init__(self, send: Callable[[dict[str, object], bytes], bool]) -> None:
        super().__init__()
        self._send = send

    def handle(self, record: logging.LogRecord) -> bool:
        if application_handlers(record):
            return False
        if (masker := masker_of(CURRENT.get(None))) is not None:
            mask_record(masker, record)
        try:
            logging.Formatter().format(record)  # sets `message` and `exc_text`
        except Exception:  # noqa: BLE001 (as any handler does)
            self.handleError(record)
            return False
        # Other attributes, such as the traceback, may be impossible to pickle.
        plain = {k: v for k, v in vars(record).items() if type(v) in (str, int, float, bool)}
        unformatted = b""
        with contextlib.suppress(Exception):
            unformatted = pickle.dumps((record.msg, record.args))
        sent = self._send({**plain, **extra_of(record), "msg": record.message}, unformatted)
        if not sent and (fallback := logging.lastResort) and record.levelno >= fallback.level:
            fallback.handle(record)
        return True


class _Child:
    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe
        self._pid = os.getpid()
        self._runs: SimpleQueue[tuple[Run, ExecutionContext]] = SimpleQueue()
        self._context: ExecutionContext | None = None
        self._send_lock = threading.RLock()  # a finalizer may log during a send
        self._progress_changed = threading.Event()
        self._calls = ChildCalls(self._send)
        self.client = client_proxy(self._calls.perform)
        observe_threads()
        threading.Thread(target=self._listen, daemon=True).start()
        threading.Thread(target=self._send_progress, daemon=True).start()

    def work(self) -> None:
        has_registrations = False
        while True:
            run, context = self._runs.get()
            ended: bytes | BaseException
            try:
                function = _HandlerUnpickler(run).load()
                # This follows the load, which is what imports the task's SQLAlchemy here.
                observe_sqlalchemy()
                if not has_registrations:
                    load_registrations()
                    has_registrations = True
                if run.reports_import:
                    self._send(Imported())
                if not logging.root.handlers:  # else the program has configured logging here too
                    logging.root.setLevel(run.log_level)
                    logging.root.addHandler(_Relay(self._send_record))
                ended = bytes(encode_result(call_isolated(function, context)))
            except BaseException as error:
                if os.getpid() != self._pid:  # a child that the handler forked is exiting
                    raise
                # An error and its frames form a cycle, which would keep the job's values alive.
                free_later(context, error)
                ended = unwrap_snooze(error)
            outcome = _outcome(ended, context)
            if not context.must_stop:  # else the worker kills this process
                wait_for_outlasting_work(context, ended)
            if context.is_void():
                context.forfeit()  # the worker learns of it from the notes
            free_frames(context)
            del ended
            self._context = None
            flush_output()  # this process ends by being killed
            # A thread that the handler has left may still add an error, which cannot be pickled.
            if notes := {k: v for k, v in context.notes.copy().items() if k != ERRORS_NOTE}:
                self._send(Update(context.token, _add_notes, (notes,)))
            follow_ups = context.follow_ups.encoded if context.follow_ups else None
            # Progress is sent only at intervals, so the latest may still be unsent.
            last = (context.packed_progress, context.warnings)
            # The pool kills a process that has children left, which ends those too.
            self._send(Finished(outcome, process_tree.has_leftovers(), follow_ups, *last))

    def _send(self, message: Finished | Imported | Update | ClientCall) -> None:
        with contextlib.suppress(OSError), self._send_lock:  # `_listen` handles a dead worker
            self._pipe.send(message)

    def _send_logged(self, token: int, text: bytes, replaces: bytes) -> None:
        if os.getpid() == self._pid:  # a child that the handler forked has no pipe
            self._send(Update(token, ExecutionContext.add_output, (text, replaces)))

    def _send_record(self, fields: dict[str, object], unformatted: bytes) -> bool:
        if (context := self._context) is None or os.getpid() != self._pid:
            return False
        self._send(Update(context.token, _log_record, (fields, unformatted)))
        return True

    def _listen(self) -> None:
        while True:
            try:
                message = self._pipe.recv()
            except EOFError, OSError:
                self._end_as_orphan()
            if isinstance(message, Run):
                # This thread creates the context, so that an `Interrupt` behind the `Run` finds it.
                context = self._context = ExecutionContext(_decode_delivery(message.delivery))
                context.output = ForwardedOutput(partial(self._send_logged, context.token))
                context.worker_access = WorkerAccess(
                    message.worker,
                    self.client,
                    None,
                    durable=partial(self._durable, message.durable, time.monotonic()),
                    on_progress=lambda _: self._progress_changed.set(),
                )
                self._runs.put((message, context))
            elif isinstance(message, Interrupt):
                self._interrupt(message)
            elif isinstance(message, ClientReply):
                self._calls.replied(message)

    def _durable(self, create: bytes, began_s: float, context: ExecutionContext) -> Durable:
        durable: Durable = pickle.loads(create)(self._calls.perform, began_s, context)
        return durable

    def _send_progress(self) -> None:
        while self._progress_changed.wait():
            self._progress_changed.clear()
            context = self._context
            if context is not None and (packed := context.packed_progress) is not None:
                self._send(Update(context.token, ExecutionContext.set_packed_progress, (packed,)))
            threading.Event().wait(PROGRESS_INTERVAL_MS / 1_000)

    def _interrupt(self, message: Interrupt) -> None:
        context = self._context
        # An interrupt may cross the `Finished` of its handler in the pipe.
        if context is None or context.token != message.token:
            return
        if message.lost:
            # The worker cannot see this process's stack, which the report of a timeout shows.
            self._send(Update(context.token, _set_stack, (stack_of(context),)))
            if message.has_lapsed:
                context.lapse(message.lost)
            else:
                context.lose(message.lost)
        elif message.cancelled:
            context.cancel(message.may_finish, message.overdue)
        else:
            context.stop()

    def _end_as_orphan(self) -> NoReturn:
        if (context := self._context) is not None:
            context.lose("the worker died")
            process_tree.terminate_descendants(self._pid)
            threading.Event().wait(ORPHAN_GRACE_MS / 1_000)
        process_tree.kill(self._pid)
        os._exit(1)
