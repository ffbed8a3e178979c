"""Takes from named limits for the steps of a task, settles their costs, and holds limits.

An acquisition pays for the step that follows it, under one lease. If a later lease has to run that
step, its call falls into another window of the limit, so the run first pays for a *renewal*:

    $renewal-…   the latest payment for this acquisition; the cluster reopens it for each lease

The step is the next durable call of the same branch, if that is a checkpoint. If the acquisition
is the last call in the table, the step is whatever code follows it.
"""

import asyncio
import copy
from collections.abc import Callable, Coroutine, Sequence
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from timeball.client.api.facts import LOGGED
from timeball.client.definitions.named_limits import AnyLimit, Limit, as_limits, resolve_limits
from timeball.client.durable.base.interface import Call
from timeball.client.durable.base.results import Acquired, SyncAcquired
from timeball.client.durable.base.variables import COLLECTING, INSIDE
from timeball.client.durable.record.calls import DurableCall, Fields, Start
from timeball.client.durable.record.checkpoint_values import warn_if_sensitive
from timeball.client.durable.record.names import checked_name
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.durable.replay.waits import Waits
from timeball.client.handlers.context import ExecutionContext
from timeball.client.messages import PER_TENANT, Checkpoint, LimitUse, digest_of
from timeball.client.messages.internal_records import CANCELLED, RENEWAL, is_internal
from timeball.client.runtime.running import calling_execution
from timeball.client.tasks.named_limits import limits_of_call
from timeball.client.transport.scopes import ContextValue

_LATEST: ContextVar[DurableCall | None] = ContextVar("timeball_acquired", default=None)
"""The latest acquisition of a branch, or of the one that has started it."""


def uses_of(
    context: ExecutionContext, limits: Sequence[AnyLimit], **more: object
) -> tuple[LimitUse, ...]:
    """Return keys and costs, which may depend on the task's arguments and on `more`."""
    if context.task_call is None:
        return resolve_limits(limits, more or None, context.masker())
    parameters, arguments = context.task_call
    uses = limits_of_call(limits, parameters, {**arguments, **more})
    for use in uses:  # the job may have sensitive arguments that its task does not declare
        warn_if_sensitive(context, "key", use.name, use.key)
    return uses


class AcquireCall(DurableCall):
    """`acquire`. `wrap` makes its result."""

    label = "acquire"
    # The cluster stores an acquisition as a sleep that ends when its limits allow it.
    kind = "sleep"
    takes_limits = True

    def __init__(
        self, name: str, uses: tuple[LimitUse, ...], wrap: Callable[[AcquireCall], object]
    ) -> None:
        super().__init__(name)
        self.uses = uses
        self._wrap = wrap

    def poll(self) -> Fields:
        return {"limits": self.uses}

    def result(self, stored: Checkpoint) -> Any:
        if stored.acquisition is None:
            raise self.mismatch("it is a 'sleep', not an 'acquire'")
        return self._wrap(self)

    def renewal(self) -> AcquireCall:
        """Return the call that pays for this one again."""
        call = copy.copy(self)
        call.name = call.scoped_name = RENEWAL + digest_of(self.name)
        return call


