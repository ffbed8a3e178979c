"""Begins new TLS connections in other threads, so that they and requests do not delay each other.

The reply to a client's first message takes most of a handshake's time: a key exchange and a
signature, from 0.3 to 5 ms. OpenSSL computes them without the interpreter's lock.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from ssl import SSLObject

THREADS = 2

Begin = Callable[[], SSLObject]
Resume = Callable[[SSLObject | Exception], None]


class HandshakeQueue:
    """The handshakes that have not begun. The newest goes first.

    In order of arrival, a long queue would serve only clients that are about to give up, and every
    other program would wait for the whole burst.
    """

    def __init__(self) -> None:
        self._waiting: dict[Begin, Resume] = {}
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="handshake")

    def add(self, begin: Begin, resume: Resume) -> None:
        """Call `begin` in a thread, and then `resume` in the loop with its result or its error."""
        self._waiting[begin] = resume
        self._threads.submit(self._begin_newest, asyncio.get_running_loop())

    def discard(self, begin: Begin) -> None:
        """Forget the handshake of a client that has disconnected."""
        # Callers pass a bound method, which equals the one that they have added.
        self._waiting.pop(begin, None)

    def close(self) -> None:
        """End the threads, without waiting for them."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _begin_newest(self, loop: asyncio.AbstractEventLoop) -> None:
        # The thread takes the next one itself. A busy loop would hand out few in each iteration.
        try:
            begin, resume = self._waiting.popitem()
        except KeyError:  # one was discarded
            return
        outcome: SSLObject | Exception
        try:
            outcome = begin()
        except Exception as error:  # noqa: BLE001 — `resume` handles it
            outcome = error.with_traceback(None)  # or it would be in a cycle with this frame
        loop.call_soon_threadsafe(resume, outcome)
