"""Converts values to the form in which they travel and back, and finds what that would change.

A value must arrive equal to what was sent, or its sender gets an error. So the sender decodes its
own encoding as the receiver will, and compares the two (`find_hints`).

    plain    a value as it travels: only the types of JSON, so that any language can read it
    hint     a type's name and the path of a part, where the annotation alone would not restore it.
             `["tuple", "point"]` turns the argument `point` from a list into a tuple again.
    choices  the members of a union by name, for a value that more than one of them would accept
    codec    an application's pair of functions for a class of its own; numpy's has no `app`
    Altered  the error for a value that would not arrive as it is
"""

import base64
import copy
import functools
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Flag
from pathlib import Path, PurePath, PurePosixPath
from typing import Any, get_origin
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from timeball.client.definitions.times import encode_time, standard_class
from timeball.client.messages import SMALL_VALUE_BYTES, TYPES_KEY, split_result
from timeball.client.runtime.containers import (
    COLLECTION_TYPES,
    CONTAINER_TYPES,
    DICT_TYPES,
    SEQUENCE_TYPES,
    SET_TYPES,
)
from timeball.client.values import codecs, numpy_values, pydantic_models, surrogates
from timeball.client.values.annotations import attributes_of, field_names
from timeball.client.values.codecs import Codec
from timeball.client.values.equality import is_cache, is_equal, own_verdict
from timeball.client.values.pydantic_models import TAG
from timeball.client.values.remedies import REMEDY, ROW_REMEDY, has_rows
from timeball.client.values.rewriting import (
    INSIDE,
    Altered,
    Place,
    replace_part,
    rewrite,
    unannotated_part,
)
from timeball.client.values.simple import has_non_finite, is_unicode
from timeball.client.values.zones import ZONES_HINT, UnknownZone, Zones, with_zones

TypeHint = list[str | int]

MAX_DEPTH = 62
"""Maximum nesting of one argument: a payload may be 64 levels deep, and the envelope uses two."""

_CONTAINERS: dict[str, type] = {kind.__name__: kind for kind in CONTAINER_TYPES}
_TIMES = tuple(map(standard_class, (datetime, date, time, timedelta)))
_SCALARS: dict[str, type] = {
    kind.__name__: kind
    for kind in (bytes, bytearray, *_TIMES, UUID, Decimal, ZoneInfo, type(Path()), PurePosixPath)
}
_NATIVE = (bytes, bytearray, memoryview, *_TIMES, UUID, Decimal)
CHOICE = "as:"
"""Begins a hint that names a member of a union, where another member would fit too."""
_AS_BASE = "base"
"""Marks, only within `find_hints`, a value that would arrive as its base class."""
_AS_DICT = "dict-for-frozendict"
"""Likewise a `frozendict`. It equals the dict, and release 0.25 would refuse a hint for it."""
SENTINEL_KEY = "$sentinel"
"""The only key of a `sentinel`, with its name. Only an annotation that has it restores it."""
_NUMPY_SCALAR = "numpy.generic"
UNSET_FIELDS = "unset:"
"""Begins a hint that lists the fields of a Pydantic model that were left at their defaults."""
CODEC_HINT = "codec:"
"""Begins a hint that names a class whose codec decodes the value."""
_FIELDS = "fields:"
"""Like `CODEC_HINT`, where Pydantic has written the object's fields instead of using the codec."""
_DTYPE = "dtype:"
"""Begins a hint with the dtype of an array that a Pydantic serialiser has written as lists."""
_BYTES_AS: dict[str, pydantic_models.Convert] = {
    "bytes:utf8": str.encode,
    "bytes:url": base64.urlsafe_b64decode,
}
"""The hints for Pydantic's ways of writing bytes in a field of type `Any`."""
_EXACT = frozenset({str, int, bool, type(None)})
"""Types whose values always travel unchanged."""
_SIMPLE = _EXACT | {float}
_COMMON = frozenset({*_SIMPLE, *CONTAINER_TYPES, *_NATIVE})


