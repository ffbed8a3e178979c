"""A worker's transfers to and from the object store: it loads deliveries, and stores outcomes.

An outage of the store holds up only the jobs that need it, and uses up no attempts. A job that has
not started is postponed. One that has keeps its lease and waits, without its slot and its timeout.

Any number of jobs may wait to start, and their leases would use up the queue's concurrency limit. A
delivery is loaded whole before its handler starts, because a slow load during a replay would change
the order of its branches. An outcome is uploaded before its report is queued, so an outage holds up
no batch.
"""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.api.stored_values import holds_values, persistently
from timeball.client.definitions.headers import is_call
from timeball.client.definitions.sensitive import arguments_in
from timeball.client.durable.base.suspension import Snooze
from timeball.client.errors import TooLarge
from timeball.client.handlers.context import MASKER_NOTE, ExecutionCancelled, NonRetryable
from timeball.client.handlers.soft_timeout.delivery import soft_timeout_deferred
from timeball.client.messages import (
    MAX_LOADED_BYTES,
    OWN_TASKS,
    CheckpointResult,
    CheckpointWrite,
    Delivery,
    Request,
    Suspension,
    is_reference,
    outage_warning,
    stored_size,
)
from timeball.client.store.references import places_in
from timeball.client.worker.heartbeats import LeaseKeeper
from timeball.client.worker.lease import UNCALLED_NOTE, Lease
from timeball.client.worker.store_watch import StoreWatch
from timeball.client.workflows.steps import INPUTS

# A job is postponed by a quarter of the outage so far, within these bounds.
_MIN_DELAY_MS = 2_000
_MAX_DELAY_MS = 60_000
_POSTPONED_NOTE = "postponed for the store"


class QueueSlots(Protocol):
    """See `Slots`."""

    def give_up_slot(self, lease: Lease) -> None: ...
    def regain_slot(self, lease: Lease) -> asyncio.Future[None]: ...


