"""Known bugs that can be patched into a run, to show that the checkers detect them.

Each is an external patch of production code. The first ones restore the behaviour of unmodified
pysyncobj (the ids are those of decision 0002). The others remove one rule each.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest import mock

from msgspec.structs import replace

from support.sim.disk import AgeingFile
from support.sim.interpreted import is_interpreted
from support.sim.mutants import NAMES, without_rule
from support.sim.unsafe_durable import DURABLE_BUGS, Patch
from support.sim.unsafe_limits import LIMIT_BUGS
from timeball.client.api import batching, stored_values
from timeball.client.store import access
from timeball.client.store.sweep import Sweep
from timeball.cluster.api.endpoints import store as store_endpoints
from timeball.cluster.archive.feed import Feed
from timeball.cluster.background import notifier
from timeball.cluster.derived.failures import DerivedViews
from timeball.cluster.dispatch.claims.matcher import ClaimMatcher
from timeball.cluster.dispatch.claims.queue_limits import QueueLimiter
from timeball.cluster.dispatch.leases import tracker as dispatch_leases
from timeball.cluster.raft.core import candidate, follower, leader, progress
from timeball.cluster.raft.storage import storage
from timeball.cluster.raft.storage.journal import Journal, JournalBatch
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.preallocated_file import PreallocatedFile
from timeball.cluster.raft.transport.messages import AppendReply
from timeball.cluster.search import pending
from timeball.cluster.server.group import RaftGroup
from timeball.cluster.state import store
from timeball.cluster.state.apply import leases
from timeball.cluster.state.model import timetables
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.results import ItemResult


def _nothing(*_: object) -> None:
    return


def _acks_before_sync() -> list[Patch]:
    """F1: what is written counts as durable, and is never synced."""

    honest = Journal.write

    def write(self: Journal, batch: JournalBatch) -> None:
        with mock.patch.object(AgeingFile, "sync", _nothing):
            honest(self, batch)

    return [(Journal, "write", write)]


def _start_without_sync() -> list[Patch]:
    """A restarted node acknowledges data that its predecessor left unsynced."""
    return [(PreallocatedFile, "rewrite_end", _nothing)]


def _start_trusts_the_page_cache() -> list[Patch]:
    """A restarted node only syncs its journal, which does not store what a failed write lost."""
    rewrite_end = PreallocatedFile.rewrite_end
    return [
        (PreallocatedFile, "rewrite_end", lambda file, _data, zeros: rewrite_end(file, b"", zeros))
    ]


def _votes_not_durable() -> list[Patch]:
    """F1: term and vote are kept only in memory."""

    def save_vote(self: storage.Storage, term: int, vote: str | None) -> None:
        self.metadata = replace(self.metadata, term=term, vote=vote)

    return [(storage.Storage, "save_vote", save_vote)]


def _terms_ignored_on_acks() -> list[Patch]:
    """F6: an acknowledgement counts whatever the term in which it was given."""
    agree = candidate.Candidacy.agree_on_term

    def agree_on_term(self: candidate.Candidacy, peer: str, message: Any) -> bool:
        if isinstance(message, AppendReply) and message.term < self._engine.term:
            message.index = min(message.index, self._engine.last_index)
            return self._engine.leadership is not None
        return agree(self, peer, message)

    return [(candidate.Candidacy, "agree_on_term", agree_on_term)]


def _rewind_and_truncate() -> list[Patch]:
    """F7: an ack moves `next` back, and a follower truncates after the previous entry."""
    accepted = progress.FollowerProgress.accepted

    def rewinding(self: progress.FollowerProgress, index: int) -> bool:
        news = accepted(self, index)
        self.next = index + 1
        return news

    def take(self: follower.Follower, message: Any) -> None:
        engine, log = self._engine, self._engine.log
        index = message.prev_index
        if not message.entries or index < log.base_index:
            return
        if index < log.last_index:
            engine.storage.truncate_from(index + 1)
        for term, data in message.entries:
            index += 1
            engine.write(Entry(data, index, term))

    return [(progress.FollowerProgress, "accepted", rewinding), (follower.Follower, "_take", take)]


def _any_log_may_lead() -> list[Patch]:
    """A vote is granted without comparing the candidate's log (Raft, §5.4.1)."""
    return [(candidate, "log_is_current", lambda *_: True)]


def _no_barrier() -> list[Patch]:
    """Leader work begins at the election, before earlier entries are applied (O1)."""
    begin = leader.Leadership.begin

    def begin_at_once(self: leader.Leadership) -> None:
        begin(self)
        if not self.announced:
            self.announced = True
            term = self._engine.term
            self._engine._notify(lambda observer: observer.on_leadership(term))

    return [(leader.Leadership, "begin", begin_at_once)]


def _stale_tokens_count() -> list[Patch]:
    """A completion is accepted even if another worker holds the execution."""
    judge = leases.check_report

    def lenient(store: Any, execution: Any, token: int, reported: Any) -> ItemResult:
        verdict = judge(store, execution, token, reported)
        stale = verdict is ItemResult.STALE and execution.state not in TERMINAL
        return ItemResult.ACCEPTED if stale else verdict

    return [(leases, "check_report", lenient)]


def _early_answers() -> list[Patch]:
    """A claim that was leased ahead gets its response before the due time."""

    def hand_over(self: ClaimMatcher, waiter: Any, held: list[Any]) -> None:
        self._respond(waiter, held)

    return [(ClaimMatcher, "_deliver", hand_over)]


def _leases_never_end() -> list[Patch]:
    """Leases never expire, so the job of a dead worker is never redelivered."""
    return [(dispatch_leases.LeaseTracker, "advance", lambda *_: False)]


