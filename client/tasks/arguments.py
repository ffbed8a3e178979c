"""Encodes and decodes the arguments of a task, and rejects any that would not arrive unchanged.

Arguments travel as JSON-compatible values, and their annotations convert them back. An annotation
such as `Any` or `Sequence[int]` is not specific enough for that: bytes would arrive as a string, a
tuple as a list. So a submit decodes its own arguments and compares them with the originals. Where a
standard type was lost, it adds a *type hint*, ``[type, argument, step, ...]``, which the worker
applies after decoding. Any other difference rejects the submit.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
import math
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import SimpleNamespace
from typing import Any, get_type_hints
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
from msgspec import UNSET

from timeball.client.errors import InvalidRequest, TooLarge
from timeball.client.messages import MAX_PAYLOAD_BYTES
from timeball.client.messages.validation import explain

TypeHint = list[str | int]
_Path = tuple[str | int, ...]

MAX_DEPTH = 62
"""Maximum nesting of one argument: a payload may be 64 levels deep, and the envelope uses two."""

_CONTAINERS: dict[str, type] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_SCALARS: dict[str, type] = {
    kind.__name__: kind
    for kind in (bytes, bytearray, datetime, date, time, timedelta, UUID, Decimal, ZoneInfo)
}
_NATIVE = (bytes, bytearray, datetime, date, time, timedelta, UUID, Decimal)
_EXACT = frozenset({str, int, bool, type(None)})
"""Types whose values always travel unchanged."""


class InvalidArguments(Exception):
    """The payload's arguments do not fit the task. The attempt fails and is retried."""


class Parameters:
    """The parameters of one task."""

    def __init__(self, function: Callable[..., Any], task: str) -> None:
        """Raises TypeError, naming the parameter, if a job could not call the function."""
        self._task = task
        self._signature = inspect.signature(function)
        fields: list[Any] = [
            (each.name, _annotation(function, each, task))
            + (() if each.default is each.empty else (UNSET,))
            for each in self._signature.parameters.values()
        ]
        self._type = msgspec.defstruct(
            f"{task} arguments", fields, kw_only=True, forbid_unknown_fields=True
        )

    def encode(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[dict[str, Any], list[TypeHint]]:
        """Return the arguments of a call as they travel, and their type hints.

        Raises TypeError if they do not match the signature, and `InvalidRequest`, naming the
        argument, for a value that its annotation forbids or that would not arrive as it is.
        """
        try:
            sent = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"{self._task}: {error}") from None
        plain = {name: self._plain(name, value) for name, value in sent.items()}
        decoded = self._check(plain)
        hints: list[TypeHint] = []
        try:
            for name, value in sent.items():
                _compare(value, getattr(decoded, name), (name,), hints)
        except _Altered as altered:
            raise self._refusal(_render(altered.path), altered.detail) from None
        if hints:  # they must not carry a UUID, say, past the annotation `str`
            self._check(_to_builtins(sent, builtin_types=_NATIVE))
        return plain, hints

    def decode(self, args: dict[str, Any], hints: Sequence[TypeHint]) -> dict[str, Any]:
        """Return the keyword arguments for the function. Raises `InvalidArguments`."""
        try:
            decoded = msgspec.convert(args, self._type, str_keys=True, dec_hook=_decode_zone)
        except msgspec.ValidationError as error:
            field, detail = explain(error, self._type, args)
            raise InvalidArguments(f"{self._task}.{field}: {detail}") from None
        values = {name: getattr(decoded, name) for name in args}
        for hint in hints:
            try:
                _restore(values, hint[1:], str(hint[0]))
            except (LookupError, TypeError, ValueError, AttributeError):
                detail = f"the type hint {hint} does not match the arguments"
                raise InvalidArguments(f"{self._task}: {detail}") from None
        return values

    def _plain(self, name: str, value: Any) -> Any:
        """Return a value as a worker will find it in the payload."""
        try:
            if type(value) in _EXACT:
                plain, packed = value, _pack(value)
            else:
                packed = _pack(_to_builtins(value))
                plain = msgspec.msgpack.decode(packed)
                _check_storable(plain, 1)
        except _Altered as altered:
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
            if len(packed) <= MAX_PAYLOAD_BYTES:
                return plain
            detail = f"{len(packed)} bytes, but a payload holds at most {MAX_PAYLOAD_BYTES}"
            raise TooLarge.at(f"{self._task}.{name}", f"{detail}; pass a reference to the data")
        raise self._refusal(name, detail)

    def _check(self, args: dict[str, Any]) -> Any:
        try:
            return msgspec.convert(args, self._type, str_keys=True, dec_hook=_decode_zone)
        except msgspec.ValidationError as error:
            raise self._refusal(*explain(error, self._type, args)) from None

    def _refusal(self, field: str, detail: str) -> InvalidRequest:
        return InvalidRequest.at(f"{self._task}.{field}", detail)


