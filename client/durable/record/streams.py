"""Sends the items that one lease writes to its streams, in batches and in order.

One append is in flight, so a lone item waits for nothing and batches grow with the round trip.

    source       who writes                          in a later run
    "name"       the function of that checkpoint     discarded if the function runs again or fails
    "$name"      the task, after that durable call   its repeats are skipped; see `repeats`

If a checkpoint's call fails, its items are discarded only when the task stores something else, so a
dead letter keeps them.
"""

import asyncio
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from http import HTTPStatus
from itertools import chain, count
from typing import Any

import msgspec

from timeball.client import messages
from timeball.client.api.sync_client import run_sync
from timeball.client.durable.errors import CheckpointError
from timeball.client.durable.observed.branches import current_branch, lineage
from timeball.client.durable.record.calls import DurableCall, check_stream_name
from timeball.client.durable.record.decision import Decision
from timeball.client.durable.record.repeats import Repeats
from timeball.client.durable.record.writers import RunWriter
from timeball.client.errors import Conflict, InvalidRequest, LeaseLost, TooLarge
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext
from timeball.client.handlers.outcomes import RetriedAnyway
from timeball.client.messages import (
    CheckpointKind,
    CheckpointResult,
    CheckpointWrite,
    StreamAppend,
    StreamItem,
)
from timeball.client.runtime.running import EXECUTION
from timeball.client.transport.encoding import encode_request
from timeball.client.transport.scopes import ContextValue, current_loop
from timeball.client.values.earlier_messages import earlier_encodings
from timeball.client.values.simple import is_storable
from timeball.client.values.value_types import ANY, encode_message

_BATCH_BYTES = 96 * 1024
# This is the most that a `StreamAppend` accepts.
_MAX_DISCARDS = 100

_AFTER: ContextVar[tuple[object, str]] = ContextVar("timeball_after", default=(None, ""))
"""The call of the handler, and the latest durable call of this branch of it."""
type _Function = tuple[str, int]
"""One try of a checkpoint's function: the checkpoint's name, and a number that no other has."""
_FUNCTION: ContextVar[tuple[StreamWriter | None, _Function | None]] = ContextVar(
    "timeball_function", default=(None, None)
)
"""The function that is running in this context, and the writer of its lease."""
_TRIES = count()
MAY_DROP: ContextVar[bool] = ContextVar("timeball_may_drop", default=False)
"""Set around a write that only previews a stored value, so that full streams need not fail it."""


class StreamOutOfMemory(RetriedAnyway):
    """The cluster has dropped items for lack of memory, which may have passed by the retry."""


