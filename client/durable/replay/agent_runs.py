"""Keeps a stored receive behind the same runs of agents, whose result its message may approve.

    $after-…      [receive, the runs that had ended in its branch, all that had ended, is main]

The third item is None if other branches were running. The last says whether the receive was made in
the handler's own task or thread. Each run is listed until one such receive has its outcome.
A branch may lag in a replay, so its runs are missed only once it has ended.

A run is *newer* than a receive if it began after that was stored. Before that receive in the same
branch it is refused with any code, because the sender cannot have seen its result. If the receive
was stored with no other branch running (see `places`), a run beside it is a difference. Otherwise
an added run looks like a branch that was late, and only causes a warning.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import Any

from timeball.client.durable.observed.branches import current_branch, family_of, is_alone, lineage
from timeball.client.durable.observed.introspection import is_waiting_for
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.differences import Differences
from timeball.client.durable.record.places import NAME_THE_SUBJECT, place_of
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.durable_methods import UNCHECKED, Scope
from timeball.client.handlers.exits import ORIGINS, TICKS, is_observed
from timeball.client.handlers.threads import (
    HANDLER_THREADS,
    PoolWork,
    has_busy_threads,
    running_branch,
    unfinished_work,
)
from timeball.client.messages import digest_of
from timeball.client.messages.internal_records import AFTER_AGENTS, is_internal
from timeball.client.runtime.running import IN_POOL

_BESIDE = "without the agent {!r}, which this code runs beside it"


@dataclass(slots=True)
class _Run:
    branch: object
    thread: threading.Thread
    work: PoolWork | None
    is_checked: bool
    end_tick: int | None = None
    waiting: Sequence[object] = ()
    """The branches that were waiting for it when it ended."""


class AgentRuns:
    """The runs of agents in one call of a handler, by the names of their scopes."""

    def __init__(
        self, context: ExecutionContext, table: CheckpointTable, differences: Differences
    ) -> None:
        self._context = context
        self._differences = differences
        self._table = table
        self._begun: set[str] = set()
        self._recent: dict[str, _Run] = {}
        """The runs that no finished receive has listed."""
        self._listed: dict[str, list[str]] = {}
        self._facts: dict[str, list[Any]] = {}
        """By receive. The latest counts, since a dead letter may be replayed from its receive."""
        self._unreached: set[str] = set()
        self._last_alone: tuple[str, int] | None = None
        """The last stored receive reached that had no other branch beside it, and the tick."""
        for name, stored in table.stored.items():
            if stored.kind == "receive" and not is_internal(name):
                self._unreached.add(name)
            elif name.startswith(AFTER_AGENTS):
                self._facts[stored.value[0]] = stored.value[1:]
        # `agents.runs` leaves these out when it judges how far an earlier run had got.
        self.added_calls: list[str] = []
        """The new checkpoints that the only branch has made before it reached a stored receive."""

    def begin(self, name: str, around: str, in_helper_task: bool) -> bool:
        """Record the start of a run. The parent of a framework's helper task is the caller.

        Return False if the stored calls with the prefix `around` may belong to a branch that lags.
        """
        branch = current_branch()
        if in_helper_task and isinstance(branch, asyncio.Task) and (origin := ORIGINS.get(branch)):
            branch = origin.parent()
        self._begun.add(name)
        run = _Run(branch, threading.current_thread(), IN_POOL.work, not UNCHECKED.get())
        self._recent[name] = run
        self._check_branch(name, run)
        is_main_behind = any(self._facts[x][2] for x in self._unreached & self._facts.keys())
        if run.work and not around and self._unreached:
            receives = filter(None, map(self._table.stored.get, list(self._unreached)))
            return any(place.is_alone or not place.previous for place in map(place_of, receives))
        if not isinstance(branch, asyncio.Task):
            return True
        if not is_observed(branch.get_loop()):
            own_tasks = 3 if in_helper_task else 1  # a second helper waits for the first to begin
            return is_main_behind or len(asyncio.all_tasks()) <= own_tasks
        waiting = _waiting_for(branch)
        live = _live_in(around, branch)
        is_only = all(x in waiting or is_waiting_for(branch, x) for x in live)
        return waiting[-1] not in live and (is_main_behind or is_only)

    def _check_branch(self, name: str, run: _Run) -> None:
        """Report a newer run in a branch that has outlasted a receive which was stored alone."""
        if self._last_alone is None or not self._differences.is_checked:
            return
        receive, tick = self._last_alone
        ticks = _start_ticks(run.work or run.branch)
        is_beside = any(began < tick for began in ticks) and self._was_alone(receive, run)
        # An agent's first checkpoint is its prompt, so its position shows when the run began.
        is_new = f"{name}/prompt" not in self._table.stored or self._is_newer(name, receive)
        if is_beside and is_new:
            self._doubt(receive, _BESIDE.format(name))

    def finish(self, name: str) -> None:
        """Record that a run has its result. It then stands for the runs inside it."""
        if run := self._recent.get(name):
            run.waiting = _waiting_for(run.branch)
            run.end_tick = next(TICKS)
        # The runs inside it are not listed, so a deploy may change how an agent uses other agents.
        for other in list(self._recent):
            if other.startswith(f"{name}/"):
                self._recent.pop(other, None)

    def note_call(self, call: DurableCall, branch: object) -> None:
        """Record that a branch makes a call. Raises `CheckpointMismatch`."""
        if call.kind == "receive":
            self._unreached.discard(call.name)
            if self._recent or call.name in self._facts or call.name in self._table.stored:
                self._note_receive(call.name, branch)
        is_early = self._unreached and call.kind == "value" and call.name not in self._table.stored
        if is_early and self.is_only():
            self.added_calls.append(call.name)

    def note_outcome(self, name: str) -> None:
        """Record that the task sees the outcome of a call."""
        for run in self._listed.pop(name, ()):
            self._recent.pop(run, None)

    def _note_receive(self, name: str, branch: object) -> None:
        ended = {key: run for key, run in self._recent.copy().items() if run.end_tick is not None}
        own = [key for key, run in ended.items() if self._precedes(run, [run.branch], branch)]
        every = list(ended) if is_alone(branch) else None
        # A run of a parent task also precedes the receives of its other children.
        self._listed[name] = every or [
            x for x in own if branch in (ended[x].branch, ended[x].thread)
        ]
        if name not in self._table.stored:
            found = [own, every, self._is_main(branch)]
            if (own or every or name in self._facts) and self._facts.get(name) != found:
                # The token lets a later lease store another fact for the receive,
                # since a first write wins.
                fact = f"{AFTER_AGENTS}{self._context.token}-{digest_of(name)}"
                self._table.add_value_fact(fact, [name, *found])
        elif self._differences.is_checked:
            earlier_own, earlier_every, _ = self._facts.get(name, ([], None, False))
            expected: list[str] = earlier_own
            if every is not None and earlier_every:
                expected = earlier_every
            for key in expected:
                if key not in self._begun:
                    self._doubt(name, f"after the agent {key!r}, which this code has not run")
            if place_of(self._table.stored[name]).is_alone or earlier_every is not None:
                self._last_alone = name, next(TICKS)
            for key, run in self._recent.copy().items():
                # A run in `earlier_own` had preceded this receive when that was stored.
                if run.is_checked and key not in earlier_own and self._is_newer(key, name):
                    self._check_run(
                        name=key,
                        run=run,
                        receive=name,
                        branch=branch,
                        was_alone=self._was_alone(name, run),
                    )

    def _was_alone(self, receive: str, run: _Run) -> bool:
        """Whether a receive was stored without any branch like that of this run beside it."""
        if (stored := self._table.stored.get(receive)) is None:  # it has lost a `first`
            return False
        is_here = isinstance(run.branch, asyncio.Task) and not run.work
        place = place_of(stored)
        if not place.previous:  # earlier releases have looked only at asyncio tasks
            return is_here and receive in self._facts and self._facts[receive][1] is not None
        # The threads that an async handler starts outside a pool are not recorded.
        is_seen = (
            run.work or self._context in HANDLER_THREADS or run.thread is threading.current_thread()
        )
        return place.is_alone and bool(is_seen)

    def _check_run(
        self, name: str, run: _Run, receive: str, branch: object, was_alone: bool
    ) -> None:
        """Report a stored receive that a newer run precedes, or could be waiting for."""
        if run.end_tick is not None:
            if was_alone or self._precedes(run, run.waiting, branch):
                when = f"before the agent {name!r}, which this code runs first"
                self._differences.refuse(*_described(receive, when))
        elif not self._is_running(run) or run.branch is branch:
            return  # it has failed, or has lost a race
        elif was_alone:
            self._doubt(receive, _BESIDE.format(name))
        if not self._differences.has_warned:
            self._context.warn(
                f"the task began to wait for {receive!r} before the agent {name!r} began in "
                "another branch. If a deploy has added that agent, the message is not about its "
                f"result. {NAME_THE_SUBJECT}"
            )

    def _doubt(self, receive: str, when: str) -> None:
        self._differences.doubt(*_described(receive, when))

    def _is_running(self, run: _Run) -> bool:
        if isinstance(run.branch, asyncio.Task):
            return not run.branch.done()
        return run.work in unfinished_work(self._context) if run.work else run.thread.is_alive()

    def _precedes(self, run: _Run, waiting: Sequence[object], branch: object) -> bool:
        """Whether a run ends before this point of a branch, given the branches that wait for it."""
        if not isinstance(branch, asyncio.Task):
            return branch is run.thread is HANDLER_THREADS.get(self._context)
        origins = filter(None, map(ORIGINS.get, lineage(branch)))
        return branch in waiting or any(
            each.parent() in waiting and each.tick > (run.end_tick or 0) for each in origins
        )

    def _is_main(self, branch: object) -> bool:
        if isinstance(branch, asyncio.Task):
            return is_observed(branch.get_loop()) and branch not in ORIGINS
        return branch is HANDLER_THREADS.get(self._context)

    def is_only(self) -> bool:
        """Whether the caller is the handler's own task or thread, and no other is running."""
        branch = running_branch()
        is_main = branch is HANDLER_THREADS.get(self._context) or is_alone(branch)
        return is_main and not has_busy_threads(self._context)

    def is_only_in(self, prefix: str, entered: object) -> bool:
        """Whether the caller is the only branch at work in a scope. `entered` has opened that."""
        branch = running_branch()
        works = [x for x in unfinished_work(self._context) if _is_in(x.scope, prefix)]
        if isinstance(branch, PoolWork) and works == [branch]:  # as from `asyncio.to_thread`
            branch = branch.submitter
            works = []
            if not isinstance(branch, asyncio.Task):
                return False
        waiting = _waiting_for(branch)
        live = _live_in(prefix, branch) if isinstance(branch, asyncio.Task) else set()
        return entered in waiting and not works and live <= set(waiting)

    def _is_newer(self, run: str, receive: str) -> bool:
        prompt = f"{run}/prompt"
        names = list(self._table.stored)
        return prompt in takewhile(lambda name: name != receive, reversed(names))