class Acquisitions(RunPart):
    """The acquisitions of one call of a handler."""

    def __init__(self, core: RunCore, start: Start, waits: Waits) -> None:
        super().__init__(core)
        self._start = start
        self._share = partial(_Share, core, waits)
        stored = self._table.delivered
        # A cancellation counts as a step: it shows that the run has gone on after
        # the call before it.
        steps = (x for x in reversed(stored) if not is_internal(x) or x.startswith(CANCELLED))
        self._last = next(steps, "")
        self._cancelled = {y for x in stored if x.startswith(CANCELLED) for y in stored[x].value}
        self._unused: set[DurableCall] = set()
        """The acquisitions that no call has followed yet."""

    def acquire(self, name: str, limits: Sequence[AnyLimit], blocking: bool) -> Call[Any]:
        if not (uses := uses_of(self._context, limits)):
            raise TypeError('acquire takes a name and limits, as in acquire("quota", tokens)')
        # A plain function passes async calls to `first`, but cannot await their results' methods.
        kind = SyncAcquired if blocking or COLLECTING.get() else Acquired

        def wrap(call: AcquireCall) -> Acquired | SyncAcquired:
            self.note_call(call)  # again, because the other calls of a `first` have followed it
            return kind(self._share(call))

        return self._start(AcquireCall(checked_name(name), uses, wrap), blocking)

    def note_call(self, call: DurableCall) -> None:
        """Tie a checkpoint to the acquisition before it. Call this in the caller's context."""
        if self._unused and (latest := _LATEST.get()) in self._unused:
            self._unused.discard(latest)
            call.paid_by = latest if call.kind == "value" else None
        if call.takes_limits:
            self._unused.add(call)
            _LATEST.set(call)

    def renewal_if_last(self, call: DurableCall) -> AcquireCall | None:
        """Like `renewal_of`, if earlier leases have stored no later call, nor its cancellation.

        A renewal that was cancelled is always made, so that the replay takes the same path.
        """
        if not isinstance(call, AcquireCall):
            return None
        if call.name != self._last and call.renewal().name not in self._cancelled:
            return None
        self._unused.discard(call)  # until it returns: no step follows a cancelled renewal
        return self.renewal_of(call)

    def renewal_of(self, call: DurableCall | None) -> AcquireCall | None:
        """Return the call that pays for a granted acquisition again, unless this lease has paid."""
        stored = self._table.stored
        if not isinstance(call, AcquireCall) or call.name not in stored:
            return None
        if stored[call.name].status != "done":  # it was given up, or its job was cancelled
            return None
        renewal = call.renewal()
        # An acquisition records the token of the lease that has paid. A renewal is
        # the later payment.
        paid = (stored.get(renewal.name) or stored[call.name]).acquisition
        if paid is None or paid.token == self._context.token:
            return None
        if self._table.is_settled(renewal.name):
            del stored[renewal.name]  # so that it is written again
        return renewal

    def hold_limit(
        self, limit: AnyLimit, until: timedelta | datetime, blocking: bool
    ) -> Coroutine[Any, Any, None]:
        """Check the arguments at once, and return the coroutine that holds the limit."""
        if not isinstance(until, timedelta | datetime):
            raise TypeError(
                "hold_limit takes a timedelta or a datetime, such as "
                f"timedelta(seconds=retry_after); got {type(until).__name__}"
            )
        (use,) = uses_of(self._context, [limit])
        key: object = use.key if _has_key(limit) else UNSET
        if key == PER_TENANT:
            key = self._context.tenant
        return self._send_hold_limit(use.name, until, key, blocking)

    async def _send_hold_limit(
        self, name: str, until: timedelta | datetime, key: object, blocking: bool
    ) -> None:
        if key is None:  # the limit counts for each tenant, and this job has none
            return
        if self._is_replaying() or (isinstance(until, timedelta) and until <= timedelta()):
            # A replay would otherwise extend the hold each time that the run resumes.
            return
        context = self._context
        hold = partial(context.sync_client.hold_limit, name, until, key=key)
        target = context.worker_access and context.worker_access.target
        # This is not logged, because a retry's 429 must hold the limit again.
        with ContextValue(LOGGED, calling_execution()):
            if blocking:
                hold()
            elif target is None:  # in a process
                await asyncio.to_thread(hold)
            else:
                await context.client.hold_limit(name, until, key=key)

    def _is_replaying(self) -> bool:
        """Whether an earlier run has come past this place, and so has held the limit."""
        if INSIDE.get() is not None or not self._table.unmade_calls():
            return False
        # A call that this lease has stored shows that the run is past its replay, although some
        # stored calls were left out.
        stored_calls = sum(not is_internal(name) for name in list(self._table.stored))
        return stored_calls <= len(self._table.delivered_calls)


class _Share(RunPart):
    """What one acquisition has taken, together with its renewal."""

    def __init__(self, core: RunCore, waits: Waits, call: AcquireCall) -> None:
        super().__init__(core)
        self._waits = waits
        self._call = call
        self._is_settled = False

    def settle(self, limits: Sequence[AnyLimit], blocking: bool) -> Coroutine[Any, Any, None]:
        """Check the arguments at once, and return the coroutine that settles."""
        name = self._call.given_name
        costs = {}
        for limit, real in zip(limits, uses_of(self._context, limits), strict=True):
            keys = [use.key for use in self._call.uses if use.name == real.name]
            keys = [key for key in keys if key == real.key or not _has_key(limit)]
            if len(keys) != 1:
                raise ValueError(
                    f"settle: {limit!r} must match one of the limits that {name!r} has acquired; "
                    "give it the same name and key"
                )
            costs[real.name, keys[0]] = real.cost
        if self._is_settled:
            raise ValueError(f"{name!r} is settled already; pass all costs in one call")
        self._is_settled = True
        return self._store(self._writes(costs), blocking)

    async def leave(self, has_raised: bool, blocking: bool) -> None:
        """End a `with` block.

        The retry of an error needs the places again. So after one, they are given back only if the
        task goes on to another durable call.
        """
        if self._is_settled or self._decision.is_made:
            return
        if not has_raised:
            await self.settle((), blocking)
            return
        for write in self._writes({}):
            self._table.queue_write(*write)

    def _writes(self, costs: dict[tuple[str, str], int]) -> list[tuple[DurableCall, Fields]]:
        """The costs are those of the latest payment. Any payment may have places."""
        writes: list[tuple[DurableCall, Fields]] = []
        for call in self._call.renewal(), self._call:
            stored = self._table.stored.get(call.name)
            if stored is None or stored.status != "done" or (paid := stored.acquisition) is None:
                continue
            real = [replace(x, cost=costs.get((x.name, x.key), x.cost)) for x in paid.limits]
            # Without places to free or a cost to correct, settling would only cost a write.
            if not paid.settled and (paid.has_places or tuple(real) != paid.limits):
                writes.append((call, {"limits": tuple(real), "settle": True}))
            costs = {}
        return writes

    async def _store(self, writes: list[tuple[DurableCall, Fields]], blocking: bool) -> None:
        for call, fields in writes:
            self._decision.raise_if_stopped(blocking)
            # The run must not suspend while this write is on its way.
            with self._waits.open_calls.flying():
                await self._table.write(call, fields, blocking)


def _has_key(limit: AnyLimit) -> bool:
    (one,) = as_limits([limit])
    return one.has_key if isinstance(one, Limit) else True