def _followers_differ() -> list[Patch]:
    """What an entry does depends on the node that applies it."""
    on_applied = RaftGroup.on_applied

    def counting(self: RaftGroup, index: int, *rest: Any) -> None:
        on_applied(self, index, *rest)
        if not self.serving:
            self.state.counters.stale += 1

    return [(RaftGroup, "on_applied", counting)]


def _none_waits() -> list[Patch]:
    """Neither the leader nor the state enforces the overlap rule."""
    return [(timetables.waits, "__code__", (lambda _execution, _level: False).__code__)]


def _limits_forgotten() -> list[Patch]:
    """Neither the leader nor the state enforces queue limits."""
    return [
        (leases, "admit", lambda *_: True),
        (QueueLimiter, "room", lambda _gate, _now_ms: 1_000),
    ]


def _index_reads_a_deleted_job() -> list[Patch]:
    """The search index cannot handle a job that retention deletes in the entry that ends it."""

    def is_idle(job: Job) -> bool:
        assert job.recurrence is not None or type(job.executions) is Execution
        return store.is_idle(job)

    return [(pending, "is_idle", is_idle)]


def _failed_view_halts_the_node() -> list[Patch]:
    """As the previous bug, and the exception of a derived view reaches consensus."""

    def observe(_views: DerivedViews, replica: Any, _view: str, observer: Any) -> None:
        replica.add_observer(observer)

    return [*_index_reads_a_deleted_job(), (DerivedViews, "observe", observe)]


def _index_misses_changes() -> list[Patch]:
    """The search index keeps a job as it first saw it, without later errors."""
    return [(pending.PendingIndex, "on_applied", _nothing)]


def _deaths_are_reported_again() -> list[Patch]:
    """A notification leaves one of its events counted."""
    decide = notifier.decide_events

    def forgetful(*arguments: Any) -> Any:
        notify = decide(*arguments)
        return notify and replace(notify, count=max(notify.count - 1, min(notify.count, 1)))

    return [(notifier, "decide_events", forgetful)]


def _full_buffer_is_dropped() -> list[Patch]:
    """The archive's buffer is dropped when it exceeds its size, although the archive works."""
    on_applied = Feed.on_applied

    def dropping(self: Feed, *entry: Any) -> None:
        on_applied(self, *entry)
        if self.bytes > self.max_bytes:
            self.drop()

    return [(Feed, "on_applied", dropping)]


def _shared_request_is_repeated_under_a_new_id() -> list[Patch]:
    """The jobs of a shared request are sent alone once a response to it has been lost."""
    outcome = batching._Batch.outcome

    def forgetful(self: Any, place: int) -> Any:
        return None if self._maybe_applied else outcome(self, place)

    return [(batching._Batch, "outcome", forgetful)]


def _job_sent_alone_gets_a_new_time_limit() -> list[Patch]:
    """The time that a call has spent in a batch does not count against its limit."""
    return [(batching._Batch, "left_ms", lambda _batch, client: client.timeout_ms)]


def _store_call_outlasts_its_deadline() -> list[Patch]:
    """An attempt that has begun is awaited until it ends."""

    async def wait(attempts: Any, _limit_ms: int) -> None:
        await access.wait_in_loop(attempts, 300_000)

    return [(stored_values, "wait_in_loop", wait)]


async def _forget_the_expired(sweep: Any, _found: object) -> None:
    sweep._expired.clear()


def _search_skips_the_state() -> list[Patch]:
    async def search_state(self: Any) -> int:
        return self._services.state.applied_index

    return [(store_endpoints._Search, "_search_state", search_state)]


UNSAFE: dict[str, Callable[[], list[Patch]]] = {
    "acks-before-sync": _acks_before_sync,
    "start-without-sync": _start_without_sync,
    "start-trusts-the-page-cache": _start_trusts_the_page_cache,
    "votes-not-durable": _votes_not_durable,
    "terms-ignored-on-acks": _terms_ignored_on_acks,
    "rewind-and-truncate": _rewind_and_truncate,
    "any-log-may-lead": _any_log_may_lead,
    "no-barrier": _no_barrier,
    "stale-tokens-count": _stale_tokens_count,
    "early-answers": _early_answers,
    "leases-never-end": _leases_never_end,
    "followers-differ": _followers_differ,
    "none-waits": _none_waits,
    "limits-forgotten": _limits_forgotten,
    "index-reads-a-deleted-job": _index_reads_a_deleted_job,
    "failed-view-halts-the-node": _failed_view_halts_the_node,
    "index-misses-changes": _index_misses_changes,
    "deaths-are-reported-again": _deaths_are_reported_again,
    "full-buffer-is-dropped": _full_buffer_is_dropped,
    "shared-request-is-repeated-under-a-new-id": _shared_request_is_repeated_under_a_new_id,
    "store-call-outlasts-its-deadline": _store_call_outlasts_its_deadline,
    "search-for-references-skips-the-state": _search_skips_the_state,
    "sweep-writes-no-notes": lambda: [(Sweep, "apply", _forget_the_expired)],
    "job-sent-alone-gets-a-new-time-limit": _job_sent_alone_gets_a_new_time_limit,
    **DURABLE_BUGS,
    **LIMIT_BUGS,
    **{name: partial(without_rule, name) for name in NAMES},
}
"""The patches, by name."""


@contextlib.contextmanager
def unsafe(name: str | None) -> Iterator[None]:
    """Patch a bug in for the duration of the block. None patches nothing."""
    assert name is None or is_interpreted(), "a compiled function can not be replaced"
    with contextlib.ExitStack() as stack:
        for target, attribute, replacement in UNSAFE[name]() if name is not None else ():
            stack.callback(setattr, target, attribute, getattr(target, attribute))
            setattr(target, attribute, replacement)
        yield
