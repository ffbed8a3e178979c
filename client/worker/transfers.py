"""A worker's use of the object store: it loads deliveries, stores outcomes and cleans up.

An outage of the store or of the cluster is waited out, while heartbeats keep the leases.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

from msgspec.structs import replace

from timeball.client.api.client import Client
from timeball.client.api.stored_values import holds_values, persistently
from timeball.client.errors import (
    TimeballError,
)
from timeball.client.handlers.context import ExecutionCancelled, post
from timeball.client.messages import CheckpointWrite, Delivery, is_reference
from timeball.client.sensitive import arguments_in
from timeball.client.store.objects import Store, configured_store
from timeball.client.store.sweep import Sweep
from timeball.client.workflows.steps import INPUTS

log = logging.getLogger("timeball.worker")

T = TypeVar("T")

_SWEEPS_PER_KEEP = 4
_FIRST_SWEEP_S = 60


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
        if isinstance(args := arguments_in(payload), dict) and INPUTS in args:
            parents = [await load(client._load_result, parent) for parent in step.parents or ()]
        step = replace(step, parents=parents)
    return replace(delivery, payload=payload, durable=durable, step=step)


async def write_checkpoint(
    client: Client,
    write: Callable[[Any], Awaitable[Any]],
    is_held: Callable[[int], bool],
    item: Any,
) -> Any:
    """Call `write` with a reference in place of a large value, and load the one that it returns."""
    if not isinstance(item, CheckpointWrite):
        return await write(item)

    def check() -> None:
        if not is_held(item.token):
            raise ExecutionCancelled("the handler was interrupted")

    if holds_values(item):
        item = await persistently(client, partial(client._with_stored, item), check)
    result = await write(item)
    if result.checkpoint is None or not is_reference(result.checkpoint.value):
        return result
    return await persistently(client, partial(client._load_checkpoint, result), check)


class Cleaner:
    """Sweeps the store regularly, from when it is configured or first used."""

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
