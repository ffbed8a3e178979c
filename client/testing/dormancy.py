"""Lets a suspended execution's days pass at once, by pausing the polls that would fill them.

The cluster is dormant while an execution is suspended and none is due or leased. Polls could then
only come back empty, so their responses are held until something is due or any client acts.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import msgspec

from timeball.client.api.current import is_in_worker
from timeball.client.api.executions import MAX_WAIT_S
from timeball.client.messages import ENDED, MAX_INSTANT_MS
from timeball.client.testing.virtual_time import VirtualTime
from timeball.client.transport.flow import NoReply, Reply, Send
from timeball.cluster.dev.embedded import EmbeddedNode, ExecutionState

Sender = Callable[[Send], Awaitable[Reply | NoReply]]

_POLLS = ("/v1/claims", "/v1/workers/", "/v1/schedules/declare", "/v1/queues", "/v1/tasks")
_WITHDRAW = "/v1/claims/withdraw"
_OUTCOMES = ("replied", "rejected", "unanswered", "expired")
_MIN_HOLD_MS = 10_000
_LONG_HOLD_MS = 3_600_000
_MAX_LONG_HOLDS = 1_000
"""This many long holds do not count as a test's waiting, so an endless loop still fails it."""


class _Polled(msgspec.Struct):
    state: str = ""
    status: str = ""
    executions: list[msgspec.Raw] = []


def has_ended(reply: Reply | NoReply) -> bool:
    """Whether a response has a finished execution, workflow or request, or is an error."""
    if isinstance(reply, NoReply) or reply.status != 200:
        return True
    polled = msgspec.msgpack.decode(reply.body, type=_Polled)
    return polled.state in {*ENDED, "failed"} or polled.status in _OUTCOMES


class Dormancy:
    """Sends the requests of one virtual cluster's clients, and holds idle polls."""

    def __init__(self, node: EmbeddedNode, time: VirtualTime) -> None:
        self._node = node
        self._time = time
        self._woken = asyncio.Event()
        self._sent: set[tuple[str, bytes | None]] = set()
        self._long_holds: set[int] = set()

    def wake(self) -> None:
        """Release the responses that are held."""
        self._woken.set()

    async def send(self, send: Send, sender: Sender) -> Reply | NoReply:
        """Send a request with `sender`."""
        self._time.check_loop()
        if send.method == "GET" and send.headers.get("Prefer", "").startswith("wait="):
            return await self._wait_for_end(send, sender)
        is_poll = send.path.startswith(_POLLS) and send.method in ("POST", "PUT")
        is_action = send.path.startswith((_WITHDRAW, "/v1/queues/", "/v1/tasks/"))
        if not (is_poll and not is_action and is_in_worker()):
            self.wake()
            return await sender(send)
        sent_ms = self._time.now_ms
        reply = await sender(send)
        if self._node.suspended() and isinstance(reply, Reply) and reply.status == 200:
            if send.path == _POLLS[0]:
                is_idle = self._time.now_ms > sent_ms and not _is_granted(reply)
            else:  # a worker repeats its description and its declarations
                is_idle = (send.path, send.body) in self._sent
                self._sent.add((send.path, send.body))
            if is_idle:
                await self._hold(MAX_INSTANT_MS)
        return reply

    async def _wait_for_end(self, send: Send, sender: Sender) -> Reply | NoReply:
        """Serve a long poll of any length as several that the node accepts."""
        by_ms = self._time.now_ms + 1_000 * int(send.headers["Prefer"].removeprefix("wait="))
        while True:
            sent_ms = self._time.now_ms
            wait_s = min(-(-(by_ms - sent_ms) // 1_000), MAX_WAIT_S)
            headers = {**send.headers, "Prefer": f"wait={wait_s}"}
            reply = await sender(send._replace(headers=headers))
            if not sent_ms < self._time.now_ms < by_ms or has_ended(reply):
                return reply
            await self._hold(by_ms - 1_000)

    async def _hold(self, at_most_until_ms: int) -> None:
        if not self._node.suspended():
            return
        now_ms, unfinished = self._time.now_ms, self._node.scheduled()
        if any(each.state is not ExecutionState.SCHEDULED for each in unfinished):
            return
        due_ms = min([self._node.next_deadline_ms(), *(each.due_ms for each in unfinished)])
        hold_ms = min(due_ms, at_most_until_ms) - now_ms
        if hold_ms < _MIN_HOLD_MS:
            return
        is_free = False
        if due_ms >= MAX_INSTANT_MS:
            hold_ms = min(hold_ms, _LONG_HOLD_MS)
        elif due_ms - now_ms >= _LONG_HOLD_MS and len(self._long_holds) < _MAX_LONG_HOLDS:
            self._long_holds.add(due_ms)
            is_free = True
        self._woken.clear()
        with (
            self._time.asked() if is_free else contextlib.nullcontext(),
            contextlib.suppress(TimeoutError),
        ):
            async with asyncio.timeout(hold_ms / 1_000):
                await self._woken.wait()


def _is_granted(reply: Reply) -> bool:
    return bool(msgspec.msgpack.decode(reply.body, type=_Polled).executions)
