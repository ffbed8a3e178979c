"""Gives the sets that a replay receives the order that they had in the first run.

Python salts the hash of a string, so a set of strings has another order in each process. The first
run gets ordinary sets, and stores their order. Only a replay in which that differs gets a subclass.

    $sets-…    by the path of each set in a value, the CRC-32 of each item's `repr`, in order
"""

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from typing import Any

from timeball.client.messages import Durable
from timeball.client.messages.internal_records import SETS
from timeball.client.runtime.containers import SEQUENCE_TYPES, SET_TYPES
from timeball.client.values.record_defaults import fields_of_record
from timeball.client.values.rewriting import set_field
from timeball.client.values.set_order import has_fixed_hash

OF_ARGUMENTS = f"{SETS}arguments"
_SCALARS = frozenset({str, int, float, bool, bytes, type(None)})
_MAX_CONTAINERS = 10_000

Orders = dict[str, list[int]]


def orders_in(value: Any) -> Orders:
    """Return the order of each set in a value that another process would iterate differently."""
    orders: Orders = {}

    def note(path: str, items: Set[Any]) -> Set[Any]:
        if items and not has_fixed_hash(items):
            orders[path] = list(map(_digest, items))
        return items

    with suppress(RuntimeError):  # it contains itself, or another thread is changing it
        _replace_sets(value, "", note, [_MAX_CONTAINERS])
    return orders


def with_orders(value: Any, orders: Orders) -> Any:
    """Return a newly decoded value, whose sets are replaced if they have another order."""

    def reorder(path: str, items: Set[Any]) -> Set[Any]:
        if path not in orders or orders[path] == list(map(_digest, items)):
            return items
        ordered = _FrozenSet(items) if isinstance(items, frozenset) else _Set(items)
        places = {digest: place for place, digest in enumerate(orders[path])}
        # The task may have popped an item before the order was stored, so that one comes first.
        ordered.places = {each: places.get(_digest(each), -1) for each in items}
        return ordered

    return _replace_sets(value, "", reorder, [_MAX_CONTAINERS])


def reorder_arguments(arguments: dict[str, Any], durable: Durable | None) -> None:
    """Apply `with_orders` to a task's arguments, if an earlier run has stored their orders."""
    for checkpoint in durable.checkpoints if durable else ():
        if checkpoint.name == OF_ARGUMENTS:
            with_orders(arguments, checkpoint.value)


def _digest(item: object) -> int:
    return zlib.crc32(ascii(item).encode())


def _replace_sets(
    value: Any, path: str, replace: Callable[[str, Set[Any]], Set[Any]], budget: list[int]
) -> Any:
    if isinstance(value, SET_TYPES):
        return replace(path, value)
    is_sequence = isinstance(value, SEQUENCE_TYPES)
    fields = None if is_sequence else fields_of_record(value)
    parts: Iterable[tuple[Any, Any]] = enumerate(value) if is_sequence else (fields or {}).items()
    replaced = {}
    for key, part in parts:
        if type(part) not in _SCALARS and budget[0] > 0:
            budget[0] -= 1
            # The path has a digest of the key, which may be long or sensitive.
            new = _replace_sets(part, f"{path}/{_digest(key):x}", replace, budget)
            if new is not part:
                replaced[key] = new
    if replaced and isinstance(value, tuple):
        items = [replaced.get(place, each) for place, each in enumerate(value)]
        return getattr(value, "_make", tuple)(items)
    if replaced and isinstance(value, frozendict):
        return value | replaced
    for key, new in replaced.items():
        if isinstance(value, list | dict):
            value[key] = new
        else:
            set_field(value, key, new)
    return value


class _Ordered:
    """Iterates by `places`. Items that the task has added come last."""

    base: Any
    places: Mapping[Any, int] = frozendict()

    def _place(self, item: object) -> int:
        return self.places.get(item, len(self.places))

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(self.base.__iter__(self), key=self._place))

    def __repr__(self) -> str:
        if not (items := list(self)):
            return repr(self.base())
        text = f"{{{', '.join(map(repr, items))}}}"
        return text if self.base is set else f"frozenset({text})"

    def __reduce__(self) -> tuple[Any, ...]:
        return self.base, (list(self),)


class _Set(_Ordered, set[Any]):
    base = set

    def pop(self) -> Any:
        if not self:
            return super().pop()
        self.remove(item := min(set.__iter__(self), key=self._place))
        return item


class _FrozenSet(_Ordered, frozenset[Any]):
    base = frozenset
