"""Searches the executions in memory, a time slice at a time.

That is where unfinished executions are, and the only source on a node without an archive. A search
runs on the loop that also fires jobs, so it calls `time_slice.begin()` often, which lets other work
run once the slice is used up. The state may change at each such call. A walk of all jobs also
ends its page early: a page may be short or empty, and still have a position to go on from.
"""

import heapq
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from itertools import chain, compress, islice
from typing import Final

from timeball.cluster.archive.queries import END_MS, Filter
from timeball.cluster.archive.rows import workflow_label
from timeball.cluster.derived.failures import SEARCH
from timeball.cluster.search.pending import content_of, cost_of
from timeball.cluster.search.terms import Query, Term
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.indexes.packed_jobs import PackedJob
from timeball.cluster.state.model.events import error_type_of
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.run_facts import payload_of
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.queries import MAX_SCANNED, Span, ran_with
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS
from timeball.cluster.wire.ids import has_state
from timeball.cluster.wire.query import PagePosition
from timeball.cluster.wire.timestamps import render_timestamp

_CHUNK: Final = 250
"""Executions between two checks of the clock."""
MAX_INDEXED: Final = 250_000
"""How much one request adds to the index of unfinished jobs, by `pending.cost_of`."""
MAX_MATCHED: Final = 50_000
"""How much content one request compares, in the same unit."""
MAX_SCAN_S: Final = 1.0
"""How long a request goes on with each of these. On a slow or busy node, that much work would
outlast the client's timeout, and so would each repeat."""

Found = tuple[list[Execution], PagePosition | None]
"""A page, and the position at which the next one starts."""


async def in_chunks(
    call: ScopedCall, executions: Iterable[Execution]
) -> AsyncIterator[list[Execution]]:
    """Yield executions in small lists, and let other work run in between.

    The iterable must tolerate changes of the state, and the executions may have changed.
    """
    time_slice = call.services.time_slice
    rest = iter(executions)
    await time_slice.begin()
    while chunk := list(islice(rest, _CHUNK)):
        yield chunk
        await time_slice.begin()


def by_finish(execution: Execution) -> PagePosition:
    """The sort key of finished executions."""
    return execution.finished_ms, execution.job.id, execution.nominal_ms


def by_job(execution: Execution) -> PagePosition:
    """The sort key of unfinished executions."""
    return execution.job.id, execution.nominal_ms


async def search_finished(
    call: ScopedCall, wanted: Filter, after: PagePosition | None, limit: int
) -> Found:
    """Search the finished executions that retention has kept."""
    return await _among(
        candidates=call.services.state.finished_executions(),
        call=call,
        wanted=wanted,
        after=after,
        limit=limit,
    )


async def search_old_letters(
    call: ScopedCall, wanted: Filter, after: PagePosition | None, limit: int
) -> Found:
    """Search the dead letters that have outlived the archive. Raises ArchiveUnavailable."""
    services = call.services
    archive = call.services.archive
    # By default, memory keeps dead letters without an age limit, unlike the archive.
    if wanted.states and ExecutionState.DEAD not in wanted.states:
        return [], None
    now_ms = services.now_ms()
    oldest_ms = archive.status().oldest_ms or END_MS

    def may_have_left(letter: Execution) -> bool:
        configured = services.state.configured.get(letter.job.queue)
        own = DEFAULT_QUEUE_SETTINGS if configured is None else configured.settings
        keep_ms = own.archive_keep_ms or services.settings.archive.keep_ms
        # A queue with a size limit of its own may have lost a letter of any age.
        return own.archive_max_bytes > 0 or letter.finished_ms <= max(now_ms - keep_ms, oldest_ms)

    old: list[Execution] = []
    async for chunk in in_chunks(call, list(services.state.dead)):
        old += filter(may_have_left, chunk)
    found, next_after = await _among(
        candidates=old, call=call, wanted=wanted, after=after, limit=limit
    )
    # The archive's search lists the letters that it still has, so they must not come twice.
    # One read answers only as many as fit in a page.
    is_gone: list[bool] = []
    while rest := [(one.job.id, one.nominal_ms) for one in found[len(is_gone) :]]:
        is_gone += [one is None for one in await archive.executions(rest)]
    # A letter may have been replayed or purged during the read.
    return [one for one in compress(found, is_gone) if one in services.state.dead], next_after


