"""`run.timeout`: a time limit that is stored under its name when its block is entered.

    $deadline-…   its end, as a receive that times out; a wait in the block also waits for it
    $expired-…    it has expired, and the task went on: a replay expires at the same call
    $ended-…      the block has finished in time, so a replay of it has no limit

A call is *late* if the deadline has passed and the call had not ended by then. A receive ends when
its message arrives, even if the task makes the call only later. An async block is
cancelled through a timer, like a limit of asyncio (see `interruptions`). Nothing can interrupt a
thread, so there a late call raises `Expired`, which unwinds to the block. A cancellation misses the
tasks that the block does not await, as with `as_completed`, so their waits are cancelled here.

A replay expires only after it has made the calls that the block had made, so the task sees the same
state. It waits for those for at most `_CATCH_UP_S`, and not once the whole block is in calls. Among
concurrent calls it gives up shortly after the time that the earlier run took, because slow work
cannot be told from an `Event` that nothing sets. A limit costs two writes for a block that finishes
in time.
"""

import asyncio
import math
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from contextvars import ContextVar
from datetime import datetime
from itertools import count, dropwhile, takewhile
from typing import Any, NoReturn
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.times import Duration
from timeball.client.durable.base.suspension import Suspended
from timeball.client.durable.errors import BlockTimeout, CheckpointError
from timeball.client.durable.observed import branches
from timeball.client.durable.observed.branches import Task, current_branch
from timeball.client.durable.observed.timers import HandlerTimer
from timeball.client.durable.record.calls import DeadlineCall, DurableCall, ReceiveCall
from timeball.client.durable.record.names import UsedNames
from timeball.client.durable.record.run_parts import RunCore
from timeball.client.durable.replay.interruptions import (
    Interruptions,
    calls_behind,
    expiry_of,
    is_interrupted,
)
from timeball.client.durable.replay.sequencer import MAX_REPLAY_WAIT_S
from timeball.client.durable.replay.sleeps import is_sleep
from timeball.client.durable.replay.waits import Waits
from timeball.client.messages import ENDED_PREFIX, time_limit_key
from timeball.client.messages.internal_records import DEADLINE, EXPIRED, FIRST, SURPLUS
from timeball.client.transport.scopes import current_loop

_CATCH_UP_S = 60.0
"""How long a block whose deadline has passed may take to replay its stored calls."""
_CHECK_S = 0.05

_AROUND: ContextVar[tuple[TimeLimit, ...]] = ContextVar("timeball_time_limits", default=())


class Expired(BaseException):
    """Unwinds a block from a late call. `except Exception` in the block does not catch it."""

    def __init__(self, limit: TimeLimit) -> None:
        super().__init__(f"the time limit {limit.name!r} has expired")
        self.limit = limit


