"""What requests and background work use of a Raft group and its node, passed as one value."""

# Compiled with mypyc.

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from timeball.client.errors import Conflict, NotFound, OutcomeUnknown
from timeball.client.messages import Finding
from timeball.cluster.archive.interface import Archive
from timeball.cluster.config import NodeSettings, Settings
from timeball.cluster.derived.event_log import EventLog
from timeball.cluster.derived.failures import HEALTH, DerivedViews
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.health.awaited_tasks import AwaitedTasks
from timeball.cluster.health.diagnosis import Diagnosis
from timeball.cluster.health.expiries import Expiry
from timeball.cluster.health.member_list import MemberList
from timeball.cluster.health.schedule_health import Health, ScheduleJudge
from timeball.cluster.health.unhealthy_schedules import UnhealthySchedules
from timeball.cluster.http.messages import Request, Response
from timeball.cluster.maintenance.log_time import LogTime
from timeball.cluster.maintenance.upgrade import level_error
from timeball.cluster.raft.errors import OutcomeUnknown as ConsensusOutcomeUnknown
from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.raft.interface import Replica
from timeball.cluster.runtime.inline_future import InlineFuture
from timeball.cluster.runtime.time_slice import TimeSlice
from timeball.cluster.search.pending import PendingIndex
from timeball.cluster.services.barriers import Barriers
from timeball.cluster.services.completion_waiters import CancelWaiters, CompletionWaiters
from timeball.cluster.services.full_queues import FullQueues
from timeball.cluster.services.inbox_waits import InboxWaits
from timeball.cluster.services.outbox_reports import OutboxReports
from timeball.cluster.services.recent_declarations import RecentDeclarations
from timeball.cluster.services.task_waits import TaskWaits
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.declarations import MAX_DECLARATIONS, Subject
from timeball.cluster.state.schema.operations import AnyOperation
from timeball.cluster.wire.ids import check_queue_name

HOLD_S: Final = 120
"""How long a declaration withstands superseded ones after its last confirmation."""

Propose = Callable[[AnyOperation], InlineFuture[Any]]
MAX_SLOT_WAIT_S: Final = 1.0
PARTLY_APPLIED: Final = "part of the batch may have been applied: retry the whole request"


class Holds:
    """When a worker last confirmed each declaration in effect.

    Only the leader knows this. A new leader treats every declaration as just confirmed.
    """

    def __init__(self) -> None:
        self._term = -1
        self._since_s = 0.0
        self._confirmed_s: dict[Subject, float] = {}
        self.kept: set[Subject] = set()
        """Held without confirmations, while a virtual cluster pauses its workers' polls."""
        self.on_confirm: Callable[[Subject], None] = lambda _: None

    def enter(self, term: int) -> None:
        """Call this first in each request. It forgets what an earlier term saw."""
        # Nothing else removes subjects. Forgetting is safe, because it only prolongs the holds.
        if term != self._term or len(self._confirmed_s) > 6 * MAX_DECLARATIONS:
            self._term = term
            self._since_s = _now_s()
            self._confirmed_s.clear()

    def confirm(self, subject: Subject) -> None:
        """Record that live code agrees with the declaration in effect."""
        self._confirmed_s[subject] = _now_s()
        self.on_confirm(subject)

    def is_held(self, subject: Subject) -> bool:
        """Whether code that agrees with the declaration in effect may still be running."""
        age_s = _now_s() - self._confirmed_s.get(subject, self._since_s)
        return age_s < HOLD_S or subject in self.kept

    def next_lapse_s(self) -> float:
        """Return in how many seconds a hold ends, unless it is confirmed again."""
        times_s = [at_s for subject, at_s in self._confirmed_s.items() if subject not in self.kept]
        left_s = [at_s + HOLD_S - _now_s() for at_s in (self._since_s, *times_s)]
        return min((each for each in left_s if each > 0), default=math.inf)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


