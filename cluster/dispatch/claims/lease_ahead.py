"""Lease-ahead: leases executions to waiting claims shortly before they are due (decision 0005).

The lease is committed by the due time, and the response is held until then. This takes consensus
off the path from the due time to the worker. It is only a shortcut: an execution that is passed
over here stays in the wheel, and reaches a claim through the ready queue, one commit later.

The *lookahead* is how long before its due time an execution may be leased. A *span* is the range of
due times that go to one claim, whose response waits for the last of them.

A claim can accept executions *ahead*. It then gets those of a much wider span as soon as the lease
is committed, and its worker waits for each due time. That takes one request per span instead of one
per millisecond.

The executions of one due time are bound all together or not at all, because the wheel knows no
priorities. If there are more than the claims can take, the ready queue decides their order.

A queue keeps its last claim for jobs that are due immediately. A worker with a single long poll has
no second claim, so its *sole* claim is leased ahead too, and *recalled* if an earlier job arrives.
A recall costs a release and another claim. So after one, and after having claims to spare, a queue
keeps its last claim for a while.

`claimed_at` is the due time, and the lease runs in full from there. The special cases are:

- A queue with settings always keeps its last claim, because the lease would take a share of its
  limits.
- A job with a named limit is leased ahead only if all jobs of its due time fit now, nothing due
  uses its keys, and no rate of theirs has a burst.
- At a low rate, the leader requests an entry of its own only at half the lookahead, so the lease
  usually shares an entry with a report.
- If the job is cancelled, the cluster is paused or the client disconnects, the lease is released at
  the due time. The claim is not bound again, because its request id is already recorded.
- While log time is ahead of the leader's clock, nothing is leased ahead.
"""

# Compiled with mypyc.

from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Sequence
from heapq import heappop, heappush
from typing import Final

from mypy_extensions import trait

from timeball.cluster.dispatch.claims.queue_limits import QueueLimiter, QueueLimits
from timeball.cluster.dispatch.claims.ready import MAX_CLAIM_BYTES, ReadyWork
from timeball.cluster.dispatch.claims.waiter_queue import WaiterQueue
from timeball.cluster.dispatch.claims.waiters import ClaimRequest, Waiter
from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.dispatch.leases.tracker import HELD, Lease, LeaseTracker
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import delivery_bytes
from timeball.cluster.state.schema.bounds import MAX_LOOKAHEAD_MS
from timeball.cluster.state.schema.defaults import NO_OPTIONS

_CLOCK_STEP_TOLERANCE_MS: Final = 100
"""How long a held response waits for a wall clock that was set back. It must not be sent early, but
its leases are running. So after this time they are released, which uses no attempt.
"""
KEEP_LAST_MS: Final = 2_000
"""How long a queue keeps its last claim for work that is due immediately."""


@trait
class SchedulerHooks:
    """The interface through which claim matching calls back into `Scheduler`.

    A trait instead of a `Protocol`, so that compiled code calls these methods directly.
    """

    def now_ms(self) -> int:
        """Return the time against which due times are compared, in epoch milliseconds."""
        raise NotImplementedError

    def reserve(self, executions: Sequence[Execution]) -> None:
        """Take executions out of the wheel: they were bound to a claim before they are due."""
        raise NotImplementedError

    def unbind(self, executions: Sequence[Execution]) -> None:
        """Forget executions that were bound to a claim, which now has its result."""
        raise NotImplementedError

    def reschedule(self, executions: Sequence[Execution]) -> None:
        """Schedule again executions whose claim was not granted."""
        raise NotImplementedError

    def wake_by(self, at_ms: int) -> None:
        """Run a tick no later than `at_ms` on the monotonic clock."""
        raise NotImplementedError

    def retry_lease_ahead(self) -> None:
        """Reconsider upcoming executions: a claim has arrived that may be leased ahead."""
        raise NotImplementedError


