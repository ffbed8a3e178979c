"""Finds the executions that a bulk action matches, a page at a time, with the matcher of search.

Unfinished executions come oldest first, so that a move keeps their order. Dead letters come newest
first, from memory and then from the archive.
"""

from typing import Final

import msgspec

from timeball.client.errors import Unavailable
from timeball.cluster.history.children import handled_among
from timeball.cluster.history.dead_pages import Letter, LetterPage, dead_page
from timeball.cluster.history.memory import ContentTest, matches_filter, packed_may_match
from timeball.cluster.history.replays import MAX_ARCHIVED
from timeball.cluster.history.search_text import parse_filter, parse_search
from timeball.cluster.services.node import Services
from timeball.cluster.services.scope import QueueScope, ScopedCall
from timeball.cluster.state.apply.reactions import is_reaction
from timeball.cluster.state.features.bulk import obstacles
from timeball.cluster.state.indexes.packed_jobs import PackedJob
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.queries import DeadFilter
from timeball.cluster.state.schema.bulk import MOVE, OF_PARKED, RETRY, RUN_NOW, BulkRequest
from timeball.cluster.wire.ids import has_state
from timeball.cluster.wire.query import PagePosition

PAGE: Final = 250
"""Records that one page examines."""


class Selection:
    """The executions that match a request, among those that its API key may see."""

    def __init__(self, services: Services, request: BulkRequest, before: int) -> None:
        """Only what the log had numbered below `before` matches.

        So the action leaves alone the jobs that are created, or that die again, while it runs.
        """
        self.request = request
        self._before = before
        self._machine = services.state
        conditions: dict[str, str] = msgspec.json.decode(request.filter)
        query, content = parse_search(conditions)
        self.call = ScopedCall(services, QueueScope(request.scope) if request.scope else None)
        self._state = conditions.get("state", "dead" if request.kind == RETRY else "unfinished")
        self._wanted = parse_filter(self.call, query, self._state, content)
        self._has_content = ContentTest(self.call, self._wanted)
        self._created = query.time_range("created")
        self._due = query.time_range("due")

    async def page(self, after: PagePosition) -> LetterPage:
        """Examine the next records. Raises Unavailable while the archive may lack some."""
        await self.call.services.time_slice.wait_for_time()
        if self.request.kind == RETRY:
            return await self._dead_page(after)
        job_id, nominal_ms = after or (0, 0)
        page = self._machine.list_unfinished(
            (job_id, nominal_ms), self._before, PAGE, self._may_match
        )
        found = [
            Letter(one, (one.job.id, one.nominal_ms))
            for one in page.items
            if one.sequence < self._before
            and (self._state == "unfinished" or has_state(one, self._state))
        ]
        return LetterPage(await self._matching(found), page.next_after)

    def _may_match(self, packed: PackedJob) -> bool:
        has_its_state = self._state in ("unfinished", "scheduled")
        return has_its_state and packed_may_match(self._wanted, self._created, self._due, packed)

    async def _dead_page(self, after: PagePosition) -> LetterPage:
        wanted = self._wanted
        call = self.call
        narrowed = DeadFilter(
            queue=wanted.queue,
            task=wanted.task,
            job=wanted.job,
            error_type=wanted.error_type,
            died_after_ms=wanted.from_ms,
            died_before_ms=wanted.before_ms,
            visible=call.visible,
        )
        # An archive with a gap may have missed a replay, and would offer that letter a second time.
        complete = call.services.archive.status().has_all_dead_letters
        page = await dead_page(
            call,
            wanted=narrowed,
            after=after or None,
            limit=PAGE,
            archive_limit=MAX_ARCHIVED if complete else 0,
        )
        next_after = page.next_after
        history = page.history
        is_in_archive = len(after) == 3  # a position in memory has two parts
        was_read = complete and (is_in_archive or history is None or history.state != "degraded")
        # The list must not end while the archive may have more: the action would count as done.
        if next_after is None and history is not None and history.state != "off" and not was_read:
            if not page.letters:
                raise Unavailable(f"older dead letters are in the archive, but {history.detail}")
            next_after = page.letters[-1].position
        # Tokens and action ids both derive from log indexes, so a letter that has run since the
        # action began has a higher token.
        found = [one for one in page.letters if one.execution.token < self._before]
        found = await self._matching(found)
        handled = await handled_among(call, [one.execution for one in found])
        return LetterPage(
            [one._replace(handled=one.execution in handled) for one in found], next_after
        )

    async def _matching(self, candidates: list[Letter]) -> list[Letter]:
        time_slice = self.call.services.time_slice
        found = []
        for candidate in candidates:
            if self._wanted.content:
                await time_slice.begin()
            execution = candidate.execution
            if (
                matches_filter(self.call, self._wanted, execution)
                and self._created.holds(execution.job.created_ms)
                and self._due.holds(execution.due_ms)
                and self._has_content(execution)
            ):
                found.append(candidate)
        return found

    def obstacle(self, match: Letter, now_ms: int) -> str:
        """Return why the action would leave a match alone; "" if it would not."""
        # The step of an archived workflow cannot be replayed on its own.
        if match.archived is not None and match.archived.step is not None:
            return obstacles.WORKFLOW_STEP
        # An ancestor of this dead child has handled its failure, or is about to.
        if match.handled:
            return obstacles.HANDLED
        starts_work = self.request.kind in (RETRY, RUN_NOW, MOVE, *OF_PARKED)
        # Starting the job would use named limits that the API key was not given.
        if starts_work and not self.call.has_limits_of(match.execution.job.options):
            return obstacles.FOREIGN_LIMIT
        is_named = self._wanted.task is not None or self._wanted.job is not None
        # Cancelling jobs creates their reactions, which emptying the queue must not cancel too.
        if not (starts_work or is_named) and is_reaction(match.execution.job):
            return obstacles.REACTION
        machine = self._machine
        reason = obstacles.obstacle(
            self.request, match.execution, now_ms, machine.workflows, keys=machine.keys
        )
        if (
            not reason
            and self.request.kind == RETRY
            and machine.workflows.has_lost(match.execution)
        ):
            return obstacles.WORKFLOW_GONE
        if not reason and self.request.kind == RETRY and machine.continuation_of(match.execution):
            return obstacles.CONTINUED
        if not reason and self.request.kind == MOVE and self._is_ordered(match.execution.job):
            return obstacles.QUEUE_KEY  # it could overtake the jobs of its key that stay
        return reason

    def _is_ordered(self, job: Job) -> bool:
        """Whether the job has a place in the order of a key, which each queue keeps for itself."""
        limits_keys = self._machine.key_limit(job.queue) > 0
        return limits_keys and bool(job.options.hold_key and job.options.concurrency_key)
