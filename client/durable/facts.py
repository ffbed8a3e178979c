"""Writes what a replay must know beyond the outcomes of calls, before the run's next effect.

Each fact is a checkpoint whose name starts with "$". It is queued when it happens, and written
before the next durable call or suspension. A run that ends first does not need it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import nullcontext
from itertools import count

from timeball.client.durable.calls import DurableCall, Fields
from timeball.client.durable.enqueues import ENQUEUED, MAX_ENQUEUES
from timeball.client.durable.table import Table
from timeball.client.handlers.context import ExecutionContext
from timeball.client.messages import CheckpointKind

_ENQUEUES_PER_VALUE = 200


class Facts:
    """The facts of one lease that are not stored yet."""

    def __init__(self, context: ExecutionContext, table: Table) -> None:
        self._context = context
        self._table = table
        self._due: dict[str, tuple[DurableCall, Fields]] = {}
        self._numbers = count(1)
        self._locks: defaultdict[object, asyncio.Lock] = defaultdict(asyncio.Lock)

    def add(self, name: str, kind: CheckpointKind, call_hash: int = 0, **fields: object) -> None:
        """Queue a checkpoint, unless it exists."""
        if name not in self._table.stored:
            fact = DurableCall(name)
            fact.name, fact.kind, fact.call_hash = name, kind, call_hash
            self._due.setdefault(name, (fact, fields))

    def add_value(self, name: str, value: object, drop: Sequence[str] = ()) -> None:
        """Queue a value, whose write removes the checkpoints in `drop`."""
        self.add(name, "value", value=value, drop=list(drop) or None)

    def collect(self) -> bool:
        """Queue the work that the handler has started. Return whether anything is queued."""
        enqueues = self._context.started_work
        if enqueues is None:
            return bool(self._due)
        items = enqueues.take_unstored()
        for start in range(0, len(items), _ENQUEUES_PER_VALUE):
            name = f"{ENQUEUED}{self._context.token}-{next(self._numbers)}"
            self.add_value(name, items[start : start + _ENQUEUES_PER_VALUE])
        if enqueues.is_incomplete:
            self._context.warn(
                f"the task has enqueued over {MAX_ENQUEUES:,} jobs or 16 MiB outside a checkpoint, "
                "and a replay enqueues the rest again; move that into a checkpoint's function"
            )
        if enqueues.has_transactional:
            self._context.warn(
                "the task has enqueued in a database transaction, outside a checkpoint, so each "
                "replay does it again; move the whole transaction into a checkpoint's function"
            )
        return bool(self._due)

    async def store(self, blocking: bool) -> bool:
        """Write all that is queued, in order. Return False if the cluster has no room."""
        async with nullcontext() if blocking else self._locks[asyncio.get_running_loop()]:
            for name, (fact, fields) in list(self._due.items()):
                if await self._table.write(fact, fields, blocking) is None:
                    return False
                self._due.pop(name, None)
        return True
