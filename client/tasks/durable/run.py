"""`DurableRun`: the checkpoints of one lease, and the decision to suspend.

    call ──▶ number its name ──▶ stored? ──▶ no: run it, write ──▶ pending? ──▶ no: its outcome
                                                                      └──▶ yes: wait

A blocking call that must wait suspends at once. An async one parks, and the run suspends when no
branch can make progress: the handler's task is then cancelled. Until then, parked calls poll.
A short async sleep may instead stay in the worker, which times it.

A suspension, or an error that makes a replay unsafe, is recorded here before it is raised. Later
calls raise it again and `end` reports it, so a handler that catches it cannot change the outcome.

One coroutine serves both forms of a call. With `blocking` it never suspends, as in `SyncClient`.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, TypeVar

import msgspec
from msgspec.structs import replace

from timeball.client.api.proxy import Request
from timeball.client.api.sync_client import run_sync
from timeball.client.errors import (
    Conflict,
    InvalidRequest,
    LeaseLost,
    Overloaded,
    QueueDraining,
    from_problem,
)
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext, post
from timeball.client.handlers.durable.errors import CheckpointError, CheckpointMismatch
from timeball.client.handlers.durable.methods import INSIDE
from timeball.client.handlers.durable.suspension import Snooze, Suspended
from timeball.client.handlers.masking import masker_of
from timeball.client.handlers.outcomes import backtrace_of, original_error
from timeball.client.messages import (
    RESTART_CHECKPOINT,
    Checkpoint,
    CheckpointKind,
    CheckpointWrite,
    Suspension,
)
from timeball.client.tasks.durable import branches
from timeball.client.tasks.durable.awaited import Awaited
from timeball.client.tasks.durable.calls import CALLS, DurableCall, Fields, ReceiveCall
from timeball.client.tasks.durable.checkpoint_values import is_raised
from timeball.client.tasks.durable.names import Names, checked_name
from timeball.client.tasks.durable.raised import Raised
from timeball.client.tasks.durable.stored_errors import decode_error, encode_error
from timeball.client.tasks.durable.writers import Writer, writer_over
from timeball.client.transport.scopes import current_loop
from timeball.client.values.message_values import encode_message

log = logging.getLogger("timeball.worker")

T = TypeVar("T")

MAX_STAY_MS = 3_000
"""The longest sleep that may keep its slot."""
_FIRST_POLL_MS, _MAX_POLL_MS = 250, 30_000
_FULL_QUEUE_MS = 1_000
"""How long a run suspends if there is no room for its child, so that its slot can make room."""
_PROMPT_CHECKS = 8
"""Loop iterations in which branches may come to rest before they are checked by a timer."""
_MAX_CHECK_S = 0.25
_WARN_S = 60.0
_MAX_CAUGHT = 100


def run_over(perform: Callable[[Request], Any], context: ExecutionContext) -> DurableRun:
    """Return the run of a handler in a process, which writes over the pipe to its worker."""
    return DurableRun(writer_over(perform), context)


class DurableRun:
    """The durable calls of one lease. Any thread may make them."""

    def __init__(self, writer: Writer, context: ExecutionContext) -> None:
        self._writer = writer
        self._context = context
        delivered = context.delivery.durable
        self._generation = delivered.generation if delivered else 0
        self._stored = {each.name: each for each in delivered.checkpoints} if delivered else {}
        self._lock = threading.Condition()
        self._names = Names()
        self._suspension: Suspension | None = None
        self._error: Exception | None = None
        self._snoozes: list[Snooze] = []
        self._ended = False
        self._unawaited: dict[str, None] = {}
        self._raised = Raised(context)
        self._caught: Counter[object] = Counter()
        self._in_flight = 0
        """Calls that are running their function or writing."""
        self._parked: dict[asyncio.Future[None], str] = {}
        self._staying = 0
        """Parked sleeps that keep the run from suspending."""
        self._recording: set[asyncio.Task[None]] = set()
        """The writes that mark such sleeps as done. They count as in flight."""
        self._branches: set[asyncio.Task[Any]] = set()
        """The tasks that have made calls that were not replayed."""
        self._watcher: asyncio.Handle | None = None
        self._warn_at_s: float | None = None
        self._drained: asyncio.Future[None] | None = None

    # --- called by the handler ---------------------------------------------------------------

    def start(self, kind: CheckpointKind, blocking: bool, name: str, *args: Any) -> Any:
        """Make a call. Return its outcome with `blocking`, and else a coroutine."""
        name = checked_name(name)
        method = "checkpoint" if kind == "value" else kind
        self.refuse_in_checkpoint(f"{method} {name!r}")
        call, loop = CALLS[kind](name, *args), current_loop()
        if blocking and loop is not None and not self._writer.may_block_loop:
            self._fail(f"run.sync.{method} would block the event loop; write `await run.{method}`")
        if not blocking and loop is None:
            self._fail(f"run.{method} is async; in a plain function, write run.sync.{method}")
        branch = _branch(blocking)
        with self._lock:
            try:
                call.name = self._names.number(call, branch, self._raised.stored)
            except (CheckpointError, CheckpointMismatch) as error:
                self._fail(error)
        self._raised.note_call(branch)
        if blocking:
            return run_sync(self._perform(call, blocking))
        self._unawaited[call.name] = None
        return Awaited(partial(self._awaited, call), partial(self._forgotten, call.name))

    def key_of(self, name: str) -> str:
        """Return the idempotency key of a checkpoint."""
        text = f"{self._context.idempotency_key}/{self._generation}/{name}"
        return str(uuid.uuid5(uuid.NAMESPACE_URL, text))

    def restart(self, value: Any, value_type: Any) -> NoReturn:
        """Suspend, to run again in a new generation."""
        self.refuse_in_checkpoint("restart")
        self._raise_if_decided()
        if self._in_flight > len(self._recording) or self._parked or self._unawaited:
            self._fail("restart would drop durable calls that have not finished; await them first")
        if self._context.follow_ups is not None:
            self._fail("restart would drop follow-ups, which need a success; use call instead")
        try:
            stored = encode_message(value, value_type)
        except InvalidRequest as error:
            self._fail(f"the value of restart cannot be stored: {error}")
        self.suspend(self._report(restart=True, value=stored))
        raise Suspended("the execution restarts")

    def restart_value(self, value_type: Any, default: Any) -> Any:
        """Return the value of the last restart."""
        call = ReceiveCall(RESTART_CHECKPOINT, value_type, None)
        if (stored := self._stored.get(RESTART_CHECKPOINT)) is None:
            return default
        call.name = RESTART_CHECKPOINT
        return call.result(_copied(stored))

    def expect(self, snooze: Snooze) -> None:
        """Note a `Snooze`. It counts once it has been raised, wherever it is caught."""
        self._snoozes.append(snooze)

    def refuse_in_checkpoint(self, what: str) -> None:
        """Fail if the caller is a checkpoint's function, which a replay skips."""
        if (inside := INSIDE.get()) is not None and inside[0] is self:
            self._fail(
                f"{what} is inside the function of checkpoint {inside[1]!r}, which a replay "
                "skips; move it to the task itself"
            )

    # --- called by the worker ----------------------------------------------------------------

    @property
    def suspension(self) -> Suspension | None:
        """The report to send instead of the handler's outcome, if the run suspends."""
        for snooze in self._snoozes:
            if snooze.__traceback__ is not None and not (self._suspension or self._error):
                self._suspension = self._report(delay_ms=snooze.delay_ms)
        return self._suspension

    def suspend(self, suspension: Suspension) -> None:
        """Decide to suspend, unless something else is decided."""
        with self._lock:
            if self.suspension is None and self._error is None:
                self._suspension = suspension
        self._wake_parked()

    def check(self) -> None:
        """Raise if a handler that has returned must not succeed."""
        for name in list(self._unawaited)[:1]:
            self._forgotten(name)
        self._raise_if_decided()

    async def drain(self) -> None:
        """Let the checkpoints that the handler has left in flight be stored."""
        self._ended = True
        self._wake_parked()
        while self._in_flight and not self._context.is_interrupted:
            self._drained = asyncio.get_running_loop().create_future()
            await self._drained

    def end(self, outcome: T) -> T | BaseException:
        """Return the outcome to report, given the handler's. A suspension is a `Suspended`."""
        self._ended = True
        self._wake_parked()
        if isinstance(outcome, Snooze):
            self.expect(outcome)
        if self.suspension is None:
            if futile := self._raised.futile_retry(outcome):
                return futile
            is_failure = isinstance(outcome, Exception | asyncio.CancelledError)
            return outcome if is_failure or self._error is None else self._error
        execution = self._context.execution_id
        if isinstance(outcome, Exception) and not isinstance(original_error(outcome), Suspended):
            trace = backtrace_of(outcome, masker_of(self._context)).rstrip()
            log.warning("execution %s raised while it was suspending:\n%s", execution, trace)
        self._raised = Raised(self._context)
        return Suspended()

    def rewind(self) -> None:
        """Number names from the start, because middleware calls the handler again."""
        self._names = Names()
        self._raised = Raised(self._context)

    # --- one call ----------------------------------------------------------------------------

    def _awaited(self, call: DurableCall) -> Coroutine[Any, Any, Any]:
        self._unawaited.pop(call.name, None)
        return self._perform(call, False)

    async def _perform(self, call: DurableCall, blocking: bool) -> Any:
        if self._is_decided():
            await self._slow_down(blocking)
        self._raise_if_stopped(blocking)
        stored = self._stored.get(call.name)
        if stored is not None and stored.kind == "value" and is_raised(stored.value):
            self._raise_stored(call, stored)
        if stored is not None and stored.kind != call.kind:
            self._fail(call.mismatch(f"it is a {stored.kind!r}, not a {call.kind!r}"))
        if stored is None or stored.status == "pending":
            try:
                stored = await self._settle(call, stored, blocking)
            except BaseException as error:
                if not self._is_decided():
                    self._names.note_unfinished(call)
                    if call.name not in self._stored and isinstance(error, Exception):
                        self._raised.add(call.name, error, _branch(blocking))
                raise
        try:
            return call.result(_copied(stored))
        except CheckpointMismatch as error:
            if not isinstance(call, ReceiveCall):
                self._fail(error)
            mismatch = error  # the sender's mistake, which the task may handle
        await self._raise_unless_skipped(call, mismatch, blocking)
        return await self._perform(call.next_message(), blocking)

    async def _raise_unless_skipped(
        self, call: ReceiveCall, mismatch: CheckpointMismatch, blocking: bool
    ) -> None:
        """Listen for an operator's request to skip a message, without waiting for it."""
        skip = call.skip_request()
        if (request := self._stored.get(skip.name)) is None:
            self._add_in_flight(1)
            try:
                request = await self._write(skip, skip.poll(), blocking)
            finally:
                self._add_in_flight(-1)
        if request is None or request.status != "done":
            raise CheckpointMismatch(
                f"{mismatch}. Make the type accept it, or catch CheckpointMismatch. To receive the "
                "next message instead, replay the execution if it is dead, and then run: timeball "
                f"execution send {self._context.execution_id} {skip.given_name}"
            )

    def _raise_stored(self, call: DurableCall, stored: Checkpoint) -> NoReturn:
        try:
            error = decode_error(call.name, _copied(stored).value, self._context)
        except CheckpointError as impossible:
            self._fail(impossible)
        self._raised.stored[call.name] = error
        self._names.note_unfinished(call)
        raise error

    async def _store_error(self, name: str, error: Exception, blocking: bool) -> None:
        if name in self._raised.stored:  # by another branch
            return
        call, record = DurableCall(name), encode_error(error, self._context)
        call.name, call.kind = name, "value"
        stored = await self._write(call, {"value": record}, blocking)
        if stored is None or not is_raised(stored.value):  # the error came from its first write
            self._fail(CheckpointMismatch(f"checkpoint {name!r} has raised, but has a value"))
        if "state" not in record:
            log.warning(
                "execution %s goes on after checkpoint %r has raised an error that cannot be "
                "rebuilt, so it will fail if it has to resume; catch the error inside the function",
                self._context.execution_id,
                name,
            )
        self._raise_if_stopped(blocking)

    async def _settle(
        self, call: DurableCall, stored: Checkpoint | None, blocking: bool
    ) -> Checkpoint:
        """Create a checkpoint if need be, and wait until it is no longer pending."""
        is_new, called_s = stored is None, self._writer.clock()
        self._raised.note_call(_branch(blocking))
        self._add_in_flight(1)
        try:
            if not blocking:
                await self._refuse_race(call)
            await self._raised.store(self._store_error, blocking)
            if stored is None:
                stored = await self._write(call, await self._create(call, blocking), blocking)
        finally:
            self._add_in_flight(-1)
        if is_new and not blocking and stored is not None and self._may_stay(call, stored):
            return await self._stay(call, stored, called_s)
        poll_ms = _FIRST_POLL_MS
        while stored is None or stored.status == "pending":
            if blocking:
                self._suspend_blocking(call.name)
            left_ms = None if stored is None else stored.remaining_ms
            await self._park(call, poll_ms if left_ms is None else min(max(left_ms, 1), poll_ms))
            poll_ms = min(2 * poll_ms, _MAX_POLL_MS)
            self._add_in_flight(1)
            try:
                stored = await self._write(call, call.poll(), blocking)
            finally:
                self._add_in_flight(-1)
        return stored

    async def _create(self, call: DurableCall, blocking: bool) -> Fields:
        outer = INSIDE.set((self, call.repeats or call.name))
        try:
            return await call.create(blocking)
        except CheckpointError as error:
            self._fail(error)
        finally:
            with suppress(ValueError):  # an abandoned coroutine is closed in another context
                INSIDE.reset(outer)

    async def _write(self, call: DurableCall, fields: Fields, blocking: bool) -> Checkpoint | None:
        """Return the stored checkpoint; None if there is no room for its child yet."""
        context = self._context
        context.raise_if_lost()
        item = CheckpointWrite(context.execution_id, context.token, call.name, call.kind, **fields)
        try:
            result = self._writer.blocking(item) if blocking else await self._writer.awaited(item)
        except LeaseLost as error:
            context.lose(error)
            raise
        except (InvalidRequest, Conflict) as error:
            self._fail(f"the cluster has refused checkpoint {call.name!r}: {error}")
        if (stored := result.checkpoint) is not None:
            if result.verdict == "accepted" and call.kind == "value":
                stored = replace(stored, value=item.value)
            self._stored[call.name] = stored
            return stored
        if result.problem is None or result.verdict != "refused":
            context.lose(f"writing checkpoint {call.name!r} returned {result.verdict!r}")
            assert context.error is not None
            raise context.error
        refusal = from_problem(result.problem)
        if call.kind != "call" or not isinstance(refusal, Overloaded | QueueDraining):
            self._fail(f"the cluster has refused checkpoint {call.name!r}: {refusal}")
        log.warning("execution %s waits to create its child: %s", context.execution_id, refusal)
        return None

    def _add_in_flight(self, change: int) -> None:
        with self._lock:
            self._in_flight += change
            if self._in_flight:
                return
            self._lock.notify_all()
        if (drained := self._drained) is not None:
            post(drained.get_loop(), _resolve, drained)
        elif (parked := next(iter(self._parked), None)) is not None:
            post(parked.get_loop(), self._watch_soon, parked.get_loop())

    # --- waiting -----------------------------------------------------------------------------

    async def _refuse_race(self, call: DurableCall) -> None:
        """Look at this task from outside: the stack of a running task cannot be read."""
        task = asyncio.current_task()
        assert task is not None
        self._branches.add(task)
        task.get_loop().call_soon(self._fail_if_raced, task, call.name)
        await asyncio.sleep(0)
        self._raise_if_stopped(False)

    def _fail_if_raced(self, task: asyncio.Task[Any], name: str) -> None:
        if race := branches.race_around(task):
            self._record(
                CheckpointError(
                    f"the durable call {name!r} is inside {race}, and a replay could pick another "
                    "winner. Use gather or TaskGroup. For a time limit, use the timeout_ms of "
                    "receive or of the child, or put the limit inside a checkpoint's function"
                )
            )

    def _may_stay(self, call: DurableCall, stored: Checkpoint) -> bool:
        if call.kind != "sleep" or stored.status != "pending":
            return False
        is_short = 0 < call.poll().get("delay_ms", 0) <= MAX_STAY_MS
        return is_short and self._writer.may_stay(self._context)

    async def _stay(self, call: DurableCall, stored: Checkpoint, called_s: float) -> Checkpoint:
        """Sleep from the time of the call. The task goes on while the end is being stored."""
        clock = self._writer.clock
        ends_s = called_s + call.poll()["delay_ms"] / 1_000
        due_s = clock() + (stored.remaining_ms or 0) / 1_000
        self._staying += 1
        try:
            while (left_s := ends_s - clock()) > 1e-6:  # a timer may fire early
                await self._park(call, 1_000 * left_s)
        finally:
            self._staying -= 1
            if self._parked:
                self._watch_soon(asyncio.get_running_loop())
        self._add_in_flight(1)
        # Not `create_task`: it must not count as one of the handler's branches.
        task = asyncio.Task(self._record_end(call, due_s - clock()))
        self._recording.add(task)
        task.add_done_callback(self._recorded)
        done = self._stored[call.name] = replace(stored, status="done", remaining_ms=None)
        return done

    async def _record_end(self, call: DurableCall, after_s: float) -> None:
        """If this fails, the sleep stays pending, and a replay finds it due."""
        await asyncio.sleep(after_s)
        with suppress(Exception, ExecutionCancelled, Suspended):
            await self._write(call, call.poll(), False)

    def _recorded(self, task: asyncio.Task[None]) -> None:
        self._recording.discard(task)
        self._add_in_flight(-1)

    async def _park(self, call: DurableCall, wait_ms: float) -> None:
        self._raise_if_stopped(False)
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(wait_ms / 1_000, _resolve, woken)
        self._parked[woken] = call.name
        self._watch_soon(loop)
        try:
            await woken
        finally:
            timer.cancel()
            del self._parked[woken]
        self._raise_if_stopped(False)

    def _watch_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
        self._watcher = loop.call_soon(self._watch, loop, 0)

    def _watch(self, loop: asyncio.AbstractEventLoop, checks: int) -> None:
        """Suspend as soon as every branch waits for a parked call."""
        is_over = self._ended or self._is_decided() or self._context.is_interrupted
        if is_over or self._in_flight or self._staying or not self._parked:
            return
        self._branches = {task for task in self._branches if not task.done()}
        roots = set(map(branches.root_of, self._branches))
        if branches.is_working(roots | self._branches, self._parked):
            self._warn_if_held(loop.time())
            if checks < _PROMPT_CHECKS:
                self._watcher = loop.call_soon(self._watch, loop, checks + 1)
            else:
                delay_s = min(0.001 * (checks - _PROMPT_CHECKS + 1) ** 2, _MAX_CHECK_S)
                self._watcher = loop.call_later(delay_s, self._watch, loop, checks + 1)
            return
        for task in self._branches:  # a race may have begun after its calls did
            if (waiter := branches.waiter_of(task)) is not None and waiter in self._parked:
                self._fail_if_raced(task, self._parked[waiter])
        if self._error is None:
            self._suspension = self._waiting_for(list(self._parked.values()))
            for future in [*roots, *self._parked]:
                future.cancel("the execution suspends")

    def _warn_if_held(self, now_s: float) -> None:
        if self._warn_at_s is None:
            self._warn_at_s = now_s + _WARN_S
        elif now_s >= self._warn_at_s:
            self._warn_at_s = math.inf
            log.warning(
                "execution %s waits for %r but cannot suspend, because another of its branches is "
                "still running; it keeps its slot, and the wait counts towards timeout_ms",
                self._context.execution_id,
                next(iter(self._parked.values())),
            )

    def _suspend_blocking(self, name: str) -> NoReturn:
        with self._lock:
            waits = [name, *self._parked.values()]
            if self._suspension is not None and self._suspension.waiting_for:
                self._suspension = self._waiting_for([*self._suspension.waiting_for, name])
            self.suspend(self._waiting_for(waits))
            while self._in_flight and not self._context.is_interrupted:  # those of other threads
                self._lock.wait(_MAX_CHECK_S)
        self._raise_if_decided()
        raise AssertionError("a suspension or an error is recorded")

    def _waiting_for(self, names: list[str]) -> Suspension:
        if all(name in self._stored for name in names):
            return self._report(waiting_for=names)
        return self._report(delay_ms=_FULL_QUEUE_MS)

    def _report(self, **fields: Any) -> Suspension:
        return Suspension(self._context.execution_id, self._context.token, **fields)

    def _wake_parked(self) -> None:
        for future in list(self._parked):
            post(future.get_loop(), _resolve, future)

    # --- decisions that the handler cannot undo ----------------------------------------------

    def _forgotten(self, name: str) -> None:
        if name in self._unawaited:
            message = f"the durable call {name!r} was never awaited; add `await`"
            self._record(CheckpointError(message))

    def _record(self, error: Exception) -> None:
        if not self._is_decided():
            self._error = error
            self._wake_parked()

    def _fail(self, error: Exception | str) -> NoReturn:
        error = CheckpointError(error) if isinstance(error, str) else error
        self._record(error)
        self._raise_if_decided()
        raise error

    def _is_decided(self) -> bool:
        return self._error is not None or self.suspension is not None

    def _raise_if_decided(self) -> None:
        if self._error is not None:
            raise self._error
        if self.suspension is not None:
            raise Suspended("the execution suspends")

    def _raise_if_stopped(self, blocking: bool) -> None:
        if not blocking and (self._ended or self.suspension is not None):
            raise asyncio.CancelledError("the execution suspends, or its handler has ended")
        self._raise_if_decided()
        self._context.raise_if_cancelled()
        if self._ended:
            raise CheckpointError("a durable call was made after its handler had ended")

    async def _slow_down(self, blocking: bool) -> None:
        """Keep a loop that catches everything from blocking the worker."""
        branch = _branch(blocking)
        self._caught[branch] += 1
        if self._caught[branch] <= _MAX_CAUGHT:
            return
        if self._caught[branch] == _MAX_CAUGHT + 1:
            log.error(
                "execution %s keeps making durable calls although each raises %r; do not catch it",
                self._context.execution_id,
                self._error or "its suspension",
            )
        time.sleep(0.01) if blocking else await asyncio.sleep(0.01)  # noqa: ASYNC251


def _branch(blocking: bool) -> object:
    return (None if blocking else asyncio.current_task()) or threading.current_thread()


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _copied(stored: Checkpoint) -> Checkpoint:
    """The handler may change the value that it gets, and middleware may call it again."""
    if not isinstance(stored.value, dict | list):
        return stored
    return replace(stored, value=msgspec.msgpack.decode(msgspec.msgpack.encode(stored.value)))
