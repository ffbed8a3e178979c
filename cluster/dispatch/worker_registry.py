"""The workers that the leader has heard from recently.

The registry is in the leader's memory only. Claims, heartbeats and the descriptions that workers
send refresh it, so a new leader's registry fills within seconds. Each entry is one worker in one
queue, so an API key that is limited to some queues sees and changes only their entries.

The workers of a fleet are alike, so a queue's entries are grouped by their profile. A question
about what the workers can run looks at one entry of each group, whatever the size of the fleet.
"""

# Compiled with mypyc.

from collections import OrderedDict
from collections.abc import Callable, Container, Sequence
from typing import Final

from timeball.cluster.dispatch.claims.roster import Profile
from timeball.cluster.state.model.counts import remove_from

LISTED_MS: Final = 30_000
"""How long a worker is listed after its next request could be expected."""
# Clients choose the names of workers, so there must be a bound. Tests replace it, so it is not
# `Final`, which the compiler would inline.
CAPACITY = 500_000
"""The limit on the total weight of all entries. The least recently seen are dropped first."""
_ENTRY_WEIGHT: Final = 20
"""An entry weighs this much, plus one for each task and schedule. Shared ones count once."""
_EXPIRED_AT_ONCE: Final = 8
_MAX_STORE_PROBLEMS: Final = 2_000
_MAX_VACATED: Final = 10_000
UNKNOWN: Final = Profile()
"""The profile of a worker that has sent only heartbeats. Compare it by identity."""


class Presence:
    """One worker in one queue. Times are on the monotonic clock."""

    def __init__(self, worker: str, queue: str) -> None:
        self.worker: Final = worker
        self.queue: Final = queue
        self.seen_ms = 0
        self.until_ms = 0
        self.claimed_ms: int | None = None
        """When its latest claim arrived, if one has in this term."""
        self.store_failed_ms = 0
        """When it began to report a problem with its object store."""
        self.starts = 0
        """How many processes have announced their start under this name."""
        self.source: str | None = None
        """A hash of its code, or "" if it gives none. None until it has described itself."""
        self.profile = UNKNOWN
        self.host = ""
        self.version = ""
        self.concurrency = 0
        self.is_stopping = False
        self.own_queues: dict[str, str] | None = None
        """See `ServedQueue`. None until it has described itself in this term."""
        self.reports_own_queues = False
        self.schedules: frozenset[str] | None = None
        """The names of the schedules in its code. None until it has declared them in this term."""
        self.group: _Group | None = None


class _Group:
    """The entries of one queue that have one profile.

    `members` has every current entry, and may have expired ones until a search meets them. The
    entry with the latest claim is last.
    """

    def __init__(self, profile: Profile) -> None:
        self.profile: Final = profile
        self.members: Final[OrderedDict[Presence, None]] = OrderedDict()


