"""The leader's due executions, in one `FairQueue` for each queue.

The scheduler pushes an execution when it is due, and the matcher takes it for a claim. This module
says under what it is filed. `FairQueue` has the order: by priority, then the keys in turn.

- Its *key* is its partition key, or else its concurrency key. Keys take turns, so that the backlog
  of one customer does not delay the others.
- Its *needs* are the tags and the task that a claim must offer. Filing by them lets a claim find
  its work without passing over the work of other workers.
- Its *place* among those of its key is its due time. Work that helps to finish a started run takes
  the place of the first job of that run's task, if that was waiting when the run began. The jobs of
  other tasks move there with it.

Two kinds of due executions wait elsewhere. Those with named limits or a batch, or whose concurrency
key is taken, wait in *lanes*: one for each set of keys and needs. Only a lane's *head* is here, so
a blocked backlog costs a claim nothing. Those for whose checkpoints a full queue has no room wait
in `without_room`.
"""

# Compiled with mypyc.

from collections.abc import Iterable
from typing import Final

from timeball.cluster.dispatch.claims.lanes import Lane, Needs, QueueLanes
from timeball.cluster.dispatch.claims.needs import APP_TAG, needs_of
from timeball.cluster.dispatch.claims.room_blocked import RoomBlocked
from timeball.cluster.dispatch.claims.roster import Roster
from timeball.cluster.dispatch.claims.started_work import runs_helped_by
from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.indexes.key_holders import KeyRight, key_right
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import definition_of, payload_of
from timeball.cluster.state.model.sizes import delivery_bytes
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.wheel import NOTHING, Tasks
from timeball.wheel.fair_queue import NO_TURN, FairQueue, TurnClock
from timeball.wheel.rotation import TurnPosition

MAX_CLAIM_BYTES: Final = 1024 * 1024
"""A claim gets no further execution once its payloads and checkpoints have reached this size."""
_USUAL_BYTES: Final = 64 * 1024
"""Executions without a larger payload and without checkpoints are taken several at a time."""
_NO_NEEDS: Final[Needs] = ((), "")
_IDLE_QUEUES_KEPT: Final = 256
"""With more queues than this, one that runs empty is dropped. Until then its next job reuses it."""


