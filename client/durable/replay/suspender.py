"""Decides what a run does when its branches have come to rest. Usually it suspends.

A *branch* is an asyncio task or a thread of the handler. The branches *rest* if none can go on
until a waiting call returns; `open_calls` has those calls. Python has no event for that, so this
module checks repeatedly: `check_soon` in the event loop, and `block` in each waiting thread.

A replay may first have to repeat something that an earlier run has seen. So the first of these
applies. A run that must leave its worker goes to rule 7 without waiting for its branches to rest.

    1. A stored time limit is over: it expires.                            `interruptions`
    2. The next outcome in the recorded order has not come: it is skipped. `sequencer`
    3. The replay of a cancelled job is at its end: it is cancelled.       `cleanup`
    4. A new call waits for stored calls that no branch makes: a mismatch. `catch_up`
    5. A call waits to be interrupted again: that is given up.             `interruptions`
    6. The replay would be expensive: the run *stays* in its worker.       `idleness`, `head_start`
    7. The run suspends: the handler's task is cancelled, and its threads get `Suspended`.

Example: a task gathers a checkpoint and a sleep of an hour. The sleep is stored and parks, but the
checkpoint is in flight, so a check does nothing. Once its value is stored and its branch has ended,
the next checks find all branches at rest. Rules 1 to 6 do not apply, so the run suspends until the
sleep ends.
"""

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NoReturn

from timeball.client.durable.base.suspension import Suspended
from timeball.client.durable.observed import branches
from timeball.client.durable.observed.branches import Task
from timeball.client.durable.observed.timers import HandlerTimer
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.durable.replay.activity import BranchActivity
from timeball.client.durable.replay.catch_up import CatchUp
from timeball.client.durable.replay.cleanup import WHY
from timeball.client.durable.replay.head_start import HeadStart
from timeball.client.durable.replay.idleness import MAX_STAY_MS, Idleness, wake
from timeball.client.durable.replay.interruptions import Interruptions, expiry_of
from timeball.client.durable.replay.open_calls import OpenCalls
from timeball.client.durable.replay.scopes import Scopes
from timeball.client.durable.replay.sequencer import Sequencer
from timeball.client.handlers.context import post
from timeball.client.handlers.threads import HANDLER_THREADS
from timeball.client.messages import Suspension
from timeball.client.messages.internal_records import DEADLINE
from timeball.client.transport.scopes import current_loop

log = logging.getLogger("timeball.worker")

type Action = Callable[[], None]

FULL_QUEUE_MS = 1_000
"""How long a run suspends if there is no room for a write, so that its slot can make room."""
_EVICTED_MS = 60_000
"""How long a run suspends if its worker has too many idle runs. A branch may still have work."""
_PROMPT_CHECKS = 8
"""Loop iterations in which branches may come to rest before they are checked by a timer."""
_QUIET_CHECKS = 3
"""Loop iterations for which several branches must rest: done callbacks may still be queued."""
_MAX_CHECK_S = 0.25
_THREAD_CHECK_S = 0.02
"""How soon a blocked thread first checks again whether the others rest."""
_WARN_S = 60.0


