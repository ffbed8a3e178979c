"""The archive as request handlers see it."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from timeball.client.messages import HistoryState
from timeball.cluster.archive import commands, rebuild
from timeball.cluster.archive.commands import (
    Export,
    ExportStatistics,
    Found,
    Names,
    Piece,
    StatisticsPage,
)
from timeball.cluster.archive.queries import (
    END_MS,
    DeadGroups,
    Filter,
    Statistics,
    StatisticsQuery,
    WorkflowFilter,
)
from timeball.cluster.archive.rows import Row
from timeball.cluster.archive.shared_reads import SharedReads
from timeball.cluster.archive.storage import outlines
from timeball.cluster.archive.storage.contents import decode_body
from timeball.cluster.state.model.records import Execution, Job, JobRecord
from timeball.cluster.state.model.sizes import execution_bytes
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema.workflows import StepEnd

DIRECTORY = "archive"
"""The archive's directory within a data directory."""
CACHE_S = 10.0
"""How long the last rebuilt workflow is kept for a reader who pages through its steps."""
_MAX_PARTS_READ = 32
"""For the results of one page of steps."""
_LOOKUPS = 200
"""In one read."""


class ArchiveUnavailable(Exception):
    """The archive is off, or did not respond in time. The message is a sentence for the user."""


class Archived(NamedTuple):
    """A finished execution, rebuilt from the archive. It is not part of the replicated state."""

    execution: Execution
    """Its `job` is the job as it was when the execution finished, and holds no execution."""
    position: int
    record: JobRecord
    """The same as snapshots store it. `record.execution` is set for a recurring job too."""
    step: tuple[int, str] | None = None
    """The id of its workflow, and the name of its step."""


class Page(NamedTuple):
    """Executions, most recently finished first. It may be short or empty and have a next page."""

    items: list[Archived]
    next_after: int | None
    reached_ms: int = 0
    """Only a search sets this field and the next; see `commands.Found`."""
    indexing: bool = False


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The condition of a node's archive."""

    state: HistoryState
    """`incomplete`: a gap is yet to be filled from a peer. `degraded`: slow, full or failing."""
    detail: str = ""
    """What is wrong or missing, as a sentence for the user; empty if nothing is."""
    bytes: int = 0
    max_bytes: int = 0
    executions: int = 0
    oldest_ms: int = 0
    """When the oldest archived execution finished; 0 if there is none."""
    complete_since_ms: int = 0
    """Some executions that finished before this time are in no node's archive; else 0."""
    kept_since_ms: int = 0
    """Ordinary history before this time has expired, whether or not it was archived."""
    partial: bool = False
    """Whether a peer may have records that this archive lacks."""
    dead_letters_intact: bool = False
    """Whether it is readable, and lacks at most some successes that it evicted for disk space."""
    damaged_copy: str = ""
    """A sentence that names the damaged file that was set aside; empty if there is none."""

    @property
    def has_all_dead_letters(self) -> bool:
        """Whether dead letters can be replayed, purged and backed up from this archive."""
        return self.state == "complete" or self.dead_letters_intact


_OFF = "this node keeps no archive: set archive.enabled = true in its configuration"