def group_by_queue(upcoming: Iterable[list[Execution]], most: int) -> dict[str, list[Execution]]:
    """Group upcoming executions by queue: whole due times only, at most `most` executions in all.

    Lease-ahead takes claims in their order, and does not compare tags. So a queue's list ends
    before the first due time at which an execution requires tags, is pinned to a version, or keeps
    a place of a named limit. The ready queue then decides which claim gets it. Later executions
    are left out too, because they would take the claims that it needs.
    """
    queues: dict[str, list[Execution]] = {}
    ends_ms: dict[str, int] = {}
    room = most
    for instant in upcoming:
        room -= len(instant)
        if room < 0:
            break
        for execution in instant:
            queue = execution.job.queue
            options = execution.job.options
            table = execution.table
            if (options is not NO_OPTIONS and options.requires) or (
                table is not None and (table.places or table.pin)
            ):
                ends_ms.setdefault(queue, execution.due_ms)
            if queue not in queues:
                queues[queue] = []
            queues[queue].append(execution)
    for queue, end_ms in ends_ms.items():
        queues[queue] = [one for one in queues[queue] if one.due_ms < end_ms]
    return queues


def assign_to_claims(
    waiters: Iterable[Waiter],
    executions: list[Execution],
    until_ms: int,
    span_ms: int,
    max_per_claim: int,
    batch_ms: int = 0,
    workers: int = 1,
) -> list[tuple[Waiter, list[Execution]]]:
    """Divide the executions that are due by `until_ms` among claims.

    Executions within `span_ms` go to one claim. A span that extends beyond `until_ms` is left for a
    later entry. Assignment stops before the first due time that the claims cannot take completely,
    or at which a claim would get a task that it does not have.

    A claim that accepts executions ahead takes a span of `batch_ms`. That may begin as much after
    `until_ms`, so that it usually joins an entry that is written anyway. The first `workers` claims
    are of different workers, and share their executions.

    Example: `until_ms` is 1020 and `span_ms` 1. The claims A and B take two executions each.

        due times                A gets       B gets   what remains
        1010, 1011, 1015         1010, 1011   1015     nothing
        1010, 1020               1010         -        1020, whose span is not complete yet
        1010, 1015, 1015, 1015   1010         -        all of 1015, because B could take only two
    """
    given: list[tuple[Waiter, list[Execution]]] = []
    at = 0  # the first execution that no claim has
    for waiter in waiters:
        if at == len(executions):
            return given
        request = waiter.request
        most = min(request.max_executions, max_per_claim)
        first_ms = executions[at].due_ms
        if request.ahead and batch_ms > 0:
            if first_ms > until_ms + batch_ms:
                break
            last_ms = first_ms + batch_ms
            is_cut_short = False
        else:
            if first_ms > until_ms:
                break
            last_ms = min(first_ms + span_ms, until_ms)
            is_cut_short = first_ms + span_ms > until_ms
        end = _end_of_span(executions, at, last_ms)
        share = request.share_of(end - at, workers - len(given))
        taken = executions[at : at + min(most, share)]
        filling = _count_to_fill(taken)
        if filling:
            most = filling
            taken = taken[:filling]
        if is_cut_short and len(taken) < most:
            return given  # in a later entry this claim gets the whole span, which saves a claim
        if request.tasks is not None:
            known = _known_prefix(request, taken)
            if known < len(taken):
                at += known
                given.append((waiter, taken[:known]))
                break
        at += len(taken)
        given.append((waiter, taken))
    if at < len(executions):
        return _due_before(given, executions[at].due_ms)
    return given


def _due_before(
    given: list[tuple[Waiter, list[Execution]]], end_ms: int
) -> list[tuple[Waiter, list[Execution]]]:
    """Take back the executions of a due time that the claims could not take completely."""
    kept: list[tuple[Waiter, list[Execution]]] = []
    for waiter, taken in given:
        before = [one for one in taken if one.due_ms < end_ms]
        if before:
            kept.append((waiter, before))
    return kept


