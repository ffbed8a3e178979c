"""Lets a continuation recognise the calls that earlier runs have made with their own ids.

A continuation is a new job with the checkpoints of an ended run. A task that passes its job id,
its execution id, its idempotency key or a key of `key_for` to a call now passes another one. Only
a hash of the call is stored, so a replay also tries the arguments with the ids of each earlier run,
which `$continued` lists. Any other difference still counts.

A dead letter that is retried from a checkpoint keeps its ids, but its new generation has new keys.
"""

import re
import uuid
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import combinations, islice
from pathlib import PurePath
from typing import Any

from timeball.client.messages import CONTINUED_CHECKPOINT, Delivery
from timeball.client.values.rewriting import INSIDE, rewrite

KEYS_NOTE = "given keys"
"""The names of the step keys that the task has got outside its steps, by key."""
_MAX_FORMS = 64
_MAX_GENERATIONS = 8


def step_key(prefix: str, name: str) -> str:
    """Return the idempotency key of a checkpoint, given the prefix of its run's keys."""
    return str(uuid.uuid5(uuid.NAMESPACE_URL, f"{prefix}/{name}"))


def with_earlier_ids(
    values: Sequence[Any], delivery: Delivery, notes: Mapping[str, Any]
) -> Iterator[Sequence[Any]]:
    """Yield a call's values, and then what they were in the runs that have made the checkpoints."""
    yield values
    for ids in _earlier_ids(delivery, given_keys=dict(notes.get(KEYS_NOTE, ()))):
        finder = _Replacer(ids, kept=())
        finder.apply(values)
        # A job id is a plain number, which other data may contain by chance.
        places = range(finder.found)
        choices = (kept for size in places for kept in combinations(places, size))
        for kept in islice(choices, _MAX_FORMS):
            yield _Replacer(ids, kept).apply(values)


def _earlier_ids(delivery: Delivery, given_keys: Mapping[str, str]) -> Iterator[dict[str, str]]:
    """For each earlier run and generation, yield what it had in place of this run's ids."""
    if (table := delivery.durable) is None or not table.checkpoints:
        return
    first = table.checkpoints[0]
    origin = first.value if first.name == CONTINUED_CHECKPOINT else {}
    own_key = delivery.idempotency_key

    def keys_with(prefix: str) -> dict[str, str]:
        return {key: step_key(prefix, name) for key, name in given_keys.items()}

    if given_keys and table.generation:
        first_keys = origin.get("keys", f"{own_key}/0")
        yield from map(keys_with, _prefixes(own_key, table.generation - 1, first_keys))
    runs = origin.get("runs", ())
    if origin and not runs:
        # Earlier releases have stored only the original's id, with which its key begins.
        key = own_key.replace(delivery.execution_id, origin["from"])
        runs = [(origin["from"], key, 0, origin.get("keys", f"{key}/0"))]
    for execution_id, key, generation, first_keys in runs:
        ids = {
            delivery.job_id: execution_id.partition("-")[0],
            delivery.execution_id: execution_id,
            own_key: key,
        }
        for prefix in _prefixes(key, generation if given_keys else 0, first_keys):
            yield ids | keys_with(prefix)


def _prefixes(idempotency_key: str, generation: int, first_keys: str) -> list[str]:
    """Return what a run's keys were derived from in this generation and in those before it."""
    numbers = range(generation, -1, -1)[:_MAX_GENERATIONS]
    return [f"{idempotency_key}/{number}" if number else first_keys for number in numbers]


class _Replacer:
    """Copies values with other ids, except at the places whose numbers are `kept`."""

    def __init__(self, ids: Mapping[str, str], kept: Container[int]) -> None:
        self.found = 0
        self._ids = ids
        self._kept = kept
        # The longest comes first, because an idempotency key begins with the other two ids.
        choices = "|".join(map(re.escape, sorted(ids, key=len, reverse=True)))
        self._pattern = re.compile(rf"(?<!\d)(?:{choices})(?!\d)")

    def apply(self, values: Sequence[Any]) -> list[Any]:
        copies = list(values)
        for index, value in enumerate(values):
            with suppress(Exception):  # it is cyclic, or the user's class raises
                copies[index] = rewrite(value, self._part)
        return copies

    def _part(self, value: Any, _kind: Any) -> Any:
        if isinstance(value, set | frozenset):  # as a list, it would have another hash
            return {x if (new := self._part(x, Any)) is INSIDE else new for x in value}
        if isinstance(value, uuid.UUID | PurePath):  # these have the hash of their text
            value = str(value)
        return self._pattern.sub(self._id, value) if isinstance(value, str) else INSIDE

    def _id(self, match: re.Match[str]) -> str:
        place = self.found
        self.found += 1
        return match[0] if place in self._kept else self._ids[match[0]]