# --- encoding --------------------------------------------------------------------------------


def encode_extension(value: Any) -> Any:
    """Encode a value that has a codec, or is numpy's or a model; else `INSIDE`. Raises Altered."""
    kind: Any = type(value)
    if (model := codecs.model_of(kind)) is not None:
        try:
            return model.dump(value, add_tags)
        except (ValueError, TypeError) as error:
            raise _undumped(value, error) from None
    if (codec := codecs.find(kind)) is not None:
        return _encode_with(codec, value)
    if numpy_values.is_scalar_class(kind):
        item = numpy_values.item_of(value)
        return _encode_with(codecs.named("numpy:ndarray"), value) if item is None else item
    return INSIDE


def dumped(dump: pydantic_models.Convert, value: Any) -> Any:
    """Return what Pydantic makes of a value. Raises `Altered`."""
    try:
        return dump(value)
    except (ValueError, TypeError) as error:
        raise _undumped(value, error) from None


def _undumped(value: Any, error: Exception) -> Altered:
    if isinstance(error, Altered):
        return error
    return Altered(f"Pydantic cannot serialise this {type(value).__name__}: {error}")


def _encode_with(codec: Codec, value: Any) -> Any:
    """What `encode` returns travels like a value without an annotation, with hints of its own."""
    what = f"the codec of {codec.cls.__qualname__}"
    try:
        encoded = codec.encode(value)
    except Exception as error:  # noqa: BLE001 (the user's code)
        detail = f"{what} raised {type(error).__name__}: {error}" if codec.app else str(error)
        raise Altered(detail) from None
    if not codec.app:
        return encoded
    # Encoding that value would call this codec again, without end.
    if isinstance(encoded, codec.cls) and type(encoded) is type(value):
        raise Altered(f"{what} must encode it as another type, such as a dict, a string or bytes")
    try:
        plain = to_plain(encoded, any_float=True)[0]  # the whole value is checked later
        hints = find_hints("result", encoded, plain, {})
    except Altered as altered:
        raise Altered(f"{what} must encode it as built-in types: {altered.detail}") from None
    # Data that only looks like a value with hints is wrapped too, or its reader would unwrap it.
    if hints or split_result(plain)[1] is not None:
        return {TYPES_KEY: {"hints": hints}, "value": plain}
    return plain


def add_tags(value: Any) -> Any:
    """Return the data of Pydantic's Python mode as JSON, with a tag where that needs one."""

    def tagged(part: Any, _: Any) -> Any:
        if (codec := codecs.find(type(part))) is not None:
            return {TAG: [codec.name, _encode_with(codec, part)]}
        if isinstance(part, bytes | bytearray):
            return {TAG: ["bytes", base64.b64encode(part).decode()]}
        if isinstance(part, (*CONTAINER_TYPES, str, int, float, type(None))):
            return INSIDE
        with suppress(ValueError):
            return pydantic_models.to_json(part)
        return _encode_other(part)

    return to_builtins(rewrite(value, tagged))  # which makes the keys strings


def _encode_other(value: Any) -> Any:
    if (encoded := encode_extension(value)) is not INSIDE:
        return encoded
    if isinstance(value, ZoneInfo) and value.key:
        return value.key
    if isinstance(value, sentinel):
        return {SENTINEL_KEY: value.__name__}
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, str):  # a subclass, whose own conversion may return itself
        return str.__str__(value)
    if isinstance(value, int | float):
        return int.__int__(value) if isinstance(value, int) else float.__float__(value)
    if isinstance(value, date):
        return encode_time(value)
    if hasattr(value, "casefold"):  # a lazy text, such as a translation
        text = str(value)
        if (value == text) is True:
            return str.__str__(text)
    if type(value).__module__ == "timeball.client.workflows.steps":  # which imports `Client`
        raise Altered(
            f"{value!r} cannot be sent here; give task.step(...) a step's `output` as a whole "
            "argument, or a list that holds only outputs"
        )
    cls = value.__class__  # for a lazy object, such as Django's `request.user`, that of its value
    if has_rows(cls):
        raise Altered(f"a value of type {cls.__qualname__} cannot be sent; {ROW_REMEDY}")
    raise Altered(f"a value of type {type(value).__qualname__} cannot be sent; {REMEDY}")


