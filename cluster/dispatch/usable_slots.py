"""Counts the slots that a queue can use now: those of its running jobs and those that could start.

The limits are applied to counts, so the result needs no claim and does not depend on the backlog's
length. The jobs of a lane are taken to cost the same as its head.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import islice
from math import ceil
from typing import Final

from timeball.cluster.dispatch.claims.lanes import Lane, Needs
from timeball.cluster.dispatch.claims.queue_limits import QueueLimiter
from timeball.cluster.dispatch.claims.roster import Profile
from timeball.cluster.dispatch.scheduler import Scheduler
from timeball.cluster.dispatch.worker_registry import UNKNOWN
from timeball.cluster.state.indexes.key_holders import KeyRight, key_right
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.batches import batch_size
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.durable import VERSION_TAG
from timeball.cluster.state.schema.named_limits import LimitKey
from timeball.cluster.state.schema.worker_profiles import LEFTOVER

MAX_EXAMINED: Final = 2_000
"""The concurrency keys and lanes of a queue that one count examines."""
_ABSENT_FLEET_MS: Final = 600_000
"""How long jobs ask for a worker of a fleet that may have been retired."""


class SlotCount:
    """One count for one queue, for all workers or for those of one `version`."""

    def __init__(
        self, state: StateMachine, scheduler: Scheduler, queue: str, version: str = ""
    ) -> None:
        self._state = state
        self._scheduler = scheduler
        self._queue = queue
        self._version = version
        self._roster = scheduler.rosters.of(queue)
        self._now_ms = scheduler.now_ms()
        self._limiter = scheduler.limits.limiter(queue) or QueueLimiter(state, queue)
        self._examinable = MAX_EXAMINED
        # Lanes may share a key or a limit, so each gets only what the earlier ones have left.
        self._by_key: Counter[str] = Counter()
        self._places: Counter[LimitKey] = Counter()
        self._costs: Counter[LimitKey] = Counter()
        """These three count the jobs that would start."""

    def running(self) -> int:
        """Count the slots of the leases. A batch takes one, and an idle lease none."""
        counts = self._state.queues.get(self._queue)
        if counts is None:
            return 0
        if not (counts.leased and (counts.batch_jobs or self._version)):
            return counts.leased_to_workers
        # The state does not record batches. Leases of one task that a worker got at one time are
        # taken to fill as few as possible.
        calls: Counter[tuple[str, int, str, int]] = Counter()
        for one in self._state.leased.values():
            if one.job.queue != self._queue or one.is_idle or one.job.options.workflow is not None:
                continue
            attempt = one.latest
            if not self._version or self._is_own(one):
                size = max(batch_size(one), 1)
                calls[attempt.worker, attempt.claimed_ms, one.job.options.task, size] += 1
        return sum(ceil(count / call[-1]) for call, count in calls.items())

    def _is_own(self, leased: Execution) -> bool:
        """Whether a lease counts for the version. A new leader may not know its holder yet."""
        holder = self._scheduler.workers.entry(leased.latest.worker, self._queue)
        if holder is None or holder.profile is UNKNOWN:
            return self._version_takes(self._scheduler.ready.needs(leased))
        return self._version in holder.profile.versions

    def startable(self) -> int:
        """Count the slots of the due jobs that could start. Call either this or `awaits`, once."""
        # A resumption goes on with an attempt, so the queue's rate limit does not stop it.
        resumptions = self._scheduler.ready.sets_of(self._queue, only_resumptions=True)
        room = self._limiter.room(self._now_ms) + len(resumptions or ())
        room = min(room, self._limiter.room_for_resumptions())
        slots = 0
        is_wanted = self._version_takes if self._version else self._fleet_takes
        for jobs, per_slot in self._groups(is_wanted):
            if not room:
                break
            jobs = min(jobs, room)
            room = room - jobs
            slots = slots + ceil(jobs / per_slot)
        # A scaler starts no worker at 0. But a full count would start many for jobs that perhaps
        # none of them can run, so one is tried.
        if room and not (slots or self._version):
            return int(any(jobs for jobs, _ in self._groups(self._may_find_worker)))
        return slots

    def awaits(self, worker: str) -> bool:
        """Return whether a worker can expect a due job, once rate limits and batches allow it."""
        scheduler = self._scheduler
        queue = self._queue
        # `--until-empty` asks this. Its worker waits for a rate limit, but not for a pause.
        if not self._limiter.room_for_resumptions():
            return False
        own = [one.profile for one in scheduler.workers.of_worker(worker) if one.queue == queue]

        def takes(needs: Needs) -> bool:
            return not own or own[0] is UNKNOWN or self._roster.takes(own[0], needs)

        if any(jobs for jobs, _ in self._groups(takes)):
            return True
        return any(map(takes, scheduler.limits.gates.delayed(queue, self._now_ms)))

    @cached_property
    def _profiles_of_version(self) -> list[Profile]:
        profiles = (*self._roster.current, *self._roster.stored)
        return [one for one in profiles if self._version in one.versions]

    def _version_takes(self, needs: Needs) -> bool:
        """A version that has had no worker in the queue is taken to have every task and tag."""
        roster = self._roster
        version = self._version
        if self._profiles_of_version:
            return roster.any_takes(needs, self._profiles_of_version)
        if _needs_version(needs):
            return VERSION_TAG + version in needs[0]
        return version not in self._state.draining_versions

    def _fleet_takes(self, needs: Needs) -> bool:
        """More workers would be like the current ones or, without active ones, like the last."""
        roster = self._roster
        if roster.any_takes(needs, roster.current):
            return True
        if _needs_version(needs) or roster.current - roster.draining:
            return False
        last = [one for one in roster.stored if one in roster.active][-1:]
        return roster.able(needs, last) == last

    def _may_find_worker(self, needs: Needs) -> bool:
        """Whether to try one worker: of another fleet, or with code that has not run yet."""
        roster = self._roster
        workers = self._scheduler.workers
        sets = self._scheduler.ready.sets_of(self._queue)
        if sets is None or _needs_version(needs):
            return False
        waited_ms = self._now_ms - sets.oldest_due_of(*needs)
        if waited_ms < _ABSENT_FLEET_MS and roster.any_takes(needs, roster.active):
            return True
        if roster.current:
            return False
        seen_ms = workers.last_seen_ms(self._queue)
        # A worker that ran since the jobs came due has left them, so another would not help.
        return seen_ms is None or waited_ms <= workers.monotonic_ms() - seen_ms

    def _groups(self, is_wanted: Callable[[Needs], bool]) -> Iterator[tuple[int, int]]:
        """Yield numbers of jobs that keys and named limits allow, and how many share a slot."""
        ready = self._scheduler.ready
        queue = self._queue
        sets = ready.sets_of(queue)
        lanes = ready.lanes.get(queue)
        keyed = ready.keyed.get(queue, {}) if self._limiter.limits_keys else {}
        is_cut_short = False
        by_needs = () if sets is None else sets.by_needs()
        for needs, count in by_needs:
            if not is_wanted(needs):
                continue
            keys = keyed.get(needs, {})
            offers = {} if lanes is None else lanes.offers.get(needs, {})
            # These are the jobs without a key or a lane. `count` includes only the head of a lane.
            yield max(count - sum(keys.values()) - len(offers), 0), 1
            is_cut_short |= len(keys) + len(offers) > self._examinable
            for (key, right), jobs in islice(keys.items(), self._examinable):
                self._examinable -= 1
                yield self._take_key(key, right, jobs), 1
            for lane in islice(offers, self._examinable):
                self._examinable -= 1
                yield self._take_lane(lane), 1 if lane.batch is None else lane.batch.size
        for packed in self._scheduler.windows.backlogs(queue):
            first = packed.first
            # A limit allows no more than the window's jobs, for which their lane has counted.
            is_stopped = packed.lacks_room or first in self._scheduler.limits.gates.entries
            if not (is_stopped or self._state.is_held_by_tenant(first)):
                yield packed.count if is_wanted(ready.needs(first)) else 0, 1
        yield int(is_cut_short), 1  # so that a worker starts, whose claims examine the others

    def _take_key(self, key: str, right: KeyRight, jobs: int) -> int:
        jobs = max(min(jobs, self._limiter.key_capacity(key, right) - self._by_key[key]), 0)
        self._by_key[key] += jobs
        return jobs

    def _take_lane(self, lane: Lane) -> int:
        assert lane.head is not None
        limits = self._state.limits
        head = lane.head
        jobs = lane.size
        for use in head.uses:
            place = (use.limit, use.key)
            if limits.obstacle(use, self._now_ms, self._places[place], self._costs[place]):
                return 0
            usage = limits.usage(use.limit, use.key, self._now_ms)
            allowance = usage.allowance
            assert allowance is not None
            if allowance.max_concurrency:
                jobs = min(jobs, allowance.max_concurrency - usage.leased - self._places[place])
            if allowance.rate_limit is not None and use.cost:
                jobs = min(jobs, (allowance.max_cost - usage.used - self._costs[place]) // use.cost)
        if lane.key_gate is not None:
            jobs = self._take_key(lane.key_gate.key, key_right(head.execution), jobs)
        for use in head.uses:
            self._places[use.limit, use.key] += jobs
            self._costs[use.limit, use.key] += jobs * use.cost
        return jobs


def _needs_version(needs: Needs) -> bool:
    return needs[1].endswith(LEFTOVER) or any(tag.startswith(VERSION_TAG) for tag in needs[0])
