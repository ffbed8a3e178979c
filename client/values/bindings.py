"""`Binding`: a function with all the values that it is called with, however they are passed.

`pay, order`, `partial(pay, order)`, `lambda: pay(order)` and `order.pay` all bind `order`.
"""

import enum
import functools
import inspect
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from itertools import islice
from types import FunctionType
from typing import Any
from uuid import UUID

from timeball.client.runtime.containers import (
    COLLECTION_TYPES,
    DICT_TYPES,
    SEQUENCE_TYPES,
    SET_TYPES,
)
from timeball.client.values.hashes import Hashes, exact_hash_of, hash_of
from timeball.client.values.record_defaults import fields_of_record
from timeball.client.values.spellings import Spelling, bind, spellings

_WITHOUT_DATA = frozenset({str, int, float, bool, bytes, type(None), FunctionType})
IMMUTABLE = _WITHOUT_DATA - {FunctionType} | {date, datetime, time, timedelta, Decimal, UUID}
_MAX_PARTS = 10_000
_MAX_DEPTH = 32
_MAX_SHARED_PARTS = 200
"""Each checkpoint of a task may copy the same shared record twice."""


class Binding:
    """Refers to the values that the variables had when it was created."""

    def __init__(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> None:
        self._given = args, kwargs
        while isinstance(function, functools.partial):
            args = (*function.args, *args)
            kwargs = {**function.keywords, **kwargs}
            function = function.func
        self._function = function
        self._call = args, dict(kwargs)
        self._name = str(getattr(function, "__qualname__", type(function).__qualname__))
        code = function.__code__ if inspect.isfunction(function) else None
        self._code = code and (code.co_code, code.co_names, code.co_consts)
        """Tells lambdas apart by what they do, because a retry may be on another line."""
        self._arguments = {f"argument {place}": each for place, each in enumerate(args, 1)}
        self._arguments |= {f"argument {name!r}": each for name, each in kwargs.items()}
        self._variables = _variables_of(function) if inspect.isfunction(function) else {}
        self._owner = {"`self`": getattr(function, "__self__", function)}

    def is_same_call(self, other: Binding) -> bool:
        """Whether both do the same work. The variables of a `def` may be mere counters."""
        # The same call after a failure is a retry, which keeps its idempotency key. Any other call
        # gets a new one.
        return (
            (self._name, self._code) == (other._name, other._code)
            and _is_equal(self._given, other._given)
            and _are_alike(self._arguments | self._owner, other._arguments | other._owner)
            and not (self._name.endswith("<lambda>") and self.has_other_variables(other))
        )

    def has_other_variables(self, other: Binding) -> bool:
        """Whether a function has been defined again, with other values in its closure."""
        is_one_def = self._function == other._function and not self._name.endswith("<lambda>")
        return not (is_one_def or _are_alike(self._variables, other._variables))

    def spellings(self, supplied: int) -> Iterator[tuple[Callable[..., Any], Spelling]]:
        """Yield the ways to write this call, whose first `supplied` arguments are not given."""
        function = functools.partial(self._function, *[None] * supplied)
        if (bound := bind(function, *self._call)) is not None:
            yield from ((self._function, each) for each in spellings(bound))

    def data(self, supplied: int) -> dict[str, Any]:
        """Return the containers and records among the arguments, in one order in any spelling."""
        data = {
            name: each
            for name, each in self._arguments.items()
            if type(each) not in _WITHOUT_DATA
            and (issubclass(type(each), list | tuple | set | deque) or _is_record(each))
        }
        if len(data) < 2 or not self._call[1]:
            return data
        bound = bind(functools.partial(self._function, *[None] * supplied), *self._call)
        given = [*bound.args, *bound.kwargs.values()] if bound else self._arguments.values()
        places = {id(each): place for place, each in enumerate(given)}
        return dict(sorted(data.items(), key=lambda item: places[id(item[1])]))

    def shared_records(self) -> dict[str, Any]:
        """Return the small records of `self` and of the closure, by name."""
        # A large record would cost each checkpoint too much time.
        return {
            name: each
            for name, each in (self._owner | self._variables).items()
            if type(each) not in _WITHOUT_DATA and _is_small_record(each)
        }


def public_fields(value: object) -> dict[str, Any] | None:
    """Return the public fields of a record; None for any other value."""
    if (fields := fields_of_record(value)) is None:
        return None
    return {name: fields[name] for name in fields if name[:1] != "_"}


def snapshot_of(value: object) -> object:
    """Copy the public fields of a record; None if it is large."""
    try:
        return _copy(public_fields(value), [_MAX_PARTS], 0)
    except Exception:  # noqa: BLE001 (it is large or cyclic, or the user's class raises)
        return None


def has_changed(value: object, snapshot: object) -> bool:
    """Whether a value differs from an earlier `snapshot_of` it."""
    return not _is_equal(snapshot_of(value), snapshot)


def _copy(value: Any, budget: list[int], depth: int) -> object:
    fields = fields_of_record(value)
    if fields is None and not isinstance(value, COLLECTION_TYPES):
        # A reference would change with the object, and many objects cannot be copied.
        return value if isinstance(value, enum.Enum) else _hashes_of(value)
    budget[0] -= len(value if fields is None else fields)
    if budget[0] < 0 or depth > _MAX_DEPTH:
        raise OverflowError
    if fields is not None:
        return {
            key: x if type(x) in IMMUTABLE else _copy(x, budget, depth + 1)
            for key, x in fields.items()
        }
    if isinstance(value, SET_TYPES):
        return set(value)
    return [x if type(x) in IMMUTABLE else _copy(x, budget, depth + 1) for x in value]


def _hashes_of(value: object) -> Hashes:
    return Hashes(hash_of("", [value]), exact_hash_of([value]))


def is_part_of(value: object, whole: object) -> bool:
    """Whether `whole` is this very object, or has it as an item or a field."""
    parts: Iterable[object] = whole if isinstance(whole, SEQUENCE_TYPES) else ()
    with suppress(Exception):  # the user's class raises
        parts = parts or (fields_of_record(whole) or {}).values()
    return value is whole or any(value is each for each in parts)


def _variables_of(function: FunctionType) -> dict[str, Any]:
    code = function.__code__
    names = reversed(code.co_varnames[: code.co_argcount])
    found = dict(zip(names, reversed(function.__defaults__ or ()), strict=False))
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=False):
        with suppress(ValueError):  # it is not assigned yet
            found[name] = cell.cell_contents
    return {f"variable {name!r}": each for name, each in found.items()}