def _end_of_span(executions: list[Execution], at: int, last_ms: int) -> int:
    """Return the place, from `at` on, of the first execution that is due after `last_ms`."""
    end = len(executions)
    while at < end:
        middle = (at + end) // 2
        if executions[middle].due_ms <= last_ms:
            at = middle + 1
        else:
            end = middle
    return at


def _count_to_fill(executions: list[Execution]) -> int:
    """Count the leading executions whose payloads fill a claim; 0 if all of them do not."""
    size = 0
    for place, execution in enumerate(executions):
        size += delivery_bytes(execution)
        if size >= MAX_CLAIM_BYTES:
            return place + 1
    return 0


def _known_prefix(request: ClaimRequest, executions: list[Execution]) -> int:
    """Count the executions before the first whose task a claim does not have."""
    for place, execution in enumerate(executions):
        if not request.has_task(execution.job.options.task):
            return place
    return len(executions)


class _DueGroup:
    """The claims whose last execution has the same due time, in response order."""

    def __init__(self, by_ms: int) -> None:
        self.by_ms = by_ms
        """The expected due time on the monotonic clock."""
        self.answers: list[tuple[Waiter, list[Lease]]] = []


class HeldResponses:
    """Granted claims with their leases, held until their executions are due."""

    def __init__(self) -> None:
        self._groups: dict[int, _DueGroup] = {}
        self._dues_ms: list[int] = []
        """The keys of `_groups`, as a heap."""

    def __len__(self) -> int:
        return sum(len(instant.answers) for instant in self._groups.values())

    def put(self, due_ms: int, by_ms: int, waiter: Waiter, leases: list[Lease]) -> None:
        """Hold a response until `due_ms` on the wall clock, expected at `by_ms` (monotonic)."""
        instant = self._groups.get(due_ms)
        if instant is None:
            instant = self._groups[due_ms] = _DueGroup(by_ms)
            heappush(self._dues_ms, due_ms)
        instant.answers.append((waiter, leases))

    def next_due_ms(self) -> int | None:
        """Return the wall-clock time at which to call `due` next."""
        return self._dues_ms[0] if self._dues_ms else None

    def due(self, now_ms: int) -> list[tuple[Waiter, list[Lease]]]:
        """Remove and return the entries that are due, in order."""
        answers: list[tuple[Waiter, list[Lease]]] = []
        while self._dues_ms and self._dues_ms[0] <= now_ms:
            answers += self._groups.pop(heappop(self._dues_ms)).answers
        return answers

    def overdue(self, monotonic_ms: int) -> list[tuple[Waiter, list[Lease]]]:
        """Remove and return the responses that are not due only because the clock was set back."""
        answers: list[tuple[Waiter, list[Lease]]] = []
        dues_ms = self._dues_ms
        while dues_ms and self._groups[dues_ms[0]].by_ms + _CLOCK_STEP_TOLERANCE_MS < monotonic_ms:
            answers += self.due(dues_ms[0])
        return answers

    def take_all(self) -> list[Waiter]:
        """Remove and return every claim, regardless of its due time."""
        # The term has ended. The leases stay in the log, and the next leader delivers them when the
        # worker repeats its request id.
        return [waiter for waiter, _ in self.due(max(self._dues_ms, default=0))]


class SoleClaims:
    """The claims that were leased ahead as the last of their queue. Times are monotonic."""

    def __init__(self) -> None:
        self.bound: dict[str, Waiter] = {}
        self._kept_until_ms: OrderedDict[str, int] = OrderedDict()
        """Queues that keep their last claim, ordered by when that ends."""

    def allows(self, queue: str, now_ms: int) -> bool:
        """Whether the last claim of a queue may be leased ahead."""
        return queue not in self.bound and self._kept_until_ms.get(queue, now_ms) <= now_ms

    def keep_last(self, queue: str, now_ms: int) -> None:
        """Keep the last claim of a queue for `KEEP_LAST_MS`."""
        kept = self._kept_until_ms
        kept[queue] = now_ms + KEEP_LAST_MS
        kept.move_to_end(queue)
        while next(iter(kept.values())) <= now_ms:  # it stops at the entry above, if not sooner
            kept.popitem(last=False)

    def forget(self, waiter: Waiter) -> None:
        """Forget a claim that got its response or is waiting again."""
        if self.bound and self.bound.get(waiter.request.queue) is waiter:
            del self.bound[waiter.request.queue]