def _waiting_for(branch: object) -> list[object]:
    """Return a branch, and its ancestors that cannot go on before it has ended."""
    pairs = pairwise(lineage(branch if isinstance(branch, asyncio.Task) else None))
    joined = takewhile(lambda pair: is_waiting_for(pair[1], pair[0], in_race=False), pairs)
    return [branch, *(parent for _, parent in joined)]


def _start_ticks(branch: object) -> Iterator[int]:
    """Yield when a task or the work of a pool was started, and when each of its ancestors was."""
    while isinstance(branch, PoolWork):
        yield branch.tick
        branch = branch.submitter
    if isinstance(branch, asyncio.Task):
        yield from (each.tick for each in map(ORIGINS.get, lineage(branch)) if each)


def _live_in(prefix: str, task: asyncio.Task[Any]) -> set[asyncio.Task[Any]]:
    """Return the unfinished tasks that the handler of this one has started in a scope."""
    origins = ((x, ORIGINS.get(x)) for x in family_of([task]) if not x.done())
    return {x for x, origin in origins if origin and _is_in(origin.scope, prefix)}


def _is_in(scope: Scope | None, prefix: str) -> bool:
    return (f"{scope.path}/" if scope else "").startswith(prefix)


def _described(receive: str, when: str) -> tuple[str, str]:
    """Return a difference and its remedy."""
    what = f"the task began to wait for {receive!r} {when}"
    remedy = "If it does not depend on that agent, put either inside `with run.unchecked():`"
    return f"{what}, so the message may be about another result", remedy