def _encode_hidden(value: Any, _: Any) -> Any:
    codec = codecs.find(type(value))
    return _encode_with(codec, value) if codec and codec.cls in codecs.hidden else INSIDE


_pack = msgspec.msgpack.Encoder(enc_hook=_encode_other).encode


def to_builtins(value: Any, kept: tuple[type, ...] = (), str_keys: bool = True) -> Any:
    """Return a value as the types of JSON and those in `kept`."""
    if codecs.hidden:  # msgspec would encode these classes itself, without asking for their codecs
        value = rewrite(value, _encode_hidden)
    return msgspec.to_builtins(value, str_keys=str_keys, builtin_types=kept, enc_hook=_encode_other)


def pack(builtins: Any) -> bytes:
    """Encode a value as MessagePack, which cannot hold a lone surrogate; a hint restores that."""
    try:
        return _pack(builtins)
    except UnicodeError:
        return _pack(surrogates.replaced(builtins))


def to_plain(value: Any, *, any_float: bool = False) -> tuple[Any, bytes]:
    """Return a value as a worker will find it in a payload, and its encoding. Raises `Altered`.

    With `any_float`, NaN and the infinities are left to the caller; see `non_finite`.
    """
    try:
        # Base64 would copy large bytes, and make them a third larger than their limit allows.
        is_large = type(value) is bytes and len(value) > SMALL_VALUE_BYTES
        if is_large or (type(value) in _EXACT and (type(value) is not str or is_unicode(value))):
            return value, _pack(value)
        packed = pack(to_builtins(value))
        plain = msgspec.msgpack.decode(packed)
        _check_storable(plain, 1, any_float)
    except RecursionError:
        detail = f"the value contains itself, or is nested more than {MAX_DEPTH} deep"
        raise Altered(detail) from None
    except (TypeError, ValueError, OverflowError) as error:
        raise _located(value, error, any_float) from None
    return plain, packed


def _located(value: Any, error: Exception, any_float: bool) -> Altered:
    """Return the error of the innermost part that cannot be encoded. msgspec names none."""

    def check(part: Any, _: Any) -> Any:
        is_nested = isinstance(part, CONTAINER_TYPES)
        if (is_nested or attributes_of(type(part))) and codecs.find(type(part)) is None:
            return INSIDE
        try:
            _check_storable(msgspec.msgpack.decode(pack(to_builtins(part))), 1, any_float)
        except (TypeError, ValueError, OverflowError) as inner:
            raise _explained(inner) from None
        return part

    try:
        with suppress(RecursionError):
            rewrite(value, check)
    except Altered as altered:
        return altered
    return _explained(error)


def _explained(error: Exception) -> Altered:
    if isinstance(error, Altered):
        return error
    if isinstance(error, OverflowError):
        return Altered("an integer does not fit in 64 bits; send it as a string or a Decimal")
    return Altered("a dict key or an enum value has an unsupported type; use strings or numbers")


def with_native_types(value: Any, *, paths: bool = False, str_keys: bool = True) -> Any:
    """Return a value as built-in types, but keep those that would travel as strings."""
    kept = (*_NATIVE, type(Path()), PurePosixPath) if paths else _NATIVE
    return to_builtins(value, kept, str_keys)