async def _among(
    candidates: Iterable[Execution],
    call: ScopedCall,
    wanted: Filter,
    after: PagePosition | None,
    limit: int,
) -> Found:
    def admits(execution: Execution) -> bool:
        return (
            execution.state in (wanted.states or TERMINAL)
            and wanted.from_ms <= execution.finished_ms < wanted.before_ms
            and matches_filter(call, wanted, execution)
        )

    return await _newest(call, wanted, candidates, admits, key=by_finish, after=after, limit=limit)


async def search_unfinished(
    call: ScopedCall, wanted: Filter, state: str, after: PagePosition | None, limit: int
) -> Found:
    """Search the executions in one unfinished state, or in any if `state` is "unfinished"."""
    machine = call.services.state

    def admits(execution: Execution) -> bool:
        return (
            execution.state not in TERMINAL
            and (state == "unfinished" or has_state(execution, state))
            and matches_filter(call, wanted, execution)
        )

    counts = machine.queues.get(wanted.queue or "")
    if wanted.queue is not None and (counts is None or not counts.scheduled + counts.leased):
        return [], None
    # Start from the smallest set that has all matches. A walk of every job is the last resort.
    if wanted.job is not None:
        job = machine.job(wanted.job)
        candidates = [] if job is None else list(machine.executions_of(job))
    elif (jobs := await _indexed_jobs(call, wanted)) is not None:
        return await _first_matches(
            call, wanted, candidates=_executions_of(call, jobs, after), admits=admits, limit=limit
        )
    elif state in ("leased", "running"):
        candidates = list(machine.leased.values())
    elif state in ("paused", "parked"):
        by_queue = machine.durable.paused if state == "paused" else machine.durable.parked
        candidates = list(chain.from_iterable(by_queue.values()))
    elif state == "retry" and len(machine.retrying) <= MAX_SCANNED:
        candidates = list(machine.retrying)
    elif wanted.content:
        return await _first_matches(
            call, wanted, candidates=_all_executions(call, after), admits=admits, limit=limit
        )
    else:
        return await _scan_jobs(call, wanted, admits, after, limit=limit)
    return await _newest(call, wanted, candidates, admits, key=by_job, after=after, limit=limit)


async def _indexed_jobs(call: ScopedCall, wanted: Filter) -> set[int] | None:
    """Return the unfinished jobs that may match; None if the index cannot tell, or not yet."""
    labels = [wanted.tag, wanted.idempotency_key]
    # The index is in lower case. It gives only candidates, which `admits` tests exactly.
    terms = [Term(values=(one.lower(),)) for one in labels if one is not None]
    # A query has alternatives, and each of them must also match the tag and the key.
    query: Query = tuple((*one, *terms) for one in wanted.content or [()])
    index = call.services.pending_index
    time_slice = call.services.time_slice
    spent = 0
    if index is None or not query[0]:
        return None
    await time_slice.begin()
    ends_s = time_slice.clock() + MAX_SCAN_S
    try:
        for cost in index.update():
            spent += cost
            # The next request continues the index.
            if spent > MAX_INDEXED or time_slice.clock() > ends_s:
                break
            await time_slice.begin()
        return index.candidates(query)
    except Exception as error:  # noqa: BLE001 — a scan gives the same result
        call.services.views.failed(SEARCH, error, index.clear)
        return None


def _executions_of(
    call: ScopedCall, jobs: set[int], after: PagePosition | None
) -> Iterator[Execution]:
    state = call.services.state
    for job_id in sorted(jobs, reverse=True):
        if (job := state.job(job_id)) is not None:
            for execution in reversed(state.executions_of(job)):
                if after is None or by_job(execution) < after:
                    yield execution


def _all_executions(call: ScopedCall, after: PagePosition | None) -> Iterator[Execution]:
    position = None if after is None else (after[0], after[1])
    while True:
        page = call.services.state.list_executions(after=position, limit=_CHUNK)
        yield from page.items
        if (position := page.next_after) is None:
            return


async def _first_matches(
    call: ScopedCall,
    wanted: Filter,
    candidates: Iterable[Execution],
    admits: Callable[[Execution], bool],
    limit: int,
) -> Found:
    """Test executions that come in the order of the list, until the page or the work is done."""
    time_slice = call.services.time_slice
    matches = ContentTest(call, wanted)
    found: list[Execution] = []
    last: PagePosition | None = None
    await time_slice.begin()
    ends_s = time_slice.clock() + MAX_SCAN_S
    for count, execution in enumerate(candidates):
        is_late = count > 0 and time_slice.clock() > ends_s
        # The position is that of the last one tested, so that even an empty page makes progress.
        if len(found) == limit or count + matches.spent > MAX_MATCHED or is_late:
            return found, last
        last = by_job(execution)
        if admits(execution) and matches(execution):
            found.append(execution)
        await time_slice.begin()
    return found, None


