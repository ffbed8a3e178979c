"""Keeps a stored message with the receive that took it, when a deploy or live data shifts them.

Only its place identifies a receive (see `places`). `differences` judges two cases:

- It reaches a stored receive without a call that preceded it, and after one that did not.
  Either difference alone only causes a warning, because a loop over live data has the same effect.
  If both calls belong to its question (see `receive_questions`), it is refused with any code,
  unless it is the only receive of its name and they look like the two branches of an `if`.
- A branch has a new effect between two of its stored receives of one name. That looks the same as
  the code after the second receive, once the first is removed. An effect is a call, a change or the
  task's result. New stream items are held back instead, since their number may vary.
  It is refused with any code if the messages differ, and the first has lost a step of its question.
  So is a new call that repeats a skipped one for another item, as "pay 2" does "pay 1".
  So is an effect that replaces the action on the first message, as "pay bob" does "pay alice".
  So is any effect, if a loop has made that action under its stored name with other arguments.
  A loop that has only waited between those receives goes on: it may end when live data changes.
  So may a loop whose receive has timed out, but it must not then return to a later stored answer.

    $left-…    a replay has left a loop at a receive of this name that had timed out

Another branch may lag, so each is compared only with its own calls. While a handler has no other,
the order of the table is its own. That also covers the receives which have recorded no place.

The check misses an added or removed receive that has no step of its own before it, unless a new
effect then precedes a stored receive of that name. While another branch runs, it may miss a step
that does not directly precede the receive. It does not check the value of a `restart`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextvars import ContextVar
from functools import cached_property
from typing import NamedTuple

from timeball.client.durable.methods.receive_questions import (
    Questions,
    actions_on,
    is_for_another_item,
    sequel_of,
)
from timeball.client.durable.methods.requests import takes_message
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.decision import Decision
from timeball.client.durable.record.differences import Differences
from timeball.client.durable.record.names import unnumbered
from timeball.client.durable.record.places import NAME_THE_SUBJECT, Place, mark_of, place_of
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.durable_methods import UNCHECKED
from timeball.client.handlers.threads import PoolWork, running_branch
from timeball.client.messages import digest_of
from timeball.client.messages.internal_records import ENQUEUED, LEFT, is_internal
from timeball.client.runtime.running import IN_POOL

_PREVIOUS: ContextVar[tuple[object, str]] = ContextVar("timeball_seen", default=(None, ""))
"""The `_owner`, and the latest call whose outcome this branch has seen."""
_NEW_CHANGE = "a new enqueue, message or other change"
_REMEDY = (
    "Get live data, such as a loop's items, from a checkpoint. If the message still applies, make "
    "the changed call inside `with run.unchecked():`"
)


class _Receive(NamedTuple):
    name: str
    branch: object
    line: str
    place: Place


class _Stored(NamedTuple):
    name: str
    place: Place


class ReceiveOrder:
    """Compares one call of a handler with the table that it began with."""

    def __init__(
        self,
        context: ExecutionContext,
        table: CheckpointTable,
        decision: Decision,
        differences: Differences,
        is_alone: Callable[[], bool],
    ) -> None:
        self._context = context
        self._decision = decision
        self._made = table.made
        self._stored = table.stored
        self._is_alone = is_alone
        # The token stands for this call of the handler, which middleware may call again.
        self._token = object()
        self._differences = differences
        self._streams = table.streams
        self._table = table
        self._index = table.positions
        self._questions = Questions(table)
        self._with_lost_step: set[str] = set()
        """The stored receives whose question has lost a step."""
        self._left: set[str] = set()
        """The `$left-` records that this call of the handler has queued."""
        receives = (x for x in table.delivered.values() if x.kind == "receive")
        own = {unnumbered(x.name): x for x in receives if not is_internal(x.name)}
        self._last = {name: _Stored(x.name, place_of(x)) for name, x in own.items()}
        """By scoped name, the last stored receive."""
        self._steps = table.delivered_calls[::-1]
        """The stored calls, latest first. Those that are made leave from the end."""
        self._furthest: tuple[float, str] = (-1, "")
        """The index and the name of the latest call that has finished with no other branch."""
        self._latest: dict[str, _Receive] = {}
        """By scoped name, the latest receive that the handler has made."""
        self._first_names: dict[object, str] = {}
        """By branch and by line, the scoped name of its first receive."""
        self._taken: dict[str, _Receive] = {}
        """By scoped name, a receive that has returned although a later one is stored."""

    def free_values(self) -> None:
        """See `DurableRun.free_values`."""
        self._latest = {}
        self._first_names = {}
        self._taken = {}
        self._questions.forget()

    # --- recording ---------------------------------------------------------------------------

    def note_call(self, call: DurableCall) -> None:
        """Give a receive its place."""
        if not takes_message(call):
            return
        name = call.scoped_name
        branch = running_branch()
        changes = self._context.started_work
        earlier = self._latest.get(name)
        line = self._decision.user_line()
        is_in_one_branch = earlier is None or (
            earlier.branch is branch and earlier.place.is_in_one_branch
        )
        place = Place(
            previous=mark_of(self._previous()),
            is_alone=self._is_alone(),
            is_in_one_branch=is_in_one_branch,
            follows_other_name=self._first_names.setdefault(branch, name) != name,
            is_logged=changes is None or changes.is_whole,
            has_changes=changes is not None and changes.is_used,
            is_on_other_line=earlier is not None and earlier.line != line,
            shares_line=self._first_names.setdefault(line, name) != name,
        )
        # A receive has no arguments to hash, so this field stores its place without a further
        # write.
        call.call_hash = place.packed()
        self._latest[name] = _Receive(call.name, branch, line, place)
        answer = self._stored.get(earlier.name) if earlier and earlier.line != line else None
        is_new = answer and answer.message_id and call.name not in self._stored
        if is_new and self._differences.is_checked and self._differences.has_other_code:
            self._context.warn(
                f"the task receives {name!r} on several lines, and its code has changed. If the "
                f"deploy has added one, that has got the message of another. {NAME_THE_SUBJECT}"
            )

    def note_outcome(self, call: DurableCall) -> None:
        """Record that the current branch sees the outcome of a call."""
        # An unchecked call is no part of any question, so a deploy may add or remove it.
        if UNCHECKED.get():
            if takes_message(call):
                self._questions.forget()
            return
        if not is_internal(call.name):
            _PREVIOUS.set((self._owner(), call.name))
        # No receive is stored, so there is nothing to compare. Later replays need only `_PREVIOUS`.
        if not self._last:
            return
        if not is_internal(call.name):
            self._questions.note_outcome(call)
        last = self._last.get(name := call.scoped_name)
        if last is not None and last.name not in self._made and takes_message(call):
            self._taken[name] = self._latest[name]
        if not self._is_alone():  # another branch may be the one that makes the later receives
            self._taken = {name: x for name, x in self._taken.copy().items() if self._is_own(name)}
        elif not is_internal(call.name):
            self._furthest = max(self._furthest, (self._index.get(call.name, math.inf), call.name))

    def _owner(self) -> object:
        """A thread keeps its context variables from one handler, or work of a pool, to the next."""
        return self._token, IN_POOL.work and IN_POOL.work.tick

    def _previous(self) -> str:
        owner, name = _PREVIOUS.get()
        return name if owner == self._owner() else ""

    # --- at a stored receive -----------------------------------------------------------------

    def check_stored(self, call: DurableCall) -> None:
        """Report a stored receive that now follows other calls."""
        index = self._index.get(call.name)
        stored = self._stored.get(call.name)
        if index is None or stored is None or stored.kind != "receive" or is_internal(call.name):
            return
        if not (takes_message(call) and self._differences.is_checked):
            return
        self._check_question(call)
        self._check_return(call)
        if self._furthest[0] > index and self._is_alone():
            while self._steps and self._steps[-1] in self._made:
                self._steps.pop()
            if self._steps and self._index[skipped := self._steps[-1]] < index:
                self._doubt(
                    call.name, f"followed {skipped!r}, but now follows {self._furthest[1]!r}"
                )
        self._check_previous(call, place_of(stored), index)

    def _check_previous(self, call: DurableCall, was: Place, index: int) -> None:
        """Compare the call that a stored receive directly follows with the one that it followed."""
        now = place_of(call)
        # An earlier release stored no place, so 0 is no evidence of a difference.
        if was.previous in (0, mark_of(previous := self._previous())):
            return
        skipped = self._by_mark.get(was.previous, "")
        changes = [f"followed {skipped!r}"] if skipped and skipped not in self._made else []
        if previous and self._index.get(previous, math.inf) > index:
            changes.append(f"now follows {previous!r}")
        is_repeated = self._last[call.scoped_name].name != call.scoped_name
        # A branch that takes items from a pool may get other ones in a replay, so its receive
        # follows other steps although it still has its own message.
        may_have_moved = not is_repeated and (was.follows_other_name or now.follows_other_name)
        if len(changes) == 2 and not may_have_moved:
            self._doubt(call.name, ", but ".join(changes))
        if changes and not self._differences.has_warned:
            self._context.warn(
                f"the stored receive {call.name!r} {changes[0]}, unlike in another run, and keeps "
                f"its message. If a deploy has added this receive, that message answers another "
                f"question. {NAME_THE_SUBJECT}"
            )

    def _check_question(self, call: DurableCall) -> None:
        last = self._last[call.scoped_name].name
        change = self._questions.compare(call, self._previous(), last, self._is_alone())
        if change.lost and change.gained:
            how = f"followed {change.lost!r}, but now follows {change.gained!r}"
            if change.is_other_item or last != call.scoped_name:
                self._differences.refuse(_describe(call.name, how), _REMEDY, change.lost)
            self._doubt(call.name, how)
        if change.lost:
            self._with_lost_step.add(call.name)
        changes = self._context.started_work
        at = self._index
        if (
            changes is not None
            and at[call.name] < at.get(changes.matched_record, -1) < at[last]
            and place_of(self._stored[call.name]).is_alone
            and self._has_lost_change(call.name)
        ):
            what = _describe(call.name, "now follows the enqueue or message of a later one")
            self._differences.refuse(what, _REMEDY)

    def _check_return(self, call: DurableCall) -> None:
        """Refuse a loop that had seemed to end at a timeout, but has gone on with another item."""
        record = _left_record(call.scoped_name)
        index = self._index[call.name]
        has_left = record in self._left or self._index.get(record, -1) > index
        if not has_left or self._has_no_answer(call.name):
            return
        # The record stays when the live data comes back, and the replay then skips nothing.
        has_lost_step = any(self._index[x] < index for x in self._table.unmade_calls())
        has_other_arguments = bool(self._differences.with_other_arguments)
        if has_lost_step or has_other_arguments or self._has_lost_change(call.name):
            what = _describe(call.name, "now follows another action on an earlier timeout")
            self._differences.refuse(what, _REMEDY)

    def _has_no_answer(self, receive: str) -> bool:
        stored = self._stored.get(receive)
        return stored is not None and stored.status == "timed_out"

    def _has_lost_change(self, receive: str) -> bool:
        skipped = self._context.enqueues().unmatched_records()
        return any(self._index.get(x, math.inf) < self._index[receive] for x in skipped)

    @cached_property
    def _by_mark(self) -> dict[int, str]:
        return {mark_of(name): name for name in self._index}

    # --- at a new effect ---------------------------------------------------------------------

    def check_new(self, call: DurableCall) -> None:
        """Report a call that is not stored, if it may act on the message of an earlier receive."""
        if self._taken and not is_internal(call.name):
            self._report(self._left_behind(), f"the new call {call.name!r}", call.name)

    def check_change(self) -> None:
        """Like `check_new`, for a change that is not in the enqueue log."""
        names = filter(self._has_log_of, self._left_behind())
        self._report(list(names), _NEW_CHANGE)

    def check_result(self) -> None:
        """Like `check_new`, for the end of the handler."""
        self._report(self._left_behind(), "the task's result")

    def is_in_doubt(self) -> bool:
        """Whether the current branch has yet to show that it has the right messages."""
        return bool(self._left_behind())

    def _left_behind(self) -> list[str]:
        """Return the names whose later receives had to come before a new effect of this branch."""
        if not (self._taken and self._differences.is_checked):
            return []
        taken = self._taken.copy().items()
        self._taken = {name: x for name, x in taken if self._last[name].name not in self._made}
        branch = running_branch()
        is_alone = self._is_alone()
        if isinstance(branch, asyncio.Task) and branch.cancelling():  # before it has caught up
            return []
        return [
            name
            for name, each in self._taken.copy().items()
            if (each.branch is branch and (is_alone or self._is_own(name)))
            or (self._is_own(name) and _has_ended(each.branch))
        ]

    def _is_own(self, name: str) -> bool:
        return self._last[name].place.is_in_one_branch

    def _has_log_of(self, name: str) -> bool:
        """Whether all changes before the last receive of a name are known. `Snooze` drops them."""
        place = self._last[name].place
        index = self._index[self._last[name].name]
        logs = (x for x, at in self._index.items() if at < index and x.startswith(ENQUEUED))
        return place.is_logged and (not place.has_changes or any(logs))

    def _report(self, names: list[str], effect: str, new_call: str = "") -> None:
        for name in names:
            taken = self._latest[name]
            last = self._last[name].name
            where = "" if self._decision.user_line() else taken.line
            what = _describe(taken.name, f"now leads to {effect} before the stored {last!r}")
            what = f"{where}: {what}" if where else what
            judge = self._judge_for(taken.name, effect, new_call)
            # A timeout holds no answer that could be misused, and a loop of reminders may end on
            # live data. `_check_return` refuses it if it goes on to a later answer.
            if judge == self._differences.refuse and self._has_no_answer(taken.name):
                self._differences.doubt(what, _REMEDY)
                self._left.add(record := _left_record(name))
                self._table.add_value_fact(record, name)
            else:
                judge(what, _REMEDY)
            self._taken.pop(name, None)
            # The replay goes on, so the items that `is_in_doubt` has held back are written.
            self._streams.release_all()

    def _judge_for(self, receive: str, effect: str, new_call: str) -> Callable[[str, str], None]:
        """Choose what happens to a replay that acts on a receive, and skips later ones."""
        differences = self._differences
        sequel = sequel_of(self._table, receive)
        if not (sequel.has_effects or sequel.has_other_line):
            return differences.tolerate
        if new_call and is_for_another_item(self._table, receive, new_call):
            return differences.refuse
        actions = actions_on(self._table, receive)
        if not (sequel.has_other_line or differences.with_other_arguments.isdisjoint(actions)):
            return differences.refuse
        # If the earlier changes differ too, they may only have a new token in each run.
        if effect == _NEW_CHANGE and not self._has_lost_change(receive):
            skipped = self._context.enqueues().unmatched_records()
            if not skipped.isdisjoint(actions):
                return differences.refuse
        if not sequel.has_other_answer:
            return differences.doubt
        has_lost = receive in self._with_lost_step or self._has_lost_change(receive)
        may_be_removed = sequel.has_other_line and not differences.has_same_code
        return differences.refuse if has_lost or may_be_removed else differences.doubt

    def _doubt(self, receive: str, change: str) -> None:
        self._differences.doubt(_describe(receive, change), _REMEDY)


def _describe(receive: str, change: str) -> str:
    return f"the stored receive {receive!r} {change}, so its message may answer another question"


def _left_record(scoped_name: str) -> str:
    return LEFT + digest_of(scoped_name)


def _has_ended(branch: object) -> bool:
    if isinstance(branch, asyncio.Task):
        return branch.done() and not (branch.cancelled() or branch.cancelling())
    return isinstance(branch, PoolWork) and branch.has_returned