def find_hints(
    name: str, sent: Any, decoded: Any, choices: Mapping[str, type], kind: Any = None
) -> list[TypeHint]:
    """Return the hints that make a decoded value equal to the one sent. Raises `Altered`.

    This is the one rule for arguments, results and step outputs. With the annotation as `kind`, a
    value that is read otherwise than its base class arrives as that only where `kind` asks for it.
    """
    hints: list[TypeHint] = []
    _compare(sent, decoded, (name,), hints, choices)
    for mark, *path in hints if kind is not None else ():
        if mark == _AS_BASE and (part := unannotated_part(sent, kind, path[1:])) is not None:
            lost = f"this {type(part).__name__}"
            remedy = "annotate its type, or the built-in type if that is all the reader needs"
            raise Altered(f"{lost} would arrive as a built-in type; {remedy}", tuple(path))
    return hints and [hint for hint in hints if hint[0] not in (_AS_BASE, _AS_DICT)]


def convert(plain: Any, kind: Any) -> Any:
    """Convert a value that has travelled to a type. Raises `msgspec.ValidationError`."""
    return msgspec.convert(plain, kind, str_keys=True, dec_hook=decode_other)


def can_decode(kind: type) -> bool:
    """Return whether `decode_other` knows a type."""
    return (
        kind in (ZoneInfo, object)
        or codecs.find(kind) is not None
        or numpy_values.is_scalar_class(kind)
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
    if isinstance(kind, type) and (model := codecs.model_of(kind)) is not None:
        return model.load(value, remove_tags)
    if (codec := codecs.find(kind)) is not None:
        return decode_with(codec, value)
    if _is_standard_time(kind):
        return msgspec.convert(value, standard_class(kind))
    kind = get_origin(kind) or kind
    if numpy_values.is_scalar_class(kind):
        if isinstance(value, dict):
            return decode_with(codecs.named("numpy:ndarray"), value)[()]
        return numpy_values.to_scalar(kind, value)
    if issubclass(kind, PurePath | str) and isinstance(value, PurePath | str):
        return kind(value)
    if kind is not ZoneInfo:
        return value
    try:
        return ZoneInfo(value)
    except LookupError, ValueError, TypeError, OSError:
        raise ValueError(f"expected an IANA time zone, got {value!r}") from None


def decode_with(codec: Codec, plain: Any) -> Any:
    """Convert a value that has travelled with a codec. Raises ValueError."""
    # Hints change the value in place, and so may the user's `decode`. Others still read `plain`.
    encoded, types = split_result(copy.deepcopy(plain) if codec.app else plain)
    values = {"result": encoded}
    apply_hints(values, types.hints if types else (), {})
    try:
        return codec.decode(values["result"])
    except Exception as error:  # noqa: BLE001 (the user's code)
        raise ValueError(
            f"the codec of {codec.cls.__qualname__} raised {type(error).__name__}: {error}"
        ) from None


def remove_tags(plain: Any) -> Any:
    """Reverse `add_tags`, as far as Pydantic's validation does not. Raises ValueError."""

    def untagged(part: Any, _: Any) -> Any:
        if type(part) is not dict or list(part) != [TAG]:
            return INSIDE
        name, encoded = msgspec.convert(part[TAG], tuple[str, Any])
        is_bytes = name == "bytes"
        return convert(encoded, bytes) if is_bytes else decode_with(codecs.named(name), encoded)

    return rewrite(plain, untagged)


def copy_plain(plain: Any) -> Any:
    """Copy the lists and maps of stored data. A value that is decoded as `Any` shares them."""
    if type(plain) is dict:
        return {key: copy_plain(item) for key, item in plain.items()}
    return list(map(copy_plain, plain)) if type(plain) is list else plain


def _check_storable(plain: Any, depth: int, any_float: bool) -> None:
    """Refuse here, by argument, what a node would refuse for the whole payload."""
    kind = type(plain)
    if kind is float:
        if not (any_float or math.isfinite(plain)):
            raise Altered(f"{plain} cannot be stored; send None or a string instead")
    elif kind is dict or kind is list:
        if depth > MAX_DEPTH:
            raise RecursionError  # `to_plain` gives it the same text as a value with a cycle
        for inner in plain.values() if kind is dict else plain:
            if type(inner) not in _EXACT:
                _check_storable(inner, depth + 1, any_float)


def _compare(
    sent: Any, decoded: Any, path: Place, hints: list[TypeHint], choices: Mapping[str, type]
) -> None:
    """Add the hints that make `decoded` equal to `sent`, innermost first. Raises `Altered`."""
    kind: Any = type(sent)
    if type(decoded) is type(sent):
        if kind in _SIMPLE and sent == decoded:
            return
        if kind not in _COMMON and (model := codecs.model_of(kind)) is not None:
            _compare_models(model.field_names, sent, decoded, path, hints, choices)
            return
    if kind not in _COMMON and codecs.is_taught(kind):
        if (codec := codecs.find(kind)) is not None:
            _compare_coded(codec, sent, decoded, path, hints, choices)
        else:
            _compare_scalar(sent, decoded, path, hints, choices)
        return
    if isinstance(sent, date):
        kind = standard_class(kind)
    if kind is not type(decoded) and choices.get(kind.__name__) == kind:
        with suppress(ValueError, TypeError):
            decoded = retyped(decoded, CHOICE + kind.__name__, choices)
            hints.append([CHOICE + kind.__name__, *path])
    if kind is not type(decoded) and _is_read_otherwise(kind):
        hints.append([_AS_BASE, *path])
    if isinstance(sent, DICT_TYPES) and isinstance(decoded, DICT_TYPES):
        if list(sent) != list(decoded):
            if (name := surrogates.hint_for(sent)) and len(sent) == len(decoded):
                renamed = {surrogates.replaced(key): inner for key, inner in sent.items()}
                _compare(renamed, decoded, path, hints, choices)
                hints.append([name, *path])
                return
            remedy = "use string keys, or annotate the key type, as in dict[int, str]"
            raise Altered(f"the keys would not arrive as they are; {remedy}", path)
        for position, key in enumerate(decoded):
            place = (*path, key if type(key) is str else position)
            _compare(sent[key], decoded[key], place, hints, choices)
        if isinstance(sent, frozendict) and isinstance(decoded, dict):
            hints.append([_AS_DICT, *path])
    elif isinstance(sent, COLLECTION_TYPES) and isinstance(decoded, SEQUENCE_TYPES):
        if len(sent) != len(decoded):
            raise Altered(f"{len(sent)} items would arrive as {len(decoded)}", path)
        first = len(hints)
        for index, (item, inner) in enumerate(zip(sent, decoded, strict=True)):
            _compare(item, inner, (*path, index), hints, choices)
        if isinstance(sent, SET_TYPES):  # which cannot hold a dict
            for hint in hints[first:]:
                if hint[0] == _AS_DICT:
                    hint[0] = "frozendict"
        if kind is not type(decoded):  # after the items' hints, which cannot index a set
            for name, base in _CONTAINERS.items():
                if isinstance(sent, base) and not isinstance(decoded, base):
                    hints.append([name, *path])
    elif kind is type(decoded) and (names := field_names(kind)) is not None:
        for name in names:
            # A private field with `compare=False` is a cache, which may differ after decoding.
            if name[0] != "_" or not is_cache(kind, name):
                inner = getattr(decoded, name)
                _compare(getattr(sent, name), inner, (*path, name), hints, choices)
    elif not is_equal(sent, decoded, have_equal_parts):
        candidates = _hints_for(sent, kind) if isinstance(decoded, str) else ()
        for name in candidates:
            try:
                if is_equal(sent, retyped(decoded, name, choices), have_equal_parts):
                    hints.append([name, *path])
                    return
            except ValueError:  # a validator has changed it
                continue
        raise _different(sent, decoded, path)


def _compare_models(
    names: Sequence[str],
    sent: Any,
    decoded: Any,
    path: Place,
    hints: list[TypeHint],
    choices: Mapping[str, type],
) -> None:
    for name in names:
        given = getattr(sent, name)
        arrived = getattr(decoded, name)
        # Most fields are simple, and a call for each would double the time.
        if type(given) not in _SIMPLE or type(given) is not type(arrived) or given != arrived:
            _compare(given, arrived, (*path, name), hints, choices)
    if not _is_same(sent.__pydantic_extra__, decoded.__pydantic_extra__):
        raise Altered("the model's extra fields would not arrive as they are", path)
    if not _is_same(sent.__pydantic_private__, decoded.__pydantic_private__):
        raise Altered("the model's private attributes would be lost; make them fields", path)
    # All fields travel, so all would count as set, and `exclude_unset` would behave differently.
    if unset := decoded.__pydantic_fields_set__ - sent.__pydantic_fields_set__:
        hints.append([UNSET_FIELDS + ",".join(sorted(unset)), *path])


def _is_read_otherwise(kind: type) -> bool:
    """A flag is read with `in`, a named tuple by name, and a `Counter` by any key."""
    return issubclass(kind, Flag) or hasattr(kind, "_fields") or hasattr(kind, "__missing__")


def _hints_for(sent: Any, kind: type) -> Sequence[str]:
    """Return the hints that may restore a value from a string."""
    if kind is bytes:
        return ("bytes", *_BYTES_AS)
    name = surrogates.hint_for(sent) if isinstance(sent, str) else kind.__name__
    return (name,) if _SCALARS.get(name) is kind or name.startswith(surrogates.HINT) else ()


def _different(sent: Any, decoded: Any, path: Place) -> Altered:
    name = type(sent).__name__
    arrives = type(decoded).__name__
    # Pydantic writes a secret as asterisks, which no annotation or codec of the reader undoes.
    if "Secret" in name and type(sent).__module__.startswith("pydantic"):
        return Altered("a secret would arrive masked; pass a reference to it", path)
    remedy = "pass the type that the annotation names, or annotate the type that you pass"
    if arrives == name:
        arrives = f"a different {name}"
    elif type(decoded) in _COMMON and type(sent) not in (*_COMMON, sentinel):
        remedy += ", or teach Timeball the class with app.codec(cls, encode, decode)"
    return Altered(f"this {name} would arrive as {arrives}; {remedy}", path)


def _compare_coded(
    codec: Codec,
    sent: Any,
    decoded: Any,
    path: Place,
    hints: list[TypeHint],
    choices: Mapping[str, type],
) -> None:
    if not codec.app and isinstance(decoded, list | tuple | int | float):  # annotated so
        _compare(sent.tolist(), decoded, path, [], choices)
        return
    if _is_restored(codec, sent, decoded):
        return
    names = [
        CODEC_HINT + codec.name,
        _FIELDS + codec.name if codec.app else _DTYPE + sent.dtype.str,
    ]
    faults = []
    for name in names:
        try:
            if _is_restored(codec, sent, restored := retyped(decoded, name, choices)):
                hints.append([name, *path])
                return
            faults.append(
                f"this {type(sent).__name__} would arrive as a different {type(restored).__name__}"
            )
        except (ValueError, TypeError, AttributeError) as error:
            faults.append(str(error))
    remedy = f"give {type(sent).__name__} a codec whose decode(encode(value)) equals the value"
    raise Altered(f"{faults[0]}; {remedy}", path)


def _is_restored(codec: Codec, sent: Any, decoded: Any) -> bool:
    """A class that cannot say whether two instances are equal is compared in its encoded form."""
    if not codec.app:
        return numpy_values.are_equal(sent, decoded)
    if type(sent) is not type(decoded):
        return False
    if verdict := own_verdict(sent, decoded):
        return True
    encoded = _encode_with(codec, sent)
    if has_non_finite(encoded):  # NaN equals nothing, so only bytes can be compared
        return pack(encoded) == pack(_encode_with(codec, decoded))
    return verdict is None and bool(encoded == _encode_with(codec, decoded))


def _compare_scalar(
    sent: Any, decoded: Any, path: Place, hints: list[TypeHint], choices: Mapping[str, type]
) -> None:
    """One of numpy's scalars arrives as the annotated type, or else as the built-in one."""
    if (item := numpy_values.item_of(sent)) is not None:
        if numpy_values.is_scalar_class(type(decoded)):
            decoded = numpy_values.item_of(decoded)
        _compare(item, decoded, path, hints, choices)
    elif isinstance(decoded, dict):
        hints.append([CHOICE + _NUMPY_SCALAR, *path])
    elif not numpy_values.are_equal(sent, decoded):
        raise _different(sent, decoded, path)


def _is_same(sent: Any, decoded: Any) -> bool:
    """Like `==`, also for values that hold arrays, or objects that only a codec can compare."""
    if sent is decoded:
        return True
    if (verdict := own_verdict(sent, decoded)) is not None:
        return verdict
    return have_equal_parts(sent, decoded)


def have_equal_parts(sent: Any, decoded: Any) -> bool:
    """Return whether two values are the same by the rule for arguments."""
    try:
        return not find_hints("", sent, decoded, {})
    except Altered:
        return False


# --- decoding --------------------------------------------------------------------------------


def apply_hints(
    values: dict[str, Any], hints: Sequence[TypeHint], choices: Mapping[str, Mapping[str, type]]
) -> None:
    """Restore the types of decoded values, whose `choices` are given by name. Raises ValueError."""
    for hint in hints:
        if hint and str(hint[0]).startswith((CODEC_HINT, _FIELDS)):
            codecs.named(str(hint[0]).partition(":")[2])  # its error says what to do
        try:
            own = choices.get(str(hint[1]), {})
            replace_part(
                values, hint[1:], functools.partial(retyped, name=str(hint[0]), choices=own)
            )
        except UnknownZone:
            raise
        except LookupError, TypeError, ValueError, AttributeError:
            raise ValueError(f"the type hint {hint} does not match the value") from None


def is_standard_hint(name: str) -> bool:
    """Return whether a hint names a standard type, which needs none of the application's code."""
    is_scalar = name.removeprefix(CHOICE) in _SCALARS or name in _BYTES_AS
    return is_scalar or name in _CONTAINERS


def fits_hint(text: str, name: str) -> bool:
    """Return whether a hint can be applied to a text. That of an application's class is trusted."""
    if is_standard_hint(name) or name.startswith(surrogates.HINT):
        try:
            retyped(text, name.removeprefix(CHOICE), {})
        except LookupError, TypeError, ValueError:
            return False
    return True


def retyped(value: Any, name: str, choices: Mapping[str, type]) -> Any:
    """Return a decoded value with the type that a hint names."""
    if name in _SCALARS:
        return convert(value, _SCALARS[name])
    if name in _CONTAINERS:
        # The reader's annotation may have made a named tuple of it.
        return value if isinstance(value, _CONTAINERS[name]) else _CONTAINERS[name](value)
    prefix, _, rest = name.partition(":")
    if f"{prefix}:" in (CODEC_HINT, _FIELDS):
        codec = codecs.named(rest)
        if isinstance(value, codec.cls):  # the reader's annotation has decoded it
            return value
        if name.startswith(_FIELDS):
            return pydantic_models.converters(codec.cls, add_tags, remove_tags)[1](value)
        return decode_with(codec, to_builtins(value))
    if name.startswith(_DTYPE):
        return value.astype(rest)
    if name.startswith(surrogates.HINT):
        return surrogates.restored(value, name)
    if name.startswith(ZONES_HINT):
        return with_zones(value, msgspec.json.decode(rest, type=Zones))
    if name in _BYTES_AS:
        return _BYTES_AS[name](value)
    if name == CHOICE + _NUMPY_SCALAR:
        return decode_with(codecs.named("numpy:ndarray"), value)[()]
    if name == CHOICE + "str" and type(value) is str:
        return value
    if name.startswith(CHOICE):
        return convert(to_builtins(value), choices[name.removeprefix(CHOICE)])
    if name.startswith(UNSET_FIELDS):
        value.model_fields_set.difference_update(name.removeprefix(UNSET_FIELDS).split(","))
        return value
    raise LookupError(name)
