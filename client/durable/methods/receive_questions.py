"""Recognises a stored message that would answer another question.

The *question* of a receive is the steps since the previous receive of its name. A replay may have
lost some of them, as when a live list has lost an item. It may also have gained steps: ones that
are new, or that were stored after the receive.

    stored    ask A, approval, pay A, ask B, approval#2
    replay    ask B, approval                               it has lost "ask A", and gained "ask B"

A receive with the item in its name keeps its question when other items come and go. Their receives
then come and go too, and it still follows its own step or shares their line.
"""

from __future__ import annotations

import asyncio
import math
import re
import threading
from collections.abc import Sequence
from itertools import takewhile
from typing import NamedTuple

from timeball.client.durable.observed.branches import lineage
from timeball.client.durable.record.calls import DurableCall
from timeball.client.durable.record.names import unnumbered
from timeball.client.durable.record.places import mark_of, place_of
from timeball.client.durable.record.raised import KINDS_WITH_EFFECTS
from timeball.client.durable.record.table import CheckpointTable
from timeball.client.handlers.threads import running_branch
from timeball.client.messages import Checkpoint
from timeball.client.messages.internal_records import ENQUEUED, ORDER, is_internal


class Change(NamedTuple):
    """The latest step that a question has lost, and the latest that it has gained; "" for none."""

    lost: str = ""
    gained: str = ""
    is_other_item: bool = False
    """Some lost and gained steps look like a loop's, as "ask A" and "ask B" do."""


class _Seen(NamedTuple):
    name: str
    kind: str
    position: float
    branch: object


def _latest_with_effect(steps: Sequence[Checkpoint | _Seen]) -> str:
    # A sleep or a receive asks the sender nothing, so it cannot change what a message answers.
    return next((x.name for x in reversed(steps) if x.kind in KINDS_WITH_EFFECTS), "")


class Questions:
    """Compares the questions of one call of a handler with the stored ones."""

    def __init__(self, table: CheckpointTable) -> None:
        self._table = table
        # Threads of one handler may reach their receives at once, and `_unmade` moves names.
        self._lock = threading.Lock()
        self._ahead = table.delivered_calls[::-1]
        self._passed: list[str] = []
        """The stored calls that a later receive has found unmade."""
        self._seen: list[_Seen] = []
        self._furthest = -1.0
        """The highest position in `_seen`."""
        self._starts: dict[str, tuple[float, int]] = {}
        """By scoped name, where the next question begins in the table and in `_seen`."""

    def note_outcome(self, call: DurableCall) -> None:
        """Record that the current branch sees the outcome of one of the task's own calls."""
        position = self._table.positions.get(call.name, math.inf)
        self._seen.append(_Seen(call.name, call.kind, position, running_branch()))
        self._furthest = max(self._furthest, position)
        if call.kind == "receive":
            self._starts[call.scoped_name] = position, len(self._seen)

    def forget(self) -> None:
        """Let the steps so far count as gained by no question."""
        # `ReceiveOrder` calls this after an unchecked receive, and to free the tasks in `_seen`.
        self._seen = []
        self._starts = {name: (x[0], 0) for name, x in self._starts.copy().items()}

    def compare(self, call: DurableCall, previous: str, last: str, is_alone: bool) -> Change:
        """Say how the question of a stored receive has changed.

        `previous` is the call that it now follows, and `last` the last stored receive of its name.
        `is_alone` says that no other branch is running.
        """
        stored = self._table.delivered
        positions = self._table.positions
        position = positions[call.name]
        was = place_of(stored[call.name])
        start, first_seen = self._starts.get(call.scoped_name, (-1, 0))
        # A receive of an earlier release has stored no place, so only this run can tell.
        is_alone = is_alone and (was.is_alone or not was.previous)
        shares_line = was.shares_line or place_of(call).shares_line
        if shares_line and not is_alone and last == call.scoped_name:
            return Change()  # branches may take other items from a pool
        if not (lost := [stored[x] for x in self._unmade(position) if positions[x] > start]):
            return Change()
        gained = self._gained(first_seen, position, previous, is_alone)
        # Another item's receive has come or gone with its steps; see the end of
        # the module docstring.
        has_moved = "receive" in {x.kind for x in lost} | {x.kind for x in gained}
        if has_moved and (shares_line or was.previous == mark_of(previous)):
            return Change()
        is_in_order = is_alone or (gained and ORDER in stored)  # see `sequencer`
        if not (is_in_order or any(each.position < positions[last] for each in gained)):
            lost = [x for x in lost if mark_of(x.name) == was.previous]  # other branches may lag
        is_other_item = _are_alike(lost, gained, call.scoped_name.removesuffix(call.given_name))
        return Change(_latest_with_effect(lost), _latest_with_effect(gained), is_other_item)

    def _gained(
        self, first_seen: int, position: float, previous: str, is_alone: bool
    ) -> list[_Seen]:
        """Return the steps of a question that are new, or stored after its receive's `position`."""
        branch = running_branch()
        return [
            each
            for each in (self._seen[first_seen:] if self._furthest > position else ())
            if each.position > position
            and (is_alone or each.name == previous or _is_part(each.branch, branch))
        ]

    def _unmade(self, before: int) -> list[str]:
        positions = self._table.positions
        with self._lock:
            while self._ahead and positions[self._ahead[-1]] < before:
                self._passed.append(self._ahead.pop())
            self._passed = [name for name in self._passed if name not in self._table.made]
            return [name for name in self._passed if positions[name] < before]


