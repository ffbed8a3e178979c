"""Frees the slot and stops the timeouts of a durable run that only waits; see `durable.idleness`.

The run says so in its writes with `watch`, which pass through here from tasks, threads and
processes alike. A cluster that is too old for them still counts the lease against its limits.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import ExitStack

from msgspec.structs import replace

from timeball.client.errors import InvalidRequest
from timeball.client.handlers.limits.soft_timeouts import soft_timeout_stopped
from timeball.client.messages import CheckpointResult, CheckpointWrite
from timeball.client.older_servers import NewerField
from timeball.client.worker.heartbeats import LeaseKeeper
from timeball.client.worker.lease import Lease
from timeball.client.worker.transfers import Seats

Write = Callable[[CheckpointWrite], Awaitable[CheckpointResult]]

_IDLE_NOTE = "idle"
_SLOT_WAIT_S = 0.5
"""A run that has no slot after this long asks again, and keeps its place in the line."""


def is_idle(lease: Lease) -> bool:
    """Return whether the run of a lease only waits."""
    return _IDLE_NOTE in lease.context.notes


class IdleLeases:
    """Stands between the durable runs of one worker and `write`. `slots` is by queue."""

    def __init__(self, keeper: LeaseKeeper, slots: Mapping[str, Seats], write: Write) -> None:
        self._keeper = keeper
        self._slots = slots
        self._write = write
        self._watch = NewerField("watch")

    async def write(self, item: CheckpointWrite) -> CheckpointResult:
        """Write a checkpoint. A run that returns also waits for a slot."""
        if item.watch is None:
            return await self._write(item)
        activity, lease = item.watch.activity, self._held(item)
        if lease is not None and activity == "idle":
            self._begin(lease)
        result = await self._send(item)
        if activity in (None, "idle") or result.idle or (lease := self._held(item)) is None:
            return result
        seated = self._slots[lease.queue].rejoin(lease)
        if activity == "returning" and not seated.done():
            await asyncio.wait([seated], timeout=_SLOT_WAIT_S)
            if not seated.done():
                return replace(result, idle=True)
        if (stopped := lease.context.notes.pop(_IDLE_NOTE, None)) is not None:
            lease.left_ms = lease.delivery.timeout_ms  # it starts again, as after a suspension
            stopped.close()
        return result

    def _begin(self, lease: Lease) -> None:
        self._slots[lease.queue].step_aside(lease)
        if _IDLE_NOTE not in lease.context.notes:
            stopped = lease.context.notes[_IDLE_NOTE] = ExitStack()
            stopped.enter_context(self._keeper.timeout_paused(lease))
            stopped.enter_context(soft_timeout_stopped(lease.context))

    def _held(self, item: CheckpointWrite) -> Lease | None:
        lease = self._keeper.leases.get(item.token)
        return None if lease is None or lease.finished else lease

    async def _send(self, item: CheckpointWrite) -> CheckpointResult:
        if not self._watch.is_omitted(self._keeper.now_ms()):
            try:
                return await self._write(item)
            except InvalidRequest:
                self._watch.omit(self._keeper.now_ms())
        return CheckpointResult(item.execution_id, "accepted", 200)