class ReadyWork:
    """Due executions by queue, in the order in which claims take them.

    `_queues` has every ready execution. `_resumptions`, `_counted` and `keyed` index some of them
    again, so whatever removes an execution removes it from those too.

    Example: a durable run with the concurrency key "ann" wakes from a sleep. `push` files it under
    "ann" in `_queues` and in `_resumptions`, and counts it in `keyed`. A `take` from either
    `FairQueue` removes it from all three, so no second claim can get it.
    """

    def __init__(self, state: StateMachine) -> None:
        self._state = state
        self.without_room = RoomBlocked(state)
        self.clock = TurnClock()
        self._queues: dict[str, FairQueue[Execution]] = {}
        self._resumptions: dict[str, FairQueue[Execution]] = {}
        """The resumptions of `_queues` once more. A rate limit does not count them, so a queue at
        that limit must find them without a search through its backlog.
        """
        self._with_large: set[str] = set()
        """The queues that have had a table or a large payload since they were last empty."""
        self.lanes: dict[str, QueueLanes] = {}
        """The queues that have due executions in lanes. The `Gatekeeper` pushes only the heads."""
        self.unlike: dict[Execution, tuple[str, ...]] = {}
        """The further tags that declined executions require; see `declines`."""
        self.moved_up: dict[Execution, int] = {}
        """While an execution is filed again, the earlier time by which it stands in line."""
        self.rosters: dict[str, Roster] = {}
        """The workers of each queue in which needs depend on them, as during some deploys."""
        self.owners: dict[str, dict[str, frozenset[str]]] = {}
        """`Roster.owners` of each queue that has workers with apps."""
        self._apps: dict[str, set[str]] = {}
        """By queue, the apps of the executions that may be filed there."""
        self.keyed: dict[str, dict[Needs, dict[tuple[str, KeyRight], int]]] = {}
        """The ready executions outside lanes, by queue, needs, concurrency key and right to it.

        Reports of usable slots and of stuck jobs read these counts. Claims do not.
        """
        self._counted: dict[Execution, tuple[str, Needs, str, KeyRight]] = {}
        """Where each is counted in `keyed`. Its job may change before it is discarded."""

    def in_line_ms(self, execution: Execution) -> int:
        """Return the time that decides an execution's place among those of its priority."""
        if not self.moved_up:  # a lookup would box the default, for every job
            return execution.due_ms
        return self.moved_up.get(execution, execution.due_ms)

    def needs(self, execution: Execution) -> Needs:
        """Return what an execution needs of a claim."""
        version = execution.version
        needs = needs_of(execution, version)
        if self.unlike and execution in self.unlike:
            tags, task = needs
            needs = tuple(sorted(tags + self.unlike[execution])), task
        if version:  # a pinned version already says which workers may take it
            return needs
        app = execution.job.options.app
        if app or self.rosters:
            return self.unpinned_needs(execution.job.queue, needs, app)
        return needs

    def unpinned_needs(self, queue: str, own: Needs, app: str) -> Needs:
        """Add what the queue's workers imply to a job's own needs; see `Roster`."""
        if app:
            apps = self._apps.get(queue)
            if apps is None:
                apps = self._apps[queue] = set()
            apps.add(app)
            if self.needs_app_tag(queue, own[1], app):
                own = tuple(sorted({*own[0], APP_TAG + app})), own[1]
        roster = self.rosters.get(queue)
        return own if roster is None else roster.needs(own)

    def needs_app_tag(self, queue: str, task: str, app: str) -> bool:
        """Return whether a worker of another app has the task of an app's job."""
        by_task = self.owners.get(queue)
        if by_task is None or not app:
            return False
        owners = by_task.get(task)
        return owners is not None and app not in owners

    def set_owners(self, queue: str, owners: dict[str, frozenset[str]]) -> frozenset[str]:
        """Set a queue's `owners`, and return the tasks whose executions may be misfiled now."""
        old = self.owners.pop(queue, {})
        if owners:
            self.owners[queue] = owners
        if old == owners:
            return NOTHING
        apps = frozenset(self._apps.get(queue, set()))
        # A task that no worker has yet keeps no app from it.
        misfiled = [
            x for x in old | owners if apps & old.get(x, apps) != apps & owners.get(x, apps)
        ]
        return frozenset(misfiled)

    def push(self, executions: Iterable[Execution]) -> Iterable[str]:
        """Add due executions that are in no lane, and return the names of their queues."""
        queues: dict[str, None] = {}  # a set that keeps its order
        for execution in executions:
            job = execution.job
            queues[job.queue] = None
            key = job.partition
            # Needs and concurrency keys come from the options, and a pinned version from the table.
            is_plain = job.options is NO_OPTIONS and execution.table is None
            if is_plain:
                self._add(execution, needs=_NO_NEEDS, key=key, is_keyless=not key, turn=NO_TURN)
                continue
            needs = self.needs(execution)
            concurrency_key = job.options.concurrency_key
            key = key or concurrency_key
            self._add(execution, needs=needs, key=key, is_keyless=not key, turn=NO_TURN)
            if concurrency_key:
                self._count_key(execution, needs)
        return queues

    def push_head(self, lane: Lane) -> None:
        """Add the head of a lane.

        Its key waits for a turn from when it was last served. By its due time, the head of an old
        backlog would always be first.
        """
        assert lane.head is not None
        execution = lane.head.execution
        needs = self.needs(execution)
        turn = lane.home.turn
        self._add(execution, needs=needs, key=lane.key, is_keyless=lane.is_keyless, turn=turn)

    def _add(
        self,
        execution: Execution,
        needs: Needs,
        key: str,
        is_keyless: bool,
        turn: TurnPosition,
    ) -> None:
        job = execution.job
        name = job.queue
        if job.recurrence is None:
            priority = job.priority
            payload = job.payload
        else:  # a run that has begun keeps its definition when its schedule is edited
            priority = definition_of(execution).priority
            payload = payload_of(execution)
        due_ms = self.in_line_ms(execution)
        sequence = execution.sequence
        ready = self._queues.get(name)
        if ready is None:
            ready = self._queues[name] = FairQueue(self.clock)
        may_have_checkpoints = execution.table is not None
        # The head of a lane has a `turn`. It keeps its order, as does a concurrency key.
        if may_have_checkpoints and ready and turn == NO_TURN and not job.options.concurrency_key:
            place = self._pass_backlogs(execution, key, priority, (due_ms, sequence))
            if place != (due_ms, sequence):
                due_ms, sequence = place
                turn = self.clock.end()  # its key gets no earlier turn
        ready.push(
            execution,
            needs=needs,
            key=key,
            is_keyless=is_keyless,
            priority=priority,
            due_ms=due_ms,
            sequence=sequence,
            turn=turn,
        )
        if may_have_checkpoints or len(payload) > _USUAL_BYTES:
            self._with_large.add(name)
        if may_have_checkpoints and is_resumption(execution):
            if name not in self._resumptions:
                self._resumptions[name] = FairQueue(self.clock)
            self._resumptions[name].push(
                execution,
                needs=needs,
                key=key,
                is_keyless=is_keyless,
                priority=priority,
                due_ms=due_ms,
                sequence=sequence,
                turn=turn,
            )

    def _pass_backlogs(
        self, execution: Execution, key: str, priority: int, own: tuple[int, int]
    ) -> tuple[int, int]:
        """Return an execution's place, which is before its `own` if it helps a started run."""
        queue = execution.job.queue
        ready = self._queues[queue]
        place = own
        backlogs: list[Needs] = []
        for run, began_ms in runs_helped_by(self._state, execution):
            if run.job.queue != queue:
                continue
            # A job that has not begun is pinned to no version.
            needs = self.unpinned_needs(queue, needs_of(run, ""), run.job.options.app)
            first_ms = ready.oldest_due_in(needs, key, not key, priority)
            # Without this condition, long runs would keep later jobs from starting.
            if first_ms is not None and first_ms <= began_ms:
                backlogs.append(needs)
                # Older runs go first. An earlier time would raise the queue's age, and alert.
                ahead = (max(first_ms, run.nominal_ms), run.sequence)
                place = min(place, ahead)
        if place != own:
            ready.pass_backlogs(execution, backlogs, key, priority, place, _has_no_concurrency_key)
        return place

    def discard(self, execution: Execution) -> bool:
        """Remove an execution. Return False if it was not ready."""
        if self.without_room.short_queues and self.without_room.discard(execution):
            return True
        job = execution.job
        ready = self._queues.get(job.queue)
        if ready is None or not ready.discard(execution):
            return False
        self._discard_from(self._resumptions.get(job.queue), (execution,))
        self._uncount_keys((execution,))
        self._drop_if_idle(job.queue, ready)
        return True

    def take(
        self,
        queue: str,
        limit: int,
        offered: frozenset[str] = NOTHING,
        tasks: Tasks = None,
        max_bytes: int = MAX_CLAIM_BYTES,
        only_resumptions: bool = False,
    ) -> list[Execution]:
        """Remove and return the next executions of a queue for these tags and tasks.

        Stops after `limit` executions, or after the one whose payload reaches `max_bytes` in total.
        """
        ready = self.sets_of(queue, only_resumptions)
        if ready is None:
            return []
        taken: list[Execution] = []
        # A large execution may fill the claim alone, so its queue gives out one at a time.
        largest = MAX_CLAIM_BYTES if queue in self._with_large else _USUAL_BYTES
        while len(taken) < limit and max_bytes > 0:
            # Only as many as are sure to fit: putting some back would cost keys their turn.
            fitting = (max_bytes - 1) // largest + 1  # rounded up, as the last may exceed the size
            step = min(limit - len(taken), fitting)
            found = ready.take(step, offered, tasks)
            taken += found
            if len(found) < step:
                break
            for execution in found:
                max_bytes -= delivery_bytes(execution)
        self.note_taken(queue, taken, only_resumptions)
        return taken

    def note_taken(self, queue: str, taken: list[Execution], only_resumptions: bool) -> None:
        """Forget executions that were taken from one of a queue's `sets_of`."""
        everything = self._queues[queue]
        other_index = everything if only_resumptions else self._resumptions.get(queue)
        self._discard_from(other_index, taken)
        self._uncount_keys(taken)
        self._drop_if_idle(queue, everything)

    def queue_names(self) -> list[str]:
        """Return the queues for which `sets_of` has a result."""
        return list(self._queues)

    def sets_of(self, queue: str, only_resumptions: bool = False) -> FairQueue[Execution] | None:
        """Return a queue's ready executions, in sets by their needs; None for an unknown queue."""
        return (self._resumptions if only_resumptions else self._queues).get(queue)

    def clear(self) -> None:
        """Drop everything now, because the garbage collector rarely visits old reference cycles."""
        for ready in [*self._queues.values(), *self._resumptions.values()]:
            ready.clear()
        self._queues.clear()
        self._resumptions.clear()
        self.lanes.clear()
        self.without_room.short_queues.clear()

    def has(self, queue: str, offered: frozenset[str] = NOTHING, tasks: Tasks = None) -> bool:
        """Return whether a queue has an execution for a claim with these tags and tasks."""
        ready = self._queues.get(queue)
        return ready is not None and ready.has(offered, tasks)

    def depth(self, queue: str) -> int:
        """Return the number of due executions that wait for a claim, a limit or room."""
        return (
            self.unblocked_depth(queue) + self.held_in_lanes(queue) + self.without_room.depth(queue)
        )

    def held_in_lanes(self, queue: str) -> int:
        """Return the number of due executions that wait for a limit, or behind a lane's head."""
        lanes = self.lanes.get(queue)
        return 0 if lanes is None else lanes.total - lanes.offered  # offered heads are in `_queues`

    def unblocked_depth(self, queue: str) -> int:
        """Return the number of due executions that a claim can take at once."""
        ready = self._queues.get(queue)
        return 0 if ready is None else len(ready)

    def examples(self, queue: str) -> list[Execution]:
        """Return the first due execution of each task, and of each named limit that holds some."""
        ready = self._queues.get(queue)
        found = [] if ready is None else ready.oldest_items()
        lanes = self.lanes.get(queue)
        if lanes is not None:
            for waiting in lanes.waiting.values():
                if waiting and (head := next(iter(waiting)).head) is not None:
                    found.append(head.execution)
        return found

    def oldest_due_ms(self, queue: str) -> int | None:
        """Return the earliest due time of the waiting executions, or None if there are none."""
        ready = self._queues.get(queue)
        first_ms = None if ready is None else ready.oldest_due_ms()
        times = [
            first_ms,
            self.lanes[queue].oldest_due_ms() if queue in self.lanes else None,
            self.without_room.oldest_due_ms(queue),
        ]
        known = [time_ms for time_ms in times if time_ms is not None]
        return min(known) if known else None

    def _count_key(self, execution: Execution, needs: Needs) -> None:
        job = execution.job
        key = job.options.concurrency_key
        right = key_right(execution)
        self._counted[execution] = (job.queue, needs, key, right)
        add_count(self.keyed.setdefault(job.queue, {}).setdefault(needs, {}), (key, right), 1)

    def _uncount_keys(self, executions: Iterable[Execution]) -> None:
        if not self._counted:
            return  # few jobs have a concurrency key
        for execution in executions:
            if execution in self._counted:
                queue, needs, key, right = self._counted.pop(execution)
                by_needs = self.keyed[queue]
                add_count(by_needs[needs], (key, right), -1)
                if not by_needs[needs]:
                    del by_needs[needs]
                if not by_needs:
                    del self.keyed[queue]

    def _drop_if_idle(self, name: str, ready: FairQueue[Execution]) -> None:
        if self._with_large and not ready:
            self._with_large.discard(name)
        if len(self._queues) > _IDLE_QUEUES_KEPT and not ready:
            del self._queues[name]
            self._resumptions.pop(name, None)
            if name not in self.lanes:
                self._apps.pop(name, None)

    def _discard_from(
        self, ready: FairQueue[Execution] | None, executions: Iterable[Execution]
    ) -> None:
        if ready:
            for execution in executions:
                ready.discard(execution)


def _has_no_concurrency_key(execution: Execution) -> bool:
    return not execution.job.options.concurrency_key
