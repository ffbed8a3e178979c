"""Says whether a handler can make progress while some of its durable calls wait."""

import asyncio
import threading
from collections.abc import Iterable

from timeball.client.durable.base.interface import Scope
from timeball.client.durable.observed import branches, introspection
from timeball.client.durable.observed.branches import Task
from timeball.client.durable.observed.threads import Blocked
from timeball.client.durable.observed.timers import HandlerTimer
from timeball.client.durable.replay.open_calls import OpenCalls, Parked
from timeball.client.durable.replay.scopes import Scopes, passive_around
from timeball.client.handlers.exits import is_observed


class BranchActivity:
    """A read-only view of one lease's open calls, with the tasks and threads around them."""

    def __init__(self, calls: OpenCalls, scopes: Scopes) -> None:
        self._calls = calls
        self._parked = calls.parked
        self._threads = calls.threads
        self._scopes = scopes

    def is_working(self, loop: asyncio.AbstractEventLoop, roots: set[Task]) -> bool:
        """Whether any branch can make progress."""
        # A parked call may have been woken although its task has not run yet.
        if any(future.done() for future in self._parked):
            return True
        # An observed loop (the worker's) records each handler's timers, which are checked per task.
        # Its other timers are the worker's or other jobs', and would prevent suspension for ever.
        if not is_observed(loop) and introspection.has_other_timers(loop):
            return True  # in a plain handler's own loop, any timer but ours may be a deadline
        if self.are_threads_working():
            return True
        in_threads = [each.scope for each in self._threads.blocked.copy().values()]
        family = branches.family_of(roots)
        passive, nested = self._scopes.divide(family, self._waiting_scopes(), in_threads)
        tasks = {each for each in nested if isinstance(each, asyncio.Task)}
        tasks |= roots | self._calls.callers | passive
        # The thread of a passive task must not also excuse another task's call in an executor.
        others = sum(self._scopes.branch_of(scope) not in passive for scope in in_threads)
        return branches.is_working(tasks, self._parked, passive, others)

    def is_working_within(self, timer: HandlerTimer) -> bool:
        """Whether a task in the block of a time limit can make progress."""
        # False lets a replayed time limit expire at once, before the whole run rests.
        enclosed = {timer.task, *(x for x in self._calls.callers if branches.encloses(timer, x))}
        if not branches.is_working(enclosed, self._parked):
            return False
        # What seems to work may be a passive scope, which only waits for the branches inside it.
        passive, nested = self._scopes.divide(branches.family_of(enclosed), self._waiting_scopes())
        if not passive or self.are_threads_working():
            return True
        enclosed |= {each for each in nested if isinstance(each, asyncio.Task)}
        return branches.is_working(enclosed | passive, self._parked, passive)

    def waiting_names(self) -> list[str]:
        """Return the names of the calls that are parked or block a thread."""
        return list({name: None for each in self._waiting() for name in each.names})

    def are_threads_working(self, besides: Iterable[threading.Thread] = ()) -> bool:
        """Whether a thread that is not in a durable wait can make progress."""
        parked = self._parked.copy().values()
        # Other threads add and remove their waits meanwhile, so these are copies.
        blocked = self._threads.blocked.copy()
        waiting = {
            threading.current_thread(),
            *besides,
            *blocked,
            *(each.thread for each in parked),
        }
        # A passive scope declares that its threads only wait, unless they have entered a nested
        # one.
        if passive_around(scopes := self._waiting_scopes()):
            _, nested = self._scopes.divide((), scopes)
            return any(isinstance(x, threading.Thread) and x not in waiting for x in nested)
        return self._threads.are_working(waiting, self._scopes.branches)

    def _waiting(self) -> list[Parked | Blocked]:
        return [*self._parked.copy().values(), *self._threads.blocked.copy().values()]

    def _waiting_scopes(self) -> list[Scope | None]:
        return [each.scope for each in self._waiting()]