class StreamWriter:
    """The streams of one lease. Any thread may write.

    A *change* is an item, or the discarding of a source. These hold whenever `_lock` is free:

    - `_acknowledged <= _sent <= _queued` count changes, and `_unsent` has `_queued - _sent`.
    - `_acknowledged < _sent` means that one append is in flight, or has failed with `_error`.
      Changes wait in `_unsent` only then, so nothing is sent after a failure.
    - `_waiters` is sorted by the count that each waits for, which is above `_acknowledged`. It is
      empty after a failure.

    Example: a task writes three items at once, and then flushes.

        event                _queued   _sent   _acknowledged
        it writes a          1         1       0               append 1 has a
        it writes b and c    3         1       0               `flush` waits for 3
        append 1 is stored   3         3       1               append 2 has b and c
        append 2 is stored   3         3       3               `flush` returns
    """

    def __init__(self, writer: RunWriter, context: ExecutionContext, decision: Decision) -> None:
        self._writer = writer
        self._context = context
        self._decision = decision
        self._own: defaultdict[str, defaultdict[str, Repeats]] = defaultdict(
            partial(defaultdict, Repeats)
        )
        """The task's own items by source and stream, including the unsent ones."""
        self._with_items: set[str] = set()
        """The calls whose function or child has items."""
        if (delivered := context.delivery.durable) is not None:
            written = zip(delivered.written, delivered.digests, strict=True)
            for (source, stream, _), digest in written:
                if source.startswith("$"):
                    self._own[source][stream] = Repeats(digest)
                else:
                    self._with_items.add(source)
        self.is_held: Callable[[], bool] = lambda: False
        """Whether the caller's new items must wait, because its replay may yet be refused."""
        self._held: dict[object, list[tuple[str, str, list[bytes]]]] = {}
        """Those writes, by branch."""
        self._handler_call = object()
        self._reached: set[str] = set()
        """The sources under which this call of the handler has written outside checkpoints."""
        self._unkept: dict[str, None] = {}
        """The sources among those that have added items since the last checkpoint."""
        self._begun = 0
        self._begun_before: dict[str, int] = {}
        """How many functions have begun, and how many had when each own source was reached."""
        self._relays: set[object] = set()
        """The tasks in or below which a function has begun. None, for a thread, stands for all."""
        self._shares: defaultdict[str, float] = defaultdict(float)
        """What each source has queued, as its share of the items plus its share of the bytes."""
        self._running: dict[str, _Function] = {}
        self._may_write: dict[str, _Function] = {}
        """By name, the functions that have begun, unless their calls have failed."""
        self._failed: dict[str, CheckpointKind] = {}
        """The calls that have raised or were cancelled. Their items go when the task goes on."""
        self._lock = threading.RLock()
        self._unsent: deque[StreamItem | str] = deque()
        """Items, and the sources whose items are discarded."""
        self._sequence = self._queued = self._sent = self._acknowledged = 0
        self._waiters: deque[tuple[int, Future[None]]] = deque()
        self._error: BaseException | None = None
        self._is_closed = False
        self._previews: set[str] = set()
        """The streams that were last written with `MAY_DROP`."""

    @property
    def is_flushed(self) -> bool:
        """Whether the cluster has stored everything."""
        return self._acknowledged == self._queued

    def note_call(self, call: DurableCall) -> None:
        """Record that the current branch makes a durable call."""
        self._release()
        _AFTER.set((self._handler_call, call.name))
        self.note_outcome(call)
        if call.name in self._decision.stored:  # an older worker's items are under the first name
            self._with_items.discard(call.repeats)

    def note_outcome(self, call: DurableCall) -> None:
        """Record that the task gets the outcome of a call."""
        self._begun_before[f"${call.name}"] = self._begun

    def note_failure(self, calls: Iterable[DurableCall]) -> None:
        """Record that calls have ended without an outcome. Their threads may still be writing."""
        with self._lock:
            for call in calls:
                self.note_outcome(call)
                self._may_write.pop(call.name, None)
                if call.shared_streams:
                    self._with_items.add(call.name)
                if call.name in self._with_items:
                    self._failed[call.name] = call.kind

    def write(self, stream: str, value: Any, value_type: Any) -> None:
        """Append an item, unless an earlier run has."""
        check_stream_name(stream)
        try:
            packed = _pack(value, value_type)
        # The run fails even if the task catches this, because its readers would miss an item.
        except InvalidRequest as error:
            self._decision.fail(f"an item of stream {stream!r} cannot be stored: {error}")
        self._context.raise_if_lost()
        writer, function = _FUNCTION.get()
        # A thread that a function has started inherits no context variables.
        if writer is not self:
            function = self._only_running() if EXECUTION.get(None) is None else None
        if function is None and self._decision.suspension is not None:
            return  # the handler is unwinding, and will come here again
        with self._lock:
            if self._error is not None:
                raise self._error
            if self._is_closed or (function is None and self._decision.has_ended):
                raise CheckpointError("a stream was written after its handler had ended")
            if MAY_DROP.get():
                self._previews.add(stream)
            else:
                self._previews.discard(stream)
            if function is None:
                self._write_own(stream, packed, earlier_encodings(value, value_type))
            # A thread may outlast its failed call. Its items must not join those of the next try.
            elif self._may_write.get(name := function[0]) == function:
                self._with_items.add(name)
                self._add(name, stream, packed)

    def _write_own(self, stream: str, packed: bytes, earlier: Iterable[bytes]) -> None:
        handler_call, after = _AFTER.get()
        source = "$" + (after if handler_call is self._handler_call else "")
        self._reached.add(source)
        is_live = self._begun > self._begun_before.get(source, 0)
        branch = current_branch()
        if items := self._own[source][stream].new_items(packed, branch, is_live, earlier):
            self._held.setdefault(branch, []).append((source, stream, items))
            self._release()

    def _release(self) -> None:
        if self._held and not self.is_held():
            with self._lock:
                for write in self._held.pop(current_branch(), ()):
                    self._add_own(*write)

    def release_all(self) -> None:
        """Add the items that are held back, because the replay goes on despite its difference."""
        with self._lock:
            held = self._held
            self._held = {}
            for write in chain.from_iterable(held.values()):
                self._add_own(*write)

    def _add_own(self, source: str, stream: str, items: list[bytes]) -> None:
        for packed in items:
            self._unkept[source] = None
            self._decision.has_written = True
            self._add(source, stream, packed)

    def _add(self, source: str, stream: str, packed: bytes) -> None:
        if self._failed:
            self.discard_failed(only="value")
        if self._shares[source] > 2:
            return  # it is beyond one of the limits, so the cluster drops the rest anyway
        self._shares[source] += 1 / messages.MAX_STREAM_ITEMS
        self._shares[source] += len(packed) / messages.MAX_STREAM_BYTES
        self._queue(StreamItem(stream, msgspec.Raw(packed), source))

    def _only_running(self) -> _Function | None:
        """A thread without the context writes for the function that is running, if one is."""
        running = list(self._running.values())
        if len(running) > 1:
            self._decision.fail(
                "a thread writes to a stream while several checkpoints run, so its items belong to "
                "none; run it with asyncio.to_thread or contextvars.copy_context().run"
            )
        return running[0] if running else None

    def has_items(self, checkpoint: str) -> bool:
        """Whether the function of a checkpoint has written anything."""
        return checkpoint in self._with_items

    @contextmanager
    def creating(self, call: DurableCall) -> Iterator[None]:
        """Take back what earlier tries of a call have written, and give it the block's writes."""
        function = (call.name, next(_TRIES)) if call.kind == "value" else None
        with self._lock:
            if self._with_items or self._own or self._failed:
                self.discard_failed(only="value")
                for source in (call.repeats, call.name, f"${call.name}"):
                    self._discard(source)
            if function is not None:
                self._running[call.name] = self._may_write[call.name] = function
                self._begun += 1
                if self._own:
                    task = current_loop() and asyncio.current_task()
                    self._relays.update(lineage(task) if task else [None])
        try:
            with ContextValue(_FUNCTION, (None, None) if function is None else (self, function)):
                yield
        finally:
            self._running.pop(call.name, None)

    def discard_failed(self, only: CheckpointKind | None = None) -> None:
        """Take back the items of the calls that have failed, because the task goes on.

        A retry would wait for a child again, so its items go only before a checkpoint or the end.
        """
        if not self._failed:
            return
        with self._lock:
            for name, kind in list(self._failed.items()):
                if only in (None, kind):
                    del self._failed[name]
                    self._discard(name)

    def discard_unfinished(self) -> None:
        """At the handler's end, take back the items of all calls that have no outcome."""
        with self._lock:
            self.discard_failed()
            for name in sorted(self._with_items):
                if name not in self._decision.stored:
                    self._may_write.pop(name, None)
                    self._discard(name)

    def end_replay(self) -> None:
        """Settle the writes that are held back, because the run has replayed all that it will."""
        with self._lock:
            for source, streams in self._own.items():
                for stream, repeats in streams.items():
                    if any(self._relays & {each, None} for each in repeats.dropped_branches()):
                        self._context.warn(
                            f"while a step ran, the task has written items to stream {stream!r} "
                            "that equal all earlier ones, and they were taken for repeats. If it "
                            "relays the step's output, write that in the step's function instead"
                        )
                    self._add_own(source, stream, repeats.last_items())
                    if repeats.stand_ins:
                        self._context.warn(
                            f"a replay has written other items to stream {stream!r} than an "
                            "earlier run, and they were taken for repeats. If items change between "
                            "runs, write them in a checkpoint's function"
                        )

    def _discard(self, source: str) -> None:
        if source in self._with_items or (source in self._own and source not in self._reached):
            self._with_items.discard(source)
            self._own.pop(source, None)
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
            self._held.clear()
            # The handler starts again from its last checkpoint, so it rewrites the later items.
            for source in self._unkept:
                self._discard(source)
            self.keep()
            self._begun = 0
            self._begun_before = {}
            for streams in self._own.values():
                for repeats in streams.values():
                    repeats.rewind()

    async def flush(self, blocking: bool) -> None:
        """Wait until everything that is written so far is stored. Raises if it cannot be."""
        if self.is_flushed:
            return
        waiter: Future[None] = Future()
        waiter.set_running_or_notify_cancel()  # so that its caller cannot cancel it
        with self._lock:
            self._waiters.append((self._queued, waiter))
            self._wake()
        if blocking:
            waiter.result()
        else:
            await asyncio.wrap_future(waiter)
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Refuse further items, such as those of a thread whose checkpoint was cancelled."""
        with self._lock:
            self._is_closed = True

    def end[T](self, outcome: T) -> T | BaseException:
        """Return a handler's outcome, unless the items that precede it are not stored."""
        self.close()
        if not self.is_flushed and current_loop() is None:
            with suppress(Exception):
                run_sync(self.flush(True))
        if self.is_flushed:
            return outcome
        # A replay after a suspension would skip functions whose items are lost, so the run must
        # fail or be released instead.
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
        unsent = self._unsent
        # The cluster recognises a repeated append by this number.
        self._sequence = self._sequence + 1
        size = 0
        batch = StreamAppend(self._sequence)
        while unsent and size < _BATCH_BYTES and len(batch.items) < messages.MAX_BATCH:
            change = unsent[0]
            if not isinstance(change, str):
                batch.items.append(change)
                # A character of a checkpoint's name takes at most 4 bytes.
                size += len(change.value) + len(change.stream) + 4 * len(change.source)
            elif batch.items or len(batch.discard) >= _MAX_DISCARDS:
                break  # an append discards before it adds
            else:
                batch.discard.append(change)
            unsent.popleft()
            self._sent += 1
        head = self._context.execution_id, self._context.token, messages.STREAMS_CHECKPOINT
        may_drop = all(item.stream in self._previews for item in batch.items)
        sent = self._writer.start(CheckpointWrite(*head, append=batch))
        sent.add_done_callback(partial(self._settled, may_drop))

    def _settled(self, may_drop: bool, sent: Future[CheckpointResult]) -> None:
        error = self._error_of(sent, may_drop)
        if isinstance(error, LeaseLost):
            self._context.lose(error)
        elif isinstance(error, CheckpointError | StreamOutOfMemory):
            self._decision.record(error)
        with self._lock:
            if error is None:
                self._acknowledged = self._sent
            self._error = error
            self._send()
            self._wake()

    def _error_of(self, sent: Future[CheckpointResult], may_drop: bool) -> BaseException | None:
        if sent.cancelled():
            return ExecutionCancelled("the worker has stopped")
        if isinstance(error := sent.exception(), InvalidRequest | Conflict):
            return CheckpointError(f"the cluster has refused a stream's items: {error}")
        if error is not None or (result := sent.result()).verdict in ("accepted", "duplicate"):
            return error
        if may_drop and result.status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
            return None
        why = result.problem.detail if result.problem else result.verdict
        if result.verdict == "refused" and result.problem and result.problem.retry_after_ms:
            return StreamOutOfMemory(why)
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
