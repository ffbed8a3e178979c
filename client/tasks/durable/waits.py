"""Waits for pending checkpoints, and decides when a run suspends.

A blocking call that must wait suspends at once. An async one parks, and the run suspends when no
branch can make progress: the handler's task is then cancelled. Until then, parked calls poll.
A short async sleep may instead stay in the worker, which times it.

In a stopping worker or a queue that is short of room, a checkpoint waits likewise instead of
starting (a *handover*). The run then suspends as soon as no call is in flight, and is due again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from contextlib import suppress
from typing import Any, NoReturn

from msgspec.structs import replace

from timeball.client.handlers.context import ExecutionContext, post
from timeball.client.handlers.durable.errors import CheckpointError
from timeball.client.handlers.durable.suspension import Suspended
from timeball.client.messages import Checkpoint, Suspension
from timeball.client.tasks.durable import branches
from timeball.client.tasks.durable.calls import DurableCall
from timeball.client.tasks.durable.decision import Decision
from timeball.client.tasks.durable.table import Table
from timeball.client.tasks.durable.writers import Writer

log = logging.getLogger("timeball.worker")

MAX_STAY_MS = 3_000
"""The longest sleep that may keep its slot."""
_FIRST_POLL_MS, _MAX_POLL_MS = 250, 30_000
_FULL_QUEUE_MS = 1_000
"""How long a run suspends if there is no room for a write, so that its slot can make room."""
_PROMPT_CHECKS = 8
"""Loop iterations in which branches may come to rest before they are checked by a timer."""
_MAX_CHECK_S = 0.25
_WARN_S = 60.0


class Waits:
    """The calls of one lease that are in flight or parked."""

    def __init__(
        self, writer: Writer, context: ExecutionContext, decision: Decision, table: Table
    ) -> None:
        self._writer = writer
        self._context = context
        self._decision = decision
        self._table = table
        self._lock = threading.Condition()
        self._in_flight = 0
        """Calls that are running their function or writing."""
        self._parked: dict[asyncio.Future[None], str] = {}
        self._staying = 0
        """Parked sleeps that keep the run from suspending."""
        self._leaving = 0
        """Checkpoints that wait for a handover."""
        self._recording: set[asyncio.Task[None]] = set()
        """The writes that mark such sleeps as done. They count as in flight."""
        self._branches: set[asyncio.Task[Any]] = set()
        """The tasks that have made calls that were not replayed."""
        self._watcher: asyncio.Handle | None = None
        self._warn_at_s: float | None = None
        self._drained: asyncio.Future[None] | None = None

    @property
    def has_unfinished_calls(self) -> bool:
        """Whether any call is in flight or parked."""
        return self._in_flight > len(self._recording) or bool(self._parked)

    def add_in_flight(self, change: int) -> None:
        """Count a call that begins (1) or ends (-1) work that a suspension must wait for."""
        with self._lock:
            self._in_flight += change
            if self._in_flight:
                return
            self._lock.notify_all()
        if (drained := self._drained) is not None:
            post(drained.get_loop(), _resolve, drained)
        elif (parked := next(iter(self._parked), None)) is not None:
            post(parked.get_loop(), self._watch_soon, parked.get_loop())

    async def drain(self) -> None:
        """Wait until no call is in flight."""
        while self._in_flight and not self._context.is_interrupted:
            self._drained = asyncio.get_running_loop().create_future()
            await self._drained

    def wake_parked(self) -> None:
        """Let the parked calls check whether they must go on waiting; from any thread."""
        for future in list(self._parked):
            if not future.done():
                post(future.get_loop(), _resolve, future)

    async def refuse_race(self, call: DurableCall) -> None:
        """Fail if the current task is in a race. Its stack can be read only while it waits."""
        task = asyncio.current_task()
        assert task is not None
        self._branches.add(task)
        task.get_loop().call_soon(self._fail_if_raced, task, call.name)
        await asyncio.sleep(0)
        self._decision.raise_if_stopped(False)

    def _fail_if_raced(self, task: asyncio.Task[Any], name: str) -> None:
        if race := branches.race_around(task):
            self._decision.record(
                CheckpointError(
                    f"the durable call {name!r} is inside {race}, and a replay could pick another "
                    "winner. Use gather or TaskGroup. For a time limit, use the timeout_ms of "
                    "receive or of the child, or put the limit inside a checkpoint's function"
                )
            )

    # --- pending checkpoints -----------------------------------------------------------------

    async def until_settled(
        self, call: DurableCall, stored: Checkpoint | None, blocking: bool
    ) -> Checkpoint:
        """Wait until a checkpoint exists and is no longer pending."""
        poll_ms = _FIRST_POLL_MS
        while stored is None or stored.status == "pending":
            if blocking:
                self._suspend_blocking(call.name)
            left_ms = None if stored is None else stored.remaining_ms
            wait_ms = poll_ms if left_ms is None else min(max(left_ms, 1), poll_ms)
            await self._park(call.name, wait_ms)
            poll_ms = min(2 * poll_ms, _MAX_POLL_MS)
            stored = await self.poll(call, blocking)
        return stored

    async def poll(self, call: DurableCall, blocking: bool) -> Checkpoint | None:
        """Return the current state of a wait, as `Table.write` does."""
        self.add_in_flight(1)
        try:
            return await self._table.write(call, call.poll(), blocking)
        finally:
            self.add_in_flight(-1)

    async def _park(self, name: str, wait_ms: float) -> None:
        self._decision.raise_if_stopped(False)
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(wait_ms / 1_000, _resolve, woken)
        self._parked[woken] = name
        self._watch_soon(loop)
        try:
            await woken
        finally:
            timer.cancel()
            del self._parked[woken]
        self._decision.raise_if_stopped(False)

    # --- short sleeps ------------------------------------------------------------------------

    def may_stay(self, call: DurableCall, stored: Checkpoint) -> bool:
        """Whether a new async call is a sleep that keeps its slot."""
        if call.kind != "sleep" or stored.status != "pending":
            return False
        is_short = 0 < call.poll().get("delay_ms", 0) <= MAX_STAY_MS
        return is_short and self._writer.may_stay(self._context)

    async def stay(self, call: DurableCall, stored: Checkpoint, called_s: float) -> Checkpoint:
        """Sleep from the time of the call. The task goes on while the end is being stored."""
        clock = self._writer.clock
        ends_s = called_s + call.poll()["delay_ms"] / 1_000
        due_s = clock() + (stored.remaining_ms or 0) / 1_000
        self._staying += 1
        try:
            while (left_s := ends_s - clock()) > 1e-6:  # a timer may fire early
                await self._park(call.name, 1_000 * left_s)
        finally:
            self._staying -= 1
            if self._parked:
                self._watch_soon(asyncio.get_running_loop())
        self.add_in_flight(1)
        # Not `create_task`: it must not count as one of the handler's branches.
        task = asyncio.Task(self._record_end(call, due_s - clock()))
        self._recording.add(task)
        task.add_done_callback(self._recorded)
        done = self._table.stored[call.name] = replace(stored, status="done", remaining_ms=None)
        return done

    async def _record_end(self, call: DurableCall, after_s: float) -> None:
        """If this fails, the sleep stays pending, and a replay finds it due."""
        await asyncio.sleep(after_s)
        with suppress(Exception, Suspended):
            await self._table.write(call, call.poll(), False)

    def _recorded(self, task: asyncio.Task[None]) -> None:
        self._recording.discard(task)
        self.add_in_flight(-1)

    # --- suspending --------------------------------------------------------------------------

    async def leave(self, name: str, blocking: bool) -> NoReturn:
        """Suspend, because there is no room for a call that is in flight."""
        while True:
            await self.hand_over(name, blocking)

    async def hand_over(self, name: str, blocking: bool) -> None:
        """Suspend instead of starting a call that is in flight. Returns if it is woken first."""
        self._leaving += 1
        self.add_in_flight(-1)
        try:
            if blocking:
                self._suspend_blocking(name)
            await self._park(name, _MAX_POLL_MS)
        finally:
            self.add_in_flight(1)
            self._leaving -= 1

    def _watch_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
        self._watcher = loop.call_soon(self._watch, loop, 0)

    def _watch(self, loop: asyncio.AbstractEventLoop, checks: int) -> None:
        """Suspend as soon as every branch waits for a parked call."""
        decision = self._decision
        is_over = decision.has_ended or decision.is_made or self._context.is_interrupted
        is_staying = self._staying and not self._leaving
        if is_over or self._in_flight or is_staying or not self._parked:
            return
        self._branches = {task for task in self._branches if not task.done()}
        roots = set(map(branches.root_of, self._branches))
        is_overdue = self._leaving and checks >= _PROMPT_CHECKS
        if not is_overdue and branches.is_working(roots | self._branches, self._parked):
            self._warn_if_held(loop.time())
            if checks < _PROMPT_CHECKS:
                self._watcher = loop.call_soon(self._watch, loop, checks + 1)
            else:
                delay_s = min(0.001 * (checks - _PROMPT_CHECKS + 1) ** 2, _MAX_CHECK_S)
                self._watcher = loop.call_later(delay_s, self._watch, loop, checks + 1)
            return
        for task in self._branches:  # a race may have begun after its calls did
            if (waiter := branches.waiter_of(task)) is not None and waiter in self._parked:
                self._fail_if_raced(task, self._parked[waiter])
        if decision.error is None:
            for future in [*roots, *self._parked]:
                future.cancel("the execution suspends")
            decision.suspend(self._waiting_for(list(self._parked.values())))

    def _warn_if_held(self, now_s: float) -> None:
        if self._warn_at_s is None:
            self._warn_at_s = now_s + _WARN_S
        elif now_s >= self._warn_at_s:
            self._warn_at_s = math.inf
            log.warning(
                "execution %s waits for %r but cannot suspend, because another of its branches is "
                "still running; it keeps its slot, and the wait counts towards timeout_ms",
                self._context.execution_id,
                next(iter(self._parked.values())),
            )

    def _suspend_blocking(self, name: str) -> NoReturn:
        decision = self._decision
        with self._lock:
            if (earlier := decision.suspension) is not None and earlier.waiting_for:
                decision.suspend(self._waiting_for([*earlier.waiting_for, name]), earlier)
            decision.suspend(self._waiting_for([name, *self._parked.values()]))
            while self._in_flight and not self._context.is_interrupted:  # those of other threads
                self._lock.wait(_MAX_CHECK_S)
        decision.raise_if_made()
        raise AssertionError("a suspension or an error is recorded")

    def _waiting_for(self, names: list[str]) -> Suspension:
        if self._leaving:
            return self._decision.report(delay_ms=_FULL_QUEUE_MS if self._table.is_refused else 0)
        if all(name in self._table.stored for name in names):
            return self._decision.report(waiting_for=names)
        return self._decision.report(delay_ms=_FULL_QUEUE_MS)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