# --- signatures ------------------------------------------------------------------------------


def _annotation(function: Callable[..., Any], parameter: inspect.Parameter, task: str) -> Any:
    """Resolve and check the annotation of one parameter. Raises TypeError."""
    what = f"parameter {parameter.name!r} of task {task!r}"
    if parameter.kind is parameter.POSITIONAL_ONLY:
        raise TypeError(f"{what} is positional-only, but jobs pass arguments by name; remove '/'")
    if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
        raise TypeError(f"{what}: *args and **kwargs are not supported; take a list or a dict")
    if parameter.annotation is parameter.empty:
        raise TypeError(f"{what} has no annotation; add one (Any allows every supported value)")
    holder = SimpleNamespace(__annotations__={"it": parameter.annotation})
    try:
        kind = get_type_hints(holder, _globals(function), include_extras=True)["it"]
        kind = Any if kind is object else kind
        unsupported = _unsupported(msgspec.inspect.type_info(kind), set())
        msgspec.json.Decoder(kind)
    except NameError as error:
        raise TypeError(
            f"{what}: cannot resolve {error.name!r} in its annotation; define or import it at "
            "module level, before the task and outside of `if TYPE_CHECKING`"
        ) from None
    except (TypeError, NotImplementedError) as error:
        raise TypeError(f"{what} has a type that cannot be decoded: {error}") from None
    if unsupported:
        raise TypeError(
            f"{what} has a type that cannot be sent ({unsupported}); use built-in types, "
            "dataclasses or msgspec structs"
        )
    return kind


def _globals(function: Any) -> dict[str, Any]:
    """Return the namespace in which the annotations of a callable were written."""
    function = inspect.unwrap(function)
    if isinstance(function, functools.partial):
        return _globals(function.func)
    module = inspect.getmodule(function)
    return getattr(function, "__globals__", vars(module) if module else {})


def _unsupported(kind: Any, seen: set[int]) -> str:
    """Name a part of a type that no value could be sent for; empty if there is none."""
    types = msgspec.inspect
    if isinstance(kind, types.Type) and id(kind) in seen:
        return ""
    seen.add(id(kind))
    if isinstance(kind, types.CustomType):
        return "" if kind.cls in (ZoneInfo, object) else kind.cls.__qualname__
    if isinstance(kind, types.RawType | types.ExtType):
        return "raw MessagePack"
    composite = (types.CollectionType, types.TupleType, types.NamedTupleType, types.NoneType)
    composite_key = (*composite, types.StructType, types.DataclassType, types.BoolType)
    if isinstance(kind, types.DictType) and isinstance(kind.key_type, composite_key):
        return "dict keys that are neither strings nor numbers"
    if isinstance(kind, types.Type | types.Field):
        kind = msgspec.structs.astuple(kind)
    parts = kind if isinstance(kind, tuple) else ()
    inner = (part for part in parts if isinstance(part, types.Type | types.Field | tuple))
    return next(filter(None, (_unsupported(part, seen) for part in inner)), "")


# --- encoding --------------------------------------------------------------------------------


class _Altered(Exception):
    """A value would not arrive as it is."""

    def __init__(self, detail: str, path: _Path = ()) -> None:
        self.detail = detail
        self.path = path


def _encode_other(value: Any) -> Any:
    if isinstance(value, ZoneInfo) and value.key:
        return value.key
    raise _Altered(
        f"a value of type {type(value).__qualname__} cannot be sent; use built-in types, "
        "dataclasses or msgspec structs"
    )


_pack = msgspec.msgpack.Encoder().encode
_to_builtins = functools.partial(msgspec.to_builtins, str_keys=True, enc_hook=_encode_other)


def _decode_zone(kind: type, value: Any) -> Any:
    if kind is not ZoneInfo:
        return value
    try:
        return ZoneInfo(value)
    except (LookupError, ValueError, TypeError, OSError):
        raise ValueError(f"expected an IANA time zone, got {value!r}") from None