class LeaseAhead:
    """Chooses what to lease before it is due, and holds the responses until it is."""

    def __init__(
        self,
        waiters: WaiterQueue,
        ready: ReadyWork,
        limits: QueueLimits,
        leases: LeaseTracker,
        context: Context,
        scheduler: SchedulerHooks,
    ) -> None:
        self._state = context.state
        self._waiters = waiters
        self._ready = ready
        self._limits = limits
        self._leases = leases
        self._commit = context.commit
        self._timers = context.timers
        self._settings = context.settings
        self._scheduler = scheduler
        self.sole = SoleClaims()
        self.held = HeldResponses()

    def lookahead_ms(self) -> int:
        """How long before its due time an execution may be leased.

        It must cover a commit, which takes longer on a busy node. Beyond `MAX_LOOKAHEAD_MS`, the
        state would refuse the lease as early.
        """
        growth = self._settings.lookahead_growth * self._busy()
        return min(round(self._settings.lookahead_ms * (1 + growth)), MAX_LOOKAHEAD_MS)

    def span_ms(self) -> int:
        """Return the largest spread of due times that one claim may be leased ahead.

        The first execution waits for the last. So the span is wide only on a busy node, where
        fewer claims are worth that lag.
        """
        least = self._settings.lookahead_span_ms
        most = self._settings.lookahead_span_max_ms
        return least + round((most - least) * self._busy())

    def batch_ms(self) -> int:
        """Return the span for claims that accept executions ahead; 0 if none is waiting.

        Executions are then leased up to twice this beyond the lookahead. So it is at most half of
        what the lookahead leaves of `MAX_LOOKAHEAD_MS`.
        """
        if not self._waiters.ahead or not self._settings.lookahead_ms:
            return 0
        return min(self._settings.lookahead_batch_ms, (MAX_LOOKAHEAD_MS - self.lookahead_ms()) // 2)

    def _busy(self) -> float:
        """Return the load: 0 up to quarter-full entries, 1 from three-quarters full."""
        return min(max(2 * self._commit.load - 0.5, 0.0), 1.0)

    def assign(
        self,
        upcoming: Iterable[list[Execution]],
        now_ms: int,
        until_ms: int,
        span_ms: int,
        room: int,
        with_ready_work: Container[str],
    ) -> Iterator[tuple[Waiter, list[Execution], QueueLimiter | None]]:
        """Assign at most `room` executions that come due by `until_ms` to waiting claims.

        `upcoming` has one list per due time, in order. Executions within `span_ms` go to one
        claim. Queues in `with_ready_work` are skipped, because ready work goes first.
        """
        monotonic_ms = self._timers.monotonic_ms()
        for queue, executions in group_by_queue(upcoming, room).items():
            depth = self._waiters.depth(queue)
            if depth > 1:
                self.sole.keep_last(queue, monotonic_ms)
            sole = depth == 1 and self.may_bind_sole(queue)
            usable_claims = 1 if sole else depth - 1
            if usable_claims <= 0 or queue in with_ready_work:
                continue
            # The state would refuse what exceeds the queue's limits, or the jobs' named limits.
            limiter = self._limits.limiter_for(queue, executions)
            if limiter is not None:
                executions = self._limits.ahead(limiter, executions, now_ms)
            named_limits = self._limits.gates.table
            executions = named_limits.ahead(executions, now_ms)
            waiters, workers = self._takers(queue, usable_claims, len(executions))
            assigned = assign_to_claims(
                waiters,
                executions,
                until_ms=until_ms,
                span_ms=span_ms,
                max_per_claim=self._settings.max_executions_per_claim,
                # Leases that wait in a worker would take their share of the limits meanwhile.
                batch_ms=0 if self._limits.has_settings(queue) else self.batch_ms(),
                workers=workers,
            )
            for waiter, taken in assigned:
                # Until the entry is applied, only the leader knows that these use their limits.
                self._scheduler.reserve(taken)
                named_limits.bind_ahead(taken)
                if limiter is not None:
                    limiter.bind(taken)
                if sole:
                    self.sole.bound[queue] = waiter
                yield waiter, taken, limiter

    def _takers(self, queue: str, claims: int, executions: int) -> tuple[list[Waiter], int]:
        """Return the claims to use, in order, and how many workers share the executions.

        If there are more executions than the first claim's `share`, one claim of each worker goes
        first. Otherwise a worker with several claims could get them all.
        """
        line = list(self._waiters.first_n(queue, min(claims, executions)))
        if not line or not 0 < line[0].request.share < executions:
            return line, 1
        firsts = self._waiters.one_per_worker(queue, executions)
        without_repeats = list(dict.fromkeys(firsts + line))
        return without_repeats[:claims], len(firsts)

    def may_bind_sole(self, queue: str) -> bool:
        """Whether the only waiting claim of a queue may be leased ahead.

        Never in a queue with settings: until it is recalled, the lease takes a share of its limits.
        """
        allowed = self.sole.allows(queue, self._timers.monotonic_ms())
        return allowed and not self._limits.has_settings(queue)

    def delay_response(self, waiter: Waiter, leases: list[Lease], due_ms: int, now_ms: int) -> bool:
        """Hold a granted claim's response until `due_ms`. Return whether it is a sole claim."""
        by_ms = self._timers.monotonic_ms() + due_ms - now_ms
        self.held.put(due_ms, by_ms, waiter, leases)
        self._scheduler.wake_by(by_ms)
        if self.sole.bound.get(waiter.request.queue) is not waiter:
            return False
        waiter.early = leases
        return True

    def recall_sole(self, queue: str) -> Waiter | None:
        """Release the leases of a queue's sole claim if earlier work has become ready.

        Returns that claim, which must get an empty response. Its worker then claims again and
        receives the jobs in due order.
        """
        if queue not in self.sole.bound:
            return None
        waiter = self.sole.bound[queue]
        leases = waiter.early
        # Without leases, its entry is still in flight, and the matcher asks again after the grant.
        # If they are due, the new work is not earlier.
        if not leases or leases[0].execution.due_ms <= self._scheduler.now_ms():
            return None
        if self._ready.has(queue, waiter.request.offered, waiter.request.tasks):
            self.sole.keep_last(queue, self._timers.monotonic_ms())
            for lease in leases:
                self._leases.release_undelivered(lease.execution, lease.token)
            # The claim is answered now, so its entry in `held` must deliver nothing at the due
            # time.
            leases.clear()  # `held` has the same list
            return waiter
        return None

    def still_wanted(self, leases: list[Lease]) -> list[Lease]:
        """Return the leases that still hold, and release those cancelled or paused meanwhile.

        To its user such a job was not due yet, so it must not start although it has a lease.
        """
        # The state refuses claims during a pause, but these were granted before it began.
        if self._state.cluster_paused_ms:
            for lease in leases:
                self._leases.release_undelivered(lease.execution, lease.token)
            return []
        wanted: list[Lease] = []
        for lease in leases:
            execution = lease.execution
            if execution.token != lease.token or execution.state not in HELD:
                continue
            # A lease for the clean-up after a cancellation is still wanted.
            is_paused = execution.is_paused or self._state.is_held_by_tenant(execution)
            if is_paused or (execution.cancel_requested and not execution.cleans_up):
                self._leases.release_undelivered(execution, lease.token)
            else:
                wanted.append(lease)
        return wanted