class WorkerRegistry:
    """The entries of one leader term."""

    def __init__(self, monotonic_ms: Callable[[], int]) -> None:
        self.monotonic_ms: Final = monotonic_ms
        self._started_ms = monotonic_ms()
        self._by_queue: dict[str, dict[str, Presence]] = {}
        self._by_worker: dict[str, dict[str, Presence]] = {}
        self._by_age: OrderedDict[Presence, None] = OrderedDict()
        self._groups: dict[str, dict[Profile | None, _Group]] = {}
        """By queue and profile. None stands for `UNKNOWN`, which equals a real profile."""
        self._profiles: dict[str, tuple[int, list[Profile]]] = {}
        """By queue, until when a result of `profiles` holds, and that result."""
        self._sharers: dict[tuple[str, int, int, int], int] = {}
        """How many entries have the same objects as their tasks, `own_queues` and schedules."""
        self._weight = 0
        self._vacated_ms: dict[str, int] = {}
        """By queue, until when the workers of its dropped entries were running."""
        self._store_problems: dict[Presence, tuple[str, str]] = {}

    def __len__(self) -> int:
        return len(self._by_age)

    @property
    def is_complete(self) -> bool:
        """Whether the term has lasted long enough for every worker to have been heard."""
        return self.monotonic_ms() >= self._started_ms + LISTED_MS

    def heard(self, worker: str, queue: str, next_within_ms: int) -> Presence:
        """Record a request of a worker whose next one may take `next_within_ms`."""
        now_ms = self.monotonic_ms()
        workers = self._by_queue.get(queue)
        presence = None if workers is None else workers.get(worker)
        if presence is None:
            presence = self._add(worker, queue, now_ms)
        else:
            self._by_age.move_to_end(presence)
        presence.seen_ms = now_ms
        if presence.group is None:
            self._join(presence)
        # A heartbeat must not shorten the time that an open long poll has earned.
        presence.until_ms = max(presence.until_ms, now_ms + next_within_ms + LISTED_MS)
        return presence

    def claimed(self, worker: str, queue: str, wait_ms: int) -> Presence:
        """Record a claim that may wait for `wait_ms`."""
        presence = self.heard(worker, queue, wait_ms)
        presence.claimed_ms = presence.seen_ms
        if presence.group is not None:
            presence.group.members.move_to_end(presence)
        return presence

    def set_profile(self, presence: Presence, profile: Profile) -> None:
        """Record what a worker can run. Only `Rosters` calls this."""
        self._weigh_tasks(presence, -1)
        self._leave(presence)
        presence.profile = profile
        self._join(presence)
        self._weigh_tasks(presence, 1)
        self._make_room()

    def set_own_queues(self, presence: Presence, own_queues: dict[str, str]) -> None:
        """Record the queues that a worker's code gives its tasks. Entries may share the value."""
        self._weigh_tasks(presence, -1)
        presence.own_queues = own_queues
        self._weigh_tasks(presence, 1)
        self._make_room()

    def set_schedules(self, presence: Presence, schedules: frozenset[str]) -> None:
        """Record the schedules that a worker declares. Entries may share the value."""
        self._weigh_tasks(presence, -1)
        presence.schedules = schedules
        self._weigh_tasks(presence, 1)
        self._make_room()

    def set_expiry(self, presence: Presence, until_ms: int) -> None:
        """Change until when an entry is current."""
        presence.until_ms = until_ms
        self._profiles.pop(presence.queue, None)

    def last_seen_ms(self, queue: str) -> int | None:
        """Return when a queue last had a worker, if it has had one in this term."""
        # `usable_slots` asks this, so that a scaler starts no worker again for jobs that one has
        # left.
        times = [one.seen_ms for one in self._by_queue.get(queue, {}).values()]
        if queue in self._vacated_ms:
            times.append(self._vacated_ms[queue])
        return max(times) if times else None

    def remove(self, presence: Presence) -> None:
        self._weigh_tasks(presence, -1)
        self._leave(presence)
        del self._by_age[presence]
        self._store_problems.pop(presence, None)
        self._weight -= _ENTRY_WEIGHT
        vacated = self._vacated_ms
        now_ms = self.monotonic_ms()
        if len(vacated) >= _MAX_VACATED:
            vacated.clear()
        ran_ms = now_ms if presence.until_ms > now_ms else presence.seen_ms
        vacated[presence.queue] = max(ran_ms, vacated.get(presence.queue, ran_ms))
        remove_from(self._by_queue, presence.queue, presence.worker)
        remove_from(self._by_worker, presence.worker, presence.queue)

    def set_store_problem(self, presence: Presence, problem: tuple[str, str] | None) -> None:
        """Record the name and the error of an object store that the worker cannot use."""
        if self._store_problems.pop(presence, None) is None:
            presence.store_failed_ms = presence.seen_ms
        if problem is not None and len(self._store_problems) < _MAX_STORE_PROBLEMS:
            self._store_problems[presence] = problem

    def failing_stores(self) -> dict[str, dict[Presence, str]]:
        """Return the current entries that report an error, by the name of their store."""
        found: dict[str, dict[Presence, str]] = {}
        now_ms = self.monotonic_ms()
        for presence, (store, detail) in self._store_problems.items():
            if presence.until_ms > now_ms and presence in self._by_age:
                found.setdefault(store, {})[presence] = detail
        return found

    def names(self) -> list[str]:
        """Return the names of all workers, including some whose entries have expired."""
        return list(self._by_worker)

    def of_worker(self, worker: str) -> list[Presence]:
        queues = self._by_worker.get(worker)
        now_ms = self.monotonic_ms()
        return [] if queues is None else [one for one in queues.values() if one.until_ms > now_ms]

    def entry(self, worker: str, queue: str) -> Presence | None:
        """Return a worker's entry in a queue, if it is current."""
        workers = self._by_queue.get(queue)
        presence = None if workers is None else workers.get(worker)
        if presence is None or presence.until_ms <= self.monotonic_ms():
            return None
        return presence

    def has_worker(self, queue: str) -> bool:
        """Return whether a queue has a current worker, whatever its tasks."""
        return bool(self.profiles(queue))

    def has_profile(self, queue: str, profile: Profile) -> bool:
        """Return whether one of a queue's current entries has this profile."""
        groups = self._groups.get(queue)
        group = None if groups is None else groups.get(_group_key(profile))
        if group is None:
            return False
        now_ms = self.monotonic_ms()
        for presence in reversed(group.members):  # noqa: SIM110 (compiled, `any` would test all)
            if presence.until_ms > now_ms:
                return True
        return False

    def count_profiles(self, queue: str) -> int:
        """Return how many profiles a queue's entries have, including some that have expired."""
        return len(self._groups.get(queue, ()))

    def profiles(self, queue: str) -> Sequence[Profile]:
        """Return the profiles of a queue's current entries, which may include `UNKNOWN`.

        While the result is the same object, they have not changed.
        """
        known = self._profiles.get(queue)
        if known is not None and self.monotonic_ms() < known[0]:
            return known[1]
        entries = self.one_per_profile(queue)
        if not entries:
            return ()
        profiles = [one.profile for one in entries]
        self._profiles[queue] = min([one.until_ms for one in entries]), profiles
        return profiles

    def one_per_profile(self, queue: str, excluded: Container[str] = ()) -> list[Presence]:
        """For each of a queue's profiles, return the current entry with the latest claim."""
        groups = self._groups.get(queue)
        now_ms = self.monotonic_ms()
        found: list[Presence] = []
        if groups is None:
            return found
        expired: list[Presence] = []
        for group in groups.values():
            for presence in reversed(group.members):
                if presence.until_ms <= now_ms:
                    expired.append(presence)
                elif presence.worker not in excluded:
                    found.append(presence)
                    break
        # Later searches then skip them. They stay in the other indexes, and `heard` lets them
        # rejoin.
        for presence in expired:
            self._leave(presence)
        return found

    def of_queue(self, queue: str) -> list[Presence]:
        """Return a queue's current entries."""
        workers = self._by_queue.get(queue)
        now_ms = self.monotonic_ms()
        return [] if workers is None else [one for one in workers.values() if one.until_ms > now_ms]

    def queues_by_version(self) -> dict[str, set[str]]:
        found: dict[str, set[str]] = {}
        for queue in list(self._groups):
            for profile in self.profiles(queue):
                for version in profile.versions:
                    found.setdefault(version, set()).add(queue)
        return found

    def _join(self, presence: Presence) -> None:
        groups = self._groups.setdefault(presence.queue, {})
        key = _group_key(presence.profile)
        group = groups.get(key)
        if group is None:
            group = _Group(presence.profile)
            groups[key] = group
            self._profiles.pop(presence.queue, None)
        presence.group = group
        group.members[presence] = None
        # One that joins without a claim must not pass for the group's latest claim, by which the
        # diagnosis tells whether workers are stalled.
        if presence.claimed_ms != presence.seen_ms:
            group.members.move_to_end(presence, last=False)

    def _leave(self, presence: Presence) -> None:
        group = presence.group
        if group is None:
            return
        presence.group = None
        del group.members[presence]
        self._profiles.pop(presence.queue, None)
        if not group.members:
            remove_from(self._groups, presence.queue, _group_key(group.profile))

    def _weigh_tasks(self, presence: Presence, change: int) -> None:
        """Add (1) or remove (-1) an entry's share of its tasks. Equal copies count each."""
        tasks = presence.profile.tasks
        schedules = presence.schedules
        if tasks is None and schedules is None:
            return
        # A fleet's list of tasks is decoded once, so shared objects take their memory only once.
        key = presence.queue, id(tasks), id(presence.own_queues), id(schedules)
        before = self._sharers.pop(key, 0)
        after = before + change
        if after:
            self._sharers[key] = after
        if not (before and after):
            self._weight += change * (len(tasks or ()) + len(schedules or ()))

    def _add(self, worker: str, queue: str, now_ms: int) -> Presence:
        # No timer removes entries. Each addition removes a few, so that no request pays for a
        # fleet.
        for _ in range(min(_EXPIRED_AT_ONCE, len(self._by_age))):
            oldest = next(iter(self._by_age))
            if oldest.until_ms > now_ms:
                break
            self.remove(oldest)
        presence = Presence(worker, queue)
        self._by_queue.setdefault(queue, {})[worker] = presence
        self._by_worker.setdefault(worker, {})[queue] = presence
        self._by_age[presence] = None
        self._weight += _ENTRY_WEIGHT
        self._make_room()
        return presence

    def _make_room(self) -> None:
        # The newest entry always stays, because its caller is about to use it.
        while self._weight > CAPACITY and len(self._by_age) > 1:
            self.remove(next(iter(self._by_age)))


def _group_key(profile: Profile) -> Profile | None:
    return None if profile is UNKNOWN else profile
