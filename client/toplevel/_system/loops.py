"""The event loop of a node, and how signals and the end of its input reach it."""

import asyncio
import os
import signal
import sys
from collections.abc import Callable, Coroutine
from typing import Any

from timeball._system import signals

if sys.platform == "win32":
    import winloop as _fast_loop

    from timeball._system.windows import processes as windows
else:
    import uvloop as _fast_loop


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in the fastest event loop of this system."""
    if sys.platform == "win32":
        windows.use_precise_timers()
    result: T = _fast_loop.run(main)
    return result


def on_stop_signals(callback: Callable[[], object], *, hangup: bool = False) -> None:
    """Call back in the running loop on each of `signals.stop_signals`."""
    loop = asyncio.get_running_loop()
    for number in signals.stop_signals(hangup=hangup):
        if sys.platform == "win32":
            # `add_signal_handler` is not available on Windows.
            signal.signal(number, lambda *_: _call_soon(loop, callback))
        else:
            loop.add_signal_handler(number, callback)
    signals.receive_stop_requests()


def on_stray_hangup(callback: Callable[[], object]) -> None:
    """Call back in the running loop on SIGHUP, if no terminal can have sent it.

    A process with a terminal still ends with that, and one under `nohup` still ignores the signal.
    """
    if sys.platform == "win32" or signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        return
    try:
        # This fails exactly if the process has no controlling terminal, as under a service manager.
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, callback)


def on_end_of_input(callback: Callable[[], object]) -> None:
    """Call back in the running loop, once, when all writers have closed the pipe of `stdin`."""
    loop = asyncio.get_running_loop()
    if sys.platform == "win32":
        windows.on_end_of_input(lambda: _call_soon(loop, callback))
        return

    def at_end() -> None:
        loop.remove_reader(sys.stdin)
        callback()

    # The parent writes nothing to this pipe, so it becomes readable only at its end.
    loop.add_reader(sys.stdin, at_end)


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    # A signal handler or the polling thread may outlast the loop.
    if not loop.is_closed():
        loop.call_soon_threadsafe(callback)
