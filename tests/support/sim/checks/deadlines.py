"""Checks that every call of a real client ends by its deadline.

A timer reports the call, so one that never ends is found too. Time in which the caller's process
is stopped does not count.
"""

import contextlib
import functools
import inspect
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from support.sim.loop import Process, SimLoop
from timeball.client import Client
from timeball.client.api.durable import HeldWatch
from timeball.client.definitions.times import duration_ms
from timeball.client.messages import WATCH_HOLD_MS

SLACK_MS = 10
"""A client rounds to milliseconds, and gives each of its last attempts at least one."""
_UNLIMITED = {"backup", "clean_store", "close", "erase_jobs", "wait_for_bulk"}
"""These take as long as their work does (reference/python.md). Each request has a deadline."""
_OF_THE_JOB = {"create", "put_job", "update_job"}
"""Their `timeout_ms` is an option of the job."""
_METHODS = {
    name: inspect.signature(method).parameters.get("wait_ms")
    for name, method in inspect.getmembers(Client, inspect.iscoroutinefunction)
    if name == "_create_one" or not (name.startswith("_") or name in _UNLIMITED)
}
"""Each with its parameter `wait_ms`, if it has one. Tasks enqueue through `_create_one`."""


def _is_held(items: list[Any]) -> bool:
    """Whether a write asks the node to hold its response, as a long poll does."""
    return any(isinstance(getattr(one, "watch", None), HeldWatch) for one in items[:1])


class Deadlines:
    """The deadlines of the calls of one process."""

    def __init__(
        self, loop: SimLoop, process: Process, violated: Callable[[str], None], counts: Counter[str]
    ) -> None:
        self._loop = loop
        self._process = process
        self._violated = violated
        self._counts = counts

    def watch(self, client: Client) -> None:
        """Check each later call of a method of this client, and each request that it makes."""

        def of_method(name: str, /, *given: Any, **named: Any) -> int:
            timeout_ms = None if name in _OF_THE_JOB else named.get("timeout_ms")
            if name == "write_checkpoints" and _is_held(*given):
                return limit_ms(timeout_ms, WATCH_HOLD_MS)
            wait = _METHODS[name]
            return limit_ms(timeout_ms, named.get("wait_ms", wait.default) if wait else 0)

        def of_request(call: Any, timeout_ms: Any = None) -> int:
            return limit_ms(timeout_ms, call.wait_ms)

        def limit_ms(timeout_ms: Any, wait_ms: Any) -> int:
            timeout_ms = client.timeout_ms if timeout_ms is None else timeout_ms
            return max(0, duration_ms(timeout_ms, "timeout_ms")) + duration_ms(wait_ms, "wait_ms")

        for name in _METHODS:
            self._wrap(client, name, functools.partial(of_method, name))
        self._wrap(client, "_call", of_request)

    def _wrap(self, client: Client, name: str, limit_ms: Callable[..., int]) -> None:
        method = getattr(client, name)

        @functools.wraps(method)
        async def watched(*arguments: Any, **named: Any) -> Any:
            with self.within(name, limit_ms(*arguments, **named)):
                return await method(*arguments, **named)

        setattr(client, name, watched)

    @contextlib.contextmanager
    def within(self, what: str, limit_ms: int) -> Iterator[None]:
        """Report a violation if the block runs for longer than this."""
        loop, process = self._loop, self._process
        began_s = process.running_s

        def check() -> None:
            nonlocal timer
            left_s = (limit_ms + SLACK_MS) / 1000 - (process.running_s - began_s)
            if left_s > 0.001:
                timer = process.call_at(loop.time() + left_s, check)
            else:
                self._violated(f"deadline: {what} of {process.name} outlasts its {limit_ms} ms")

        timer = process.call_at(loop.time() + (limit_ms + SLACK_MS) / 1000, check)
        try:
            yield
        finally:
            timer.cancel()
            is_close = process.running_s - began_s > limit_ms / 1000 * 0.9
            self._counts["calls that use up their time limit"] += is_close
