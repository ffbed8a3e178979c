"""Withdraws claims whose response nobody waits for any more.

Closing the connection is not enough: the node may have written its response already, a proxy may
keep the claim open, and a frozen node may read it only later. Each job that it then gets would lose
an attempt without having run.

A withdrawal runs in the background, so that the caller's deadline holds. If it fails, it is
repeated together with the others that have.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any

from msgspec import Struct

from timeball.client.api import call_deadline
from timeball.client.errors import OutcomeUnknown, Overloaded, TimeballError, Unavailable
from timeball.client.transport.http1 import ClientClosed
from timeball.client.transport.scopes import PerLoop, PerProcess, current_loop

log = logging.getLogger("timeball.client")

Withdraw = Callable[[list[str]], Awaitable[Any]]
"""Withdraws the claims with these request ids, within `WITHDRAW_MS`."""

WITHDRAW_MS = 2_000
"""How long one try to withdraw a claim takes. That outlasts a failover."""
_REPEATS = 60
"""These take two minutes, after which a proxy has given the claim up."""
_CANCEL_WAIT_S = 0.1
"""How long a withdrawal delays a cancellation, after which the event loop may end."""


class ClaimWatch(Struct):
    """What has happened to the attempts of one claim."""

    has_timed_out: bool = False
    """Such an attempt may still get jobs, unless a later one has got some for the same id."""


class _Backlog:
    """The withdrawals that have failed, and how often each may still be repeated."""

    def __init__(self) -> None:
        self._repeats: dict[str, int] = {}
        self._sending = threading.Lock()

    async def repeat(self, request_id: str, withdraw: Withdraw) -> None:
        """Add a withdrawal. Send them all until none is left, unless another caller does."""
        self._repeats[request_id] = _REPEATS
        # One sender serves all, so an outage does not leave a request or a thread for each claim.
        while self._repeats and self._sending.acquire(blocking=False):
            try:
                request_ids = list(self._repeats)
                is_settled = await _try_to(withdraw, request_ids)
                for each in request_ids:
                    self._repeats[each] -= 1
                    if is_settled or not self._repeats[each]:
                        del self._repeats[each]
            finally:
                self._sending.release()


class OwnClaims:
    """The claims whose request id only this library knows, so nobody else can withdraw them."""

    def __init__(self) -> None:
        self._watches: dict[str, ClaimWatch] = {}
        self._backlog = PerProcess(_Backlog)
        self._tasks: PerLoop[dict[asyncio.Task[None], asyncio.Event]] = PerLoop(dict)
        self._threads: PerProcess[set[threading.Event]] = PerProcess(set)
        """Both have an event for each withdrawal, which is set after its first try."""

    @contextmanager
    def watching(self, request_id: str) -> Iterator[ClaimWatch]:
        """Follow the claims with this id during a block."""
        self._watches[request_id] = watch = ClaimWatch()
        try:
            yield watch
        finally:
            self._watches.pop(request_id, None)

    def note_timeout(self, request_id: str) -> None:
        """Record that an attempt of a claim has timed out."""
        if (watch := self._watches.get(request_id)) is not None:
            watch.has_timed_out = True

    def withdraw_in_task(self, request_id: str, withdraw: Withdraw) -> asyncio.Task[None]:
        """Start a withdrawal, without waiting for it."""
        tried = asyncio.Event()

        async def run() -> None:
            is_settled = await _try_to(withdraw, [request_id])
            tried.set()
            if not is_settled:
                await self._backlog.get().repeat(request_id, withdraw)

        task = asyncio.create_task(run())
        tasks = self._tasks.get()
        tasks[task] = tried
        task.add_done_callback(lambda _: tasks.pop(task).set())  # it may never have started
        return task

    async def withdraw_cancelled(self, request_id: str, withdraw: Withdraw) -> None:
        """Start a withdrawal. It survives a second cancellation, as from a scope of anyio."""
        await asyncio.wait([self.withdraw_in_task(request_id, withdraw)], timeout=_CANCEL_WAIT_S)

    async def withdraw_in_thread(self, request_id: str, withdraw: Withdraw) -> None:
        """Like `withdraw_in_task`, for a `SyncClient`.

        A program that ends waits for the first try, but not for the repeats.
        """
        tried = threading.Event()
        threads = self._threads.get()

        async def repeat() -> None:
            await self._backlog.get().repeat(request_id, withdraw)

        async def try_once() -> None:
            try:
                if not await _try_to(withdraw, [request_id]):
                    _start_thread(repeat, is_daemon=True)
            finally:
                tried.set()
                threads.discard(tried)

        threads.add(tried)
        if not _start_thread(try_once, is_daemon=False):
            await try_once()

    def finish_threads(self) -> None:
        """Wait for the first try of each withdrawal. The repeats end with the client."""
        until_s = time.monotonic() + WITHDRAW_MS / 1_000
        for tried in self._threads.get().copy():
            tried.wait(max(0.0, until_s - time.monotonic()))

    async def finish_tasks(self) -> None:
        """Like `finish_threads`, for the withdrawals in this event loop."""
        if current_loop() is None:
            return
        if self._watches:
            await asyncio.sleep(0)  # a claim that was just cancelled starts its withdrawal
        if tasks := self._tasks.get().copy():
            for task, first_try in tasks.items():
                await first_try.wait()
                task.cancel()
            await asyncio.wait(tasks)


def _start_thread(work: Callable[[], Coroutine[Any, Any, None]], *, is_daemon: bool) -> bool:
    """Run a coroutine of a `SyncClient`, which never suspends. Return whether a thread started."""

    def run() -> None:
        with suppress(StopIteration):
            work().send(None)

    try:
        threading.Thread(
            target=run, name="timeball-withdrawal", daemon=is_daemon, context=Context()
        ).start()
    except RuntimeError:  # the interpreter is exiting, or the process has too many threads
        return False
    return True


async def withdraw_now(request_id: str, withdraw: Withdraw) -> None:
    """Make one try, and wait for it."""
    await _try_to(withdraw, [request_id])


async def _try_to(withdraw: Withdraw, request_ids: list[str]) -> bool:
    """Return False if a later try may still succeed."""
    try:
        await call_deadline.hidden_from(withdraw(request_ids))  # the claim may have used it up
    # The repeats end with the client, because a closed one can send nothing.
    except ClientClosed:
        return True
    except TimeballError as error:
        log.info("could not withdraw a claim, so a job may lose an attempt: %s", error)
        return not isinstance(error, Unavailable | OutcomeUnknown | Overloaded)
    return True
