"""Lets idle time pass at once, by pausing the polls that would fill it.

While no execution is due or leased, a worker's polls can only repeat their responses. The cluster
is then dormant: it holds those responses, and the node counts the workers as alive. It wakes when a
client acts, the state changes, a stopped worker lapses, or an execution is about to be due.

Virtual time also passes while a test waits for real I/O. Polls keep it slow enough for the I/O to
end within `MAX_WAIT_MS`. So they are held only while the test evidently waits for time to pass: it
advances the time, it waits for the result of a job that is not due, or an execution is suspended.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from urllib.parse import unquote
from weakref import WeakKeyDictionary

import msgspec

from timeball.client.api.current import is_in_worker
from timeball.client.api.executions import MAX_WAIT_S
from timeball.client.messages import ENDED, MAX_INSTANT_MS
from timeball.client.testing.virtual_time import VirtualTime
from timeball.client.transport.flow import NoReply, Reply, Send
from timeball.cluster.dev.embedded import EmbeddedNode

Sender = Callable[[Send], Awaitable[Reply | NoReply]]

_CLAIMS = "/v1/claims"
_WORKERS = "/v1/workers/"
_DECLARATIONS = ("/v1/schedules/declare", "/v1/queues", "/v1/tasks")
_OUTCOMES = ("replied", "rejected", "unanswered", "expired")
_MIN_HOLD_MS = 10_000
_WAKE_AHEAD_MS = 1_000
"""Claims are open again this long before an execution is due."""
_LONG_HOLD_MS = 3_600_000
_MAX_LONG_HOLDS = 1_000
"""This many long holds do not count as a test's waiting, so an endless loop still fails it."""


class _Polled(msgspec.Struct):
    state: str = ""
    status: str = ""
    executions: list[msgspec.Raw] = []
    instruction: str | None = None
    dry_run: bool = False


def _decode(body: bytes) -> _Polled:
    return msgspec.msgpack.decode(body, type=_Polled)


def has_ended(reply: Reply | NoReply) -> bool:
    """Whether a response has a finished execution, workflow or request, or is an error."""
    if isinstance(reply, NoReply) or reply.status != 200:
        return True
    polled = _decode(reply.body)
    return polled.state in {*ENDED, "failed"} or polled.status in _OUTCOMES