def _is_record(value: object) -> bool:
    with suppress(Exception):  # the user's class raises
        return fields_of_record(value) is not None
    return False


def _is_small_record(value: object) -> bool:
    with suppress(Exception):  # the user's class raises, as a lazy proxy may in `isinstance`
        if isinstance(value, DICT_TYPES) or (fields := fields_of_record(value)) is None:
            return False
        parts = list(_public(fields).values())
        for each in parts:
            if len(parts) > _MAX_SHARED_PARTS:
                return False
            is_collection = isinstance(each, COLLECTION_TYPES)
            inner = each if is_collection else (fields_of_record(each) or {}).values()
            parts += islice(inner, _MAX_SHARED_PARTS)
        return True
    return False


def _is_equal(one: object, other: object) -> bool:
    try:
        return one is other or bool(one == other)
    except Exception:  # noqa: BLE001 (arrays and the like cannot be compared)
        return True


def _are_alike(some: Mapping[str, Any], others: Mapping[str, Any]) -> bool:
    return some.keys() == others.keys() and all(
        _is_alike(each, others[name]) for name, each in some.items()
    )


def _is_alike(one: object, other: object) -> bool:
    """A retry may create its client again, so an object without `==` counts by its attributes."""
    if type(one) is not type(other) or type(one).__eq__ is not object.__eq__:
        return _is_equal(one, other)
    return one is other or _hashes_of_attributes(one) == _hashes_of_attributes(other)


def _hashes_of_attributes(value: object) -> Hashes:
    return _hashes_of(_public(getattr(value, "__dict__", {})))


def _public(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out the private fields, which hold an object's caches and the like."""
    return {name: each for name, each in fields.items() if name[:1] != "_"}
