"""The archive as request handlers see it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from timeball.client.messages import HistoryState
from timeball.cluster.archive.commands import Export, ExportStatistics, Names, Piece, StatisticsPage
from timeball.cluster.archive.queries import (
    DeadGroups,
    Filter,
    Statistics,
    StatisticsQuery,
    WorkflowFilter,
)
from timeball.cluster.state.model.records import Execution, Job, JobRecord
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema.workflows import StepEnd

DIRECTORY = "archive"
"""The archive's directory within a data directory."""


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


class Scan(NamedTuple):
    """A page of a search, and how far it got; see `commands.Found`."""

    page: Page
    reached_ms: int
    indexing: bool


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
    """What finished before this time has expired, whether or not it was archived."""
    partial: bool = False
    """Whether a peer may have records that this archive lacks."""
    dead_letters_intact: bool = False
    """Whether it is readable, and lacks at most some successes that it evicted for disk space."""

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

    def status(self) -> Status:
        """Return the current condition, without any I/O."""
        return Status(state="off", detail=_OFF)

    async def execution(self, job_id: int, nominal_ms: int) -> Archived | None:  # noqa: ARG002
        """Look up a finished execution."""
        return None

    async def executions(self, named: Sequence[tuple[int, int]]) -> list[Archived | None]:
        """Look up as many leading ones as fit in a page, by job id and nominal time."""
        return [None] * len(named)

    async def job(self, job_id: int) -> Job | None:  # noqa: ARG002
        """Look up a job as it was last archived. It holds no execution."""
        return None

    async def executions_of(
        self,
        job_id: int,  # noqa: ARG002
        before_nominal_ms: int | None,  # noqa: ARG002
        limit: int,  # noqa: ARG002
    ) -> Page:
        """List a job's executions by descending nominal time. `next_after` is a nominal time."""
        return Page([], None)

    async def search(self, wanted: Filter, after: int | None, limit: int) -> Page:
        """List matching executions by descending position, starting below `after`."""
        return (await self.scan(wanted, after, limit)).page

    async def scan(self, wanted: Filter, after: int | None, limit: int) -> Scan:  # noqa: ARG002
        """Do what `search` does, and report how far it got."""
        raise ArchiveUnavailable(_OFF)

    async def names(self, text: str, queue: str | None, scope: tuple[str, ...] | None) -> Names:  # noqa: ARG002
        """List the tasks and queues of recent days whose names contain `text`, in lower case."""
        raise ArchiveUnavailable(_OFF)

    async def workflow(self, workflow_id: int, *, with_steps: bool) -> Workflow | None:  # noqa: ARG002
        """Look up a workflow as it last ended. Callers share it and must not change it.

        Large results of its steps are left out; `whole_ends` reads them.
        """
        return None

    async def whole_ends(self, ends: Sequence[StepEnd], max_bytes: int) -> list[StepEnd]:  # noqa: ARG002
        """Return as many leading ends of archived steps as fit, with their results."""
        raise ArchiveUnavailable(_OFF)

    async def workflows(
        self,
        wanted: WorkflowFilter,  # noqa: ARG002
        below: int | None,  # noqa: ARG002
        limit: int,  # noqa: ARG002
    ) -> tuple[list[Workflow], int | None]:
        """List ended workflows without their steps by descending id, and where to continue."""
        raise ArchiveUnavailable(_OFF)

    async def dead_groups(self, wanted: Filter, limit: int) -> DeadGroups:  # noqa: ARG002
        """Group matching dead letters by queue, task and error type. `states` is ignored."""
        raise ArchiveUnavailable(_OFF)

    async def statistics(self, query: StatisticsQuery) -> Statistics:  # noqa: ARG002
        """Return statistics over time."""
        raise ArchiveUnavailable(_OFF)

    async def export(self, question: Export | ExportStatistics) -> Piece | StatisticsPage:  # noqa: ARG002
        """Return a part of the archive for a peer or a backup."""
        raise ArchiveUnavailable(_OFF)