class TimeLimits:
    """The stored limits of one call of a handler. Any thread may enter one.

    `create` writes a new deadline as it would any durable call.
    """

    def __init__(
        self,
        core: RunCore,
        interruptions: Interruptions,
        waits: Waits,
        create: Callable[[Sequence[DurableCall], bool], Awaitable[None]],
    ) -> None:
        self.table = core.table
        self.decision = core.decision
        self.clock = core.writer.clock
        self.context = core.context
        self.interruptions = interruptions
        self.waits = waits
        self.clock_lag_s = core.writer.clock_lag_s
        self.made = core.table.made
        self.on_entry: Callable[[DurableCall, bool], None] = lambda *_: None
        """Gets each deadline before it is written, and whether its block has finished before."""
        self._may_block_loop = core.writer.may_block_loop
        self._create = create
        self._names = UsedNames()
        """A limit may share its name with a call."""
        self._surplus = count(1)

    async def enter(self, call: DeadlineCall, blocking: bool) -> str:
        """Name a deadline, and store or refresh it. Return its key; "" for a finished block."""
        if blocking and current_loop() is not None and not self._may_block_loop:
            self.decision.fail("in an async function, write `async with run.timeout(…)`")
        call.scoped_name = self.waits.scopes.qualify(call.given_name)
        try:
            surplus = self.name_if_surplus()
            name = surplus or self._names.number(call, current_branch(blocking))
        except CheckpointError as error:
            self.decision.fail(error)
        key = time_limit_key(name)
        call.name = call.scoped_name = surplus or DEADLINE + key
        self.made.add(call.name)
        self.interruptions.unfound.discard(call.name)
        if not blocking and (task := asyncio.current_task()) is not None:
            self.interruptions.timers_around(call.name, task)  # a replay names them alike
        has_ended = ENDED_PREFIX + key in self.table.stored
        self.on_entry(call, has_ended)
        # The block has once finished in time, so its replay gets no limit, however late it is.
        if has_ended:
            return ""
        stored = self.table.stored.get(call.name)
        if stored is None or call.name in self.interruptions.cancelled:
            await self._create([call], blocking)
        elif stored.remaining_ms:  # that was at the delivery, which may be long ago
            self.decision.raise_if_stopped(blocking)
            # Another branch must not cancel the block before it has replayed its calls.
            with nullcontext() if blocking else self.waits.sequencer.paused():
                await self.waits.poll(call, blocking)
        return key

    def around(self) -> list[TimeLimit]:
        """Return the limits of the caller's open blocks, outermost first."""
        return [x for x in _AROUND.get() if x.owner is self and x.is_open]

    def name_if_surplus(self) -> str:
        """Return a name for the caller's next call if an earlier run expired before it got there.

        The call is held until the limit expires again. With its own name it would take the number,
        and so the outcome, of a call after the block.
        """
        if not (_AROUND.get() and any(limit.is_overdue() for limit in self.around())):
            return ""
        name = f"{SURPLUS}{next(self._surplus)}"
        self.interruptions.cancelled[name] = ""
        return name

    def deadlines_to_wait_for(self, task: Task | None) -> list[DurableCall]:
        """Return the deadlines that no timer enforces for a call in this task or thread."""
        return [limit.call for limit in self.around() if limit.applies_by_raising(task)]

    def raise_if_left_behind(self, kind: str) -> None:
        """Cancel a task that has outlasted the expired block in which it began, before a wait."""
        is_left = kind != "value" and any(
            x.owner is self and x.has_cut_short for x in _AROUND.get()
        )
        task = asyncio.current_task() if is_left and current_loop() else None
        if task is not None and not task.cancelling():  # else it is cleaning up
            raise asyncio.CancelledError("its time limit has expired")

    def note_call(self, call: DurableCall, task: Task | None) -> None:
        """Tie a wait to the blocks in which its task has begun."""
        if task is not None and call.kind != "value":
            for limit in self.around():
                limit.waiting[task] = call.name

    def receive_in_time(
        self, calls: Sequence[DurableCall], timers: Sequence[HandlerTimer]
    ) -> ReceiveCall | None:
        """Return a new receive that only seems late: its message came before all deadlines."""
        stored = self.table.stored
        arrivals = self.table.arrivals_ms
        interruptions = self.interruptions
        if any(call.name in stored or call.name in interruptions.cancelled for call in calls):
            return None
        over = [x.call.name.removeprefix(DEADLINE) for x in self.around() if x.update(())]
        over += [x.name for x in timers if interruptions.next_to_fire([x])]
        ready = [
            x for x in calls if isinstance(x, ReceiveCall) and arrivals.get(x.poll()["message"])
        ]
        if not (over and ready) or any(map(interruptions.must_expire, over)):
            return None
        call = min(ready, key=lambda each: arrivals[each.given_name][0])
        # All limits around the call count, so the message must precede the earliest.
        if arrivals[call.given_name][0] > min(stored[DEADLINE + key].end_ms for key in over):
            return None
        call.arrived_ms = arrivals[call.given_name].popleft()
        interruptions.arrived_in_time.add(call.name)
        return call

    async def raise_if_late(self, calls: Sequence[DurableCall], task: Task | None) -> None:
        """Raise `Expired` for the earliest limit that has no timer to stop these calls."""
        if not _AROUND.get():
            return
        over = [x for x in self.around() if x.update(calls) and x.applies_by_raising(task)]
        if not over:
            return
        for call in calls:
            if (stored := self.table.stored.get(call.name)) and stored.status == "pending":
                await self.waits.poll(call, task is None)  # it may have ended since the delivery
        if late := [limit for limit in over if limit.stops(calls, task)]:
            limit = min(late, key=lambda each: self.table.stored[each.call.name].end_ms)
            await limit.settle(task is None)
            raise limit.expire_by_raising()

    def before_snooze(self, delay_ms: int) -> int:
        """A block that snoozes has no late call, so expire here, or resume by its deadline."""
        for limit in self.around():
            if limit.update(()):
                raise limit.expire_by_raising()
            delay_ms = min(delay_ms, limit.left_ms())
        return delay_ms


