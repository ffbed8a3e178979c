"""`DurableRun`: the durable calls of one lease.

    call ──▶ number its name ──▶ stored? ──▶ no: write the facts, run it, write ──▶ pending?
                                    └──▶ yes: compare its hash ─────────────────────▶  ├ no: outcome
                                                                                       └ yes: wait

One coroutine serves both forms of a call. With `blocking` it never suspends, as in `SyncClient`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, NoReturn, TypeVar

from timeball.client.api.proxy import Request
from timeball.client.api.sync_client import run_sync
from timeball.client.durable.branches import current_branch, is_alone
from timeball.client.durable.calls import (
    CALLS,
    Awaited,
    DeadlineCall,
    DurableCall,
    Fields,
    ReceiveCall,
    ValueCall,
    digest_of,
)
from timeball.client.durable.checkpoint_values import is_raised, warn_if_sensitive
from timeball.client.durable.decision import Decision
from timeball.client.durable.error_writer import ErrorWriter
from timeball.client.durable.errors import CheckpointError, CheckpointMismatch
from timeball.client.durable.interruptions import CANCELLED, Cleanup, Interruptions
from timeball.client.durable.names import Changes, Names, checked_name
from timeball.client.durable.new_changes import stop_if_unreached
from timeball.client.durable.raised import (
    KINDS_WITH_EFFECTS,
    Raised,
    Reactions,
    decode_error,
)
from timeball.client.durable.table import CheckpointTable, copied
from timeball.client.durable.time_limits import Expired, TimeLimit, TimeLimits
from timeball.client.durable.waits import FULL_QUEUE_MS, Waits
from timeball.client.durable.writers import Writer, writer_over
from timeball.client.errors import InvalidRequest
from timeball.client.handlers.context import (
    CURRENT,
    ExecutionCancelled,
    ExecutionContext,
    masker_of,
)
from timeball.client.handlers.durable_methods import (
    COLLECTING,
    INSIDE,
    UNCHECKED,
    Snooze,
    Suspended,
)
from timeball.client.handlers.enqueue_log import Enqueues
from timeball.client.handlers.outcomes import backtrace_of, original_error
from timeball.client.messages import RESTART_CHECKPOINT, Checkpoint, CheckpointKind, Suspension
from timeball.client.tasks.schedules import django_transactions
from timeball.client.times import Duration
from timeball.client.transport.scopes import current_loop
from timeball.client.values.value_types import encode_message

log = logging.getLogger("timeball.worker")

T = TypeVar("T")


def run_over(perform: Callable[[Request], Any], context: ExecutionContext) -> DurableRun:
    """Return the run of a handler in a process, which writes over the pipe to its worker."""
    return DurableRun(writer_over(perform), context)


class DurableRun:
    """The durable calls of one lease. Any thread may make them."""

    def __init__(self, writer: Writer, context: ExecutionContext) -> None:
        self._writer = writer
        self._context = context
        self._decision = decision = Decision(context)
        self._table = CheckpointTable(writer, context, decision)
        self.execution_id = context.execution_id
        self._interruptions = Interruptions(context, self._table, writer.clock)
        self._waits = Waits(writer, context, decision, self._table, self._interruptions)
        self.scopes = self._waits.scopes
        self._interruptions.on_expiry = self._waits.turns.note_expiry
        self._waits.before_suspending = self._queue_last_facts
        self._waits.on_suspending = self._warn_of_unreached
        decision.on_change, decision.stored = self._waits.wake_parked, self._table.stored
        self._lock = threading.Lock()
        self._unawaited: dict[str, None] = {}
        self._errors = ErrorWriter(context, decision, self._table, self._waits)
        self._begin()

    def _begin(self) -> None:
        """Create the state of one call of the handler."""
        self._names = Names()
        self.scopes.rewind()
        self._raised = Raised(self._context)
        self._reactions = Reactions(self._table.stored)
        self._changes = Changes(self._context, self._table)
        self._cleanup = Cleanup(self._context, self._table, self._writer.clock)
        create = partial(self._finish, then=_go_on)
        self._limits = TimeLimits(
            self._writer, self._table, self._decision, self._interruptions, self._waits, create
        )

    # --- called by the handler ---------------------------------------------------------------

    def start(self, kind: CheckpointKind, blocking: bool, name: str, *args: Any) -> Any:
        """Make a call. Return its outcome with `blocking`, and else a coroutine."""
        name = checked_name(name)
        method = "checkpoint" if kind == "value" else kind
        self.refuse_in_checkpoint(f"{method} {name!r}")
        self._limits.raise_if_left_behind(kind)
        call = CALLS[kind](name, *args)
        call.scoped_name = self.scopes.qualify(name)
        if blocking or not COLLECTING.get():
            self._check_form(method, blocking)
        call.call_hash = 0 if UNCHECKED.get() else call.hash()
        branch = current_branch(blocking or current_loop() is None)
        with self._lock:
            try:
                surplus = self._limits.name_if_surplus()
                call.name = surplus or self._names.number(call, branch, self._has_stored_end)
                self._limits.made.add(call.name)
                self._changes.note_call(call)
            except (CheckpointError, CheckpointMismatch) as error:
                self._decision.fail(error)
        self._table.streams.note_call(call)
        self._raised.note_call(branch)
        self._reactions.note_call(call.name)
        self._cleanup.note_call(call, blocking, self._has_stored_end)
        if call.name not in self._table.stored:
            if (left_out := self._reactions.error(self._context.execution_id)) and is_alone(branch):
                self._decision.fail(left_out)
            if kind in KINDS_WITH_EFFECTS:
                self._raised.note_effect()
        if blocking:
            return run_sync(self._perform(call, blocking))
        self._unawaited[call.name] = None
        return Awaited(partial(self._awaited, call), partial(self._forgotten, call.name), call)

    def first(self, waits: Sequence[object], blocking: bool) -> Any:
        """Make the calls of `first`. Return the outcome with `blocking`, and else a coroutine."""
        taken = [each.take_wait() if isinstance(each, Awaited) else None for each in waits]
        calls = [call for call in taken if call is not None]
        if not calls or len(calls) < len(waits):
            self._decision.fail(
                "first takes one or more calls of receive, call or sleep that are not awaited, as "
                'in first(run.receive("approval"), run.sleep("expiry", timedelta(days=1)))'
            )
        self._check_form("first", blocking)
        names = [call.name for call in calls]
        for name in names[not blocking :]:  # one stays, in case `first` is never awaited
            self._unawaited.pop(name, None)
        if blocking:
            return run_sync(self._first(calls, blocking))

        def start() -> Coroutine[Any, Any, Any]:
            self._unawaited.pop(names[0], None)
            return self._first(calls, blocking)

        return Awaited(start, partial(self._forgotten, names[0]))

    def timeout(self, name: str, duration: Duration | datetime) -> TimeLimit:
        """Return the context manager of a stored time limit."""
        self.refuse_in_checkpoint(f"timeout {checked_name(name)!r}")
        return TimeLimit(self._limits, checked_name(name), duration)

    def _check_form(self, method: str, blocking: bool) -> None:
        loop = current_loop()
        if blocking and loop is not None and not self._writer.may_block_loop:
            self._decision.fail(
                f"run.sync.{method} would block the event loop; write `await run.{method}`"
            )
        if not blocking and loop is None:
            self._decision.fail(
                f"run.{method} is async; in a plain function, write run.sync.{method}"
            )

    def write(self, stream: str, value: Any, value_type: Any) -> None:
        """Append to a stream."""
        self._table.streams.write(stream, value, value_type)

    async def before_change(self, blocking: bool) -> None:
        """Return if the task may make an enqueue or another change that is not in its log."""
        if not (self._decision.is_made or self._decision.has_ended):
            await stop_if_unreached(self._context, self._limits, self._cleanup, blocking)

    def key_of(self, name: str) -> str:
        """Return the idempotency key of a checkpoint."""
        self._errors.used_keys.add(name)
        return self._table.key_of(name)

    def restart(self, value: Any, value_type: Any) -> NoReturn:
        """Suspend, to run again in a new generation."""
        self.refuse_in_checkpoint("restart")
        self._decision.raise_if_made()
        if self._cleanup.is_due:
            self._cleanup.raise_now(current_loop() is None)
        if self._waits.has_unfinished_calls or self._unawaited:
            self._decision.fail(
                "restart would drop durable calls that have not finished; await them first"
            )
        if self._context.follow_ups is not None:
            self._decision.fail(
                "restart would drop follow-ups, which need a success; use call instead"
            )
        self._refuse_other_path()
        try:
            stored = encode_message(value, value_type)
        except InvalidRequest as error:
            self._decision.fail(f"the value of restart cannot be stored: {error}")
        warn_if_sensitive(self._context, "restart", "", stored)
        self._interruptions.queue_withdrawals(self._limits.made)
        self.suspend(self._decision.report(restart=True, value=stored))
        raise Suspended("the execution restarts")

    def restart_value(self, value_type: Any, default: Any) -> Any:
        """Return the value of the last restart."""
        call = ReceiveCall(RESTART_CHECKPOINT, value_type, None)
        if (stored := self._table.stored.get(RESTART_CHECKPOINT)) is None:
            return default
        call.name = RESTART_CHECKPOINT
        return call.result(copied(stored))

    def expect(self, snooze: Snooze) -> None:
        """Note a `Snooze`. It counts once it has been raised, wherever it is caught."""
        if self._cleanup.is_due and not self._cleanup.has_begun:
            self._cleanup.raise_now(current_loop() is None)
        snooze.delay_ms = self._limits.before_snooze(snooze.delay_ms)
        self._decision.expect(snooze)

    def refuse_in_checkpoint(self, what: str) -> None:
        """Fail if the caller is a checkpoint's function, which a replay skips."""
        if (inside := INSIDE.get()) is not None and inside[0] is self:
            self._decision.fail(
                f"{what} is inside the function of checkpoint {inside[1]!r}, which a replay "
                "skips; move it to the task itself, or mark an agent's tool with uses_durable_calls"
            )

    # --- called by the worker ----------------------------------------------------------------

    @property
    def suspension(self) -> Suspension | None:
        """The report to send instead of the handler's outcome, if the run suspends."""
        return self._decision.suspension

    def suspend(self, suspension: Suspension) -> None:
        """Decide to suspend, unless something else is decided."""
        self._decision.suspend(suspension)

    def check(self) -> None:
        """Raise if a handler that has returned must not succeed."""
        for name in list(self._unawaited)[:1]:
            self._forgotten(name)
        self._end_cleanup()
        self._decision.raise_if_made()
        self._refuse_other_path()

    def fire(self, timer: Any, action: Callable[[], object]) -> None:
        """Run the callback of one of the handler's timers."""
        self._interruptions.fire(timer, action)

    async def drain(self, outcome: object) -> None:
        """Let the checkpoints and items that the handler has left in flight be stored."""
        self._decision.end()
        await self._waits.drain()
        await self._return_messages(False)
        self._table.streams.close()
        with suppress(Exception):  # `end` looks at what is left
            await self._table.streams.flush(False)
        await self._table.store_changes(outcome, False)

    def end(self, outcome: T | BaseException) -> T | BaseException:
        """Return the outcome to report, given the handler's. A suspension is a `Suspended`."""
        self._decision.end()
        self._interruptions.close()
        if current_loop() is None or self._writer.may_block_loop:
            run_sync(self._return_messages(True))
        outcome = self._table.streams.end(outcome)
        if current_loop() is None:
            run_sync(self._table.store_changes(outcome, True))
        if isinstance(outcome, Snooze):
            self._decision.expect(outcome)
        elif not isinstance(outcome, BaseException) or isinstance(
            original_error(outcome), ExecutionCancelled | asyncio.CancelledError
        ):
            self._end_cleanup()
        if self.suspension is None:
            if futile := self._raised.futile_retry(outcome):
                return futile
            is_failure = isinstance(outcome, Exception | asyncio.CancelledError)
            error = self._decision.error
            return outcome if is_failure or error is None else error
        execution = self._context.execution_id
        expected = Suspended | ExecutionCancelled
        if isinstance(outcome, Exception) and not isinstance(original_error(outcome), expected):
            trace = backtrace_of(outcome, masker_of(self._context)).rstrip()
            log.warning("execution %s raised while it was suspending:\n%s", execution, trace)
        self._raised = Raised(self._context)
        return Suspended()

    async def _return_messages(self, blocking: bool) -> None:
        """A restart drops all receives, also a cancelled one that has taken a message since."""
        restart = self.suspension
        if restart is not None and restart.restart and self._table.has_queued(CANCELLED):
            # Until the receives are withdrawn, the run only suspends, and so is replayed.
            self._decision.suspend(later := self._decision.report(delay_ms=FULL_QUEUE_MS), restart)
            with suppress(Exception, Suspended):
                if await self._table.store_facts(blocking):
                    self._decision.suspend(restart, later)

    def _end_cleanup(self) -> None:
        if self._cleanup.has_begun and not self._context.is_interrupted:
            self.suspend(self._decision.report(cleaned_up=True))

    def rewind(self) -> None:
        """Number names from the start, because middleware calls the handler again."""
        self._begin()
        self._interruptions.rewind()
        self._table.streams.rewind()
        self._waits.turns.rewind()
        self._context.started_work = Enqueues(self.execution_id, self._table.stored.values())

    # --- one call ----------------------------------------------------------------------------

    def _awaited(self, call: DurableCall) -> Coroutine[Any, Any, Any]:
        self._unawaited.pop(call.name, None)
        return self._perform(call, False)

    async def _perform(self, call: DurableCall, blocking: bool) -> Any:
        await self._finish([call], blocking)
        self._table.streams.note_outcome(call)
        stored = self._table.stored[call.name]
        if _is_error(stored):
            self._raise_stored(call, stored)
        self._reactions.note_success(call.name)
        try:
            return call.result(copied(stored))
        except CheckpointMismatch as error:
            if not isinstance(call, ReceiveCall):
                self._decision.fail(error)
            mismatch = error  # the sender's mistake, which the task may handle
        await self._errors.raise_unless_skipped(call, mismatch, blocking)
        return await self._perform(call.next_message(), blocking)

    async def _first(self, calls: list[DurableCall], blocking: bool) -> tuple[str, Any]:
        stored = self._table.stored
        winner = next((call for call in calls if _winner_marker(call) in stored), None)
        if winner is None:
            await self._finish(calls, blocking, then=self._choose_winner)
            winner = next(call for call in calls if _winner_marker(call) in stored)
        elif not blocking and (task := asyncio.current_task()) is not None:
            self._interruptions.timers_around(calls[0].name, task, winner.name)  # as in `_finish`
        return winner.given_name, await self._perform(winner, blocking)

    async def _choose_winner(self, calls: Sequence[DurableCall], blocking: bool) -> None:
        """Store which wait has ended first, and drop the others. A child's result stays."""
        table = self._table
        ended = [call for call in calls if table.is_settled(call.name)]
        winner = min(ended, key=lambda call: table.stored[call.name].end_ms)
        kept = [x for x in ended if x.kind == "call" and table.stored[x.name].status == "done"]
        losers = [call.name for call in calls if call is not winner and call not in kept]
        self._table.add_value_fact(_winner_marker(winner), winner.name, drop=losers)
        self._waits.add_in_flight(1)
        try:
            await self._waits.store_facts(winner.name, blocking)
        finally:
            self._waits.add_in_flight(-1)

    async def _finish(
        self,
        calls: Sequence[DurableCall],
        blocking: bool,
        then: Callable[[Sequence[DurableCall], bool], Awaitable[None]] | None = None,
    ) -> None:
        """Return when the checkpoint of one of these calls is settled."""
        if self._decision.is_made:
            await self._decision.slow_down(blocking)
        self._decision.raise_if_stopped(blocking)
        table, interruptions = self._table, self._interruptions
        task = None if blocking else asyncio.current_task()
        for call in calls:
            self._check_kind(call)
            if task is not None:
                interruptions.unfinished[call.name] = task
                interruptions.unreached.discard(call.name)
        if task is not None and len(interruptions.unfinished) > len(calls):
            self._waits.turns.note_overlap(task)
        is_cancelled = False
        try:
            timers = [] if task is None else interruptions.timers_around(calls[0].name, task)
            interruptions.warn_if_started_over(calls[0].name, timers)
            self._limits.note_call(calls[0], task)
            await self._limits.raise_if_late(calls, task)
            if task is not None and interruptions.is_held(calls, timers):
                await self._waits.hold(calls, task)
            if is_cancelled := self._cleanup.stops(calls):
                if task is None:
                    self._cleanup.raise_now(True)
                await self._waits.until_cancelled(calls[0].name, task, self._cleanup)
            if is_new := not any(table.is_settled(call.name) for call in calls):
                await self._settle_or_raise(calls, task, may_stay=then is None)
                await self._limits.raise_if_late(calls, task)
                if task is not None and timers and interruptions.is_held(calls, timers):
                    await self._waits.hold(calls, task)
            if then is None:
                await self._waits.take_turn(calls[0].name, task, is_new)
                if task is not None and timers and interruptions.is_held(calls, timers):
                    await self._waits.hold(calls, task)  # another branch has found their deadline
            else:
                with self._waits.turns.paused():
                    await then(calls, blocking)
        except BaseException as error:
            if not (self._decision.is_made or is_cancelled):
                for call in calls:
                    self._note_unfinished(call, error, task)
                if not self._context.is_interrupted:
                    table.streams.note_failure(calls)
            raise
        finally:
            for call in calls:
                interruptions.unfinished.pop(call.name, None)

    def _check_kind(self, call: DurableCall) -> None:
        stored = self._table.stored.get(call.name)
        if stored is not None and stored.kind != call.kind and not _is_error(stored):
            self._decision.fail(call.mismatch(f"it is a {stored.kind!r}, not a {call.kind!r}"))

    def _note_unfinished(
        self, call: DurableCall, error: BaseException, task: asyncio.Task[Any] | None
    ) -> None:
        self._names.note_unfinished(call)
        if call.name not in self._table.stored and isinstance(error, Exception):
            self._errors.hashes[call.name] = call.call_hash
            self._raised.add(call.name, error, task or current_branch(True))
        elif isinstance(error, Expired):
            self._interruptions.note_cancelled(call, task or current_branch(True))
        elif (
            task and isinstance(error, asyncio.CancelledError) and not self._context.is_interrupted
        ):
            self._interruptions.note_cancelled(call, task)

    def _raise_stored(self, call: DurableCall, stored: Checkpoint) -> NoReturn:
        error = decode_error(call.name, copied(stored).value, self._context, self._decision.fail)
        self._raised.stored[call.name] = error
        self._names.note_unfinished(call)
        raise error

    def _refuse_other_path(self) -> None:
        """The handler is at its end, so it has made all the calls that it is going to."""
        error = self._reactions.error(self.execution_id) or self._interruptions.missed_deadline()
        if error is not None:
            self._decision.fail(error)
        self._warn_of_unreached()
        self._table.streams.discard_unfinished()

    def _warn_of_unreached(self) -> None:
        # A branch may be cancelled before it has caught up.
        if not (self._interruptions.unreached or self._cleanup.is_due):
            self._changes.warn_of_unreached()
            self._interruptions.warn_of_unfound()
            self._table.streams.end_replay()

    def _has_stored_end(self, name: str) -> bool:
        """Whether a replay would end this call without a value too."""
        return name in self._raised.stored or name in self._interruptions.cancelled

    def _queue_last_facts(self) -> None:
        """A branch may have caught an error and ended, so that no further call stores it."""
        self._errors.queue_caught(self._raised)
        self._changes.queue_facts()
        self._queue_interruptions(None)

    def _queue_interruptions(self, branch: object) -> None:
        if (error := self._interruptions.missed_deadline()) is not None:
            self._decision.record(error)
        self._interruptions.queue_facts(branch, self._raised.has_open)

    async def _settle_or_raise(
        self, calls: Sequence[DurableCall], task: asyncio.Task[Any] | None, may_stay: bool
    ) -> None:
        """The error of a function is an outcome too, so it waits for its turn."""
        try:
            await self._settle(calls, task, may_stay)
        except Exception:
            if not (self._decision.is_made or self._context.is_interrupted):
                await self._errors.mark_tried(calls[0], task is None)
                await self._waits.take_turn(calls[0].name, task, is_new=True)
            raise

    async def _settle(
        self, calls: Sequence[DurableCall], task: asyncio.Task[Any] | None, may_stay: bool
    ) -> None:
        """Create the checkpoints that are missing, and wait until one is no longer pending."""
        call, blocking, table = calls[0], task is None, self._table
        branch, called_s = task or current_branch(True), self._writer.clock()
        may_stay = may_stay and not blocking and call.name not in table.stored
        self._raised.note_call(branch)
        self._waits.add_in_flight(1)
        try:
            if task is not None:
                await asyncio.sleep(0)  # a cancellation that is due comes before the effect
                self._waits.add_branch(task)
            await self._errors.store(self._raised, blocking)
            self._queue_interruptions(branch)
            if task is not None and not isinstance(call, ValueCall | DeadlineCall):
                timers = self._interruptions.timers_around(call.name, task)
                self._interruptions.queue_deadlines(timers)
            self._decision.raise_if_stopped(blocking)
            await self._waits.store_facts(call.name, blocking)
            for each in calls:
                if each.name not in table.stored:
                    await self._store(each, blocking)
                if table.is_settled(each.name) or isinstance(each, DeadlineCall):
                    return
        finally:
            self._waits.add_in_flight(-1)
        if (
            may_stay
            and (stored := table.stored.get(call.name))
            and self._waits.may_stay(call, stored)
        ):
            await self._waits.stay(call, stored, called_s)
        else:
            deadlines = self._limits.deadlines_to_wait_for(task)
            await self._waits.until_settled([*calls, *deadlines], blocking)

    async def _store(self, call: DurableCall, blocking: bool) -> None:
        """Create a checkpoint. Without room, a child is polled for, and any other call suspends."""
        fields = self._table.take_unstored(call) if call.kind == "value" else None
        while fields is None and call.kind == "value" and self._should_hand_over(blocking):
            await self._waits.hand_over(call.name, blocking)
        try:
            fields = fields or await self._create(call, blocking)
            stored = await self._table.write(call, fields, blocking)
        except (asyncio.CancelledError, ExecutionCancelled):
            if self._context.may_finish and isinstance(call, ValueCall):
                storing = self._cleanup.store_interrupted(call, fields, blocking)
                await storing if blocking else self._waits.record(storing)
            raise
        if stored is None and call.kind == "value":
            self._table.keep_unstored(call, fields)
        if stored is None and call.kind != "call":
            await self._waits.leave(call.name, blocking)

    def _should_hand_over(self, blocking: bool) -> bool:
        """A handover must not discard all work so far, an error or an open transaction."""
        if not (self._table.stored and self._errors.can_resume):
            return False
        if not (self._table.is_short or self._writer.is_handing_over()):
            return False
        return sys.exception() is None and not (blocking and django_transactions())

    async def _create(self, call: DurableCall, blocking: bool) -> Fields:
        outer = INSIDE.set((self, call.repeats or call.name))
        current = CURRENT.set(self._context)  # a thread does not inherit it
        try:
            with self._table.streams.creating(call):
                fields = await call.create(blocking)
        except CheckpointError as error:
            self._decision.fail(error)
        finally:
            with suppress(ValueError):  # an abandoned coroutine is closed in another context
                INSIDE.reset(outer)
                CURRENT.reset(current)
        if call.kind == "value":
            warn_if_sensitive(self._context, "value", call.name, fields["value"])
        elif call.kind == "call":
            warn_if_sensitive(self._context, "call", call.name, fields["job"])
        return fields

    def _forgotten(self, name: str) -> None:
        if name in self._unawaited:
            message = f"the durable call {name!r} was never awaited; add `await`"
            self._decision.record(CheckpointError(message))


async def _go_on(_calls: Sequence[DurableCall], _blocking: bool) -> None:
    """A new deadline has no outcome that would take a turn."""


def _winner_marker(call: DurableCall) -> str:
    return f"$first-{digest_of(call.name)}"


def _is_error(stored: Checkpoint) -> bool:
    return stored.kind == "value" and is_raised(stored.value)