@dataclass(frozen=True, kw_only=True, eq=False)
class Services:
    """The parts of a node that requests use."""

    settings: Settings
    me: NodeSettings
    state: StateMachine
    replica: Replica
    member_list: MemberList
    event_log: EventLog
    """Recent events, for the event stream."""
    completion_waiters: CompletionWaiters
    """Requests that wait for an execution to end."""
    dispatcher: Dispatcher
    propose: Propose
    """Submits one operation to the log. Awaiting the future returns its result or raises."""
    congested: Callable[[], bool]
    """Whether to reject new jobs: too many proposals wait, or they wait too long."""
    serving: Callable[[], bool]
    """Whether this node is the active leader."""
    take_snapshot: Callable[[], int]
    """Starts a snapshot of this node's state and returns the log index that it covers."""
    ready: Callable[[], bool]
    """Whether this node has caught up and reaches a majority."""
    wall_clock_ms: Callable[[], int]
    log_time: LogTime
    scrape_metrics: Callable[[], Awaitable[bytes]]
    """Renders the node's metrics in the Prometheus text format."""
    openapi_document: Callable[[], bytes]
    """Built before the node serves, because building it would stall the event loop."""
    refuse: Callable[[], Overloaded] = Overloaded
    """Counts a refusal of new jobs, and returns its error."""
    wall_clock_us: Callable[[], int] = int
    """The unguarded wall clock in microseconds, by default 0; see `fraction_us`."""
    ask_node: Callable[[str, Request], Awaitable[Response]] | None = None
    """Sends a read to the node at a base URL. Raises Unavailable if there is no response."""
    forward: Callable[[Request], Awaitable[Response]] | None = None
    """Sends a write to the leader; see `Forwarder.forward`."""
    # A restarted node begins at its snapshot, which is older than what it has served before.
    catch_up: Callable[[], Awaitable[None]] | None = None
    may_be_deposed: Callable[[], bool] | None = None
    archiving_peers: Callable[[], Mapping[str, bool | None]] = dict
    """Returns whether each peer keeps an archive; None for one that is not connected."""
    expiries: Callable[[], Iterable[Expiry]] = tuple
    """See `ExpiryMonitor.of_cluster`."""
    version: str = ""
    core: str = ""
    """The node's release, and whether its hot paths are compiled."""
    archive: Archive = field(default_factory=Archive)
    """Finished executions and statistics on this node's disk."""
    pending_index: PendingIndex | None = None
    """Finds unfinished jobs by their content. Without it, a search scans them."""
    views: DerivedViews = field(default_factory=lambda: DerivedViews(time.monotonic))
    """Receives the failures of what is only derived from the state."""
    cancel_waiters: CancelWaiters = field(default_factory=CancelWaiters)
    awaited_tasks: AwaitedTasks = field(default_factory=AwaitedTasks)
    inbox_waits: InboxWaits = field(default_factory=InboxWaits)
    task_waits: TaskWaits = field(default_factory=TaskWaits)
    declaration_holds: Holds = field(default_factory=Holds)
    recent_declarations: RecentDeclarations = field(default_factory=RecentDeclarations)
    unapplied: dict[Subject, tuple[Finding, bool, float]] = field(default_factory=dict)
    """See `api.writes.declarations.unapplied`."""
    rivals: dict[Subject, tuple[str, float, float]] = field(default_factory=dict)
    """See `api.writes.declarations.rival_fleets`."""
    outbox_reports: OutboxReports = field(default_factory=OutboxReports)
    full_queues: FullQueues = field(default_factory=FullQueues)
    versions_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Orders the declarations of versions with drains and resumes."""
    unhealthy_schedules: UnhealthySchedules = field(default_factory=UnhealthySchedules)
    time_slice: TimeSlice = field(default_factory=TimeSlice)
    """Shared by all requests that parse or render large batches."""
    batch_slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(2))
    """Batches of jobs that are parsed at a time. With two, a slow one does not hold up the rest."""
    digest_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Allows one state digest at a time: each open snapshot makes every change more expensive."""
    store_search_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Allows one search for unused stored values at a time."""
    barriers: Barriers = field(default_factory=Barriers)
    requests_with_references: dict[Request, list[bytes]] = field(default_factory=dict)
    """Those in progress, with the prefixes of their stored values; see `calls.store_barrier`."""
    dead_letter_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Allows one replay or purge at a time (see `letter_records.exclusive_letters`)."""
    condition_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Allows one conditional write at a time (see `writes.conditions`)."""
    backfill_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Allows one backfill at a time, so that each finds the executions of those before it."""
    membership_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Allows one change of the members or of the leader at a time."""

    @property
    def applied_index(self) -> int:
        """The log index of the state that responses are based on."""
        return self.replica.applied_index

    def now_ms(self) -> int:
        """Return the current time, but never less than log time, even if the clock steps back."""
        # The state's timestamps are in log time, and none of its past events may seem to lie ahead.
        return max(self.wall_clock_ms(), self.state.log_time_ms)

    def fraction_us(self, now_ms: int) -> int:
        """Return how much of the millisecond `now_ms` has passed, or 0 if that is not known."""
        passed_us = self.wall_clock_us() - now_ms * 1_000
        # A wall clock that shows another millisecond may be wrong, and not the node's time.
        return passed_us if 0 <= passed_us < 1_000 else 0

    def diagnosis(self) -> Diagnosis | None:
        """Begin to find out why jobs wait. Returns None unless this node leads."""
        if not self.serving() or self.dispatcher.scheduler is None:
            return None
        return Diagnosis(self.state, self.dispatcher, self.now_ms())

    def schedule_health(self, job: Job) -> Health:
        """Judge a recurring job by what this node knows now."""
        dispatcher = self.dispatcher if self.serving() else None
        try:
            health = ScheduleJudge(self.state, dispatcher, self.now_ms()).health_of(job)
        except Exception as error:  # noqa: BLE001 — one schedule must not hide the others
            self.views.failed(HEALTH, error)
            return Health(
                "blocked", f"Its health is unknown: see the log of node {self.me.name}", 0
            )
        # While log time is ahead, no schedule fires on time, whatever its own record says.
        if health.status != "paused" and (problem := self.log_time.problem):
            return Health("blocked", problem[0].upper() + problem[1:], health.succeeded_ms)
        return health

    async def wait_until_caught_up(self) -> None:
        """Wait until the state is no older than before a restart. Raises Unavailable."""
        if self.catch_up is not None:
            await self.catch_up()

    async def confirm_current(self) -> None:
        """Wait until the state includes every acknowledged write; raises like a strong read."""
        await self.replica.read(0, strong=True)

    async def confirm_leadership(self) -> None:
        """Raise like a strong read if another node may lead. Free while the followers respond."""
        # A cut-off leader steps down later than the others can elect a new one. Responses that
        # write nothing to the log, such as a heartbeat's, would not notice that.
        if self.may_be_deposed is not None and self.may_be_deposed():
            await self.confirm_current()

    def require_level(self, needed: int, feature: str) -> None:
        """Raise Conflict if a member's release lacks a feature.

        While the level may still rise, raise LevelTooLow, which makes the client retry.
        """
        if self.state.level < needed:
            error = level_error(self.state, self.replica, needed, feature)
            raise error if error.awaited else Conflict(str(error))

    def require_capacity(self) -> None:
        """Raise Overloaded while the node is congested. Call it before any work on new jobs.

        Claims and reports never call it, because they are what relieves the congestion.
        """
        if self.congested():
            raise self.refuse()

    async def admit_batch(self) -> None:
        """Take one of `batch_slots`, which the caller releases. Raises Overloaded.

        A batch counts towards congestion only once it is proposed. Without slots, any number that
        arrive together would be admitted, and parsing them would delay claims and reports.
        """
        self.require_capacity()
        clock = asyncio.get_running_loop().time
        arrived_s = clock()
        await self.batch_slots.acquire()
        # Congestion may have begun during the wait, and a long wait is a sign of overload itself.
        if self.congested() or clock() - arrived_s > MAX_SLOT_WAIT_S:
            self.batch_slots.release()
            raise self.refuse()

    def require_queue(self, queue: str, prefix: str = "") -> None:
        """Check that the cluster serves `queue`. Errors name the field `{prefix}queue`.

        Raises InvalidRequest for an invalid name, and NotFound for one that the `queues` setting
        leaves out.
        """
        check_queue_name(queue, prefix)
        queues = self.settings.queues
        if queues is not None and queue not in queues:
            detail = (
                f"queue {queue!r} is not in this cluster's `queues` setting: add it on all nodes"
            )
            raise NotFound.at(f"{prefix}queue", detail)

    def is_known_queue(self, queue: str) -> bool:
        """Whether a queue is configured or holds any job."""
        state = self.state
        listed = self.settings.queues or ()
        return queue in state.queues or queue in state.configured or queue in listed

    def require_known_queue(self, queue: str | None) -> None:
        if queue is not None and not self.is_known_queue(queue):
            detail = f"no queue {queue!r}: a queue exists only while it holds jobs or has settings"
            raise NotFound.at("queue", detail)


async def all_results(proposed: Sequence[InlineFuture[Any]]) -> list[Any]:
    """Wait for the operations that one request was split into, and return their results in order.

    If some failed and others may have been applied, the outcome of the whole request is unknown,
    whatever each error says about its own part.
    """
    results: list[Any] = []
    failures: list[Exception] = []
    for future in proposed:
        try:
            results.append(await future.wait())
        except Exception as error:  # noqa: BLE001 — raised below, when all parts have ended
            failures.append(error)
    if not failures:
        return results
    unknown = bool(results) or any(
        isinstance(failure, ConsensusOutcomeUnknown | OutcomeUnknown) for failure in failures
    )
    # An error such as NotLeader would tell the client that nothing was applied.
    if unknown and len(proposed) > 1:
        raise OutcomeUnknown(PARTLY_APPLIED) from failures[0]
    raise failures[0]
