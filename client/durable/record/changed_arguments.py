"""Stores what a step's function changes in its arguments, so that a replay has the same data.

Data are lists, deques, dicts, sets and the public fields of records. Any other object is a client.
The changes are stored among the types of the step's value, where the previous release ignores them.
Each has the `path` of a container, from the number of its argument on, and:

    list            "size" before, and the "items" that replace those from "start" to "stop"
    set             the items that are "added" and "gone"
    dict, record    the keys that are "gone", and the pairs that are then "put"
    any of these    the path of its content "in" the step's value, and the old items to "put" back

An item is {"value": …}, or {"at": PATH} if the function has only moved it, as a sort does.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from itertools import takewhile
from operator import is_
from typing import Any, NamedTuple

from timeball.client.durable.record.returned_classes import decode_returned, encode_returned
from timeball.client.messages import TYPES_KEY, split_result
from timeball.client.messages.internal_records import HANDLES_KEY
from timeball.client.runtime.containers import DICT_TYPES, SEQUENCE_TYPES
from timeball.client.transport.encoding import encode_request
from timeball.client.values.bindings import IMMUTABLE, public_fields
from timeball.client.values.pydantic_models import is_model_class
from timeball.client.values.rewriting import set_field
from timeball.client.values.value_types import ANY

_KEY = "changes"

Path = tuple[Any, ...]
Change = dict[str, Any]


class Changed(NamedTuple):
    """A container that has changed. Without a `change`, `problem` says why it cannot be stored."""

    argument: int
    is_builtin: bool
    change: Change | None
    problem: str = ""


class Snapshot:
    """The content of each container in some arguments. It copies no item."""

    def __init__(self, arguments: Sequence[Any]) -> None:
        self._paths: dict[int, Path] = {id(each): (n,) for n, each in enumerate(arguments)}
        """By id. `_before` keeps the objects alive."""
        self._before = [((n,), each, _copy_of(each)) for n, each in enumerate(arguments)]
        for path, _, content in self._before:  # which grows meanwhile
            if content is None or type(content) is set:
                continue
            for key, part in content.items() if type(content) is dict else enumerate(content):
                if type(part) not in IMMUTABLE and (own := id(part)) not in self._paths:
                    self._paths[own] = *path, key
                    self._before.append((self._paths[own], part, _copy_of(part)))

    def changes(self, value: Any = None, decoded: Any = None) -> Iterator[Changed]:
        """With a step's value, and that value as a replay decodes it, changes may refer to it."""
        places = Snapshot([value])._paths
        for path, owner, before in self._before:
            after = _copy_of(owner)
            problem = ""
            try:
                if not (change := self._difference(before, after)):
                    continue
                forms = [change]
            except ValueError as error:
                forms = []
                problem = str(error)
            if (place := places.get(id(owner))) is not None:
                with suppress(Exception):  # the value has another shape, or the user's `==` raises
                    if _copy_of(_find(decoded, place[1:])) == after:
                        forms.append(self._reference(place[1:], after))
            is_builtin = type(owner).__module__ in ("builtins", "collections")
            if forms:
                change = min(forms, key=lambda form: len(encode_request(form)))
                yield Changed(path[0], is_builtin, {"path": _encode(list(path)), **change})
            else:
                yield Changed(path[0], is_builtin, None, problem)

    def _reference(self, place: Path, after: Any) -> Change:
        """The task may also hold an old item by another name, so no copy may replace that."""
        items = after.items() if type(after) is dict else enumerate(after)
        kept = [[_encode(key), self._item(each)] for key, each in items if id(each) in self._paths]
        reference = {"in": _encode(list(place))}
        return reference | {"put": kept} if kept and type(after) is not set else reference

    def _difference(self, before: Any, after: Any) -> Change | None:
        if before is None or after is None:
            return None
        if type(before) is set:
            if before == after:
                return None
            return {"added": _encode([*after - before]), "gone": _encode([*before - after])}
        if type(before) is dict:
            in_place = set(after)
            if list(before) != list(after):  # a key that has moved is gone, and is put again
                order = iter(before)
                in_place = set(takewhile(lambda key: key in order, after))
            gone = [key for key in before if key not in in_place]
            put = [
                [_encode(key), self._item(each)]
                for key, each in after.items()
                if key not in in_place or (before[key] is not each and _differs(before[key], each))
            ]
            return {"put": put, "gone": _encode(gone)} if put or gone else None
        start = _shared(before, after)
        if start == len(before) == len(after):
            return None
        end = _shared(before[start:][::-1], after[start:][::-1])
        items = list(map(self._item, after[start : len(after) - end]))
        return {"size": len(before), "start": start, "stop": len(before) - end, "items": items}

    def _item(self, item: Any) -> dict[str, Any]:
        if (path := self._paths.get(id(item))) is not None:
            return {"at": _encode(list(path))}
        return {"value": _encode(item)}


def with_changes(stored: Any, changes: list[Change]) -> Any:
    """Add the changes to the stored form of a step's value."""
    if not _has_types(stored):
        stored = {TYPES_KEY: {}, "value": stored}
    return {**stored, TYPES_KEY: {**stored.get(TYPES_KEY, {}), _KEY: changes}}