class Transfers:
    """The transfers of one worker. `slots` has those of each queue."""

    def __init__(self, client: Client, keeper: LeaseKeeper, watch: StoreWatch) -> None:
        self.slots: dict[str, QueueSlots] = {}
        self.paused_runs: set[Lease] = set()
        """The leases whose checkpoints wait for the store. They have no slots to bound them."""
        self._client = client
        self._keeper = keeper
        self._watch = watch

    @property
    def are_waiting(self) -> bool:
        """Whether uploads wait for the end of an outage."""
        return self._watch.writes_fail

    def postpone(self, lease: Lease) -> None:
        """Have a lease that has not started postponed, because it would add to those that wait."""
        lease.needs_store = True  # so that it passes `load_values`, which reads the note
        lease.context.notes[_POSTPONED_NOTE] = True

    async def load_values(self, lease: Lease) -> None:
        """Replace the references in a lease's delivery with their values, or postpone it."""
        context = lease.context
        delivery = lease.delivery
        # While this note is set, the lease counts as one whose handler has not been called.
        context.notes[UNCALLED_NOTE] = True

        def check(is_outage: bool) -> None:
            if is_outage:
                self._warn(lease)
                # A clean-up has a fixed deadline, so it waits here and is not postponed.
                if not context.cleaning_up:
                    raise Snooze(self._delay())
                self.slots[lease.queue].give_up_slot(lease)

        check(self._watch.reads_fail or _POSTPONED_NOTE in context.notes)
        values = [delivery.payload, *(at[key] for at, key in places_in(delivery.payload))]
        if delivery.durable is not None:
            values += [each.value for each in delivery.durable.checkpoints]
        if delivery.step is not None and _takes_outputs(delivery.payload):
            if (parents := delivery.step.parents) is None:  # too many to be delivered
                parents = [each async for each in context.client._parents(context.execution_id)]
                delivery = replace(delivery, step=replace(delivery.step, parents=parents))
            values += [each.result for each in parents]
        try:
            _count(lease, sum(map(stored_size, values)))
        except TooLarge as error:
            # Every attempt would load the same values.
            raise NonRetryable(error.detail) from None
        with self._keeper.timeout_paused(lease):
            # On an unmounted volume each value would seem lost, which is a failure and not an
            # outage.
            await persistently(self._client, self._watch.check_id, check)
            context.delivery = await loaded(self._client, delivery, check)
            await self.slots[lease.queue].regain_slot(lease)
        context.notes.pop(MASKER_NOTE, None)  # that of a warning does not know the values
        del context.notes[UNCALLED_NOTE]

    async def upload[Item: Request](self, lease: Lease, report: Item) -> Item:
        """Return a report with references in place of its large values."""

        def check(is_outage: bool) -> None:
            if is_outage:
                self._warn(lease)

        with self._keeper.timeout_paused(lease):
            report = await persistently(self._client, partial(self._with_stored, report), check)
        if isinstance(report, Suspension) and isinstance(report.value, msgspec.Raw):
            # The run holds the value of its restart, so it must be freed too.
            lease.stored_bytes += stored_size(msgspec.msgpack.decode(report.value))
        return report

    async def write_checkpoint(
        self, write: Callable[[CheckpointWrite], Awaitable[CheckpointResult]], item: CheckpointWrite
    ) -> CheckpointResult:
        """Call `write` with a reference in place of a large value, and load any that it returns."""
        if holds_values(item):
            # Without the deferral, a finished value would be lost.
            with soft_timeout_deferred(self._held(item.token).context):
                item = await self._transfer(item.token, self._with_stored, item)
                if isinstance(item.value, msgspec.Raw):
                    _count(self._held(item.token), stored_size(msgspec.msgpack.decode(item.value)))
                result = await write(item)
        else:
            result = await write(item)
        if result.checkpoint is None or not is_reference(result.checkpoint.value):
            return result
        _count(self._held(item.token), stored_size(result.checkpoint.value))
        return await self._transfer(item.token, self._load_checkpoint, result)

    def _held(self, token: int) -> Lease:
        if not self._keeper.is_held(token):
            raise ExecutionCancelled("the handler was interrupted")
        return self._keeper.leases[token]

    async def _transfer[T](self, token: int, method: Callable[[T], Awaitable[T]], message: T) -> T:
        """Move a value of a checkpoint. During an outage of the store, its run frees its slot."""
        lease = self._held(token)
        is_slotless = False

        # A context that outlives the transfer may keep this function, so it must hold no value.
        def check(is_outage: bool) -> None:
            nonlocal is_slotless
            # `_held` raises once the lease is gone, which ends a transfer that would repeat for
            # ever.
            if self._held(token) and is_outage:
                is_slotless = True
                self.paused_runs.add(lease)
                self._warn(lease)
                self.slots[lease.queue].give_up_slot(lease)

        with self._keeper.timeout_paused(lease):
            try:
                result = await persistently(self._client, partial(method, message), check)
            finally:
                self.paused_runs.discard(lease)
            if is_slotless:
                await self.slots[lease.queue].regain_slot(lease)
            return result

    async def _with_stored[Item: Request](self, item: Item) -> Item:
        # A value in a store that the other workers do not use could never be read.
        await self._watch.verify()
        return await self._client._with_stored(item)

    async def _load_checkpoint(self, result: CheckpointResult) -> CheckpointResult:
        await self._watch.check_id()
        return await self._client._load_checkpoint(result)

    def _warn(self, lease: Lease) -> None:
        if (text := outage_warning(self._watch.name)) not in (lease.context.warnings or ()):
            lease.context.warn(text)
            self._watch.note_waiting(lease.id_and_token)

    def _delay(self) -> timedelta:
        since_ms = self._watch.failing_since_ms
        outage_ms = self._client._policy.now_ms() - since_ms if since_ms else 0
        delay_ms = min(max(outage_ms // 4, _MIN_DELAY_MS), _MAX_DELAY_MS)
        return timedelta(milliseconds=round(delay_ms * self._client.rng.uniform(0.5, 1)))


async def loaded(
    client: Client, delivery: Delivery, check: Callable[[bool], object] = lambda _: None
) -> Delivery:
    """Return a delivery with its values, so that a replay is as fast as with small ones."""

    async def load[T](method: Callable[[Any], Awaitable[T]], value: Any) -> T:
        return await persistently(client, partial(method, value), check)

    payload = await load(client._load_payload, delivery.payload)
    # Only an admin may call these, and the node could not see this call. No client sends it so.
    if is_reference(delivery.payload) and is_call(payload) and payload["task"] in OWN_TASKS:
        raise NonRetryable(f"a call of {payload['task']!r} must not be stored as a whole")
    durable = delivery.durable
    step = delivery.step
    if durable is not None:
        table = [replace(x, value=await load(client.load, x.value)) for x in durable.checkpoints]
        durable = replace(durable, checkpoints=table)
    if step is not None and any(is_reference(parent.result) for parent in step.parents or ()):
        parents = None  # as if they were too large to deliver: the handler reads those it needs
        if _takes_outputs(payload):
            parents = [await load(client._load_result, parent) for parent in step.parents or ()]
        step = replace(step, parents=parents)
    return replace(delivery, payload=payload, durable=durable, step=step)


def _takes_outputs(payload: Any) -> bool:
    return isinstance(args := arguments_in(payload), dict) and INPUTS in args


def _count(lease: Lease, size: int) -> None:
    lease.stored_bytes += size
    if lease.stored_bytes > MAX_LOADED_BYTES:
        raise TooLarge(
            f"the execution's stored values have {lease.stored_bytes} bytes, but a worker loads at "
            f"most {MAX_LOADED_BYTES}; split the work into several jobs, call `restart` in a long "
            "loop, or pass the locations of files instead of their content"
        )
