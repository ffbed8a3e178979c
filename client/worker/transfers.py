"""A worker's use of the object store: it loads deliveries, stores outcomes and cleans up.

An outage of the store or of the cluster is waited out, while heartbeats keep the leases. The time
of a transfer does not count towards an attempt's timeout, so an outage uses up no attempts.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.api.stored_values import holds_values, persistently
from timeball.client.errors import TimeballError, TooLarge
from timeball.client.handlers.context import ExecutionCancelled, NonRetryable, post
from timeball.client.handlers.limits.soft_timeouts import soft_timeout_deferred
from timeball.client.messages import (
    MAX_LOADED_BYTES,
    CheckpointResult,
    CheckpointWrite,
    Delivery,
    is_reference,
    stored_size,
)
from timeball.client.sensitive import arguments_in
from timeball.client.store.objects import Store, configured_store
from timeball.client.store.references import places_in
from timeball.client.store.sweep import Sweep
from timeball.client.worker.heartbeats import LeaseKeeper
from timeball.client.worker.lease import Lease
from timeball.client.workflows.steps import INPUTS

log = logging.getLogger("timeball.worker")

T = TypeVar("T")

_SWEEPS_PER_KEEP = 4
_FIRST_SWEEP_S = 60


async def load_values(keeper: LeaseKeeper, lease: Lease) -> None:
    """Replace the references in a lease's delivery with their values."""
    context, delivery = lease.context, lease.delivery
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
        raise NonRetryable(error.detail) from None
    with keeper.timeout_paused(lease):
        context.delivery = await loaded(context.client, delivery)
    context.notes.clear()  # a warning has created a masker, which does not know the values


async def loaded(client: Client, delivery: Delivery) -> Delivery:
    """Return a delivery with its values, so that a replay is as fast as with small ones."""

    async def load(method: Callable[[Any], Awaitable[T]], value: Any) -> T:
        return await persistently(client, partial(method, value))

    payload = await load(client._load_payload, delivery.payload)
    durable, step = delivery.durable, delivery.step
    if durable is not None:
        table = [replace(x, value=await load(client.load, x.value)) for x in durable.checkpoints]
        durable = replace(durable, checkpoints=table)
    if step is not None and any(is_reference(parent.result) for parent in step.parents or ()):
        parents = None  # as if they were too large to deliver: the handler reads those it needs
        if _takes_outputs(payload):
            parents = [await load(client._load_result, parent) for parent in step.parents or ()]
        step = replace(step, parents=parents)
    return replace(delivery, payload=payload, durable=durable, step=step)


async def write_checkpoint(
    client: Client,
    keeper: LeaseKeeper,
    write: Callable[[CheckpointWrite], Awaitable[CheckpointResult]],
    item: CheckpointWrite,
) -> CheckpointResult:
    """Call `write` with a reference in place of a large value, and load the one that it returns."""

    def held() -> Lease:
        if not keeper.is_held(item.token):
            raise ExecutionCancelled("the handler was interrupted")
        return keeper.leases[item.token]

    async def transfer(method: Callable[[T], Awaitable[T]], message: T) -> T:
        with keeper.timeout_paused(held()):
            return await persistently(client, partial(method, message), held)

    if holds_values(item):
        with soft_timeout_deferred(held().context):  # or a finished function's value would be lost
            item = await transfer(client._with_stored, item)
            if isinstance(item.value, msgspec.Raw):
                _count(held(), stored_size(msgspec.msgpack.decode(item.value)))
            result = await write(item)
    else:
        result = await write(item)
    if result.checkpoint is None or not is_reference(result.checkpoint.value):
        return result
    _count(held(), stored_size(result.checkpoint.value))
    return await transfer(client._load_checkpoint, result)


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


class Cleaner:
    """Checks the store and then sweeps it regularly, from when it is configured or first used."""

    def __init__(self, client: Client) -> None:
        """Raises ValueError if the setting is invalid."""
        self._client = client
        self._store: asyncio.Future[Store] = asyncio.get_running_loop().create_future()
        self._is_configured = configured_store() is not None

    async def run(self) -> None:
        """Run until cancelled. No error stops the worker."""
        client, loop = self._client, asyncio.get_running_loop()
        client._on_store = partial(post, loop, self._use)
        try:
            if not self._is_configured:
                await self._store
        finally:
            client._on_store = None
        store = configured_store() or self._store.result()
        try:
            if await client._find_store() is store:
                await client._transfer(store, store.probe, retries=False)
        except TimeballError as error:
            log.warning("jobs with large values will wait until the store is writable: %s", error)
        interval_ms = store.keep_ms // _SWEEPS_PER_KEEP
        await asyncio.sleep(client.rng.uniform(0.5, 1) * min(_FIRST_SWEEP_S, interval_ms / 1_000))
        while True:
            try:
                if await client._find_store() is not store:  # a test cluster has its own
                    return
                await self._sweep(store, interval_ms)
            except TimeballError as error:
                log.warning("the store %s is not cleaned up for now: %s", store.name, error)
            await asyncio.sleep(client.rng.uniform(0.5, 1) * interval_ms / 1_000)

    def _use(self, store: Store) -> None:
        if not self._store.done():
            self._store.set_result(store)

    async def _sweep(self, store: Store, interval_ms: int) -> None:
        client = self._client
        sweep = Sweep(store, await client._store_info())
        if await client._transfer(store, partial(sweep.take_turn, interval_ms)):
            result = await client._sweep(store, sweep)
            if result.deleted:
                log.info("deleted %d unused values from the store %s", result.deleted, store.name)
