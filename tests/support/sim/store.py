"""An object store in memory that is slow, fails, stalls and fills.

Only the processes that set `CURRENT` have it. The clients' own code decides on time limits and
retries: the simulator replaces their threads, and the backend.
"""

import asyncio
import contextlib
import errno
import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from types import SimpleNamespace
from unittest import mock

from timeball.client.api import stored_values
from timeball.client.store import copies
from timeball.client.store.access import StoreAccess, StoreAttempt
from timeball.client.worker import store_watch

KEEP_MS = 10_000
CURRENT: ContextVar[SimStore | None] = ContextVar("simulated_store", default=None)
CONDITIONS = ("down", "flaky", "stalled", "slow", "full")
_STALL_S = 300.0
"""After this long, a stalled request fails."""


class SimStore:
    """Stands for a `Store` and its backend. `on_delete` gets each key that has been deleted."""

    inline_bytes = 64 * 1024

    name = "s3://simulated"
    keep_ms = KEEP_MS

    def __init__(
        self, rng: random.Random, counts: Counter[str], on_delete: Callable[[str], None]
    ) -> None:
        self.backend = self
        self.objects: dict[str, bytes] = {}
        self.condition = ""
        self._rng = rng
        self._counts = counts
        self._on_delete = on_delete

    def start(self, attempt: StoreAttempt) -> None:
        """A request that is on its way takes effect even if its caller has given up."""
        loop, rng, condition = asyncio.get_running_loop(), self._rng, self.condition
        delay_s = rng.uniform(0.001, 7.0 if condition == "slow" else 0.02)
        attempt.progress()
        self._counts[f"store requests while {condition or 'well'}"] += 1
        if condition == "stalled" and rng.random() < 0.8:
            loop.call_later(_STALL_S, attempt.future.set_exception, TimeoutError("no response"))
        elif condition == "down" or (condition == "flaky" and rng.random() < 0.2):
            loop.call_later(delay_s, attempt.future.set_exception, OSError("503"))
        else:
            loop.call_later(delay_s, self._perform, attempt, condition == "flaky")

    def _perform(self, attempt: StoreAttempt, may_lose_response: bool) -> None:
        try:
            result = attempt._work(attempt)
            if may_lose_response and self._rng.random() < 0.2:
                raise ConnectionResetError
        except OSError as error:
            attempt.future.set_exception(error)
        else:
            attempt.future.set_result(result)

    def put(self, key: str, data: memoryview, _limit_s: float) -> bool:
        if self.condition == "full":
            raise OSError(errno.EDQUOT, "the bucket is at its quota")
        self.objects[key] = bytes(data)
        return False

    def confirm(self, key: str) -> None:
        """An object that is listed is durable."""

    def get(self, key: str, _on_progress: object) -> memoryview:
        if key not in self.objects:
            raise FileNotFoundError(key)
        return memoryview(self.objects[key])

    def keys(self, folder: str = "", after: str = "") -> list[str]:
        start = f"{folder}/" if folder else ""
        return sorted(key for key in self.objects if key.startswith(start) and key > after)

    def delete(self, key: str) -> None:
        if self.objects.pop(key, None) is not None:
            self._on_delete(key)

    def hashes(self) -> set[str]:
        """Return the values of which there is a copy."""
        entries = filter(None, map(copies.entry_of, self.objects))
        return {x.hash for x in entries if x.key == x.copy and x.cluster != copies.PROBES}

    @contextlib.contextmanager
    def patches(self) -> Iterator[None]:
        async def compute(_: StoreAccess, work: Callable[[], object]) -> object:
            return work()

        names = SimpleNamespace(token_hex=lambda size: self._rng.randbytes(size).hex())
        with (
            mock.patch.object(stored_values, "configured_store", CURRENT.get),
            mock.patch.object(store_watch, "configured_store", CURRENT.get),
            mock.patch.object(stored_values, "start_in_thread", self.start),
            mock.patch.object(StoreAccess, "compute", compute),
            mock.patch.object(copies, "secrets", names),
        ):
            yield