class ContentTest:
    """Tests the content of executions, and counts the work."""

    def __init__(self, call: ScopedCall, wanted: Filter) -> None:
        self._state = call.services.state
        self._matcher = wanted.matcher()
        self.spent = 0

    def __call__(self, execution: Execution) -> bool:
        if self._matcher is None:
            return True
        content = content_of(self._state, execution)
        self.spent += cost_of(content)
        return self._matcher.matches(content)


async def _scan_jobs(
    call: ScopedCall,
    wanted: Filter,
    admits: Callable[[Execution], bool],
    after: PagePosition | None,
    limit: int,
) -> Found:
    """Walk the jobs from the newest. The page may end early, after a bounded number of them."""
    time_slice = call.services.time_slice
    position = None if after is None else (after[0], after[1])
    found: list[Execution] = []
    budget = 3 * MAX_SCANNED
    await time_slice.begin()
    while budget > 0:
        page = call.services.state.list_executions(
            after=position,
            limit=_CHUNK,
            queue=wanted.queue,
            tag=wanted.tag,
            visible=call.visible,
        )
        found += filter(admits, page.items)
        position = page.next_after
        if len(found) > limit:
            return found[:limit], by_job(found[limit - 1])
        if position is None or len(found) == limit:
            break
        # A short page means that the call has scanned its maximum of records.
        budget -= _CHUNK if len(page.items) == _CHUNK else MAX_SCANNED
        await time_slice.begin()
    return found, position


async def _newest(
    call: ScopedCall,
    wanted: Filter,
    candidates: Iterable[Execution],
    admits: Callable[[Execution], bool],
    key: Callable[[Execution], PagePosition],
    after: PagePosition | None,
    limit: int,
) -> Found:
    """Return the `limit` admitted executions with the highest keys below `after`."""
    highest: list[tuple[PagePosition, int, Execution]] = []
    time_slice = call.services.time_slice
    matches = ContentTest(call, wanted)
    async for chunk in in_chunks(call, candidates):
        for execution in filter(admits, chunk):
            position = key(execution)
            if wanted.content:
                await time_slice.begin()
            if (after is None or position < after) and matches(execution):
                # The id breaks a tie, because executions cannot be compared.
                heapq.heappush(highest, (position, id(execution), execution))
                if len(highest) > limit + 1:  # one more shows that there is a next page
                    heapq.heappop(highest)
    highest.sort(reverse=True)
    # Test them again: an execution may have changed its state since its chunk was read.
    found = [execution for _, _, execution in highest[:limit] if admits(execution)]
    return found, highest[limit - 1][0] if len(highest) > limit else None


def matches_filter(call: ScopedCall, wanted: Filter, execution: Execution) -> bool:
    """Test every condition except the content, the state and the time of finishing."""
    job = execution.job
    return (
        ran_with(execution, wanted.queue, wanted.task, wanted.tag)
        and wanted.job in (None, job.id)
        and wanted.idempotency_key in (None, job.idempotency_key)
        and (wanted.error_type is None or wanted.error_type == error_type_of(execution))
        and (wanted.worker is None or any(a.worker == wanted.worker for a in execution.attempts))
        and (wanted.label is None or wanted.label == _label_of(call, execution))
        and (not wanted.quotes or _has_any(payload_of(execution), wanted.quotes))
        and call.may_see(job)
    )


def packed_may_match(wanted: Filter, created: Span, due: Span, packed: PackedJob) -> bool:
    """Test what can be told of a packed job without a copy."""
    model = packed.line.model
    return (
        wanted.queue in (None, model.queue)
        and due.holds(packed.due_ms)
        and created.holds(packed.created_ms)
        and wanted.task in (None, model.options.task)
        and (wanted.tag is None or wanted.tag in model.options.tags)
        and (wanted.states is None or ExecutionState.SCHEDULED in wanted.states)
    )


def reached_at(call: ScopedCall, job_id: int) -> str | None:
    """Return the time of creation that a walk of the jobs has come to, at this id."""
    older = call.services.state.list_jobs(after=job_id + 1, limit=1).items
    return render_timestamp(older[0].created_ms) if older else None


def _has_any(payload: bytes, quotes: Iterable[bytes]) -> bool:
    return any(quote in payload for quote in quotes)


def _label_of(call: ScopedCall, execution: Execution) -> str:
    step = call.services.state.workflows.steps_by_job.get(execution.job.id)
    return "" if step is None else workflow_label(step[0].workflow.id)