class TimeLimit:
    """The context manager of one block."""

    def __init__(self, owner: TimeLimits, name: str, duration: Duration | datetime) -> None:
        self.owner = owner
        self.name = name
        self.call = DeadlineCall(name, duration)
        self.is_open = self.has_cut_short = False
        self._stored = owner.table.stored
        self._interruptions = owner.interruptions
        self._key = ""
        self._began_s = self._ends_s = 0.0
        self._has_expired = False
        self._to_replay: list[str] | None = None
        self.waiting: WeakKeyDictionary[Task, str] = WeakKeyDictionary()
        """The latest wait of each task in the block."""
        self._timer: HandlerTimer | None = None
        self._alarm: asyncio.TimerHandle | None = None
        self._cancelling: int | None = None
        """How many cancellations its task had before the one that the timer has added."""

    # --- the block ---------------------------------------------------------------------------

    def __enter__(self) -> None:
        run_sync(self._open(True))

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._close(error)

    async def __aenter__(self) -> None:
        await self._open(False)
        if self.is_open:
            self._start_timer()

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._close(error)

    async def _open(self, blocking: bool) -> None:
        owner = self.owner
        call = self.call
        if call.name:
            raise RuntimeError(f"the time limit {self.name!r} was entered before; make a new one")
        self._key = await owner.enter(call, blocking)
        if not self._key:
            return
        stored = self._stored[call.name]
        if is_interrupted(stored) and not self.must_expire():
            return  # the job is cancelled, and its clean-up has a limit of its own
        self._began_s = owner.clock()
        self._ends_s = self._began_s
        if stored.remaining_ms:
            self._ends_s += stored.remaining_ms / 1_000 + owner.clock_lag_s
        self.is_open = True
        _AROUND.set((*_AROUND.get(), self))

    def _close(self, error: BaseException | None) -> None:
        if not self.is_open:
            return
        self.is_open = False
        _AROUND.set(tuple(x for x in _AROUND.get() if x is not self))
        is_ours = error is None or self._is_unwound_by(error)
        if (timer := self._timer) is not None:
            self._interruptions.declared.pop(timer)
            for handle in filter(None, (timer.handle, self._alarm)):
                handle.cancel()
            # As in `asyncio.timeout`, a further cancellation from outside must not become a
            # timeout.
            if self._cancelling is not None and timer.task.uncancel() <= self._cancelling:
                is_ours = is_ours or isinstance(error, asyncio.CancelledError)
        if is_ours and error is not None and (failure := self.owner.decision.error) is not None:
            raise failure  # a branch that ends as cancelled would tell nobody
        if not is_ours or self.owner.decision.is_made:
            return
        if not (self._has_expired or self.must_expire()):
            ended = ENDED_PREFIX + self._key
            # A replay of the block may come after the deadline, and must not expire then.
            self.owner.table.add_value_fact(ended, self.name, drop=[self.call.name])
            return
        if timer is not None and not self._has_expired:  # the replay has been faster
            self._interruptions.fire(timer, lambda: None)
        else:
            self._note_expiry()
        if timer is not None:
            self.has_cut_short = True
            self._cancel_waits(dict(self.waiting))
            self.owner.waits.open_calls.record(self.settle(False))
        raise BlockTimeout(self.name) from error

    def _is_unwound_by(self, error: BaseException) -> bool:
        if isinstance(error, BaseExceptionGroup):
            return all(map(self._is_unwound_by, error.exceptions))
        return isinstance(error, Expired) and error.limit is self

    # --- the deadline ------------------------------------------------------------------------

    def left_ms(self) -> int:
        """Return the time until the deadline, rounded up."""
        return max(int(1_000 * (self._ends_s - self.owner.clock())) + 1, 0)

    def update(self, calls: Sequence[DurableCall]) -> bool:
        """Return whether the limit is over, by the clock or by the ends of these calls."""
        deadline = self._stored[self.call.name]
        if deadline.remaining_ms:
            ended = (self._stored[x.name] for x in calls if self.owner.table.is_settled(x.name))
            # A wait that the cluster has ended after the deadline proves it over,
            # whatever this clock says.
            is_later = any(x.kind != "value" and x.end_ms > deadline.end_ms for x in ended)
            if is_later or self.owner.clock() >= self._ends_s:
                self._stored[deadline.name] = deadline = replace(deadline, remaining_ms=0)
        return not deadline.remaining_ms or self.must_expire()

    async def settle(self, blocking: bool) -> None:
        """Have the cluster note the timeout: only then does a replayed dead letter start over."""
        if not self.owner.table.is_settled(self.call.name):
            with suppress(Exception, Suspended):
                await self.owner.table.write(self.call, self.call.poll(), blocking)

    def _note_expiry(self) -> None:
        if not self._has_expired:
            self._has_expired = True
            self._interruptions.note_expired(self._key)

    # --- replaying ---------------------------------------------------------------------------

    @property
    def expiry(self) -> str:
        """The name of the fact that the limit has expired."""
        return EXPIRED + self._key

    def must_expire(self) -> bool:
        """Whether the limit has expired in an earlier run, and not yet in this one."""
        return self._interruptions.must_expire(self._key)

    def is_overdue(self) -> bool:
        """Whether the replay has come to where the limit expired in an earlier run."""
        return self.must_expire() and not self._unmade()

    def has_only_sleeps_left(self) -> bool:
        """Like `is_overdue`, for a replay that has left out sleeps."""
        if self.is_overdue():
            return True
        left = (name for name in self._to_replay or () if name not in self.owner.made)
        return self.must_expire() and all(is_sleep(self._stored.get(name)) for name in left)

    def _unmade(self) -> bool:
        """Whether a call that an earlier run made before the expiry is still to be made."""
        if self._to_replay is None:
            self._to_replay = self._stored_while_open()
        while self._to_replay and self._to_replay[-1] in self.owner.made:
            self._to_replay.pop()
        return bool(self._to_replay)

    def _stored_while_open(self) -> list[str]:
        expiry = self._stored.get(self.expiry)
        names: list[str] = [] if expiry is None else list(expiry.value)
        delivered = self.owner.table.delivered.values()
        since = dropwhile(lambda each: each.name != self.call.name, delivered)
        for each in takewhile(lambda each: each.name != self.expiry, since):
            # The losers of a `first` are dropped, so its record stands for them.
            names += [each.name] if each.name.startswith(FIRST) else calls_behind(each)
        return names

    # --- expiring by an exception ------------------------------------------------------------

    def applies_by_raising(self, task: Task | None) -> bool:
        """Whether a call in this task or thread is beyond the timer, and is not cleaning up."""
        if (timer := self._timer) is not None and (
            not timer.is_live or (task is not None and branches.encloses(timer, task))
        ):
            return False
        error = sys.exception()
        while error is not None and not self._is_unwound_by(error):
            error = error.__context__
        return error is None

    def stops(self, calls: Sequence[DurableCall], task: Task | None) -> bool:
        """Whether these calls are late, given that the limit is over."""
        if any(call.name in self._interruptions.cancelled for call in calls):
            return task is None or self.must_expire()
        return not any(self._interruptions.is_in_time(call.name, self._key) for call in calls)

    def expire_by_raising(self) -> Expired:
        """Record the expiry, and return the exception that leaves the block."""
        self._note_expiry()
        return Expired(self)

    # --- expiring by a cancellation ----------------------------------------------------------

    def _start_timer(self) -> None:
        task = asyncio.current_task()
        loop = asyncio.get_running_loop()
        assert task is not None
        left_s = self._ends_s - self.owner.clock()
        # The timer's own time is only the last resort.
        # `_check` fires it once the replay has caught up.
        latest_s = loop.time() + max(left_s, _CATCH_UP_S)
        self._timer = timer = HandlerTimer(task, latest_s, self._cancel, (task,))
        timer.name = self._key
        timer.handle = asyncio.Handle(timer, (), loop)  # `_check` fires it
        self._interruptions.declared[timer] = None
        is_over = self.update(())
        self._alarm = loop.call_later(_CHECK_S if is_over else left_s, self._check, timer)

    def _check(self, timer: HandlerTimer) -> None:
        """Fire once the block has replayed what it had done, so that it sees the same state."""
        loop = timer.task.get_loop()
        if not timer.is_live or self.owner.decision.is_made:
            return
        if not self.update(()):  # a loop's timer may be early
            delay_s = self.left_ms() / 1_000
        elif self._has_caught_up(timer) or loop.time() >= timer.when:
            if self._is_behind(timer):
                self.owner.context.warn(
                    f"the time limit {self.name!r} has expired before a replay had made all the "
                    "calls of an earlier run, so the task has not seen their outcomes. Unless a "
                    "deploy has removed them, move the work before them into a checkpoint"
                )
            self.owner.waits.suspender.expire(timer)
            return
        else:
            delay_s = _CHECK_S
        self._alarm = loop.call_later(delay_s, self._check, timer)

    def _has_caught_up(self, timer: HandlerTimer) -> bool:
        interruptions = self._interruptions
        sequencer = self.owner.waits.sequencer
        is_behind = self._is_behind(timer) and not self._has_had_time()
        if sequencer.has_place(expiry_of(timer)):
            return not is_behind and sequencer.is_next(expiry_of(timer))
        inside = {x: t for x, t in interruptions.unfinished.items() if branches.encloses(timer, t)}
        if is_behind or any(interruptions.is_in_time(name, self._key) for name in inside):
            return False
        tasks = {timer.task, *inside.values()}
        nested = {each for task in tasks for each in branches.timers_around(task)}
        return interruptions.next_to_fire(nested) is timer

    def _is_behind(self, timer: HandlerTimer) -> bool:
        """A call that is left may be another branch's, or one that a deploy has removed."""
        return self._unmade() and not self._is_only_in_calls(timer)

    def _has_had_time(self) -> bool:
        """Whether to give up on the calls that are left, as `sequencer` does for concurrent calls.

        They get as long as in the earlier run, and `MAX_REPLAY_WAIT_S` more. A message is lost
        if its receive is not made, so that gets all of `_CATCH_UP_S`.
        """
        sequencer = self.owner.waits.sequencer
        entered_ms = self._stored[self.call.name].created_ms
        if sequencer.waiting or not (sequencer.order.has_begun and entered_ms):
            return False
        left = [self._stored.get(x) for x in self._to_replay or () if x not in self.owner.made]
        made_ms = (math.inf if not x or x.message_id else x.created_ms or x.end_ms for x in left)
        took_s = (max(made_ms) - entered_ms) / 1_000
        return self.owner.clock() - self._began_s >= took_s + MAX_REPLAY_WAIT_S

    def _is_only_in_calls(self, timer: HandlerTimer) -> bool:
        """Whether the block can make no further call before one of its calls gets an outcome."""
        if self.owner.waits.sequencer.waiting:
            return False
        tasks = [x for x in branches.family_of([timer.task]) if branches.encloses(timer, x)]
        return not branches.is_working(tasks, (), set(self._interruptions.unfinished.values()))

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        self._has_expired = True
        self._cancelling = task.cancelling()
        task.cancel(f"the time limit {self.name!r} has expired")
        if others := {each: name for each, name in self.waiting.items() if each is not task}:
            self.owner.waits.open_calls.record(self._cancel_waits_soon(others))

    async def until_expired(self) -> NoReturn:
        """Wait for the timer's cancellation, or for the end of a block that leaves the caller."""
        self._to_replay = []  # only sleeps are left, for which the timer would wait in vain
        while self.is_open:  # noqa: ASYNC110
            await asyncio.sleep(_CHECK_S)
        raise asyncio.CancelledError(f"the time limit {self.name!r} has expired")

    async def _cancel_waits_soon(self, waiting: dict[Task, str]) -> None:
        """The block may be slow to end. A second cancellation would interrupt a clean-up."""
        for _ in range(branches.SPREAD_STEPS):
            await asyncio.sleep(0)
        self._cancel_waits(waiting)

    def _cancel_waits(self, waiting: dict[Task, str]) -> None:
        for task, name in waiting.items():
            if name in self._interruptions.unfinished and not task.cancelling():
                task.cancel(f"the time limit {self.name!r} has expired")