class Archive:
    """An archive that is switched off, and the base class of the working one.

    An execution is archived when it finishes, and removed when it is replayed or purged on request.
    Every read sees all entries that the node had applied when it was called, does bounded work away
    from the event loop, and may raise ArchiveUnavailable.
    """

    is_on = False
    fullness_pct = 0
    """The part of its size limit, or of a smaller disk, that may not be deleted to make room."""
    largest_queue = ""
    """The queue that has the most of that part."""
    full_queues: Sequence[str] = ()
    """The queues that have used up their share; see `room`."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._rebuilding = asyncio.Lock()
        """One large workflow is rebuilt at a time, because it takes much memory."""
        self._last_rebuilt: tuple[int, Workflow | None] | None = None
        """The position of its row, and the workflow."""
        self._used_at = 0.0
        self._shared = SharedReads(clock, self._removals)

    def _removals(self) -> int:
        """Return a number that grows whenever records may have been replayed or purged."""
        return 0

    def compact(self, index: int) -> bool:  # noqa: ARG002
        """Hurry the state's latest compaction, which has this index. Return whether it is done."""
        return True

    async def read[R](self, command: commands.Read, expected: type[R]) -> R:  # noqa: ARG002
        """Execute a command once the archive has caught up."""
        raise ArchiveUnavailable(_OFF)

    async def _look_up(self, command: commands.Read) -> Found:
        """Read records by their ids. An archive that is off has none."""
        return await self.read(command, Found) if self.is_on else Found([])

    def status(self) -> Status:
        """Return the current condition, without any I/O."""
        return Status(state="off", detail=_OFF)

    async def execution(self, job_id: int, nominal_ms: int) -> Archived | None:
        """Look up a finished execution. Callers share it and must not change it."""

        async def load() -> tuple[Archived | None, int]:
            rows = (await self._look_up(commands.Lookup(job_id, nominal_ms))).rows
            one = archived(rows[0]) if rows else None
            return one, 0 if one is None else execution_bytes(one.execution)

        return await self._shared.get((job_id, nominal_ms), load)

    def load_slot(self, job_id: int, nominal_ms: int) -> AbstractAsyncContextManager[None]:
        """Hold this while calling `execution` for one that is likely to be large."""
        return self._shared.load_slot((job_id, nominal_ms))

    async def executions(self, named: Sequence[tuple[int, int]]) -> list[Archived | None]:
        """Look up as many leading ones as fit in a page, by job id and nominal time."""
        if not (named and self.is_on):
            return [None] * len(named)
        page = await _page_of(await self.read(commands.LookupMany(list(named[:_LOOKUPS])), Found))
        found = {(one.execution.job.id, one.execution.nominal_ms): one for one in page.items}
        return [found.get(one) for one in named[: page.next_after]]

    async def job(self, job_id: int) -> Job | None:
        """Look up a job as it was last archived. It holds no execution."""

        async def load() -> tuple[Job | None, int]:
            rows = (await self._look_up(commands.Lookup(job_id, None))).rows
            job = rebuild.job_of(rows[0]) if rows else None
            # A size of 0 keeps it out of the cache: a recurring job changes with each further run.
            return job, 0 if job is None or job.recurrence is not None else len(rows[0].body)

        return await self._shared.get(job_id, load)

    async def executions_of(self, job_id: int, before_nominal_ms: int | None, limit: int) -> Page:
        """List a job's executions by descending nominal time. `next_after` is a nominal time."""
        before_ms = END_MS if before_nominal_ms is None else before_nominal_ms

        async def load() -> tuple[Page, int]:
            page = await _page_of(await self._look_up(commands.ListRuns(job_id, before_ms, limit)))
            only = [one.execution for one in page.items if one.execution.job.recurrence is None]
            return page, sum(map(execution_bytes, only))  # a recurring job gets further runs

        return await self._shared.get((job_id, before_ms, limit), load)

    async def search(self, wanted: Filter, after: int | None, limit: int) -> Page:
        """List matching executions by descending position, starting below `after`."""
        return await _page_of(await self.read(commands.Search(wanted, after, limit), Found))

    async def names(self, text: str, queue: str | None, scope: tuple[str, ...] | None) -> Names:
        """List the tasks and queues of recent days whose names contain `text`, in lower case."""
        return await self.read(commands.ListNames(text, queue, scope), Names)

    async def workflow(self, workflow_id: int, *, with_steps: bool) -> Workflow | None:
        """Look up a workflow as it last ended. Callers share it and must not change it.

        Large results of its steps are left out; `whole_ends` reads them. It is gone once retention
        has removed any of its steps.
        """
        command = commands.ListWorkflows(WorkflowFilter(id=workflow_id), END_MS, 1)
        found = await self._look_up(command)
        if not found.rows:
            return None
        row = found.rows[0]
        builder = rebuild.WorkflowBuilder(row)
        if not with_steps:
            return builder.workflow
        if builder.parts == 1:
            return await self._rebuild(row)
        async with self._rebuilding:
            last = self._last_rebuilt
            # A workflow that is retried and ends again has a new row, so its id would not do.
            if last is None or last[0] != row.position:
                last = (row.position, await self._rebuild(row))
            self._last_rebuilt = last if last[1] else None
            self._used_at = self._clock()
            return last[1]

    async def _rebuild(self, summary: Row) -> Workflow | None:
        builder = rebuild.WorkflowBuilder(summary)
        after = summary.position
        while builder.parts:
            command = commands.ListSteps(after, after + builder.parts, outline=True)
            rows = (await self.read(command, Found)).rows
            # The steps have the positions right after the summary, so a hole means that some are
            # gone.
            if not rows or rows[-1].position != after + len(rows):
                return None
            for row in rows:
                builder.add(row)
                await asyncio.sleep(0)
            after = rows[-1].position
        return builder.workflow

    def _forget_unused(self) -> None:
        """Free the large records and the last workflow, unless requests are reading them."""
        self._shared.trim()
        if self._clock() - self._used_at >= CACHE_S:
            self._last_rebuilt = None

    async def whole_ends(self, ends: Sequence[StepEnd], max_bytes: int) -> list[StepEnd]:
        """Return the leading ends of archived steps that fit, at least one, with their results."""
        whole: list[StepEnd] = []
        position = reads = size = 0
        part: list[StepEnd | None] = []
        for end in ends:
            found = outlines.reference(end.result)
            elsewhere = found is not None and found[0] != position
            if size >= max_bytes or (elsewhere and reads == _MAX_PARTS_READ):
                break
            if found is not None and elsewhere:
                position = found[0]
                reads = reads + 1
                rows = (await self.read(commands.ListSteps(position - 1, position), Found)).rows
                if not rows:
                    self._last_rebuilt = None
                    raise ArchiveUnavailable("the workflow has just left this node's archive")
                part = [step.end for step in rebuild.decode_steps(rows[0].body)]
            full = end if found is None else part[found[1]] or end
            whole.append(replace(end, result=full.result, error=full.error))
            size += len(whole[-1].result) + len(whole[-1].error)
        return whole

    async def workflows(
        self, wanted: WorkflowFilter, below: int | None, limit: int
    ) -> tuple[list[Workflow], int | None]:
        """List ended workflows without their steps by descending id, and where to continue."""
        command = commands.ListWorkflows(wanted, END_MS if below is None else below, limit)
        found = await self.read(command, Found)
        return [rebuild.WorkflowBuilder(row).workflow for row in found.rows], found.next_after

    async def dead_groups(self, wanted: Filter, limit: int) -> DeadGroups:
        """Group matching dead letters by queue, task and error type. `states` is ignored."""
        return await self.read(commands.GroupDead(wanted, limit), DeadGroups)

    async def statistics(self, query: StatisticsQuery) -> Statistics:
        """Return statistics over time."""
        return await self.read(commands.Summarize(query), Statistics)

    async def export(self, question: Export | ExportStatistics) -> Piece | StatisticsPage:  # noqa: ARG002
        """Return a part of the archive for a peer or a backup."""
        raise ArchiveUnavailable(_OFF)


async def _page_of(found: Found) -> Page:
    items = []
    for count, row in enumerate(found.rows, 1):
        items.append(archived(row))
        if count % 50 == 0:
            await asyncio.sleep(0)
    return Page(items, found.next_after, found.reached_ms, found.indexing)


def archived(row: Row) -> Archived:
    """Rebuild an execution with its job."""
    job_record, record = decode_body(row.body)
    record = record or job_record.execution
    assert record is not None, "the row is an execution's"
    execution = Execution.from_record(record, Job.from_record(job_record))
    # A repair of log time corrects only the row, and not the times in its body.
    if execution.finished_ms > row.finished_ms:
        execution.job.rewind(row.finished_ms)
        execution.rewind(row.finished_ms)
    return Archived(execution, row.position, replace(job_record, execution=record), row.step)
