"""Routes SIGTERM and SIGINT to the running workers of the main thread, on any platform."""

import asyncio
import contextvars
import os
import signal
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from timeball._system import interrupts
from timeball._system.signals import receive_stop_requests
from timeball.client.handlers.context import NonRetryable, RetryLater, post
from timeball.client.handlers.error_groups import is_only, with_causes
from timeball.client.handlers.stop_handlers import STOP_SIGNALS, install_stop_handler
from timeball.client.runtime.lasting_pool import is_of_closed_pool

_KILLED = frozenset(code for number in STOP_SIGNALS for code in (-number, 128 + number))
"""The return codes of a process that one of them has ended, directly or under a shell."""
_CTRL_C_S = 2.0
"""For this long after SIGINT, any error may come from a subprocess that has received it too."""
_HANDLER_ITERATIONS = 10
"""Enough for an event loop to read a signal, call its handler, and start that handler's task."""

_callbacks: list[tuple[Callable[[], None], Callable[[], None] | None]] = []
_received_s: dict[int, float] = {}
_installed = ExitStack()


@contextmanager
def on_stop_signal(
    callback: Callable[[], None], at_once: Callable[[], None] | None = None, *, shares: bool = False
) -> Iterator[None]:
    """Call `callback` in the running loop on each signal. Only the main thread gets signals.

    `at_once` is called by the signal handler itself, even if the loop is blocked.

    With `shares`, the program's own handler gets the signal too. That happens after the block,
    because the handler may cancel all tasks or end the process.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    # A process has one handler per signal, so the first worker installs it for all of them.
    if not _callbacks:
        loop = asyncio.get_running_loop()
        shared = [x for x in STOP_SIGNALS if shares and _is_of_program(signal.getsignal(x))]
        for number in STOP_SIGNALS:
            _install(loop, number, number in shared)
        if shared and os.name == "posix":
            _installed.enter_context(_delayed_in(loop))
        _installed.enter_context(interrupts.waking(loop))
    _callbacks.append((callback, at_once))
    try:
        # Windows has no SIGTERM between processes. This turns a supervisor's request into one.
        receive_stop_requests()
        yield
    finally:
        _callbacks.remove((callback, at_once))
        if not _callbacks:
            _installed.close()
            _received_s.clear()


async def sharing_signals(work: Awaitable[None], stop: Callable[[], None]) -> None:
    """Await work that a signal stops, and then let the program's own handler run.

    If that cancels the caller, the code after the worker still runs.
    """
    with on_stop_signal(stop, shares=True):
        await work
        iterations = _HANDLER_ITERATIONS if _received_s else 0
    try:
        for _ in range(iterations):
            await asyncio.sleep(0)
    except asyncio.CancelledError:
        if (task := asyncio.current_task()) is not None:
            task.uncancel()


def _is_of_program(handler: object) -> bool:
    """Whether a signal handler is neither Python's default nor that of `asyncio.run`."""
    # `asyncio.run` installs a `partial` of a method of its `Runner`, which cancels the main task.
    owner = getattr(getattr(handler, "func", None), "__self__", None)
    is_default = handler is signal.default_int_handler or isinstance(owner, asyncio.Runner)
    return callable(handler) and not is_default


def _pass_on(number: int, handler: Any) -> None:
    if number in _received_s:
        with suppress(SystemExit, KeyboardInterrupt):  # the code after the worker still runs
            handler(number, None)


@contextmanager
def _delayed_in(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Keep stop signals from the handlers of `loop.add_signal_handler` until the block ends.

    A loop reads the numbers of signals from its wakeup descriptor, whatever handler Python calls.
    """

    def forward(numbers: Iterable[int]) -> None:
        with suppress(OSError):  # a loop without handlers has no descriptor
            os.write(of_loop, bytes(numbers))

    def forward_others() -> None:
        with suppress(BlockingIOError):
            forward(number for number in reader.recv(4_096) if number not in _received_s)

    reader, writer = socket.socketpair()
    with reader, writer:
        reader.setblocking(False)
        writer.setblocking(False)
        loop.add_reader(reader.fileno(), forward_others)
        of_loop = signal.set_wakeup_fd(writer.fileno())
        try:
            yield
        finally:
            loop.remove_reader(reader.fileno())
            if (current := signal.set_wakeup_fd(-1)) == writer.fileno():
                signal.set_wakeup_fd(of_loop)
                forward_others()
                forward(list(_received_s))
            else:  # the program has changed its handlers, and the loop has taken over again
                signal.set_wakeup_fd(current)


def block_stop_signals() -> None:
    """Before `exec` in this thread: keep signals pending, and also those that have arrived."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    # `exec` forgets what a handler has noted, but keeps a pending signal for the new program.
    for number in list(_received_s):
        signal.pthread_kill(threading.get_ident(), number)


def unblock_stop_signals() -> None:
    """Undo `block_stop_signals`, once the new program handles them."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)


def is_caused_by_exit(error: BaseException) -> bool:
    """Whether a handler has failed only because its program is ending, which uses no attempt."""
    return is_caused_by_signal(error) or is_caused_by_closed_pool(error)


def is_caused_by_closed_pool(error: BaseException) -> bool:
    """Whether a handler has needed a pool after the end of the main thread."""
    return any(map(is_of_closed_pool, with_causes(error)))


def is_caused_by_signal(error: BaseException) -> bool:
    """Whether a handler has probably failed because its subprocess got the worker's signal.

    A terminal signals the whole process group, and a service manager may do so too.
    """
    # A task raises these two errors on purpose, so its decision stands even during a stop.
    if not _received_s or is_only(error, NonRetryable, RetryLater):
        return False
    if time.monotonic() < _received_s.get(signal.SIGINT, -_CTRL_C_S) + _CTRL_C_S:
        return True
    codes = (getattr(cause, "returncode", None) for cause in with_causes(error))
    return any(isinstance(code, int) and code in _KILLED for code in codes)


def _install(loop: asyncio.AbstractEventLoop, number: signal.Signals, is_shared: bool) -> None:
    previous = signal.getsignal(number)
    if is_shared:
        _installed.callback(_pass_on, number, previous)
    # `_installed` unwinds in reverse: the loop's handler is removed, which resets the signal, then
    # `previous` is restored, and then it is called. None is a handler that was set outside Python.
    if previous is not None:
        _installed.callback(signal.signal, number, previous)
    if not is_shared:  # this would replace the program's handler in the loop
        with suppress(NotImplementedError, AttributeError):  # Windows
            loop.add_signal_handler(number, lambda: None)  # wakes it, whichever thread is signalled
            _installed.callback(loop.remove_signal_handler, number)

    def handle(*_: object) -> None:
        _received_s[number] = time.monotonic()
        for callback, at_once in _callbacks:
            if at_once is not None:
                at_once()
            # A signal may interrupt a task, whose context variables the callback must not inherit.
            variables.copy().run(post, loop, callback)

    variables = contextvars.copy_context()
    # Unlike with `signal.signal`, a child that a task forks gets Python's default handler again.
    install_stop_handler(number, handle)
