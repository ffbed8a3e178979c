"""Helpers for layouts: the structs that give a record's stored fields their order and types."""

from operator import attrgetter
from typing import Any

import msgspec


def layout(module: str, name: str, *fields: Any) -> Any:
    """Define a positional struct from a compiled module, in which a class statement cannot.

    A field is `(name, type)` or `(name, type, default)`. A type may be given as a string.
    """
    # msgspec resolves the types that are strings in `module`, which must import those names.
    return msgspec.defstruct(name, fields, module=module, array_like=True, frozen=True, gc=False)


def slots(struct: Any, *extra: str, without: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Return the `__slots__` of a record: the fields of its layout, and the `extra` attributes."""
    # Deriving the slots from the layout keeps a record and its stored form from drifting apart.
    return (*[name for name in struct.__struct_fields__ if name not in without], *extra)


class NamedFields:
    """Copies the fields of a layout from and to the attributes that have the same names.

    It is slower than listing them, so it is not for records that exist once per execution.
    """

    def __init__(self, struct: type[msgspec.Struct], *computed: str) -> None:
        """The caller handles the fields in `computed`, which are given in the layout's order."""
        fields = struct.__struct_fields__
        tag = struct.__struct_config__.tag
        self._names = [name for name in fields if name not in computed]
        self._read = attrgetter(*self._names)
        self._places = [fields.index(name) for name in computed]
        self._defaults = struct.__struct_defaults__[::-1]
        # `stored` builds a plain list, so it must add the tag that msgspec would write first.
        self._head = [] if tag is None else [tag]

    def stored(self, source: object, *computed: object) -> list[Any]:
        """Return the fields as they are written: without the trailing ones that have a default."""
        fields = list(self._read(source))
        for place, value in zip(self._places, computed, strict=True):
            fields.insert(place, value)
        # A new field must not change the bytes of a state that does not use it, so that nodes of
        # different releases report the same digest.
        for default in self._defaults:
            if fields[-1] != default:
                break
            fields.pop()
        return self._head + fields

    def load(self, record: object, target: object) -> None:
        """Set the attributes of `target` from a decoded record."""
        for name in self._names:
            setattr(target, name, getattr(record, name))
