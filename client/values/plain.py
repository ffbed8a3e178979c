"""Converts values to the form in which they travel and back, and finds what that would change."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path, PurePath, PurePosixPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from timeball.client.errors import InvalidRequest, TooLarge
from timeball.client.messages import MAX_STORED_BYTES, SMALL_VALUE_BYTES
from timeball.client.times import encode_time, standard_class
from timeball.client.values import pydantic_models
from timeball.client.values.annotations import attributes_of

TypeHint = list[str | int]
_Path = tuple[str | int, ...]

MAX_DEPTH = 62
"""Maximum nesting of one argument: a payload may be 64 levels deep, and the envelope uses two."""

_CONTAINERS: dict[str, type] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_TIMES = tuple(map(standard_class, (datetime, date, time, timedelta)))
_SCALARS: dict[str, type] = {
    kind.__name__: kind
    for kind in (bytes, bytearray, *_TIMES, UUID, Decimal, ZoneInfo, type(Path()), PurePosixPath)
}
_NATIVE = (bytes, bytearray, memoryview, *_TIMES, UUID, Decimal)
_CHOICE = "as:"
"""Begins a hint that names a member of a union, where another member would fit too."""
_UNSET_FIELDS = "unset:"
"""Begins a hint that lists the fields of a Pydantic model that were left at their defaults."""
_EPOCH = datetime.fromtimestamp(0, UTC)
_EXACT = frozenset({str, int, bool, type(None)})
"""Types whose values always travel unchanged."""


# --- encoding --------------------------------------------------------------------------------


class Altered(Exception):
    """A value would not arrive as it is."""

    def __init__(self, detail: str, path: _Path = ()) -> None:
        self.detail = detail
        self.path = path

    @property
    def field(self) -> str:
        """The part of the value, such as `order.lines[2]`."""
        return "".join(f"[{at}]" if isinstance(at, int) else f".{at}" for at in self.path)[1:]


def _encode_other(value: Any) -> Any:
    if isinstance(value, ZoneInfo) and value.key:
        return value.key
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, str):  # a subclass, whose own conversion may return itself
        return str.__str__(value)
    if isinstance(value, int | float):
        return int.__int__(value) if isinstance(value, int) else float.__float__(value)
    if isinstance(value, date):
        return encode_time(value)
    if type(value).__module__ == "timeball.client.workflows.steps":  # which imports `Client`
        raise Altered(
            f"{value!r} cannot be sent here; give task.step(...) a step's `output` as a whole "
            "argument, or a list that holds only outputs"
        )
    if pydantic_models.is_model_class(type(value)):
        try:
            return pydantic_models.dump(value)
        except ValueError as error:
            raise Altered(f"this {type(value).__name__} cannot be sent as JSON: {error}") from None
    raise Altered(
        f"a value of type {type(value).__qualname__} cannot be sent; use built-in types, "
        "dataclasses, msgspec structs or Pydantic models"
    )


pack = msgspec.msgpack.Encoder(enc_hook=_encode_other).encode
to_builtins = functools.partial(msgspec.to_builtins, str_keys=True, enc_hook=_encode_other)


def to_plain(value: Any, field: str, max_bytes: float = MAX_STORED_BYTES) -> Any:
    """Return a value as a worker will find it in the payload. Raises `InvalidRequest`."""
    try:
        # Base64 would copy large bytes, and make them a third larger than their limit allows.
        if type(value) in _EXACT or (type(value) is bytes and len(value) > SMALL_VALUE_BYTES):
            plain, packed = value, pack(value)
        else:
            packed = pack(to_builtins(value))
            plain = msgspec.msgpack.decode(packed)
            _check_storable(plain, 1)
    except Altered as altered:
        detail = altered.detail
    except OverflowError:
        detail = "an integer does not fit in 64 bits; send it as a string or a Decimal"
    except UnicodeError:
        detail = "a string contains a lone surrogate, which is not valid Unicode; send bytes"
    except RecursionError:
        detail = f"the value contains itself, or is nested more than {MAX_DEPTH} deep"
    except (TypeError, ValueError):
        detail = "a dict key or an enum value has an unsupported type; use strings or numbers"
    else:
        if len(packed) <= max_bytes:
            return plain
        detail = f"{len(packed)} bytes, but a value has at most {MAX_STORED_BYTES}"
        raise TooLarge.at(field, f"{detail}; pass a reference to the data")
    raise InvalidRequest.at(field, detail)


def with_native_types(value: Any, *, paths: bool = False, str_keys: bool = True) -> Any:
    """Return a value as built-in types, but keep those that would travel as strings."""
    kept = (*_NATIVE, type(Path()), PurePosixPath) if paths else _NATIVE
    return to_builtins(value, builtin_types=kept, str_keys=str_keys)


def find_hints(name: str, sent: Any, decoded: Any, choices: Mapping[str, type]) -> list[TypeHint]:
    """Return the hints that make a decoded value equal to the one sent. Raises `Altered`.

    This is the one rule for arguments, results and step outputs.
    """
    hints: list[TypeHint] = []
    _compare(sent, decoded, (name,), hints, choices)
    return hints


def convert(plain: Any, kind: Any) -> Any:
    """Convert a value that has travelled to a type. Raises `msgspec.ValidationError`."""
    return msgspec.convert(plain, kind, str_keys=True, dec_hook=decode_other)


def can_decode(kind: type) -> bool:
    """Return whether `decode_other` knows a type."""
    return (
        kind in (ZoneInfo, object)
        or _is_standard_time(kind)
        or pydantic_models.is_model_class(kind)
        or (isinstance(kind, type) and issubclass(kind, PurePath | str))
    )


def _is_standard_time(kind: type) -> bool:
    """Whether it is `date` or `datetime`, or what freezegun has put in their place."""
    return (
        isinstance(kind, type) and issubclass(kind, date) and issubclass(standard_class(kind), kind)
    )


def decode_other(kind: type, value: Any) -> Any:
    """Convert a value to a type that msgspec does not know."""
    if _is_standard_time(kind):
        return msgspec.convert(value, standard_class(kind))
    if pydantic_models.is_model_class(kind):
        return pydantic_models.load(kind, value)
    if issubclass(kind, PurePath | str) and isinstance(value, PurePath | str):
        return kind(value)
    if kind is not ZoneInfo:
        return value
    try:
        return ZoneInfo(value)
    except (LookupError, ValueError, TypeError, OSError):
        raise ValueError(f"expected an IANA time zone, got {value!r}") from None


def _check_storable(plain: Any, depth: int) -> None:
    """Refuse here, by argument, what a node would refuse for the whole payload."""
    if type(plain) is float and not math.isfinite(plain):
        raise Altered(f"{plain} cannot be stored; send None or a string instead")
    if isinstance(plain, dict | list):
        if depth > MAX_DEPTH:
            raise RecursionError
        for inner in plain.values() if isinstance(plain, dict) else plain:
            if type(inner) not in _EXACT:
                _check_storable(inner, depth + 1)


def _compare(
    sent: Any, decoded: Any, path: _Path, hints: list[TypeHint], choices: Mapping[str, type]
) -> None:
    """Add the hints that make `decoded` equal to `sent`, innermost first. Raises `Altered`."""
    kind = type(sent)
    if (kind in _EXACT or kind is float) and kind is type(decoded) and sent == decoded:
        return
    if isinstance(sent, date):
        kind = standard_class(kind)
    if kind is not type(decoded) and choices.get(kind.__name__) is kind:
        with suppress(msgspec.ValidationError, TypeError):
            decoded = _retyped(decoded, _CHOICE + kind.__name__, choices)
            hints.append([_CHOICE + kind.__name__, *path])
    if isinstance(sent, dict) and isinstance(decoded, dict):
        if list(sent) != list(decoded):
            remedy = "use string keys, or annotate the key type, as in dict[int, str]"
            raise Altered(f"the keys would not arrive as they are; {remedy}", path)
        for position, (key, inner) in enumerate(decoded.items()):
            _compare(
                sent[key], inner, (*path, key if type(key) is str else position), hints, choices
            )
    elif isinstance(sent, list | tuple | set | frozenset) and isinstance(decoded, list | tuple):
        if len(sent) != len(decoded):
            raise Altered(f"{len(sent)} items would arrive as {len(decoded)}", path)
        for index, (item, inner) in enumerate(zip(sent, decoded, strict=True)):
            _compare(item, inner, (*path, index), hints, choices)
        name = next(name for name, base in _CONTAINERS.items() if isinstance(sent, base))
        if not isinstance(decoded, _CONTAINERS[name]):
            hints.append([name, *path])
    elif kind is type(decoded) and pydantic_models.is_model_class(kind):
        for name in kind.model_fields:
            _compare(getattr(sent, name), getattr(decoded, name), (*path, name), hints, choices)
        if sent.model_extra != decoded.model_extra:
            raise Altered("the model's extra fields would not arrive as they are", path)
        if sent.__pydantic_private__ != decoded.__pydantic_private__:
            raise Altered("the model's private attributes would be lost; make them fields", path)
        if unset := sorted(decoded.model_fields_set - sent.model_fields_set):
            hints.append([_UNSET_FIELDS + ",".join(unset), *path])
    elif kind is type(decoded) and (names := _field_names(sent)) is not None:
        for name in names:
            _compare(getattr(sent, name), getattr(decoded, name), (*path, name), hints, choices)
    elif not _equal(sent, decoded):
        name = kind.__name__
        if _SCALARS.get(name) is kind and isinstance(decoded, str):
            with suppress(msgspec.ValidationError):  # a validator has changed it
                decoded = _retyped(decoded, name, choices)
            hints.append([name, *path])
        if not _equal(sent, decoded):
            if "Secret" in name and kind.__module__.startswith("pydantic"):
                raise Altered("a secret would arrive masked; pass a reference to it", path)
            arrives = type(decoded).__name__
            raise Altered(
                f"this {name} would arrive as {'a different ' if arrives == name else ''}{arrives}"
                "; pass the type that the annotation names, or annotate the type that you pass",
                path,
            )


def _field_names(record: Any) -> Sequence[str] | None:
    kind = type(record)
    return list(kind.model_fields) if pydantic_models.is_model_class(kind) else attributes_of(kind)


def _equal(sent: Any, decoded: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(decoded, datetime):
        # Not ==, which is false across zones during the hour that daylight saving time repeats.
        if sent.utcoffset() is None or decoded.utcoffset() is None:
            return sent.isoformat() == decoded.isoformat()
        return sent - _EPOCH == decoded - _EPOCH
    if isinstance(sent, Decimal):
        return isinstance(decoded, Decimal) and sent.compare_total(decoded) == 0
    return bool(sent == decoded)


# --- decoding --------------------------------------------------------------------------------


def apply_hints(
    values: dict[str, Any], hints: Sequence[TypeHint], choices: Mapping[str, Mapping[str, type]]
) -> None:
    """Restore the types of decoded values, whose `choices` are given by name. Raises ValueError."""
    for hint in hints:
        try:
            _restore(values, hint[1:], str(hint[0]), choices.get(str(hint[1]), {}))
        except (LookupError, TypeError, ValueError, AttributeError):
            raise ValueError(f"the type hint {hint} does not match the value") from None


def _restore(value: Any, path: Sequence[Any], name: str, choices: Mapping[str, type]) -> Any:
    """Give the part of a decoded value at `path` the type `name`; return the value."""
    if not path:
        return _retyped(value, name, choices)
    step, rest = path[0], path[1:]
    if isinstance(value, tuple):
        items = _restore(list(value), path, name, choices)
        return getattr(value, "_make", tuple)(items)
    if isinstance(value, dict | list):
        key = list(value)[step] if isinstance(value, dict) and isinstance(step, int) else step
        value[key] = _restore(value[key], rest, name, choices)
    elif step not in (_field_names(value) or ()):
        raise LookupError(step)
    elif isinstance(value, msgspec.Struct):
        msgspec.structs.force_setattr(
            value, step, _restore(getattr(value, step), rest, name, choices)
        )
    else:
        object.__setattr__(value, step, _restore(getattr(value, step), rest, name, choices))
    return value


def _retyped(value: Any, name: str, choices: Mapping[str, type]) -> Any:
    if name.startswith(_CHOICE):
        return convert(to_builtins(value), choices[name.removeprefix(_CHOICE)])
    if name in _CONTAINERS:
        return _CONTAINERS[name](value)
    if name.startswith(_UNSET_FIELDS):
        value.model_fields_set.difference_update(name.removeprefix(_UNSET_FIELDS).split(","))
        return value
    return convert(value, _SCALARS[name])
