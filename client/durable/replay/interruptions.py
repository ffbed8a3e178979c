"""Stores what has interrupted durable calls, so that a replay takes the path of the first run.

    $cancelled-…   these calls were cancelled: in a replay they wait until they are cancelled again
    $deadline-…    the end of a timer that encloses a wait: the execution resumes by then
    $expired-…     a timer has fired while these calls were unfinished: in a replay they wait for it

A replay sets its timers again, and they would start over. So each timer that encloses a durable
call is named after that call, and is fired early if the stored one of that name is over. The
library that set it then cancels the call as it did the first time; nothing here knows how.
That name is a guess, which a deploy can change, so a limit that starts over causes a warning. The
timer of a `run.timeout` is *declared*: it brings its own name (see `time_limits`).

Only a wait stores the deadline of an undeclared timer: around a checkpoint, each retry must get the
full time. A replay gives up on a stored expiry whose timer it does not set again. If that timer had
cancelled a call, giving up parks the run, so the replay waits much longer first.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import takewhile
from typing import NamedTuple

from timeball.client.durable.base.task_tree import TICKS
from timeball.client.durable.base.variables import CRASH_NOTE
from timeball.client.durable.errors import CheckpointMismatch
from timeball.client.durable.observed import branches
from timeball.client.durable.observed.branches import Task
from timeball.client.durable.observed.timers import HandlerTimer
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.messages import ENDED_PREFIX, INTERRUPTED, MAX_DELAY_MS, Checkpoint, digest_of
from timeball.client.messages.internal_records import (
    CANCELLED,
    DEADLINE,
    DEADLINE_MESSAGE,
    EXPIRED,
    is_internal,
)

_NAMES_PER_VALUE = 50
_REPLAY_S = 5.0
_CHECK_S = 0.1
_LOST_S = 60.0
"""How long a call waits for a timer that is to cancel it, in a run that may be working."""
_USE_STORED = "Use `async with run.timeout(name, duration):`, which is stored under its name"


class _Cancellation(NamedTuple):
    call: DurableCall
    task: object
    tick: int


class Interruptions(RunPart):
    """The cancellations and timers of one lease. Only async calls have any.

    What earlier runs have stored is kept apart from what this run adds. These always hold:

    - `_expired` has the stored expiries that this run has yet to repeat. It only shrinks until
      `rewind`, and it has the name of each timer in `_to_fire`.
    - `_overtaken[call]` counts the timers in `_expired` that list the call. It is lower only after
      `give_up`. A call is held while its count is positive, or while it is in `cancelled`.
    - `cancelled[call]` is "" if this run has cancelled the call. `_new_cancellations` has only such
      calls, until their fact is queued. `unreached` has only the others.
    - `unfound` is a subset of the table's `delivered`.
    - No timer in `declared` is in `_watched`, because `time_limits` fires its own timers.

    Example: `asyncio.timeout(3600)` encloses a receive named "reply", and no message comes.

        run 1   The timer gets the name T from "reply". The run stores `$deadline-T` and suspends.
        run 2   The deadline has passed, so "reply" is held and T is fired at once. T enters
                `_new_expiries`. asyncio cancels the call, so `cancelled` is {"reply": ""}. The
                facts `$cancelled-…` and `$expired-T` are stored before the task's next effect.
        run 3   It begins with "reply" in `cancelled` and T in `_expired`. The new timer is named T
                again and enters `_to_fire`. Firing it removes T from both, and stores nothing.
    """

    def __init__(self, core: RunCore) -> None:
        super().__init__(core)
        self.unfinished: dict[str, Task] = {}
        """The async calls that have no outcome yet, by name."""
        self.on_expiry: Callable[[str, bool], None] = lambda *_: None
        """Gets the name of the fact that a timer has fired, and whether that is new."""
        self.declared: dict[HandlerTimer, None] = {}
        """The timers of the open blocks of `run.timeout`."""
        self._alarms: list[asyncio.TimerHandle] = []
        self._watched: dict[HandlerTimer, asyncio.TimerHandle] = {}
        """The next check of each timer of a library that is over, and for which a call is held."""
        self.rewind()

    def rewind(self) -> None:
        """Begin a call of the handler."""
        self.cancelled: dict[str, str] = {}
        """The names of the cancelled calls, and of the facts that say so."""
        self._expired: dict[str, list[str]] = {}
        """The timers that a replay has yet to fire, in order, with the calls that wait for them."""
        self._interrupted_by: dict[str, str] = {}
        """By the name of a call, the timer whose expiry was stored with its interruption."""
        just_cancelled: Sequence[str] = ()
        for name, stored in self._table.stored.items():
            if name.startswith(CANCELLED):
                self.cancelled.update(dict.fromkeys(stored.value, name))
            elif name.startswith(EXPIRED):
                self._expired[timer := name.removeprefix(EXPIRED)] = stored.value
                self._interrupted_by |= dict.fromkeys([*just_cancelled, *stored.value], timer)
            just_cancelled = stored.value if name.startswith(CANCELLED) else ()
        self.unreached = set(self.cancelled)
        """The calls that an earlier run has cancelled, and this one has not made yet."""
        self._overtaken = Counter(name for names in self._expired.values() for name in names)
        self._to_fire: dict[HandlerTimer, str] = {}
        """The timers of `_expired` that have been set again, with the call that names each."""
        self._named: Counter[str] = Counter()
        self._named_in: dict[HandlerTimer, Task] = {}
        """While there are expiries to repeat: the branch whose call has named each timer."""
        self._new_cancellations: list[_Cancellation] = []
        self._new_expiries: dict[str, list[str]] = {}
        self._made_after: dict[str, str] = {}
        """By the name of a call, the latest of `_new_expiries` when it was made."""
        self._began_s = self._clock()
        self.unfound = {name for name in self._table.delivered if name.startswith(DEADLINE)}
        """The stored deadlines that no limit of this run has claimed."""
        self._resumed: set[str] = set()
        """The timers without a stored deadline that have enclosed a replayed outcome."""
        self._has_warned = False
        self.arrived_in_time: set[str] = set()
        """The receives that this run has made after a deadline, for messages from before it."""
        self._restored: list[HandlerTimer] = []
        """The timers of libraries whose real deadline is a stored one, and not their own."""

    def close(self) -> None:
        """Cancel the alarms; the handler has ended."""
        while self._alarms:
            self._alarms.pop().cancel()
        while self._watched:
            self._watched.popitem()[1].cancel()

    # --- recording ---------------------------------------------------------------------------

    def note_made(self, name: str) -> None:
        self._table.made.add(name)
        if self._new_expiries:
            self._made_after[name] = next(reversed(self._new_expiries))

    def note_cancelled(self, call: DurableCall, task: object) -> None:
        """Record that a call of an asyncio task or a thread has ended with a cancellation."""
        if call.name not in self.cancelled:
            self.cancelled[call.name] = ""
            self._new_cancellations.append(_Cancellation(call, task, next(TICKS)))

    def fire(self, timer: HandlerTimer, action: Callable[[], object]) -> None:
        """Run the callback of a timer, and record what it interrupts."""
        enclosed = [x for x, task in self.unfinished.items() if branches.encloses(timer, task)]
        if enclosed and not timer.name:
            self._name(timer, min(enclosed))
        cancellations = timer.task.cancelling()
        action()
        if timer.name in self._expired:
            self._overtaken.subtract(self._expired.pop(timer.name))
            self._to_fire.pop(timer, None)
            self.on_expiry(expiry_of(timer), False)
        # A timer that has interrupted nothing, such as a library's own, needs no record.
        elif timer.name and (enclosed or timer.task.cancelling() > cancellations):
            self._new_expiries[timer.name] = enclosed
            self.on_expiry(expiry_of(timer), True)

    def note_expired(self, timer: str) -> None:
        """Record that a declared limit has expired without its timer."""
        if self.must_expire(timer):
            self._overtaken.subtract(self._expired.pop(timer))
        else:
            self._new_expiries[timer] = []

    @property
    def has_unqueued(self) -> bool:
        """Whether there is an interruption that the task has not gone on from."""
        return bool(self._new_cancellations or self._new_expiries)

    def queue_facts(self, branch: object, has_open_errors: bool) -> None:
        """Queue what `branch` goes on from; None stands for a suspension.

        An error that is not stored is retried, and so are the calls that a task group has cancelled
        because of it. An unrelated branch does not go on from those.

        A replay lets a limit expire once it has made the calls that are stored before the expiry.
        So a call that the expiry has caused, as in a `finally` block, is stored after it.
        """
        if not self.has_unqueued:
            return
        due: dict[str, list[DurableCall]] = {}
        cancellations = self._new_cancellations
        self._new_cancellations = []
        for each in cancellations:
            if has_open_errors and not branches.is_ordered(each.task, each.tick, branch):
                self._new_cancellations.append(each)
            else:
                due.setdefault(self._made_after.get(each.call.name, ""), []).append(each.call)
        self._made_after.clear()
        self._queue_cancelled(due.get("", ()))
        while self._new_expiries:
            enclosed = self._new_expiries.pop(timer := next(iter(self._new_expiries)))
            others = [name for name in enclosed if name not in self.cancelled]
            self._table.add_value_fact(EXPIRED + timer, others)
            self._queue_cancelled(due.get(timer, ()))

    def _queue_cancelled(self, cancelled: Sequence[DurableCall]) -> None:
        for start in range(0, len(cancelled), _NAMES_PER_VALUE):
            calls = cancelled[start : start + _NAMES_PER_VALUE]
            # If it stayed in the table, a cancelled call would still take a message or use a limit.
            dropped = [x.name for x in calls if x.kind == "receive" or x.takes_limits]
            names = [call.name for call in calls]
            self._table.add_value_fact(CANCELLED + digest_of(names[0]), names, drop=dropped)

    @property
    def has_cancelled_receive(self) -> bool:
        """Whether a cancelled receive is still stored, where it can take a message."""
        stored = map(self._table.stored.get, list(self.cancelled))
        return any(x and x.kind == "receive" and not is_internal(x.message) for x in stored)

    def queue_withdrawals(self) -> None:
        """Before a restart: give back the messages of the receives that have not returned."""
        self.queue_facts(None, has_open_errors=False)
        receives = [x.name for x in list(self._table.stored.values()) if x.kind == "receive"]
        unmade = [x for x in receives if x not in self._table.made and not is_internal(x)]
        for start in range(0, len(unmade), _NAMES_PER_VALUE):
            names = unmade[start : start + _NAMES_PER_VALUE]
            # The "$" keeps this name apart from that of a real cancellation of the same call.
            self._table.add_value_fact(CANCELLED + digest_of(f"${names[0]}"), [], drop=names)

    def queue_deadlines(self, timers: Iterable[HandlerTimer]) -> list[str]:
        """Queue the ends of named timers that enclose a wait. Return the names of those facts."""
        names = []
        for timer in timers:
            # A cancellation of the job has ended that deadline, so a clean-up cannot wait for it.
            if (stored := self._table.stored.get(DEADLINE + timer.name)) and is_interrupted(stored):
                continue
            left_s = timer.when - timer.task.get_loop().time()
            left_ms = math.ceil(min(1_000 * left_s, MAX_DELAY_MS))
            names.append(DEADLINE + timer.name)
            # As a receive that times out, it begins again when a dead letter is replayed.
            self._table.add_fact(
                names[-1], "receive", message=DEADLINE_MESSAGE, timeout_ms=max(left_ms, 0)
            )
        return names

    # --- replaying ---------------------------------------------------------------------------

    def timers_around(self, name: str, task: Task, winner: str = "") -> list[HandlerTimer]:
        """Return the live timers that enclose a call. Those that have no name get one.

        Release 0.13 named them after the `winner` of a replayed `first`, which its facts keep.
        """
        timers = branches.timers_around(task)
        for timer in timers:
            if not timer.name:
                old = self._next_name(timer, winner)[1] if winner else ""
                self._name(timer, winner if self._is_from_earlier_run(old) else name)
                if self._expired:
                    self._named_in[timer] = task
            elif (self.unfound or self._expired) and self._is_misnamed(timer, name, task, timers):
                self._name(timer, name)
        return timers

    def _is_from_earlier_run(self, timer: str) -> bool:
        return DEADLINE + timer in self._table.delivered or self.must_expire(timer)

    def _is_misnamed(
        self, timer: HandlerTimer, call: str, task: Task, timers: Iterable[HandlerTimer]
    ) -> bool:
        """Whether it is stored under this call, which an earlier run has made first.

        A replay skips enqueues and messages, so the branches of a block may overtake each other.
        A block without a wait stores only its expiry, which names the timer by its place among
        those that got a name from one call. That place is certain only if this branch has named
        none of the remaining timers, and is not about to.
        """
        is_known = DEADLINE + timer.name in self._table.stored or self.must_expire(timer.name)
        if is_known or timer in self.declared:
            return False
        key = self._next_name(timer, call)[0]
        alike = [x for x in timers if x not in self.declared and self._next_name(x, call)[0] == key]
        names = [digest_of(f"{key}/{self._named[key] + n + 1}") for n in range(len(alike))]
        remaining = alike[alike.index(timer) :]
        is_overtaken = all(self._named_in.get(x, task) is not task for x in remaining)
        if is_overtaken and any(map(self.must_expire, names[: len(remaining)])):
            return True
        return DEADLINE + names[sum(not x.name for x in alike)] in self.unfound

    def _next_name(self, timer: HandlerTimer, call: str) -> tuple[str, str]:
        # A library's timer has no identity, so its name comes from what a replay repeats: the first
        # call in its block, its callback, and its number among those alike.
        key = f"{call}/{timer.callback_name}"
        return key, digest_of(f"{key}/{self._named[key] + 1}")

    def _name(self, timer: HandlerTimer, call: str) -> None:
        key, timer.name = self._next_name(timer, call)
        self._named[key] += 1
        self.unfound.discard(DEADLINE + timer.name)
        deadline = self._table.stored.get(DEADLINE + timer.name)
        if deadline is not None:
            self._restored = [*(x for x in self._restored if x.is_live), timer]
        if timer.name in self._expired:
            self._to_fire[timer] = call
        elif deadline is not None and deadline.remaining_ms:
            left_s = self._table.deadlines_s[deadline.name] - self._clock()
            # A limit that has passed during the replay still lets its block replay its calls.
            least_s = min(deadline.remaining_ms / 1_000, _REPLAY_S)
            alarm = timer.task.get_loop().call_later(max(left_s, least_s), timer.expire)
            self._alarms.append(alarm)

    def warn_if_moved(self, timer: HandlerTimer) -> None:
        """Note a new timer. If it replaces a restored one, its end may be computed from the old."""
        if not any(x.callback == timer.callback and x.when != timer.when for x in self._restored):
            return
        owner = type(getattr(timer.callback, "__self__", None)).__name__
        # Only the limits of asyncio and anyio can be moved.
        # Before the last stored call, the replay merely repeats an earlier move.
        if owner in ("Timeout", "CancelScope") and not self._table.unmade_calls():
            self._context.warn(
                "the deadline of a time limit of asyncio or anyio is moved after a suspension. It "
                f"holds only if it counts from the current time. {_USE_STORED}, with one block for "
                "each deadline"
            )

    def warn_if_started_over(self, name: str, timers: Iterable[HandlerTimer]) -> None:
        """Note a call in these timers. Only a wait stores their ends, so a retry gets new ones."""
        delivered = self._table.delivered.get(name)
        for timer in timers:
            is_stored = self._is_from_earlier_run(timer.name)
            if is_stored or timer in self.declared or name in self.cancelled:
                continue
            if delivered is None:
                is_first = len(self._table.stored) == len(self._table.delivered)
                may_be_repeated = is_first and CRASH_NOTE in self._context.notes
                if (timer.name in self._resumed or may_be_repeated) and not self._has_warned:
                    self._has_warned = True
                    what = f"a time limit of asyncio or anyio around {name!r} starts over"
                    self._context.warn(f"{what} in this run. {_USE_STORED}")
            elif delivered.status == "pending":  # as in a replayed dead letter
                self._resumed.discard(timer.name)
            else:
                self._resumed.add(timer.name)

    def warn_of_unfound(self) -> None:
        """Call this when the run has replayed all that it is going to."""
        if any(name in self._table.stored for name in self.unfound):
            self._context.warn(
                "a replay did not find a time limit that an earlier run had stored, so that limit "
                "is gone or has started over. A limit of asyncio or anyio is lost if the first "
                f"call in its block, or the version of Python, changes. {_USE_STORED}"
            )

    def must_expire(self, timer: str) -> bool:
        """Whether a timer has fired in an earlier run, and not yet in this one."""
        return timer in self._expired

    def is_in_time(self, name: str, timer: str) -> bool:
        """Whether a replay gives a call its outcome before that timer fires."""
        is_interrupted = name in self.cancelled or self._overtaken[name] > 0
        if name in self.arrived_in_time:
            return not is_interrupted
        has_end = (stored := self._table.stored.get(name)) is not None and stored.end_ms > 0
        return has_end and not is_interrupted and self.ended_before(name, timer)

    def is_held(self, calls: Sequence[DurableCall], timers: Iterable[HandlerTimer]) -> bool:
        """Whether a call, or the calls of one `first`, must wait for an interruption."""
        if (self.cancelled or self._overtaken) and any(
            call.name in self.cancelled or self._overtaken[call.name] > 0 for call in calls
        ):
            return True
        over = [x.name for x in timers if self._is_over(x) or self.ended_after(calls, x.name)]
        return any(not any(self.ended_before(call.name, each) for call in calls) for each in over)

    def _is_over(self, timer: HandlerTimer) -> bool:
        deadline = self._table.stored.get(DEADLINE + timer.name)
        has_passed = deadline is not None and not (deadline.remaining_ms or deadline.error)
        return timer.is_live and (has_passed or timer.name in self._expired)

    def ended_after(self, calls: Sequence[DurableCall], timer: str) -> bool:
        """Whether the cluster has ended a wait after a deadline that seems to lie ahead."""
        deadline = self._table.stored.get(DEADLINE + timer)
        if deadline is None or not deadline.remaining_ms:
            return False
        ended = (self._table.stored[x.name] for x in calls if self._table.is_settled(x.name))
        return any(each.kind != "value" and each.end_ms > deadline.end_ms for each in ended)

    def ended_before(self, name: str, timer: str) -> bool:
        """A message may have come after the deadline, while no worker had the execution."""
        stored, deadline = map(self._table.stored.get, (name, DEADLINE + timer))
        if stored is not None and stored.kind != "value" and deadline and deadline.end_ms:
            return 0 < stored.end_ms <= deadline.end_ms  # 0: it is pending, and has no timeout
        return stored is not None and stored.status != "pending"

    def next_to_fire(self, timers: Collection[HandlerTimer]) -> HandlerTimer | None:
        """Return the one of these timers that is over and was the first to be, if any."""
        return min(filter(self._is_over, timers), key=self.end_of, default=None)

    def end_of(self, timer: HandlerTimer) -> tuple[int, int]:
        """Return when a timer that is over has ended, and its place among those that have fired."""
        facts = [self._table.stored.get(prefix + timer.name) for prefix in (DEADLINE, EXPIRED)]
        end_ms = min(fact.end_ms for fact in facts if fact is not None)
        return end_ms, [*self._expired, timer.name].index(timer.name)

    def time_left_s(self, timer: HandlerTimer) -> float:
        """Return an upper limit of the time until a timer fires by itself or by its alarm."""
        left_s = timer.when - timer.task.get_loop().time()
        deadline = self._table.stored.get(DEADLINE + timer.name)
        return min(left_s, ((deadline and deadline.remaining_ms) or math.inf) / 1_000)

    def watch_held(
        self,
        names: Sequence[str],
        task: Task,
        max_wait_s: float,
        give_up: Callable[[str], None],
        expire: Callable[[HandlerTimer], None],
    ) -> asyncio.TimerHandle:
        """Fire the timer that these calls wait for, or give up if it is not set again in time.

        A run that rests does so at once. For a cancelled call it is parked, so it waits longer.
        """
        for timer in filter(self._is_over, self.timers_around(names[0], task)):
            if timer not in self.declared and timer not in self._watched:
                self._expire_later(timer, expire, self._clock() + self._spare_time_s())
        delay_s = _LOST_S if any(name in self.cancelled for name in names) else max_wait_s
        return task.get_loop().call_later(delay_s, self._give_up_if_lost, names, task, give_up)

    def _spare_time_s(self) -> float:
        """Return how long a replay may linger without making a stored limit end late."""
        open_limits = (
            each
            for name, each in self._table.delivered.items()
            if name.startswith(DEADLINE)
            and EXPIRED + name.removeprefix(DEADLINE) not in self._table.delivered
        )
        left_ms = min((each.remaining_ms or 0 for each in open_limits), default=math.inf)
        return min(_LOST_S, (left_ms / 1_000 - (self._clock() - self._began_s)) / 2)

    def _expire_later(
        self, timer: HandlerTimer, expire: Callable[[HandlerTimer], None], at_s: float
    ) -> None:
        """Its block may work until `at_s`, unless a later outcome is waiting for its release."""

        def check() -> None:
            if not timer.is_live:
                return
            ended = (name for name in self.unfinished if self._table.is_settled(name))
            is_awaited = any(x not in self.cancelled and self._overtaken[x] <= 0 for x in ended)
            if (is_awaited or self._clock() >= at_s) and self._has_replayed_for(timer):
                expire(timer)
            else:
                self._expire_later(timer, expire, at_s)

        self._watched[timer] = timer.task.get_loop().call_later(_CHECK_S, check)

    def _has_replayed_for(self, timer: HandlerTimer) -> bool:
        """Whether all that an earlier run had done before this limit was over is done again."""
        inside = (x for x, task in self.unfinished.items() if branches.encloses(timer, task))
        if any(self.is_in_time(name, timer.name) for name in inside):
            return False
        for name in takewhile(expiry_of(timer).__ne__, self._table.delivered):
            calls = calls_behind(self._table.delivered[name])
            is_to_fire = name.startswith(EXPIRED) and self.must_expire(name.removeprefix(EXPIRED))
            if is_to_fire or not self._table.made.issuperset(calls):
                return False
        return True

    def _give_up_if_lost(
        self, names: Sequence[str], task: Task, give_up: Callable[[str], None]
    ) -> None:
        around = (x for x in self.timers_around(names[0], task) if x not in self.declared)
        if any(DEADLINE + each.name not in self._table.delivered for each in around):
            return  # it may be the same limit under another name, and it ends the wait anyway
        found = {each.name for each in (*self._to_fire, *self.declared) if each.is_live}
        for name in names:
            timer = self._interrupted_by.get(name, "")
            if timer in found or not self.must_expire(timer):
                continue
            if self._overtaken[name] > 0:
                self._context.warn(
                    f"a replay has not reached the time limit that had expired during {name!r}, "
                    "and has gone on without it, so it may take another path. Unless a deploy has "
                    "removed the limit, move the work before it into a checkpoint"
                )
                self.on_expiry(EXPIRED + timer, False)
                give_up(name)
            elif name in self.cancelled:
                give_up(name)

    def give_up(self, held: Sequence[str]) -> CheckpointMismatch | None:
        """Nothing is going to interrupt these calls. Return the error, if they cannot go on."""
        for name in held:
            if self._overtaken[name] > 0:  # by a timer that only the first run had
                del self._overtaken[name]
                return None
        name = next(name for name in held if name in self.cancelled)
        return self._error(f"the durable call {name!r} was cancelled", self.cancelled[name] or name)

    def missed_deadline(self) -> CheckpointMismatch | None:
        """Return the error for a replay that has beaten a timer which had interrupted the task."""
        for timer, call in self._to_fire.items():
            # With no call to hold, nothing has made the replay wait for this timer.
            if not (timer.is_live or self._expired[timer.name]):
                what = f"a time limit around the durable call {call!r} expired"
                return self._error(what, EXPIRED + timer.name)
        return None

    def _error(self, what: str, fact: str) -> CheckpointMismatch:
        return CheckpointMismatch(
            f"{what} and the task went on, but this replay takes another path. If a deploy has "
            "caused this, roll it back. Otherwise make the cause repeatable: put it into a "
            f"checkpoint, or wait with `first`. Or retry the run from the checkpoint {fact!r}"
        )


def calls_behind(stored: Checkpoint) -> list[str]:
    """Return the calls and blocks that a checkpoint or a fact shows to have been made."""
    name = stored.name
    if name.startswith(CANCELLED):
        return list(stored.value)
    if name.startswith(ENDED_PREFIX):
        return [DEADLINE + name.removeprefix(ENDED_PREFIX)]
    # Only the deadline of a `run.timeout` has a colon (see `time_limit_key`), and is in `made`.
    return [name] if not is_internal(name) or (name.startswith(DEADLINE) and ":" in name) else []


def expiry_of(timer: HandlerTimer) -> str:
    """Return the name of the fact that a timer has fired."""
    return EXPIRED + timer.name


def is_interrupted(stored: Checkpoint) -> bool:
    """Whether a wait was pending when its execution was cancelled."""
    return stored.error is not None and stored.error.error_type == INTERRUPTED