def _check_storable(plain: Any, depth: int) -> None:
    """Refuse here, by argument, what a node would refuse for the whole payload."""
    if type(plain) is float and not math.isfinite(plain):
        raise _Altered(f"{plain} cannot be stored; send None or a string instead")
    if isinstance(plain, dict | list):
        if depth > MAX_DEPTH:
            raise RecursionError
        for inner in plain.values() if isinstance(plain, dict) else plain:
            if type(inner) not in _EXACT:
                _check_storable(inner, depth + 1)


def _compare(sent: Any, decoded: Any, path: _Path, hints: list[TypeHint]) -> None:
    """Add the hints that make `decoded` equal to `sent`, innermost first. Raises `_Altered`."""
    kind = type(sent)
    if (kind in _EXACT or kind is float) and kind is type(decoded) and sent == decoded:
        return
    if isinstance(sent, dict) and isinstance(decoded, dict):
        if list(sent) != list(decoded):
            remedy = "use string keys, or annotate the key type, as in dict[int, str]"
            raise _Altered(f"the keys would not arrive as they are; {remedy}", path)
        for position, (key, inner) in enumerate(decoded.items()):
            _compare(sent[key], inner, (*path, key if type(key) is str else position), hints)
    elif isinstance(sent, list | tuple | set | frozenset) and isinstance(decoded, list | tuple):
        if len(sent) != len(decoded):
            raise _Altered(f"{len(sent)} items would arrive as {len(decoded)}", path)
        for index, (item, inner) in enumerate(zip(sent, decoded, strict=True)):
            _compare(item, inner, (*path, index), hints)
        name = next(name for name, base in _CONTAINERS.items() if isinstance(sent, base))
        if not isinstance(decoded, _CONTAINERS[name]):
            hints.append([name, *path])
    elif kind is type(decoded) and (names := _field_names(sent)) is not None:
        for name in names:
            _compare(getattr(sent, name), getattr(decoded, name), (*path, name), hints)
    elif not _equal(sent, decoded):
        name = kind.__name__
        if _SCALARS.get(name) is kind and isinstance(decoded, str):
            hints.append([name, *path])
            decoded = _retyped(decoded, name)
        if not _equal(sent, decoded):
            arrives = type(decoded).__name__
            raise _Altered(
                f"this {name} would arrive as {'a different ' if arrives == name else ''}{arrives}"
                "; pass the type that the annotation names, or annotate the type that you pass",
                path,
            )


def _field_names(record: Any) -> Sequence[str] | None:
    if isinstance(record, msgspec.Struct):
        return record.__struct_fields__
    if dataclasses.is_dataclass(record):
        return [field.name for field in dataclasses.fields(record)]
    attributes = getattr(record, "__attrs_attrs__", None)
    return None if attributes is None else [attribute.name for attribute in attributes]


def _equal(sent: Any, decoded: Any) -> bool:
    if isinstance(sent, datetime) and isinstance(decoded, datetime):
        # Not ==, which is false across zones during the hour that daylight saving time repeats.
        return sent.isoformat() == decoded.isoformat()
    if isinstance(sent, Decimal):
        return isinstance(decoded, Decimal) and sent.compare_total(decoded) == 0
    return bool(sent == decoded)


def _render(path: _Path) -> str:
    return "".join(f"[{step}]" if isinstance(step, int) else f".{step}" for step in path)[1:]


# --- decoding --------------------------------------------------------------------------------


def _restore(value: Any, path: Sequence[Any], name: str) -> Any:
    """Give the part of a decoded value at `path` the type `name`; return the value."""
    if not path:
        return _retyped(value, name)
    step, rest = path[0], path[1:]
    if isinstance(value, tuple):
        items = _restore(list(value), path, name)
        return getattr(value, "_make", tuple)(items)
    if isinstance(value, dict | list):
        key = list(value)[step] if isinstance(value, dict) and isinstance(step, int) else step
        value[key] = _restore(value[key], rest, name)
    elif step not in (_field_names(value) or ()):
        raise LookupError(step)
    elif isinstance(value, msgspec.Struct):
        msgspec.structs.force_setattr(value, step, _restore(getattr(value, step), rest, name))
    else:
        object.__setattr__(value, step, _restore(getattr(value, step), rest, name))
    return value


def _retyped(value: Any, name: str) -> Any:
    if name in _CONTAINERS:
        return _CONTAINERS[name](value)
    return msgspec.convert(value, _SCALARS[name], dec_hook=_decode_zone)
