"""`DurableRun`: the durable calls of one lease.

    call ──▶ number its name ──▶ stored? ──▶ no: run it, write ──▶ pending? ──▶ no: its outcome
                                                                      └──▶ yes: wait

One coroutine serves both forms of a call. With `blocking` it never suspends, as in `SyncClient`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, TypeVar

from timeball.client.api.proxy import Request
from timeball.client.api.sync_client import run_sync
from timeball.client.errors import InvalidRequest
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.durable.errors import CheckpointError, CheckpointMismatch
from timeball.client.handlers.durable.methods import INSIDE
from timeball.client.handlers.durable.suspension import Snooze, Suspended
from timeball.client.handlers.masking import masker_of
from timeball.client.handlers.outcomes import backtrace_of, original_error
from timeball.client.messages import RESTART_CHECKPOINT, Checkpoint, CheckpointKind, Suspension
from timeball.client.tasks.durable.awaited import Awaited
from timeball.client.tasks.durable.branches import current_branch, is_alone
from timeball.client.tasks.durable.calls import CALLS, DurableCall, Fields, ReceiveCall
from timeball.client.tasks.durable.checkpoint_values import is_raised
from timeball.client.tasks.durable.decision import Decision
from timeball.client.tasks.durable.names import Names, checked_name
from timeball.client.tasks.durable.raised import Raised
from timeball.client.tasks.durable.reactions import KINDS_WITH_EFFECTS, Reactions, marker_of
from timeball.client.tasks.durable.sensitive_values import warn_if_sensitive
from timeball.client.tasks.durable.stored_errors import decode_error, encode_error
from timeball.client.tasks.durable.table import Table, copied
from timeball.client.tasks.durable.waits import Waits
from timeball.client.tasks.durable.writers import Writer, writer_over
from timeball.client.tasks.schedules import django_transactions
from timeball.client.transport.scopes import current_loop
from timeball.client.values.message_values import encode_message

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
        self._table = Table(writer, context, decision)
        self._waits = Waits(writer, context, decision, self._table)
        decision.on_change = self._waits.wake_parked
        self._lock = threading.Lock()
        self._names = Names()
        self._unawaited: dict[str, None] = {}
        self._raised = Raised(context)
        self._reactions = Reactions(self._table.stored)
        self._has_marked = False
        self._can_resume = True
        """False once an error is stored that a resumption could not raise again."""

    # --- called by the handler ---------------------------------------------------------------

    def start(self, kind: CheckpointKind, blocking: bool, name: str, *args: Any) -> Any:
        """Make a call. Return its outcome with `blocking`, and else a coroutine."""
        name = checked_name(name)
        method = "checkpoint" if kind == "value" else kind
        self.refuse_in_checkpoint(f"{method} {name!r}")
        call, loop = CALLS[kind](name, *args), current_loop()
        if blocking and loop is not None and not self._writer.may_block_loop:
            self._decision.fail(
                f"run.sync.{method} would block the event loop; write `await run.{method}`"
            )
        if not blocking and loop is None:
            self._decision.fail(
                f"run.{method} is async; in a plain function, write run.sync.{method}"
            )
        branch = current_branch(blocking)
        with self._lock:
            try:
                call.name = self._names.number(call, branch, self._raised.stored)
            except (CheckpointError, CheckpointMismatch) as error:
                self._decision.fail(error)
        self._raised.note_call(branch)
        self._reactions.note_call(call.name)
        if call.name not in self._table.stored:
            if (left_out := self._reactions.error(self._context.execution_id)) and is_alone(branch):
                self._decision.fail(left_out)
            if kind in KINDS_WITH_EFFECTS:
                self._raised.note_effect()
        if blocking:
            return run_sync(self._perform(call, blocking))
        self._unawaited[call.name] = None
        return Awaited(partial(self._awaited, call), partial(self._forgotten, call.name))

    def key_of(self, name: str) -> str:
        """Return the idempotency key of a checkpoint."""
        return self._table.key_of(name)

    def restart(self, value: Any, value_type: Any) -> NoReturn:
        """Suspend, to run again in a new generation."""
        self.refuse_in_checkpoint("restart")
        self._decision.raise_if_made()
        if self._waits.has_unfinished_calls or self._unawaited:
            self._decision.fail(
                "restart would drop durable calls that have not finished; await them first"
            )
        if self._context.follow_ups is not None:
            self._decision.fail(
                "restart would drop follow-ups, which need a success; use call instead"
            )
        self._refuse_reactions()
        try:
            stored = encode_message(value, value_type)
        except InvalidRequest as error:
            self._decision.fail(f"the value of restart cannot be stored: {error}")
        warn_if_sensitive(self._context, "restart", "", stored)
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
        self._decision.expect(snooze)

    def refuse_in_checkpoint(self, what: str) -> None:
        """Fail if the caller is a checkpoint's function, which a replay skips."""
        if (inside := INSIDE.get()) is not None and inside[0] is self:
            self._decision.fail(
                f"{what} is inside the function of checkpoint {inside[1]!r}, which a replay "
                "skips; move it to the task itself"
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
        self._decision.raise_if_made()
        self._refuse_reactions()

    async def drain(self) -> None:
        """Let the checkpoints that the handler has left in flight be stored."""
        self._decision.end()
        await self._waits.drain()

    def end(self, outcome: T) -> T | BaseException:
        """Return the outcome to report, given the handler's. A suspension is a `Suspended`."""
        self._decision.end()
        if isinstance(outcome, Snooze):
            self.expect(outcome)
        if self.suspension is None:
            if futile := self._raised.futile_retry(outcome):
                return futile
            is_failure = isinstance(outcome, Exception | asyncio.CancelledError)
            error = self._decision.error
            return outcome if is_failure or error is None else error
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
        self._reactions = Reactions(self._table.stored)

    # --- one call ----------------------------------------------------------------------------

    def _awaited(self, call: DurableCall) -> Coroutine[Any, Any, Any]:
        self._unawaited.pop(call.name, None)
        return self._perform(call, False)

    async def _perform(self, call: DurableCall, blocking: bool) -> Any:
        if self._decision.is_made:
            await self._decision.slow_down(blocking)
        self._decision.raise_if_stopped(blocking)
        stored = self._table.stored.get(call.name)
        if stored is not None and stored.kind == "value" and is_raised(stored.value):
            self._raise_stored(call, stored)
        if stored is not None and stored.kind != call.kind:
            self._decision.fail(call.mismatch(f"it is a {stored.kind!r}, not a {call.kind!r}"))
        if stored is None or stored.status == "pending":
            try:
                stored = await self._settle(call, stored, blocking)
            except BaseException as error:
                if not self._decision.is_made:
                    self._names.note_unfinished(call)
                    if call.name not in self._table.stored and isinstance(error, Exception):
                        self._raised.add(call.name, error, current_branch(blocking))
                raise
        self._reactions.note_success(call.name)
        try:
            return call.result(copied(stored))
        except CheckpointMismatch as error:
            if not isinstance(call, ReceiveCall):
                self._decision.fail(error)
            mismatch = error  # the sender's mistake, which the task may handle
        await self._raise_unless_skipped(call, mismatch, blocking)
        return await self._perform(call.next_message(), blocking)

    async def _raise_unless_skipped(
        self, call: ReceiveCall, mismatch: CheckpointMismatch, blocking: bool
    ) -> None:
        """Listen for an operator's request to skip a message, without waiting for it."""
        skip = call.skip_request()
        if (request := self._table.stored.get(skip.name)) is None:
            request = await self._waits.poll(skip, blocking)
        if request is None or request.status != "done":
            raise CheckpointMismatch(
                f"{mismatch}. Make the type accept it, or catch CheckpointMismatch. To receive the "
                "next message instead, replay the execution if it is dead, and then run: timeball "
                f"execution send {self._context.execution_id} {skip.given_name}"
            )

    def _raise_stored(self, call: DurableCall, stored: Checkpoint) -> NoReturn:
        try:
            error = decode_error(call.name, copied(stored).value, self._context)
        except CheckpointError as impossible:
            self._decision.fail(impossible)
        self._raised.stored[call.name] = error
        self._names.note_unfinished(call)
        raise error

    async def _store_error(self, name: str, error: Exception, blocking: bool) -> None:
        if name in self._raised.stored:  # by another branch
            return
        record = encode_error(error, self._context)
        stored = await self._table.write_value(name, record, blocking)
        if stored is None:
            await self._waits.leave(name, blocking)
        if not is_raised(stored.value):  # the error came from its first write
            self._decision.fail(
                CheckpointMismatch(f"checkpoint {name!r} has raised, but has a value")
            )
        if "state" not in record:
            self._can_resume = False
            self._waits.wake_parked()  # those that wait for a handover
            log.warning(
                "execution %s goes on after checkpoint %r has raised an error that cannot be "
                "rebuilt, so it will fail if it has to resume; catch the error inside the function",
                self._context.execution_id,
                name,
            )
        self._decision.raise_if_stopped(blocking)

    async def _mark_error(self, name: str, blocking: bool) -> None:
        if (marker := marker_of(name)) in self._table.stored:
            return
        if await self._table.write_value(marker, name, blocking) is None:
            await self._waits.leave(marker, blocking)
        self._decision.raise_if_stopped(blocking)
        if not self._has_marked:
            self._has_marked = True
            log.warning(
                "execution %s goes on although checkpoint %r has raised in another branch. That "
                "error is not stored, so its function may run again; if this branch undoes steps "
                "because of it, move those calls to where the error is caught",
                self._context.execution_id,
                name,
            )

    def _refuse_reactions(self) -> None:
        if left_out := self._reactions.error(self._context.execution_id):
            self._decision.fail(left_out)

    async def _settle(
        self, call: DurableCall, stored: Checkpoint | None, blocking: bool
    ) -> Checkpoint:
        """Create a checkpoint if need be, and wait until it is no longer pending."""
        is_new, called_s = stored is None, self._writer.clock()
        self._raised.note_call(current_branch(blocking))
        self._waits.add_in_flight(1)
        try:
            if not blocking:
                await self._waits.refuse_race(call)
            await self._raised.store(self._store_error, self._mark_error, blocking)
            if stored is None:
                stored = await self._store(call, blocking)
        finally:
            self._waits.add_in_flight(-1)
        if is_new and not blocking and stored is not None and self._waits.may_stay(call, stored):
            return await self._waits.stay(call, stored, called_s)
        return await self._waits.until_settled(call, stored, blocking)

    async def _store(self, call: DurableCall, blocking: bool) -> Checkpoint | None:
        """Create a checkpoint. Without room, a child is polled for, and any other call suspends."""
        fields = self._table.take_unstored(call.name) if call.kind == "value" else None
        if fields is None:
            while call.kind == "value" and self._should_hand_over(blocking):
                await self._waits.hand_over(call.name, blocking)
            fields = await self._create(call, blocking)
        stored = await self._table.write(call, fields, blocking)
        if stored is None and call.kind == "value":
            self._table.keep_unstored(call.name, fields)
        if stored is None and call.kind != "call":
            await self._waits.leave(call.name, blocking)
        return stored

    def _should_hand_over(self, blocking: bool) -> bool:
        """A handover must not discard all work so far, an error or an open transaction."""
        if not (self._table.stored and self._can_resume):
            return False
        if not (self._table.is_short or self._writer.is_handing_over()):
            return False
        return sys.exception() is None and not (blocking and django_transactions())

    async def _create(self, call: DurableCall, blocking: bool) -> Fields:
        outer = INSIDE.set((self, call.repeats or call.name))
        try:
            fields = await call.create(blocking)
        except CheckpointError as error:
            self._decision.fail(error)
        finally:
            with suppress(ValueError):  # an abandoned coroutine is closed in another context
                INSIDE.reset(outer)
        if call.kind == "value":
            warn_if_sensitive(self._context, "value", call.name, fields["value"])
        elif call.kind == "call":
            warn_if_sensitive(self._context, "call", call.name, fields["job"])
        return fields

    def _forgotten(self, name: str) -> None:
        if name in self._unawaited:
            message = f"the durable call {name!r} was never awaited; add `await`"
            self._decision.record(CheckpointError(message))