def _is_part(other: object, branch: object) -> bool:
    """Whether another branch is this one, or a task that this has started and that has ended."""
    if isinstance(other, asyncio.Task) and other.done():
        return any(each is branch for each in lineage(other))
    return other is branch


class Sequel(NamedTuple):
    """What a task has stored after a receive, up to the last one of its name."""

    has_effects: bool = False
    has_other_line: bool = False
    """A later receive of the name was made on another line, so they are no mere loop."""
    has_other_answer: bool = False
    """The receive has a message, and a later one has another value or none."""


def sequel_of(table: CheckpointTable, receive: str) -> Sequel:
    """Describe the stored calls that a replay skips if it goes no further than this receive."""
    if (own := table.delivered.get(receive)) is None:  # it had been withdrawn
        return Sequel(has_effects=True)
    found = Sequel()
    has_effects = False
    for each in list(table.delivered.values())[table.positions[receive] + 1 :]:
        if is_internal(each.name):
            # An enqueue or a message is an effect too, and only the enqueue log shows it.
            has_effects |= each.name.startswith(ENQUEUED)
        elif each.kind == "receive" and unnumbered(each.name) == unnumbered(receive):
            found = Sequel(
                has_effects,
                found.has_other_line or place_of(each).is_on_other_line,
                found.has_other_answer or (own.status == "done" and each.value != own.value),
            )
        else:
            has_effects |= each.kind in KINDS_WITH_EFFECTS
    return found


def is_for_another_item(table: CheckpointTable, receive: str, new_call: str) -> bool:
    """Return whether a skipped call after a receive has the same name, apart from an id.

    For a call that has acted on this very message, the same first word and word count are enough.
    """
    actions = (x for x in actions_on(table, receive) if x not in table.made)
    if _shape(new_call) in map(_shape, actions):
        return True
    later = list(table.delivered)[table.positions.get(receive, len(table.delivered)) + 1 :]
    skipped = (name for name in later if name not in table.made and not is_internal(name))
    return _words(new_call) in map(_words, skipped)


def actions_on(table: CheckpointTable, receive: str) -> list[str]:
    """Return the names of the records between a receive and the next one of its name."""
    later = list(table.delivered)[table.positions.get(receive, len(table.delivered)) + 1 :]
    return list(takewhile(lambda name: unnumbered(name) != unnumbered(receive), later))


def _are_alike(lost: Sequence[Checkpoint], gained: Sequence[_Seen], scope: str) -> bool:
    """Whether two steps begin with the same word, or have different ids. `scope` is left out."""
    first_words: list[set[str]] = []
    ids: list[set[str]] = []
    for steps in (lost, gained):
        names = [
            unnumbered(x.name).removeprefix(scope) for x in steps if x.kind in KINDS_WITH_EFFECTS
        ]
        names += [name.rpartition("/")[2] for name in names]
        first_words.append({word for name in names for word in _words(name)[:1]})
        ids.append({part for name in names for part in _parts(name) if not _is_word(part)})
    # Steps such as "create contact" and "update contact" are the branches of an `if`, which a
    # replay may exchange. Only those of a loop give an answer to another item.
    return bool(first_words[0] & first_words[1] or (ids[0] - ids[1] and ids[1] - ids[0]))


def _shape(name: str) -> tuple[str, int]:
    words = re.split(r"[ :-]", name.rpartition("/")[2])
    return words[0], len(words)


def _words(name: str) -> list[str]:
    return list(filter(_is_word, _parts(name)))


def _parts(name: str) -> list[str]:
    return re.findall(r"[^\W_]+", name)


def _is_word(part: str) -> bool:
    return len(part) > 1 and part.isalpha()
