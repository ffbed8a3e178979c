"""Finds what the filter of an erase matches, a page at a time.

A search finds only executions. Arguments are also in steps that never got a job, and in schedules
that have no run. Each of those is matched as a stand-in: an execution that it could have had.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Final

from msgspec.structs import replace

from timeball.cluster.archive import rebuild, rows
from timeball.cluster.archive.commands import Found, Search
from timeball.cluster.archive.queries import Filter
from timeball.cluster.history.erasing.plan import Plan
from timeball.cluster.history.erasing.records import of_archive, of_memory
from timeball.cluster.history.lookups import history_status, required, with_archived
from timeball.cluster.history.memory import ContentTest, matches_filter
from timeball.cluster.history.search_text import parse_filter, parse_search
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.workflows import decode_steps
from timeball.cluster.wire.query import PagePosition, invalid_cursor

START: Final = (0, 0)
"""A position is the number of a list, and where to continue in it (0: at its start)."""
_PAGE: Final = 250
_PAGES: Final = 40
"""One request reads at most this many pages of a list in memory, or one page of the archive."""


class Matches:
    """Adds the matches of a filter to a plan."""

    def __init__(self, call: ScopedCall, conditions: dict[str, str], plan: Plan) -> None:
        query, content = parse_search(conditions)
        wanted = parse_filter(call, query, conditions.get("state", "finished"), content)
        self._call, self._plan = call, plan
        self._wanted = replace(wanted, reveals=True)
        self._unlabelled = replace(wanted, label=None)
        self._has_content = ContentTest(call, self._wanted)
        self._created, self._due = query.time_range("created"), query.time_range("due")
        self._needs_end = "finished_after" in query or "finished_before" in query
        self.incomplete: str | None = None
        """Why this page may lack matches."""

    async def add_page(self, position: PagePosition) -> PagePosition | None:
        """Return the position of the next page. Raises Unavailable if the archive fails.

        Records move from memory to the archive, so in this order none is missed.
        """
        lists: list[Callable[[int], Awaitable[int | None]]] = [self._jobs, self._workflows]
        in_memory = len(lists)
        if self._call.services.archive.is_on:
            lists += [self._archived, self._ended_schedules]
        elif any(one is not False for one in self._call.services.archiving_peers().values()):
            self.incomplete = "the leader keeps no archive, and another node may have one"
        number, after = position
        if number >= len(lists):
            raise invalid_cursor()
        for _ in range(_PAGES):
            next_after = await lists[number](after)
            is_long = number >= in_memory and next_after is not None
            number, after = (number + 1, 0) if next_after is None else (number, next_after)
            if number == len(lists):
                return None
            if is_long or len(self._plan) >= _PAGE:
                break
        return number, after

    async def _jobs(self, after: int) -> int | None:
        state, wanted = self._call.services.state, self._wanted
        if wanted.job is not None:
            jobs, next_after = list(filter(None, [state.job(wanted.job)])), None
        else:
            page = state.list_jobs(after=after or None, limit=_PAGE)
            jobs, next_after = page.items, page.next_after
        # Retention may take a job's executions away while this waits.
        for job, executions in [(job, list(state.executions_of(job))) for job in jobs]:
            for execution in executions:
                await self._call.services.time_slice.begin()
                if self._matches(execution, wanted):
                    await self._plan.add_execution(of_memory(self._call, execution))
            if job.recurrence is not None:
                ended_ms = max([one.finished_ms for one in executions], default=job.created_ms)
                await self._schedule(job, ended_ms if job.timetable_ended else 0)
        return next_after

    async def _workflows(self, after: int) -> int | None:
        if self._wanted.job is not None:
            return None
        steps = 0
        index = self._call.services.state.workflows
        while (workflow := next(index.newest_first(after or None), None)) is not None:
            if steps >= _PAGE:
                return after
            after, steps = workflow.id, steps + 1 + workflow.step_count
            is_wanted = self._wanted.label in (None, rows.workflow_label(workflow.id))
            if is_wanted and not workflow.dropping and await self._has_matching_step(workflow):
                await self._plan.add_workflow(workflow.id)
        return None

    async def _has_matching_step(self, workflow: Workflow) -> bool:
        """A step's job may also have left memory and the archive before its workflow has."""
        for subgraph in list(workflow.subgraphs.values()):
            for step in subgraph.graph.steps:
                await self._call.services.time_slice.begin()
                job = _job_of(step.job, workflow.created_ms)
                if self._matches_stand_in(job, workflow.finished_ms):
                    return True
        return False

    async def _archived(self, after: int) -> int | None:
        archive = self._call.services.archive
        self._check_archive()
        page = await required(archive.search(self._wanted, after or None, _PAGE))
        self._check_archive()
        for one in page.items:
            if self._is_in_time(one.execution):
                await self._plan.add_execution(of_archive(one))
        return page.next_after

    async def _ended_schedules(self, after: int) -> int | None:
        wanted = self._wanted
        ended = Filter(states=(rows.JOB,), job=wanted.job)
        found = await required(
            self._call.services.archive.read(Search(ended, after or None, _PAGE), Found)
        )
        for row in found.rows:
            await self._schedule(rebuild.job_of(row), row.finished_ms)
        return found.next_after

    def _check_archive(self) -> None:
        status = history_status(self._call, from_ms=self._wanted.from_ms)
        if status.state == "incomplete" or self._call.services.archive.status().partial:
            self.incomplete = status.detail

    async def _schedule(self, job: Job, ended_ms: int) -> None:
        """The runs of a scheduled workflow have its steps' arguments, where no search looks."""
        await self._call.services.time_slice.begin()
        if self._wanted.label is not None:
            return
        has_step = any(self._matches_stand_in(step, ended_ms) for step in _steps_of(job))
        before_ms = None
        while has_step and ended_ms:
            runs, before_ms = await required(with_archived(self._call, job, before_ms, _PAGE))
            for run in runs:
                self._plan.add_run(run)
            if before_ms is None:
                break
        if has_step or self._matches_stand_in(job, ended_ms):
            self._plan.add_schedule(job)

    def _matches_stand_in(self, job: Job, ended_ms: int) -> bool:
        stand_in = Execution(job, 0, job.created_ms, 0)
        stand_in.finished_ms = ended_ms
        return self._wanted.states is None and self._matches(stand_in, self._unlabelled)

    def _matches(self, execution: Execution, wanted: Filter) -> bool:
        finished_ms = execution.finished_ms
        return (
            (wanted.states is None or execution.state in wanted.states)
            and (not self._needs_end or max(wanted.from_ms, 1) <= finished_ms < wanted.before_ms)
            and matches_filter(self._call, wanted, execution)
            and self._is_in_time(execution)
            and self._has_content(execution)
        )

    def _is_in_time(self, execution: Execution) -> bool:
        return self._created.holds(execution.job.created_ms) and self._due.holds(execution.due_ms)


def _steps_of(job: Job) -> Iterator[Job]:
    if job.options.workflow is not None:
        for step in decode_steps(job.options.workflow.steps):
            yield _job_of(step.job, job.created_ms)


def _job_of(new: NewJob, created_ms: int) -> Job:
    """Return a job with an id that none has."""
    head = (-1, new.queue, new.payload, created_ms, DEFAULT_POLICY, new.priority)
    return Job(*head, new.partition_key, 0, "", {}, None, new.options or NO_OPTIONS)
