"""Tests records against the filter of an erase.

A search finds only executions. Arguments are also in steps that never got a job, and in schedules
that have no run. Each of those is matched as a stand-in: an execution that it could have had.

Each test returns None if its result is open; see `Matcher.decide`.
"""

import re
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from timeball.cluster.archive.rows import workflow_label
from timeball.cluster.history.erasing.records import Record
from timeball.cluster.history.memory import matches_filter, packed_may_match
from timeball.cluster.history.search_text import parse_filter, parse_search, tenant_term
from timeball.cluster.search.pending import content_of
from timeball.cluster.search.terms import Term
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.indexes.packed_jobs import PackedJob
from timeball.cluster.state.model.records import Execution, Job, Runs
from timeball.cluster.state.queries import ALWAYS
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.wire.ids import encode_workflow_id

_COMMON_VALUE = re.compile(r"(?is).{1,2}|-?[0-9.]{1,5}|true|false|null")
"""In another argument, such a value is more likely a count or a flag than the same id."""


class Selection:
    """The filter of an erase. An archive that searches for `wanted` also returns what may match."""

    def __init__(
        self, call: ScopedCall, conditions: dict[str, str], tenant_paths: Collection[str]
    ) -> None:
        """`tenant_paths` are the arguments from which tasks take their tenants."""
        query, content = parse_search(conditions)
        wanted = parse_filter(call, query, conditions.get("state", "finished"), content)
        self._call = call
        # Unlike a search, an erase matches sensitive arguments too. Only an admin may ask for one.
        wanted = replace(wanted, reveals=True)
        wider = tuple(
            (*terms[:place], other, *terms[place + 1 :])
            for terms in content
            for place, term in enumerate(terms)
            for other in _elsewhere(term, tenant_paths)
        )
        self.wanted = replace(wanted, content=(*content, *wider))
        self._wider = replace(wanted, content=wider).matcher()
        self._is_of_tenant = any(term.place == "tenant" for terms in content for term in terms)
        # `matches_filter` finds a step's workflow only in memory, so `matches` tests the label
        # itself.
        self._unlabelled = replace(wanted, label=None)
        self._matcher = wanted.matcher()
        self._created = query.time_range("created")
        self._due = query.time_range("due")
        self._needs_end = "finished_after" in query or "finished_before" in query
        self.has_times = self._needs_end or (self._created, self._due) != (ALWAYS, ALWAYS)

    def may_match(self, packed: PackedJob) -> bool:
        may_be_open = not self._needs_end
        return may_be_open and packed_may_match(self.wanted, self._created, self._due, packed)

    def matches(self, record: Record) -> bool | None:
        label = self.wanted.label
        return (label is None or label == workflow_label(record.workflow)) and self._matches(record)

    def matches_found(self, record: Record) -> bool | None:
        """Test an execution that the archive has found for `wanted`."""
        execution = record.execution
        # The archive's filter has no times of creation and no due times.
        if not (
            self._created.holds(execution.job.created_ms) and self._due.holds(execution.due_ms)
        ):
            return False
        if self._matcher is None:
            return True
        content = content_of(self._call.services.state, execution)
        if record.workflow:
            content.names = [*content.names, encode_workflow_id(record.workflow)]
        decided = self._matcher.decide(content)
        # Another tenant's job is not this tenant's data, whatever its arguments are.
        if decided is False and self._wider and not (self._is_of_tenant and content.tenant):
            content.names = ()  # a queue or a task may happen to be named like the value
            if self._wider.decide(content):
                return None
        return decided

    def matches_schedule(self, job: Job, ended_ms: int) -> bool | None:
        """Test the definition of a recurring job."""
        stand_in = Execution(job, 0, job.created_ms, 0)
        stand_in.finished_ms = ended_ms
        # A definition has no state of an execution, so a filter on one excludes it.
        return self.wanted.states is None and self._matches(Record(stand_in, 0))

    def matches_step(self, new: NewJob, created_ms: int, ended_ms: int) -> bool | None:
        """Test the definition of a step, as a job with an id that none has."""
        job = Job(
            id=-1,
            queue=new.queue,
            payload=new.payload,
            created_ms=created_ms,
            retry=DEFAULT_POLICY,
            priority=new.priority,
            partition_key=new.partition_key,
            tenant=new.tenant,
            timeout_ms=0,
            idempotency_key="",
            executions=Runs(),
            options=new.options or NO_OPTIONS,
        )
        return self.matches_schedule(job, ended_ms)

    def _matches(self, record: Record) -> bool | None:
        execution = record.execution
        wanted = self._unlabelled
        finished_ms = execution.finished_ms
        return (
            (wanted.states is None or execution.state in wanted.states)
            # An unfinished record has the time 0, which `finished_before` alone must not match.
            and (not self._needs_end or max(wanted.from_ms, 1) <= finished_ms < wanted.before_ms)
            and matches_filter(self._call, wanted, execution)
            and self.matches_found(record)
        )


def _elsewhere(term: Term, tenant_paths: Collection[str]) -> Iterator[Term]:
    """Yield terms for the other names under which a job may have a term's value."""
    if term.place == "tenant":  # a job from before its task declared that has only the argument
        yield from (replace(term, place="argument", path=path) for path in tenant_paths)
    elif term.path in tenant_paths and term.typed:
        yield tenant_term(term.typed)
    if term.typed and not _COMMON_VALUE.fullmatch(term.typed):
        yield Term(values=term.values)
