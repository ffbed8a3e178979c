"""Sends the items that one lease writes to its streams, in batches and in order.

One append is in flight, so a lone item waits for nothing and batches grow with the round trip.

    source       who writes                          in a later run
    "name"       the function of that checkpoint     discarded if the function runs again
    "$name"      the task, after that durable call   as many writes as are stored are skipped
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections import Counter, defaultdict, deque
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar

import msgspec

from timeball.client import messages
from timeball.client.api.sync_client import run_sync
from timeball.client.durable.calls import DurableCall
from timeball.client.durable.decision import Decision
from timeball.client.durable.errors import CheckpointError
from timeball.client.durable.writers import Writer
from timeball.client.errors import Conflict, InvalidRequest, LeaseLost, TooLarge
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext
from timeball.client.messages import CheckpointResult, CheckpointWrite, StreamAppend, StreamItem
from timeball.client.running import EXECUTION
from timeball.client.transport.flow import encode_request
from timeball.client.transport.scopes import current_loop
from timeball.client.values.simple import is_storable
from timeball.client.values.value_types import ANY, encode_message

T = TypeVar("T")

_BATCH_BYTES = 96 * 1024
_MAX_DISCARDS = 100
_is_name = re.compile(messages.STREAM_NAME).fullmatch

_AFTER: ContextVar[tuple[object, str]] = ContextVar("timeball_after", default=(None, ""))
"""The call of the handler, and the latest durable call of this branch of it."""


class StreamWriter:
    """The streams of one lease. Any thread may write."""

    def __init__(self, writer: Writer, context: ExecutionContext, decision: Decision) -> None:
        self._writer = writer
        self._context = context
        self._decision = decision
        self._stored: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """The items of each source in each stream, including the unsent ones."""
        delivered = context.delivery.durable
        for source, stream, count in delivered.written if delivered else ():
            self._stored[source][stream] = count
        self._handler_call = object()
        self._reached: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """The writes that this call of the handler has made outside checkpoints."""
        self._unkept: dict[str, None] = {}
        """The sources among those that have added items since the last checkpoint."""
        self._shares: defaultdict[str, float] = defaultdict(float)
        """What each source has queued, as its share of the items plus its share of the bytes."""
        self.running: dict[str, str] = {}
        """The source of each call whose function is running."""
        self._lock = threading.RLock()
        self._unsent: deque[StreamItem | str] = deque()
        """Items, and the sources whose items are discarded."""
        self._sequence = self._queued = self._sent = self._acknowledged = 0
        self._waiters: deque[tuple[int, Future[None]]] = deque()
        self._error: BaseException | None = None
        self._is_closed = False

    @property
    def is_flushed(self) -> bool:
        """Whether the cluster has stored everything."""
        return self._acknowledged == self._queued

    def note_call(self, name: str) -> None:
        """Record that the current branch makes a durable call."""
        _AFTER.set((self._handler_call, name))

    def write(self, stream: str, value: Any, value_type: Any, checkpoint: str) -> None:
        """Append an item, unless an earlier run has. `checkpoint` is "" in the task itself."""
        if not (isinstance(stream, str) and _is_name(stream)):
            raise ValueError(
                "the name of a stream has 1 to 100 letters, digits and characters of '_.:-', and "
                f"starts with a letter or digit; got {stream!r:.80}"
            )
        try:
            packed = _pack(value, value_type)
        except InvalidRequest as error:
            self._decision.fail(f"an item of stream {stream!r} cannot be stored: {error}")
        self._context.raise_if_lost()
        if not checkpoint and EXECUTION.get(None) is None:
            checkpoint = self._only_running()
        if not checkpoint and self._decision.suspension is not None:
            return  # the handler is unwinding, and will come here again
        handler_call, after = _AFTER.get()
        source = checkpoint or "$" + (after if handler_call is self._handler_call else "")
        with self._lock:
            if self._error is not None:
                raise self._error
            if self._is_closed or (not checkpoint and self._decision.has_ended):
                raise CheckpointError("a stream was written after its handler had ended")
            if not checkpoint:
                self._reached[source][stream] += 1
                if self._reached[source][stream] <= self._stored[source][stream]:
                    return
                self._unkept[source] = None
                self._decision.has_written = True
            if self._shares[source] > 2:
                return  # it is beyond one of the limits, so the cluster drops the rest anyway
            self._shares[source] += 1 / messages.MAX_STREAM_ITEMS
            self._shares[source] += len(packed) / messages.MAX_STREAM_BYTES
            self._stored[source][stream] += 1
            self._queue(StreamItem(stream, msgspec.Raw(packed), source))

    def _only_running(self) -> str:
        """A thread without the context writes for the function that is running, if one is."""
        running = list(self.running.values())
        if len(running) > 1:
            self._decision.fail(
                "a thread writes to a stream while several checkpoints run, so its items belong to "
                "none; run it with asyncio.to_thread or contextvars.copy_context().run"
            )
        return running[0] if running else ""

    def has_items(self, checkpoint: str) -> bool:
        """Whether the function of a checkpoint has written anything."""
        return checkpoint in self._stored

    def begin(self, call: DurableCall) -> None:
        """Take back what an earlier try of a call has written, and what the task wrote after it."""
        checkpoint = call.repeats or call.name
        with self._lock:
            self._discard(checkpoint)
            self._discard(f"${call.name}")
        if call.kind == "value":
            self.running[call.name] = checkpoint

    def _discard(self, source: str) -> None:
        if source in self._stored and source not in self._reached:
            del self._stored[source]
            self._shares.pop(source, None)
            self._queue(source)

    def keep(self) -> None:
        """Record that a checkpoint follows the items so far."""
        self._unkept = {}

    def rewind(self) -> None:
        """Begin as a new lease would, because middleware calls the handler again."""
        with self._lock:
            self._handler_call = object()
            self._reached.clear()
            for source in self._unkept:
                self._discard(source)
            self.keep()

    async def flush(self, blocking: bool) -> None:
        """Wait until everything that is written so far is stored. Raises if it cannot be."""
        if self.is_flushed:
            return
        waiter: Future[None] = Future()
        waiter.set_running_or_notify_cancel()  # so that its caller cannot cancel it
        with self._lock:
            self._waiters.append((self._queued, waiter))
            self._wake()
        waiter.result() if blocking else await asyncio.wrap_future(waiter)
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Refuse further items, such as those of a thread whose checkpoint was cancelled."""
        with self._lock:
            self._is_closed = True

    def end(self, outcome: T) -> T | BaseException:
        """Return a handler's outcome, unless the items that precede it are not stored."""
        self.close()
        if not self.is_flushed and current_loop() is None:
            with suppress(Exception):
                run_sync(self.flush(True))
        if self.is_flushed:
            return outcome
        self._decision.withdraw()
        if self._error is not None and isinstance(outcome, Exception):
            return outcome
        return self._error or ExecutionCancelled("the items of its streams are not stored")

    # --- sending; these hold the lock --------------------------------------------------------

    def _queue(self, change: StreamItem | str) -> None:
        self._unsent.append(change)
        self._queued += 1
        self._send()

    def _send(self) -> None:
        if self._sent > self._acknowledged or self._error is not None or not self._unsent:
            return
        unsent, self._sequence, size = self._unsent, self._sequence + 1, 0
        batch = StreamAppend(self._sequence)
        while unsent and size < _BATCH_BYTES and len(batch.items) < messages.MAX_BATCH:
            change = unsent[0]
            if not isinstance(change, str):
                batch.items.append(change)
                size += len(change.value) + len(change.stream) + 4 * len(change.source)
            elif batch.items or len(batch.discard) >= _MAX_DISCARDS:
                break  # an append discards before it adds
            else:
                batch.discard.append(change)
            unsent.popleft()
            self._sent += 1
        head = self._context.execution_id, self._context.token, messages.STREAMS_CHECKPOINT
        self._writer.start(CheckpointWrite(*head, append=batch)).add_done_callback(self._settled)

    def _settled(self, sent: Future[CheckpointResult]) -> None:
        error = self._error_of(sent)
        if isinstance(error, LeaseLost):
            self._context.lose(error)
        elif isinstance(error, CheckpointError):
            self._decision.record(error)
        with self._lock:
            if error is None:
                self._acknowledged = self._sent
            self._error = error
            self._send()
            self._wake()

    def _error_of(self, sent: Future[CheckpointResult]) -> BaseException | None:
        if sent.cancelled():
            return ExecutionCancelled("the worker has stopped")
        if isinstance(error := sent.exception(), InvalidRequest | Conflict):
            return CheckpointError(f"the cluster has refused a stream's items: {error}")
        if error is not None or (result := sent.result()).verdict in ("accepted", "duplicate"):
            return error
        why = result.problem.detail if result.problem else result.verdict
        if result.verdict == "refused":
            return CheckpointError(f"the cluster has refused a stream's items: {why}")
        return LeaseLost(f"{self._context.execution_id}: writing to a stream: {why}")

    def _wake(self) -> None:
        waiters = self._waiters
        while waiters and (self._error is not None or waiters[0][0] <= self._acknowledged):
            waiters.popleft()[1].set_result(None)


def _pack(value: Any, value_type: Any) -> bytes:
    """Encode an item now, because its caller may change it."""
    is_simple = type(value) in ANY.simple_types and is_storable(value)
    packed = encode_request(value if is_simple else encode_message(value, value_type))
    if len(packed) > messages.MAX_PAYLOAD_BYTES:
        remedy = "write it in parts, or return it from a checkpoint or the task"
        raise TooLarge.at("value", f"{len(packed)} bytes, but an item has at most 1 MiB: {remedy}")
    return packed