class Suspender(RunPart):
    """Watches the branches of one lease, with the parts that it consults."""

    catch_up: CatchUp
    """That of the current call of the handler, which `CallRunner` sets."""

    def __init__(self, core: RunCore, interruptions: Interruptions) -> None:
        super().__init__(core)
        self.before_suspending: Action = lambda: None
        """Called at rest to queue *facts*, the checkpoints that Timeball writes for a replay."""
        self.on_suspending: Action = lambda: None
        """Called when the run suspends for its waits, so it has replayed all that it can."""
        self.stuck_tasks: list[Task] = []
        """The tasks that were parked when rule 4 last applied."""
        self._head_start = HeadStart(core)
        self.open_calls = OpenCalls(self._context, self._head_start)
        self.open_calls.on_rest = self.check_soon
        self.scopes = Scopes()
        self.activity = BranchActivity(self.open_calls, self.scopes)
        self.sequencer = Sequencer(core, interruptions, self._is_timer_due, on_stop=self.check_soon)
        self.idleness = Idleness(core, is_busy=self.open_calls.is_busy, on_ended=self._wake_ended)
        self._interruptions = interruptions
        self._next_check: asyncio.Handle | None = None
        self._quiet_checks = 0
        """How many checks in a row have found something to do."""
        self._stay: asyncio.Task[None] | None = None
        """The long poll of a run that stays."""
        self._warn_at_s: float | None = None
        """When to warn that the branches do not come to rest; infinite after that warning."""

    def free_values(self) -> None:
        """See `DurableRun.free_values`."""
        self.open_calls.forget_ended_callers()
        self.stuck_tasks = []
        self.sequencer.free_values()

    # --- checking in the event loop ----------------------------------------------------------

    def check_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the checks over, because the open calls have changed."""
        if self._next_check is not None:
            self._next_check.cancel()
        self._quiet_checks = 0
        self._next_check = loop.call_soon(self._check, loop, 0)

    def _check(self, loop: asyncio.AbstractEventLoop, checks: int) -> None:
        """Where this schedules no further check, the end of what it waits for does."""
        calls = self.open_calls
        if self._decision.has_ended or self._decision.is_made or self._context.must_stop:
            for outcome in self.sequencer.waiting.values():
                wake(outcome.woken)  # its turn may never come, and it may be shielded
            return
        if self.sequencer.is_moving or not calls.has_waiting:
            return
        if self.sequencer.waiting:
            self.sequencer.set_alarm(loop, self._timers())
        # A short sleep keeps the run in its worker, but not against a handover.
        is_busy = calls.in_flight > 0 or (calls.sleeping > 0 and not calls.leaving)
        # A stored time limit may have to expire although a call outside its block is in flight.
        if is_busy and not calls.interrupted:
            return
        has_acted = self._act_if_quiet(loop, checks, is_busy)
        self._schedule_check(loop, 0 if has_acted else checks)

    def _act_if_quiet(self, loop: asyncio.AbstractEventLoop, checks: int, is_busy: bool) -> bool:
        """Take the next action once enough checks in a row have found one. Return whether."""
        calls = self.open_calls
        roots = self._roots()
        # A run that must leave its worker waits for calls in flight, but not for other work.
        must_leave = calls.leaving > 0 or self.idleness.is_evicted
        # An enqueue that is cut off is missing from the log, so the replay would repeat it.
        enqueues = self._context.started_work
        is_enqueuing = enqueues is not None and enqueues.in_flight > 0
        is_forced = must_leave and checks >= _PROMPT_CHECKS and not is_enqueuing and not is_busy
        action: Action | None
        if is_forced:
            is_resting = True
            action = partial(self._suspend_tasks, roots, self._timers())
        else:
            is_resting = not (is_busy or self.activity.is_working(loop, roots))
            action = self._next_action(roots, is_resting)
        if is_resting and self._warn_at_s != math.inf:
            self._warn_at_s = None  # a run that stays has many waits, and each gets the full time
        if action is None:
            self._quiet_checks = 0
            if not (is_resting or calls.interrupted):
                self._warn_if_never_resting(loop.time())
            return False
        self._quiet_checks += 1
        if self._quiet_checks <= _QUIET_CHECKS and not all(map(branches.is_alone, roots)):
            return False
        self._quiet_checks = 0
        action()
        return True

    def _schedule_check(self, loop: asyncio.AbstractEventLoop, checks: int) -> None:
        """Check in each iteration of the loop at first, and then less and less often."""
        if self._stay is not None and not self._quiet_checks:
            return  # its end brings the next check
        if checks < _PROMPT_CHECKS or self._quiet_checks:
            self._next_check = loop.call_soon(self._check, loop, checks + 1)
            return
        delay_s = min(0.001 * (checks - _PROMPT_CHECKS + 1) ** 2, _MAX_CHECK_S)
        if self.idleness.is_idle:  # a worker may have many such runs
            delay_s *= 4
        self._next_check = loop.call_later(delay_s, self._check, loop, checks + 1)

    def _roots(self) -> set[Task]:
        """Return the tasks that a suspension cancels, and bring `callers` up to date."""
        calls = self.open_calls
        calls.forget_ended_callers()
        deciding = self._task_for_threads()
        roots = branches.roots_of([*calls.callers, deciding] if deciding else calls.callers)
        if self.catch_up.ahead or self.catch_up.sleeps.unmade:
            # A task that nothing awaits yet may be about to make a stored call.
            calls.callers.update(task for task in branches.family_of(roots) if not task.done())
        return roots

    def _next_action(self, roots: set[Task], is_resting: bool) -> Action | None:
        """Apply the module's rules. None says to check again later."""
        calls = self.open_calls
        sequencer = self.sequencer
        timers = self._timers() if is_resting or calls.interrupted else []

        if (timer := self._due_timer(timers)) is not None:  # rule 1
            # Only the branches in the limit's block have to rest.
            is_ready = is_resting or not self.activity.is_working_within(timer)
            return partial(self.expire, timer) if is_ready else None

        expiries = list(map(expiry_of, timers))
        if sequencer.waiting or any(map(sequencer.has_place, expiries)):  # rule 2
            sequencer.set_alarm(asyncio.get_running_loop(), self._timers())
            is_ready = is_resting and sequencer.can_give_up()
            return partial(sequencer.give_up, expiries) if is_ready else None

        cleanup = next(iter(calls.to_cancel.values()), None)
        if cleanup and not (calls.leaving or self.catch_up.held):  # rule 3
            # A branch that never rests must not prevent the clean-up.
            is_ready = is_resting or (cleanup.is_overdue and not calls.is_busy())
            return partial(self._begin_cleanup, roots) if is_ready else None

        if not is_resting:
            return None

        if self.catch_up.held:  # rule 4
            may_move = self.catch_up.may_still_move(self.scopes.passive_paths)
            return None if may_move else self._stop_holding

        if calls.interrupted:  # rule 5
            return None if self._may_be_interrupted_soon(timers) else self.give_up

        if self._must_stay(timers) or self._stay is not None:  # rule 6
            return None
        can_stay = not (calls.leaving or calls.threads.blocked)
        if can_stay and self.idleness.may_stay(self.activity.waiting_names()):
            return self._begin_stay

        return partial(self._suspend_tasks, roots, timers)  # rule 7

    def _warn_if_never_resting(self, now_s: float) -> None:
        if self._warn_at_s is None:
            self._warn_at_s = now_s + _WARN_S
        elif now_s >= self._warn_at_s:
            self._warn_at_s = math.inf
            log.warning(
                "execution %s waits for %r but cannot suspend, because another of its branches may "
                "be working, so it stays in this worker's memory. If a library only waits there, "
                "put it into `with run.scope(name, passive=True):`",
                self._context.execution_id,
                self.activity.waiting_names()[0],
            )

    # --- checking in a thread ----------------------------------------------------------------

    async def block(self, names: list[str], wait_ms: float) -> None:
        """Block this thread, and apply rules 4, 6 and 7. Return when its call should poll again."""
        decision = self._decision
        calls = self.open_calls
        poll_at_s = self._clock() + wait_ms / 1_000
        with calls.threads.blocking(names, self.scopes.current):
            if not await self._block_until_rest(names, wait_ms):
                return
            if self.catch_up.held and not decision.is_made:
                self._stop_holding()
                return
            is_alone = len(calls.threads.blocked) == 1 and not (calls.parked or current_loop())
            while is_alone and not decision.is_made and self.idleness.may_stay(names):
                decision.raise_if_stopped(blocking=True)
                await self.idleness.stay(blocking=True)
                if self._clock() >= poll_at_s or self._has_ended(names):
                    return
            if not decision.is_made:
                resumption = self._head_start.queue_resumption(names)
                # Another thread may have queued a fact since this wait was stored.
                if self._table.collect_facts() and await self._table.store_facts(blocking=True):
                    names = [*names, *resumption]
            self.suspend_threads(names)

    async def _block_until_rest(self, names: list[str], wait_ms: float) -> bool:
        """Return True once this thread need not wait for others, or False if a poll is due."""
        until_s = time.monotonic() + wait_ms / 1_000
        pause_s = _THREAD_CHECK_S
        # The handler may be about to hand further work to its threads, so those look twice.
        has_rested = threading.current_thread() is HANDLER_THREADS.get(self._context)
        while not self._decision.is_made:
            self._decision.raise_if_stopped(blocking=True)
            if current_loop() is not None:  # an inline test, whose loop this call blocks
                return True
            if (task := self._task_for_threads()) is not None:
                has_rested = False
                post(task.get_loop(), self.check_soon, task.get_loop())
            elif self.idleness.is_evicted:
                return True
            elif (
                self.open_calls.in_flight
                or self.activity.are_threads_working()
                or self._must_stay()
            ):
                has_rested = False
            elif has_rested:
                return True
            else:
                has_rested = True
            time.sleep(pause_s)  # noqa: ASYNC251
            pause_s = min(1.5 * pause_s, _MAX_CHECK_S / 2)
            await self.idleness.check(blocking=True)
            is_due = time.monotonic() >= until_s or self._has_ended(names)
            if is_due and not (has_rested or self._decision.is_made):
                return False
        return True

    def _task_for_threads(self) -> Task | None:
        """Return a task of a handler that has blocked threads too. Its loop checks for both."""
        if not self.open_calls.threads.blocked:
            return None
        own = self._writer.task_of(self._context)
        known = own, *self.scopes.branches, *self.open_calls.callers.copy()
        return next((x for x in known if isinstance(x, asyncio.Task) and not x.done()), None)

    # --- rules 1 to 5: replaying -------------------------------------------------------------

    def _timers(self) -> list[HandlerTimer]:
        """Return the live timers around the parked calls, and those of all `run.timeout` blocks."""
        # A library's timer is named after a call, which must not depend on which parked first.
        parked = sorted(self.open_calls.parked.values(), key=lambda each: min(each.names))
        around = self._interruptions.timers_around
        timers = {timer: None for x in parked for timer in around(min(x.names), x.task)}
        return [timer for timer in timers | self._interruptions.declared if timer.is_live]

    def _is_timer_due(self) -> bool:
        return self.open_calls.interrupted > 0 and self._due_timer(self._timers()) is not None

    def _due_timer(self, timers: list[HandlerTimer]) -> HandlerTimer | None:
        """Return the stored time limit that must expire before any further outcome."""
        sequencer = self.sequencer
        interruptions = self._interruptions
        # An expiry that an earlier run has recorded among the outcomes keeps its place.
        placed = [timer for timer in timers if sequencer.has_place(expiry_of(timer))]
        for timer in placed:
            if sequencer.is_next(expiry_of(timer)):
                return timer
        # Any other goes by the cluster's time, after the outcomes in its own block.
        waiting = sequencer.waiting.values()
        others = [timer for timer in timers if timer not in placed]
        free = [x for x in others if not any(branches.encloses(x, each.task) for each in waiting)]
        if (first := interruptions.next_to_fire(free)) is None:
            return None
        inside = [each for each in placed if branches.encloses(first, each.task)]
        if interruptions.next_to_fire([first, *inside]) is not first:
            return None  # its block may have ended in time, after that earlier expiry
        end_ms, _ = interruptions.end_of(first)
        return first if all(end_ms < each.end_ms for each in waiting) else None

    def expire(self, timer: HandlerTimer) -> None:
        """Fire a timer that is over, and wake the calls that were held for it."""
        timer.expire()
        self._wake_interrupted()

    def _begin_cleanup(self, roots: set[Task]) -> None:
        """Cancel the handler's task, and later the branches that this has not reached."""
        to_cancel = self.open_calls.to_cancel
        cleanup = next(iter(to_cancel.values()))
        # The first cancellation goes to the handler, so that it unwinds as in a real cancellation.
        for task in list(to_cancel if cleanup.has_begun else roots):
            task.cancel(WHY)
        cleanup.begin()

    def _stop_holding(self) -> None:
        """Tell the new calls that the stored ones which are left will not be made."""
        if not self.catch_up.may_still_move(self.scopes.passive_paths):
            self.catch_up.is_stuck = True
            self.stuck_tasks = self.open_calls.parked_tasks()
            self.open_calls.wake_parked()

    def _may_be_interrupted_soon(self, timers: list[HandlerTimer]) -> bool:
        """Whether a library's timer or the end of a short wait may still cancel a held call."""
        if any(timer not in self._interruptions.declared for timer in timers):
            return True
        return self._table.time_left_ms(self._parked_names(is_held=False)) <= MAX_STAY_MS

    def give_up(self, *names: str) -> None:
        """Stop waiting for the interruption of these calls; by default, of all held ones."""
        error = self._interruptions.give_up(names or self._parked_names(is_held=True))
        if error is not None:
            self._decision.record(error)
        self._wake_interrupted()

    def _parked_names(self, *, is_held: bool) -> list[str]:
        parked = self.open_calls.parked.values()
        return [name for each in parked if each.is_held == is_held for name in each.names]

    def _wake_interrupted(self) -> None:
        for future, parked in self.open_calls.parked.items():
            if parked.is_held and parked.names[0] not in self.sequencer.waiting:
                wake(future)

    # --- rule 6: staying ---------------------------------------------------------------------

    def _must_stay(self, timers: Sequence[HandlerTimer] = ()) -> bool:
        """Whether a suspension would delay a time limit, or all acquisitions but the first."""
        if not self._writer.can_watch or self.open_calls.leaving or self.idleness.is_evicted:
            return False
        names = [*self.activity.waiting_names(), *(DEADLINE + timer.name for timer in timers)]
        is_urgent = self._head_start.is_too_late_to_suspend(names)
        return is_urgent or self._table.waits_for_different_keys(names)

    def _begin_stay(self) -> None:
        # `create_task` would make it one of the handler's branches.
        self._stay = asyncio.Task(self._stay_and_check())

    async def _stay_and_check(self) -> None:
        try:
            await self.idleness.stay(blocking=False)
        finally:
            self._stay = None
        self.check_soon(asyncio.get_running_loop())

    def _has_ended(self, names: Sequence[str]) -> bool:
        """Whether the cluster has reported the end of one of these waits."""
        return not self.idleness.ended.isdisjoint(names)

    def _wake_ended(self) -> None:
        for future, parked in list(self.open_calls.parked.items()):
            if self._has_ended(parked.names):
                post(future.get_loop(), wake, future)

    # --- rule 7: suspending ------------------------------------------------------------------

    def _suspend_tasks(self, roots: set[Task], timers: list[HandlerTimer]) -> None:
        """Store the facts that a replay needs, and then cancel the handler."""
        # The execution must also resume when a time limit ends, or a slow replay must begin.
        deadlines = self._interruptions.queue_deadlines(timers)
        deadlines += self._head_start.queue_resumption(deadlines + self.activity.waiting_names())
        self.before_suspending()
        order = self.sequencer.order
        # A replay sorts delivered outcomes alike, so their order needs a write only if the run had
        # an effect.
        if self._table.collect_facts() or self._decision.has_written or not order.is_as_delivered:
            order.queue_facts()
        if self._table.collect_facts() and not self._table.is_refused:
            # The end of this write brings the next check, which then suspends.
            self.open_calls.record(self._store_last_facts())
            return
        for future in [*roots, *self.open_calls.parked]:
            future.cancel("the execution suspends")
        self._decision.suspend(self._report([*self.activity.waiting_names(), *deadlines]))

    async def _store_last_facts(self) -> None:
        with suppress(Exception, Suspended):  # the decision or the context has the error
            await self._table.store_facts(blocking=False)

    def suspend_threads(self, names: list[str]) -> NoReturn:
        """Decide to suspend, and raise that in this thread once no call is in flight."""
        decision = self._decision
        calls = self.open_calls
        with calls.lock:
            # If another thread has decided first, the execution must resume for these waits too.
            earlier = decision.suspension
            if earlier is not None and earlier.waiting_for:
                decision.suspend(self._report([*earlier.waiting_for, *names]), earlier)
            all_names = dict.fromkeys([*names, *self.activity.waiting_names()])
            decision.suspend(self._report(list(all_names)))
            while calls.in_flight and not self._context.must_stop:
                calls.lock.wait(_MAX_CHECK_S)
        decision.raise_if_made()
        raise AssertionError("a suspension or an error is recorded")

    def _report(self, names: list[str]) -> Suspension:
        """Say when the execution resumes: usually, when one of these checkpoints is settled."""
        if self.open_calls.leaving:
            # After a handover the execution is due at once, unless the cluster must make room.
            return self._decision.report(delay_ms=FULL_QUEUE_MS if self._table.is_refused else 0)
        if self.idleness.is_evicted:
            return self._decision.report(delay_ms=_EVICTED_MS)
        # A child for which there was no room has no checkpoint to wait for, so the run tries again.
        if any(name not in self._table.stored for name in names):
            return self._decision.report(delay_ms=FULL_QUEUE_MS)
        self.on_suspending()
        return self._decision.report(waiting_for=names)
