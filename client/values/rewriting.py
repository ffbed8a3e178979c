"""Copies a value with some of its parts replaced, and knows the place and annotation of each."""

import copy
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Annotated, Any, Final, NotRequired, Required, get_args, get_origin

import msgspec

from timeball.client.runtime.containers import (
    COLLECTION_TYPES,
    CONTAINER_TYPES,
    DICT_TYPES,
    SEQUENCE_TYPES,
    SET_TYPES,
)
from timeball.client.values.annotations import (
    MAPPINGS,
    attributes_of,
    extra_items_of,
    field_names,
    fields_of,
    members,
)
from timeball.client.values.pydantic_models import is_model_class

Place = tuple[str | int, ...]
Replace = Callable[[Any, Any], Any]
"""Takes a part and its annotation. Returns what replaces it, or `INSIDE` to go on to its parts."""

INSIDE = sentinel("INSIDE")


class Altered(ValueError):
    """A value would not arrive as it is."""

    def __init__(self, detail: str, path: Place = ()) -> None:
        super().__init__(detail)
        self.detail = detail
        self.path = path

    @property
    def field(self) -> str:
        """The part of the value, such as `order.lines[2]`."""
        text = "".join(f"[{at}]" if isinstance(at, int) else f".{at}" for at in self.path)
        return text.removeprefix(".").encode(errors="backslashreplace").decode()

    def within(self, *steps: str | int) -> Altered:
        """Return this error for the value that holds the faulty one."""
        return Altered(self.detail, (*steps, *self.path))


def rewrite(value: Any, replace: Replace, kind: Any = Any) -> Any:
    """Return a copy to encode, in which collections are lists. `Altered` gets its place."""
    if (replaced := replace(value, kind)) is not INSIDE:
        return replaced

    def part(step: Any, inner: Any) -> Any:
        try:
            return rewrite(inner, replace, Any if kind is Any else type_of_part(step))
        except Altered as altered:
            raise altered.within(step if type(step) is int else str(step)) from None

    type_of_part = _types_of_parts(kind, value)
    if isinstance(value, DICT_TYPES):
        return {_key(key, replace): part(key, inner) for key, inner in value.items()}
    # A replacement may be unhashable, so a set cannot stay one. It travels as a list anyway.
    if isinstance(value, COLLECTION_TYPES):
        return [part(index, inner) for index, inner in enumerate(value)]
    if (names := attributes_of(type(value))) is None:
        return value
    record = copy.copy(value)  # the caller's own object must stay as it is
    for name in names:
        if hasattr(value, name):
            set_field(record, name, part(name, getattr(value, name)))
    return record


def _key(key: Any, replace: Replace) -> Any:
    """Return a key's replacement, but only one that can be a key in stored data."""
    replaced = replace(key, Any)
    return replaced if isinstance(replaced, str | int) else key


def set_field(record: Any, name: str, value: Any) -> None:
    """Set a field of a record, even of a frozen one."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, value)
    else:
        object.__setattr__(record, name, value)


def replace_part(value: Any, path: Sequence[Any], replace: Callable[[Any], Any]) -> Any:
    """Replace the part of a decoded value at the path of a hint, in place; return the value."""
    if not path:
        return replace(value)
    step = path[0]
    rest = path[1:]
    if isinstance(value, tuple):
        items = replace_part(list(value), path, replace)
        return getattr(value, "_make", tuple)(items)
    if isinstance(value, frozendict):
        return frozendict(replace_part(dict(value), path, replace))
    key, part = _part_at(value, step)
    if isinstance(value, dict | list):
        value[key] = replace_part(part, rest, replace)
    else:
        set_field(value, key, replace_part(part, rest, replace))
    return value


def annotated_part(value: Any, kind: Any, path: Sequence[Any]) -> tuple[Any, Any]:
    """Return the part of a decoded value at the path of a hint, and its annotation."""
    for step in path:
        key, part = _part_at(value, step)
        if is_model_class(type(value)):
            kind = type(value).model_fields[key].annotation
        else:
            kind = _types_of_parts(kind, value)(key)
        value = part
    return value, kind


def _part_at(value: Any, step: Any) -> tuple[Any, Any]:
    """Return the key, index or field that a step of a path means, and the part there."""
    if isinstance(value, (*DICT_TYPES, *SEQUENCE_TYPES)):
        # A path names a key that is no string by its position, because a hint holds only JSON.
        is_position = isinstance(value, DICT_TYPES) and isinstance(step, int)
        key = list(value)[step] if is_position else step
        return key, value[key]
    if step not in (field_names(type(value)) or ()):  # a stored hint may reach only fields
        raise LookupError(step)
    return step, getattr(value, step)


def alternatives(kind: Any) -> list[Any]:
    """Return the members of a union, or else the type, without `Annotated` and the like."""
    found = []
    for each in members(kind):
        is_wrapped = get_origin(each) in (Annotated, Required, NotRequired, Final)
        found += alternatives(get_args(each)[0]) if is_wrapped else [each]
    return found


def unannotated_part(value: Any, kind: Any, path: Sequence[Any]) -> Any:
    """Return the part of a value at the path of a hint, if no annotation names its type; or None.

    The fields of a record count as annotated: its class may be a library's, which no user can edit.
    """
    for step in path:
        if not isinstance(value, CONTAINER_TYPES):
            return None
        kind = _types_of_parts(kind, value)(step)
        if isinstance(value, SET_TYPES):
            value = next(islice(value, step, None))
        else:
            value = _part_at(value, step)[1]
    return value if all(each in (Any, object) for each in alternatives(kind)) else None


def _types_of_parts(kind: Any, value: Any) -> Callable[[Any], Any]:
    """Return a function from a key, index or field of `value` to its annotation, or to `Any`."""
    if kind is Any:
        return lambda _: Any
    for each in alternatives(kind):
        cls = get_origin(each) or each
        args = get_args(each)
        if not isinstance(cls, type):
            continue
        if (fields := fields_of(each)) is not None:
            if isinstance(value, DICT_TYPES if issubclass(cls, dict) else cls):
                # A named tuple's parts come by index, and those of other records by name.
                types: dict[Any, Any] = dict(enumerate(fields.values())) | fields
                others = extra_items_of(each) or Any
                return lambda step: types.get(step, others)
        elif args and isinstance(value, DICT_TYPES) == (cls in MAPPINGS):
            if cls is tuple and args[-1] is not ...:
                return lambda step: dict(enumerate(args)).get(step, Any)
            return lambda _: args[-1 if cls in MAPPINGS else 0]
    return lambda _: Any
