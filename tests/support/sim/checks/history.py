"""Remembers every execution of a run, and decides which of them a node may have forgotten.

The evidence is each entry's records, as the first node applies it. The rules of retention are those
of reference/archive.md and reference/memory.md. A search is compared with a scan of these records.

Every finished execution must be readable on every node, unless retention has removed it, or unless
outages and lost disks have left it in no archive and the node says so. A record that only a new or
wiped node has must reach the others by the end of the run.
"""

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from support.sim.checks.deaths import UnhandledDeaths
from support.sim.limits import DEFAULTS, Limits
from timeball.client import messages
from timeball.cluster.api.views.executions import execution_view
from timeball.cluster.api.views.jobs import job_view
from timeball.cluster.services.node import Services
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Definition, Execution, Job, JobState, Origin
from timeball.cluster.state.model.run_facts import origin_of, payload_of
from timeball.cluster.state.schema.feature_levels import LASTING_KEYS

_RECORD_BYTES = 1_000
"""More than retention frees with a record, beyond the sizes that the record gives."""
_EMPTY = StateMachine()


def _unlimited_key() -> ScopedCall:
    """Return a caller who may see every queue. Views of ended work read only declarations."""
    services = Services.__new__(Services)
    object.__setattr__(services, "state", _EMPTY)  # it is frozen
    return ScopedCall(services, None)


class Facts(NamedTuple):
    """What a search can ask of an execution."""

    queue: str
    outcome: str
    """Its final state; empty while it is unfinished."""
    payload: bytes
    errors: str


class Search(NamedTuple):
    """The parts of a search; an empty one matches everything."""

    state: str
    queue: str = ""
    argument: tuple[str, str] | None = None
    error: str = ""

    def matches(self, facts: Facts) -> bool:
        states = {"any", facts.outcome, "finished" if facts.outcome else "unfinished"}
        return (
            self.state in states
            and self.queue in ("", facts.queue)
            and (not self.error or self.error in re.findall(r"\w+", facts.errors.lower()))
            and (self.argument is None or self.argument in arguments_of(facts.payload))
        )


def arguments_of(payload: bytes) -> list[tuple[str, str]]:
    """Return the names and values of a payload's own numbers and words, unless sensitive."""
    value = msgspec.msgpack.decode(payload) if payload else None
    named = value.get("args", value) if isinstance(value, dict) else None
    pairs = named.items() if isinstance(named, dict) else ()
    hidden = value.get("sensitive", ()) if pairs else ()
    return [(key, str(one)) for key, one in pairs if type(one) in (int, str) and key not in hidden]


@dataclass
class Record:
    """The latest that is known of one execution."""

    facts: Facts | None
    """None once it was purged or withdrawn."""
    index: int
    """The entry that last changed the facts."""
    finished_ms: int = 0
    view: messages.ExecutionView | None = None
    """Set while it is finished."""


