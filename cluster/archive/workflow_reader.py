"""Reads ended workflows from the archive's storage, on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from timeball.cluster.archive.commands import Found, ListSteps, ListWorkflows, Read
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.queries import END_MS, WorkflowFilter
from timeball.cluster.archive.rebuild import WorkflowBuilder, decode_steps
from timeball.cluster.archive.rows import Row
from timeball.cluster.archive.storage import outlines
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema.workflows import StepEnd

CACHE_S = 10.0
"""How long the last rebuilt workflow is kept for a reader who pages through its steps."""
_MAX_PARTS_READ = 32
"""For the results of one page of steps."""


class WorkflowReader:
    """Rebuilds one large workflow at a time, because it takes much memory."""

    def __init__(
        self, read: Callable[[Read], Awaitable[Found]], clock: Callable[[], float]
    ) -> None:
        self._read = read
        self._clock = clock
        self._lock = asyncio.Lock()
        self._last: tuple[int, Workflow | None] | None = None
        """The position of its row, and the workflow."""
        self._used_at = 0.0

    async def one(self, workflow_id: int, *, with_steps: bool) -> Workflow | None:
        """Look up a workflow. It is gone once retention has removed any of its steps."""
        found = await self._read(ListWorkflows(WorkflowFilter(id=workflow_id), END_MS, 1))
        if not found.rows:
            return None
        row = found.rows[0]
        builder = WorkflowBuilder(row)
        if not with_steps:
            return builder.workflow
        if builder.parts == 1:
            return await self._rebuild(row)
        async with self._lock:
            last = self._last
            if last is None or last[0] != row.position:
                last = (row.position, await self._rebuild(row))
            self._last, self._used_at = (last if last[1] else None), self._clock()
            return last[1]

    async def _rebuild(self, summary: Row) -> Workflow | None:
        builder, after = WorkflowBuilder(summary), summary.position
        while builder.parts:
            rows = (await self._read(ListSteps(after, after + builder.parts, outline=True))).rows
            if not rows or rows[-1].position != after + len(rows):
                return None
            for row in rows:
                builder.add(row)
                await asyncio.sleep(0)
            after = rows[-1].position
        return builder.workflow

    async def whole_ends(self, ends: Sequence[StepEnd], max_bytes: int) -> list[StepEnd]:
        """Return the leading ends, at least one, with the results that `one` has left out."""
        whole: list[StepEnd] = []
        position = reads = size = 0
        part: list[StepEnd | None] = []
        for end in ends:
            found = outlines.reference(end.result)
            elsewhere = found is not None and found[0] != position
            if size >= max_bytes or (elsewhere and reads == _MAX_PARTS_READ):
                break
            if found is not None and elsewhere:
                position, reads = found[0], reads + 1
                rows = (await self._read(ListSteps(position - 1, position))).rows
                if not rows:
                    self._last = None
                    raise ArchiveUnavailable("the workflow has just left this node's archive")
                part = [step.end for step in decode_steps(rows[0].body)]
            full = end if found is None else part[found[1]] or end
            whole.append(replace(end, result=full.result, error=full.error))
            size += len(whole[-1].result) + len(whole[-1].error)
        return whole

    async def page(
        self, wanted: WorkflowFilter, below: int | None, limit: int
    ) -> tuple[list[Workflow], int | None]:
        """List workflows without their steps, by descending id."""
        found = await self._read(ListWorkflows(wanted, END_MS if below is None else below, limit))
        return [WorkflowBuilder(row).workflow for row in found.rows], found.next_after

    def forget_unused(self) -> None:
        """Free the last workflow if no request is reading it."""
        if self._clock() - self._used_at >= CACHE_S:
            self._last = None
