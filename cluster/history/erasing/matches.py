"""Finds what the filter of an erase matches, a page at a time.

An erase removes the stored data of jobs. The matches go into a *plan*, which decides what can be
erased. A test has three results: True, False, and None if the data that would decide cannot be
read. Such a record is not erased, but reported as uncertain.
"""

from collections.abc import Awaitable, Callable, Iterable
from heapq import nsmallest
from typing import Final

from timeball.cluster.archive import rebuild, rows
from timeball.cluster.archive.commands import Found, Search
from timeball.cluster.archive.queries import Filter
from timeball.cluster.history.erasing.plan import Plan
from timeball.cluster.history.erasing.records import Record, of_archive, of_memory
from timeball.cluster.history.erasing.selection import Selection
from timeball.cluster.history.lookups import history_status, required, with_archived
from timeball.cluster.history.memory import reached_at
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.workflows import StepDefinition, decode_steps
from timeball.cluster.wire.query import PagePosition, invalid_cursor

START: Final = (0, 0)
"""A position is the number of a list, and where to continue in it (0: at its start)."""
_PAGE: Final = 250
_PAGES: Final = 40
"""One request reads at most this many pages of a list in memory, or one page of the archive."""


class Matches:
    """Adds the matches of a filter to a plan."""

    def __init__(self, call: ScopedCall, selection: Selection, plan: Plan) -> None:
        self._call = call
        self._plan = plan
        self._selection = selection
        self._wanted = selection.wanted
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
        in_archive = range(in_memory, len(lists))
        lists.append(self._schedule_records)
        number, after = position
        if number >= len(lists):
            raise invalid_cursor()
        for _ in range(_PAGES):
            next_after = await lists[number](after)
            if next_after is None:
                number += 1
                after = 0
                if number == len(lists):
                    return None
            else:
                after = next_after
                # A page of the archive is slow: sensitive arguments are in no index, so all is
                # read.
                if number in in_archive:
                    break
            if len(self._plan) >= _PAGE:
                break
        return number, after

    def progress(self, position: PagePosition) -> str:
        """Say how far a search has come that goes on at this position."""
        number, after = position
        reached = reached_at(self._call, after) if number == START[0] else None
        if reached is None:
            return "searched the jobs in memory, and goes on with the history"
        return f"searched the jobs created since {reached}"

    async def _jobs(self, after: int) -> int | None:
        state = self._call.services.state
        wanted = self._wanted
        if wanted.job is not None:
            named = state.job(wanted.job)
            jobs = [named] if named else []
            next_after = None
        else:
            await self._call.services.time_slice.begin()
            may_match = self._selection.may_match
            page = state.list_jobs(after=after or None, limit=_PAGE, packed=may_match)
            jobs = page.items
            next_after = page.next_after
        # Retention may take a job's executions away while this waits.
        for job, executions in [(job, list(state.executions_of(job))) for job in jobs]:
            for execution in executions:
                await self._call.services.time_slice.begin()
                record = of_memory(self._call, execution)
                await self._add(record, self._selection.matches(record))
            if job.recurrence is not None:
                ended_ms = max([one.finished_ms for one in executions], default=job.created_ms)
                await self._schedule(job, ended_ms if job.timetable_ended else 0)
        return next_after

    async def _workflows(self, after: int) -> int | None:
        # The id of a job selects no workflow. The plan adds that of a matching step.
        if self._wanted.job is not None:
            return None
        steps = 0
        index = self._call.services.state.workflows
        while (workflow := next(index.newest_first(after or None), None)) is not None:
            if steps >= _PAGE:
                return after
            after = workflow.id
            steps += 1 + workflow.step_count  # a page is measured in steps, since each is tested
            is_wanted = self._wanted.label in (None, rows.workflow_label(workflow.id))
            if is_wanted and not workflow.dropping:  # retention is removing that one already
                defined = [step for one in workflow.subgraphs.values() for step in one.graph.steps]
                matches = await self._has_step(defined, workflow.created_ms, workflow.finished_ms)
                if matches:
                    await self._plan.add_workflow(workflow.id)
                elif matches is None:
                    self._plan.add_uncertain(workflow)
        return None

    async def _has_step(
        self, steps: Iterable[StepDefinition], created_ms: int, ended_ms: int
    ) -> bool | None:
        """A step's job may also have left memory and the archive before its workflow has."""
        found: bool | None = False
        for step in steps:
            await self._call.services.time_slice.begin()
            matches = self._selection.matches_step(step.job, created_ms, ended_ms)
            if matches:
                return True
            if matches is None:
                found = None
        return found

    async def _add(self, record: Record, matches: bool | None) -> None:
        if matches:
            await self._plan.add_execution(record)
        elif matches is None:
            self._plan.add_uncertain(record.execution)

    async def _archived(self, after: int) -> int | None:
        archive = self._call.services.archive
        self._check_archive()
        page = await required(archive.search(self._wanted, after or None, _PAGE))
        self._check_archive()  # again, since its state may have changed during the read
        for record in map(of_archive, page.items):
            await self._call.services.time_slice.begin()
            await self._add(record, self._selection.matches_found(record))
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

    async def _schedule_records(self, after: int) -> int | None:
        """A record outlives its job's history. It has steps, tags and keys, but no times."""
        if self._wanted.label is not None or self._selection.has_times:
            return None
        # The position is an id, which stays valid while records come and go between requests.
        by_id = self._call.services.state.ended_schedules.by_id
        later_ids = (one for one in by_id if one > after)
        copies = [by_id[one] for one in nsmallest(_PAGE, later_ids)]
        for copy in copies:
            await self._call.services.time_slice.begin()
            has_step = await self._has_step(_steps_of(copy), 0, 0)
            if has_step or self._selection.matches_schedule(copy, 0):
                self._plan.add_schedule(copy)
        return copies[-1].id if len(copies) == _PAGE else None

    def _check_archive(self) -> None:
        status = history_status(self._call, from_ms=self._wanted.from_ms)
        if status.state == "incomplete" or self._call.services.archive.status().partial:
            self.incomplete = status.detail

    async def _schedule(self, job: Job, ended_ms: int) -> None:
        """The runs of a scheduled workflow have its steps' arguments, where no search looks."""
        await self._call.services.time_slice.begin()
        if self._wanted.label is not None:
            return
        has_step = await self._has_step(_steps_of(job), job.created_ms, ended_ms)
        before_ms = None
        # The runs of a schedule that has not ended stay, and the plan names the schedule.
        while has_step and ended_ms:
            runs, before_ms = await required(with_archived(self._call, job, before_ms, _PAGE))
            for run in runs:
                self._plan.add_run(run)
            if before_ms is None:
                break
        matches = has_step or self._selection.matches_schedule(job, ended_ms)
        if matches:
            self._plan.add_schedule(job)
        elif matches is None or has_step is None:
            self._plan.add_uncertain(job)


def _steps_of(job: Job) -> Iterable[StepDefinition]:
    return () if job.options.workflow is None else decode_steps(job.options.workflow.steps)