class Dormancy:
    """Sends the requests of one virtual cluster's clients, and holds idle polls.

    All holds end together, in `wake`. `_alarm` is set while there is one.
    """

    def __init__(self, node: EmbeddedNode, time: VirtualTime) -> None:
        self._node = node
        self._time = time
        self._woken = asyncio.Event()
        self._alarm: asyncio.TimerHandle | None = None
        self._wakes = 0
        self._previous: WeakKeyDictionary[asyncio.Task[object], object] = WeakKeyDictionary()
        """The latest description or declaration that each task has sent, with its response."""
        self._advances: list[int] = []
        """When each of the test's calls that advance the time will end, at the latest."""
        self._result_waits = 0
        self._long_holds: set[int] = set()

    def wake(self) -> None:
        """Release the responses that are held."""
        self._wakes += 1
        self._node.rule_checks.note_change()
        if self._alarm is not None:
            self._alarm.cancel()
            self._node.liveness.release()
            self._woken.set()
            self._alarm = None
            self._woken = asyncio.Event()

    @contextlib.contextmanager
    def advancing(self, until_ms: int) -> Iterator[None]:
        """Note that the test lets time pass during the block, at most until `until_ms`."""
        self._advances.append(until_ms)
        try:
            yield
        finally:
            self._advances.remove(until_ms)
            self.wake()

    async def send(self, send: Send, sender: Sender) -> Reply | NoReply:
        self._time.check_loop()
        if send.method == "GET" and send.headers.get("Prefer", "").startswith("wait="):
            return await self._wait_for_end(send, sender)
        if is_in_worker():
            if (send.method, send.path) == ("POST", _CLAIMS):
                return await self._claim(send, sender)
            is_description = send.method == "PUT" and send.path.startswith(_WORKERS)
            if is_description or (send.method == "POST" and send.path in _DECLARATIONS):
                return await self._repeat(send, sender)
        self.wake()
        return await sender(send)

    async def _claim(self, send: Send, sender: Sender) -> Reply | NoReply:
        """Hold a claim that has waited in vain."""
        sent_ms = self._time.now_ms
        reply = await sender(send)
        # A claim that returns at once has not waited, so its caller does not expect a delay.
        if self._time.now_ms > sent_ms and isinstance(reply, Reply) and reply.status == 200:
            claimed = _decode(reply.body)
            if not (claimed.executions or claimed.instruction) and (due_ms := self._idle_until()):
                await self._delay_response(due_ms)
        return reply

    async def _repeat(self, send: Send, sender: Sender) -> Reply | NoReply:
        """Hold a description or declaration that tells neither side anything new."""
        liveness = self._node.liveness
        wakes = self._wakes
        task = asyncio.current_task()
        with liveness.confirmations() as subjects:
            reply = await sender(send)
        if isinstance(reply, NoReply) or reply.status != 200 or not (task and send.body):
            return reply
        if _decode(send.body).dry_run:  # it precedes the declaration, which is the one to keep
            return reply
        previous = self._previous.get(task)
        self._previous[task] = (send.body, reply.body)
        # After a wake during the request, its response may already be out of date.
        is_repeat = previous == (send.body, reply.body) and wakes == self._wakes
        if is_repeat and (due_ms := self._idle_until()):
            # The worker cannot repeat its request during the hold, and would otherwise lapse.
            liveness.keep_declarations(subjects)
            if send.path.startswith(_WORKERS):
                liveness.keep_worker(unquote(send.path.removeprefix(_WORKERS)))
            await self._delay_response(due_ms)
        return reply

    async def _wait_for_end(self, send: Send, sender: Sender) -> Reply | NoReply:
        """Serve a long poll of any length as several that the node accepts."""
        by_ms = self._time.now_ms + 1_000 * int(send.headers["Prefer"].removeprefix("wait="))
        self._result_waits += 1
        try:
            while True:
                sent_ms = self._time.now_ms
                wait_s = min(-(-(by_ms - sent_ms) // 1_000), MAX_WAIT_S)
                headers = {**send.headers, "Prefer": f"wait={wait_s}"}
                reply = await sender(send._replace(headers=headers))
                if not sent_ms < self._time.now_ms < by_ms or has_ended(reply):
                    return reply
                left_ms = by_ms - self._time.now_ms
                if left_ms > _MIN_HOLD_MS and (due_ms := self._idle_until()):
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout((left_ms - _WAKE_AHEAD_MS) / 1_000):
                            await self._delay_response(due_ms)
        finally:
            self._result_waits -= 1
            if not self._result_waits:
                self.wake()

    def _idle_until(self) -> int | None:
        """Return when an execution is due next, if polls may be held until then."""
        node = self._node
        may_skip = bool(self._advances or node.suspended())
        if not (may_skip or self._result_waits) or not node.group.serving or node.is_running_jobs():
            return None
        due_ms = node.next_due_ms()
        is_far = min([due_ms, *self._advances]) - self._time.now_ms >= _MIN_HOLD_MS
        # If no job will ever be due, a wait for a result may depend on real I/O,
        # so time must not leap.
        return due_ms if is_far and (may_skip or due_ms < MAX_INSTANT_MS) else None

    async def _delay_response(self, due_ms: int) -> None:
        now_ms = self._time.now_ms
        woken = self._woken
        is_free = False
        hold_ms = min([due_ms, *self._advances]) - now_ms - _WAKE_AHEAD_MS
        if due_ms >= MAX_INSTANT_MS:
            hold_ms = hold_ms if self._advances else _LONG_HOLD_MS
        elif self._node.suspended() and due_ms - now_ms >= _LONG_HOLD_MS:
            # A durable task may sleep for longer than `MAX_WAIT_MS`, which would fail the test.
            is_free = len(self._long_holds) < _MAX_LONG_HOLDS
            self._long_holds.add(due_ms)
        if self._alarm is not None:  # it may be set for the lapse of what this poll keeps alive
            self._alarm.cancel()
        hold_s = min(hold_ms / 1_000, self._node.liveness.next_lapse_s())
        self._alarm = asyncio.get_running_loop().call_later(hold_s, self.wake)
        try:
            with self._time.asked() if is_free else contextlib.nullcontext():
                await woken.wait()
        finally:
            if not woken.is_set():  # cancelled, so its worker may have stopped
                self.wake()