class History:
    """The executions of one run."""

    def __init__(
        self,
        limits: Limits,
        *,
        archives: bool,
        is_owed: Callable[[int], bool],
        latest_ms: Callable[[], int],
    ) -> None:
        """`is_owed` says whether an archive must have an entry, despite the faults so far.

        Without `archives`, the nodes only believe that they have one, so whatever leaves their
        memory is gone. `latest_ms` returns the highest time by which any may have expired a record.
        """
        self.records: dict[str, Record] = {}
        self.index = 0
        self.deaths: list[tuple[int, str]] = []
        """The entry and the queue of each."""
        self.unhandled = UnhandledDeaths()
        self.counts: Counter[str] = Counter()
        self.archives = archives
        self.repeats_a_forgotten_id = False
        """Whether a full budget has pushed out the id of a repeat (reference/memory.md)."""
        self._limits = limits
        self._is_owed = is_owed
        self._latest_ms = latest_ms
        self._jobs: dict[int, Job] = {}
        self._earlier: dict[str, messages.ExecutionView] = {}
        """Triggered or skipped runs whose id a later run has taken (reference/http.md)."""
        self._ends: list[int] = []
        """The entry of everything that counts toward `keep_finished`."""
        self._largest = 0
        self._crowded_index = 0
        """The latest entry after which the state took about half of its budget, or more."""
        self._ids: set[Any] = set()
        self._forgotten_ids: set[Any] = set()

    # --- the log -------------------------------------------------------------------------------

    def applied(self, index: int, state: StateMachine, applied: ApplyResult) -> None:
        """Process an entry when the first node has applied it."""
        if index <= self.index:
            return
        self.index = index
        deleted_runs = applied.deleted_runs or {}
        for one in applied.touched:
            if isinstance(one, Execution):
                self._note(one, state, *deleted_runs.get(one, ())[:2])
                continue
            self._jobs[one.id] = one
            if one.state is not JobState.ACTIVE:
                self._ends.append(index)
            elif one.recurrence is not None:
                for execution in one.recurrence.live.values():
                    self._note(execution, state)
        for kind, _, _, job, nominal_ms, _, _, _, _, why in applied.events:
            removed = kind == EventKind.WITHDRAWN or (
                kind == EventKind.PURGED and why != "retention"
            )
            if removed and state.execution(job, nominal_ms) is None:
                self.records[f"{job}-{nominal_ms}"] = Record(None, index)
        self.unhandled.applied(index, state, applied, self._was_purged)
        if budget := self._limits.max_state_bytes:
            self._note_ids(state)
            if state.memory.used + self._largest + _RECORD_BYTES > budget // 2:
                self._crowded_index = index

    def erased(self, name: str, index: int) -> None:
        self.records[name] = Record(None, index)

    def _was_purged(self, job_id: int, nominal_ms: int) -> bool:
        return self.records[f"{job_id}-{nominal_ms}"].facts is None

    def _note(
        self,
        execution: Execution,
        state: StateMachine,
        origin: Origin | None = None,
        definition: Definition | None = None,
    ) -> None:
        """The last two arguments are set if the entry has also deleted the execution."""
        job, view = execution.job, None
        self._jobs[job.id] = job
        self._largest = max(self._largest, job.size + execution.size)
        if execution.finished_ms:
            rendered = execution_view(_unlimited_key(), execution, "msgpack", state.log_time_ms)
            view = msgspec.msgpack.decode(msgspec.msgpack.encode(rendered), type=type(rendered))
            view = view if origin is None else replace(view, origin=origin.name.lower())
        errors = [one.error for one in execution.attempts if one.error is not None]
        words = " ".join(f"{error.error_type} {error.message}" for error in errors)
        payload = payload_of(execution) if definition is None else definition.payload
        facts = Facts(job.queue, "" if view is None else view.state, payload, words)
        name = f"{job.id}-{execution.nominal_ms}"
        old = self.records.get(name)
        if old is not None and old.view is not None and not execution.finished_ms:
            origin = origin_of(execution)
            was_triggered = old.view.origin == "trigger" and origin is Origin.TIMETABLE
            was_skipped = old.view.state == "skipped" and origin is Origin.BACKFILL
            if was_triggered or was_skipped:
                self._earlier[name] = old.view
        if old is None or (old.facts, old.finished_ms) != (facts, execution.finished_ms):
            self.records[name] = Record(facts, self.index, execution.finished_ms, view)
            if facts.outcome == "dead":
                self.deaths.append((self.index, job.queue))
                self.unhandled.died(execution)
            elif facts.outcome:
                self._ends.append(self.index)
                if execution.reason == "deadline_exceeded":
                    self.unhandled.died(execution)

    def _note_ids(self, state: StateMachine) -> None:
        store = state._store
        ids = {one.key for cache in (store.requests, store.receipts) for one in cache}
        if store.level < LASTING_KEYS:
            ids.update(("key", one.name) for one in store.keys)
        self.repeats_a_forgotten_id |= not ids.isdisjoint(self._forgotten_ids)
        self._forgotten_ids |= self._ids - ids
        self._ids = ids

    def executions_by_payload(self, *queues: str) -> defaultdict[Any, list[str]]:
        """Return the ids of all executions that these queues have ever had."""
        found = defaultdict(list)
        for name, record in self.records.items():
            if record.facts is not None and record.facts.queue in queues:
                found[msgspec.msgpack.decode(record.facts.payload)].append(name)
        return found

    # --- retention -----------------------------------------------------------------------------

    def may_have_left_memory(self, record: Record) -> bool:
        limits = self._limits
        if record.view is None:
            return False
        if self._crowded_index >= record.index:
            return True
        if record.view.state == "dead":
            since = len(self.deaths) - bisect_left(self.deaths, (record.index, ""))
            return since > limits.keep_dead or limits.keep_dead_bytes < DEFAULTS.keep_dead_bytes
        return (
            len(self._ends) - bisect_left(self._ends, record.index) > limits.keep_finished
            or limits.keep_finished_bytes < DEFAULTS.keep_finished_bytes
            or record.finished_ms + limits.keep_finished_ms <= self._latest_ms()
        )

    def _has_expired(self, record: Record) -> bool:
        if record.view is not None and record.view.state == "dead":
            return False  # only a queue's own limit ends a dead letter, and no run sets one
        return record.finished_ms + self._limits.archive_keep_ms <= self._latest_ms()

    def may_be_gone(self, execution_id: str, *, admitted: bool = True) -> bool:
        """Whether a read may miss an execution. `admitted` says that the node reports a gap."""
        record = self.records[execution_id]
        if record.facts is None:
            return True
        return self.may_have_left_memory(record) and (
            not self.archives
            or self._has_expired(record)
            or (admitted and not self._is_owed(record.index))
        )

    def may_forget_cancelled(self, job_id: str) -> bool:
        """Whether a job was cancelled, and retention may have removed it from memory."""
        return self._limits.forgets and self._jobs[int(job_id)].state is JobState.CANCELLED

    def judge_missing(self, execution_id: str, answer: messages.Problem) -> Iterator[str]:
        """Check a refusal to return an execution."""
        admitted = "not archived" in answer.detail or "this node's archive" in answer.detail
        if answer.status != 404 or not self.may_be_gone(execution_id, admitted=admitted):
            index = self.records[execution_id].index
            yield f"unreadable: {execution_id}, last changed at {index}: {answer.detail}"
        self.counts["reads of removed executions"] += 1

    def judge_listed(self, found: messages.ExecutionView, since: int) -> Iterator[str]:
        """Like `judge_view`, for a search, which also lists an earlier run of the same id."""
        if not self._is_earlier(found):
            yield from self.judge_view(found, since)

    def _is_earlier(self, found: messages.ExecutionView) -> bool:
        earlier = self._earlier.get(found.execution_id)
        facts = attrgetter("origin", "state", "reason", "finished_at")
        return earlier is not None and facts(found) == facts(earlier)

    def judge_view(self, found: messages.ExecutionView, since: int) -> Iterator[str]:
        """Check an execution as it was read, unless an entry after `since` has changed it."""
        record = self.records[found.execution_id]
        if record.view is not None and record.index <= since:
            self.counts["finished executions read"] += 1
            for name in ("state", "reason", "origin", "result", "checkpoints"):
                if getattr(found, name) != getattr(record.view, name):
                    yield f"unreadable: the {name} is {getattr(found, name)}, not {record.view}"
            if [one.token for one in found.attempts] != [a.token for a in record.view.attempts]:
                yield f"unreadable: the attempts of {record.view} became {found.attempts}"

    # --- searches ------------------------------------------------------------------------------

    def judge_search(
        self, search: Search, pages: list[messages.SearchPage], since: int
    ) -> Iterator[str]:
        """Compare a search with a scan of the records that no entry after `since` has changed."""
        listed = (one for page in pages for one in page.executions)
        found = Counter(one.execution_id for one in listed if not self._is_earlier(one))
        states = {page.history.state for page in pages} - {"complete"}
        self.counts["searches"] += 1
        self.counts["searches with a gap"] += bool(states - {"off"})
        for name in sorted(found.keys() - self.records.keys()):
            yield f"search: {search} finds {name}, which never existed"
        for name, record in self.records.items():
            # A response that admits a gap may lack finished jobs, or still have purged ones.
            if record.index > since or (states - {"off"} and not _is_unfinished(record)):
                continue
            expected = int(record.facts is not None and search.matches(record.facts))
            self.counts["search results"] += found[name]
            if found[name] != expected and (found[name] or not self._may_miss(record)):
                yield f"search: {search} finds {name} {found[name]} times: {record}"

    def _may_miss(self, record: Record) -> bool:
        if record.view is not None and self.archives:
            return self._has_expired(record)
        return self.may_have_left_memory(record)

    # --- what the other checkers need of the records that memory no longer has -----------------

    def forgotten_executions(self, listed: list[Any]) -> list[messages.ExecutionView]:
        """Return the executions that are not listed, and that retention may have removed."""
        names = {one.execution_id for one in listed}
        return [
            record.view
            for name, record in self.records.items()
            if name not in names and self.may_have_left_memory(record)
        ]

    def forgotten_jobs(self, listed: list[Any]) -> list[messages.JobView]:
        """Return the ended jobs that are not listed, if retention is short."""
        names = {int(one.job_id) for one in listed}
        return [
            job_view(_unlimited_key(), job, [], None, "msgpack", self._latest_ms())
            for job in (self._jobs.values() if self._limits.forgets else ())
            if job.id not in names and job.state is not JobState.ACTIVE
        ]


def _is_unfinished(record: Record) -> bool:
    return record.facts is not None and record.view is None