def split_changes(stored: Any) -> tuple[Any, list[Change]]:
    """Reverse `with_changes`."""
    if not (_has_types(stored) and _KEY in stored.get(TYPES_KEY, ())):
        return stored, []
    types = dict(stored[TYPES_KEY])
    return {**stored, TYPES_KEY: types}, types.pop(_KEY)


def make_changes(
    arguments: Sequence[Any], changes: Sequence[Change], decode_value: Callable[[], Any]
) -> None:
    """Repeat the changes of a function that is skipped. Raises ValueError if they do not fit."""
    value = cache(decode_value)

    def find(path: Any) -> Any:
        return _find(arguments, _decode(path))

    def item(stored: dict[str, Any]) -> Any:
        return find(stored["at"]) if "at" in stored else _decode(stored["value"])

    try:
        # Each path is of the arguments as they were, so all are followed before the first change.
        found = [
            (
                find(change["path"]),
                list(map(item, change.get("items", ()))),
                [(_decode(key), item(each)) for key, each in change.get("put", ())],
            )
            for change in changes
        ]
        for change, (owner, items, pairs) in zip(changes, found, strict=True):
            if "in" in change:
                _refill(owner, _copy_of(_find(value(), _decode(change["in"]))), pairs)
            elif "items" in change:
                _splice(owner, change, items)
            elif "added" in change:
                owner.difference_update(_decode(change["gone"]))
                owner.update(_decode(change["added"]))
            else:
                _put(owner, pairs, _decode(change["gone"]))
    except (LookupError, AttributeError, TypeError) as error:
        raise ValueError(repr(error)) from None


def _find(found: Any, path: Sequence[Any]) -> Any:
    for key in path:
        has_items = isinstance(found, (*DICT_TYPES, *SEQUENCE_TYPES, deque))
        found = found[key] if has_items else getattr(found, key)
    return found


def _refill(owner: Any, content: Any, kept: list[tuple[Any, Any]]) -> None:
    for key, each in kept:
        content[key] = each
    if isinstance(owner, dict):
        _put(owner, list(content.items()), list(owner))
    elif isinstance(owner, set):
        owner.clear()
        owner.update(content)
    elif isinstance(owner, list | deque):
        owner.clear()
        owner.extend(content)
    else:  # a model must not count its other fields as set
        old = _copy_of(owner)
        new = [
            (key, x)
            for key, x in content.items()
            if key not in old or (old[key] is not x and _differs(old[key], x))
        ]
        _put(owner, new, [key for key in old if key not in content])


def _splice(owner: list[Any] | deque[Any], change: Change, items: list[Any]) -> None:
    spliced = list(owner)  # a deque has no slices
    # Concurrent steps that share a list each store the others' changes too, which are made once.
    start = change["start"]
    if start == change["size"]:
        spliced[start : start + len(items)] = items
    elif len(owner) == change["size"]:
        spliced[start : change["stop"]] = items
    owner.clear()
    owner.extend(spliced)


def _put(owner: Any, pairs: list[tuple[Any, Any]], gone: list[Any]) -> None:
    for key in gone:
        if isinstance(owner, dict):
            owner.pop(key, None)
        else:
            delattr(owner, key)
    for key, each in pairs:
        if isinstance(owner, dict):
            owner[key] = each
            continue
        is_model = is_model_class(type(owner))
        if is_model and key not in type(owner).model_fields:
            owner.model_extra[key] = each
        else:
            set_field(owner, key, each)  # not `setattr`, which may validate and convert it again
        if is_model:
            owner.model_fields_set.add(key)


def _has_types(stored: Any) -> bool:
    is_handle = isinstance(stored, dict) and HANDLES_KEY in stored
    return is_handle or split_result(stored)[1] is not None


def _copy_of(owner: Any) -> Any:
    """Return a shallow copy as a list, a set or a dict; None for a client."""
    try:
        # By `type`, because `isinstance` would evaluate a lazy object.
        return _copier_of(type(owner))(owner)  # type: ignore[arg-type]
    except Exception:  # noqa: BLE001 (the user's class raises)
        return None


@lru_cache(maxsize=1_024)
def _copier_of(kind: type) -> Callable[[Any], Any]:
    if issubclass(kind, (*SEQUENCE_TYPES, deque)):
        return list
    if issubclass(kind, DICT_TYPES):
        return dict
    if is_model_class(kind):
        return lambda model: (public_fields(model) or {}) | (model.model_extra or {})
    return set if issubclass(kind, set) else public_fields


def _differs(before: Any, after: Any) -> bool:
    return not (type(before) in IMMUTABLE and type(before) is type(after) and before == after)


def _shared(before: list[Any], after: list[Any]) -> int:
    """Return how many items at the start of both lists are the same objects."""
    return sum(takewhile(bool, map(is_, before, after, strict=False)))


def _encode(value: Any) -> Any:
    return encode_returned(ANY, value)


def _decode(stored: Any) -> Any:
    return decode_returned(ANY, stored)
