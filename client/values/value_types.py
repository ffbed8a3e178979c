"""`ValueType`, the annotation of a parameter, result or message, which decodes their values."""

from __future__ import annotations

import copy
import functools
import hashlib
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from timeball.client.errors import InvalidRequest
from timeball.client.messages import TYPES_KEY, ResultTypes, split_result
from timeball.client.values.annotations import expand, members, parts, resolve
from timeball.client.values.decoders import (
    LISTS,
    MAPPINGS,
    SETS,
    Decoders,
    has_other_keys,
    needs_only_msgspec,
)
from timeball.client.values.plain import Altered, apply_hints, find_hints, to_plain
from timeball.client.values.renamed_fields import FieldCheck

_SIMPLE: frozenset[type] = frozenset({str, int, float, bool, NoneType})
_JSON = (*_SIMPLE, Any, object, *LISTS, *MAPPINGS, Annotated, Literal, Union, UnionType)


class ValueType:
    """The annotation of a parameter or result.

    Attributes:
        kind: The evaluated annotation.
        decode: Converts a value that has travelled. Raises ValueError, which says where it differs.
        choices: The classes that a type hint may choose from, by name.
        simple_types: The types of which every value is valid and arrives as it is, such as `int`.
        fields: Finds the fields that were renamed since a value was stored.
    """

    def __init__(self, kind: Any) -> None:
        """Raises TypeError if values of this type cannot be decoded, or NameError."""
        decoders = Decoders()
        self.kind = kind
        self.decode = decoders.build(kind)
        self.choices = decoders.choices
        self.fields = FieldCheck(kind)
        self.needs_only_msgspec = needs_only_msgspec(kind)
        allowed = members(kind) if self.needs_only_msgspec else []
        self.simple_types = frozenset(t for t in _SIMPLE if t in allowed or Any in allowed)

    @functools.cached_property
    def key(self) -> str:
        """Identifies this type in every process, also if its module runs as a script."""
        text = re.sub(r"0x\w+", "", repr(_essence(self.kind)))  # the addresses of validators
        text = re.sub(r"__(mp_)?main__", _script_name(), text)
        return hashlib.blake2b(text.encode(), digest_size=6).hexdigest()

    @functools.cached_property
    def is_json(self) -> bool:
        """Whether decoding by this type never converts a value, as with `list[str]`."""
        kinds = [get_origin(kind) or kind for kind in map(expand, parts(self.kind))]
        return not has_other_keys(self.kind) and all(kind in _JSON for kind in kinds)

    def decode_stored(self, plain: Any) -> Any:
        """Like `decode`, for a value that earlier code may have stored."""
        value = self.decode(plain)
        if self.fields.has_records:
            self.fields.warn("a stored value", plain, value)
        return value

    def collect(self, items: list[Any]) -> Any:
        """Return items as a set if this is a type of set, and else as they are."""
        is_set = any((get_origin(each) or each) in SETS for each in members(self.kind))
        return set(items) if is_set else items

    @classmethod
    def of(cls, function: Callable[..., Any], annotation: Any, what: str) -> ValueType:
        """Evaluate an annotation of a function. Raises TypeError, naming `what`."""
        try:
            return cls(resolve(function, annotation))
        except NameError as error:
            raise TypeError(
                f"{what}: cannot resolve {error.name!r} in its annotation; define or import it at "
                "module level, before the task and outside of `if TYPE_CHECKING`"
            ) from None
        except TypeError as error:
            raise TypeError(
                f"{what} has a type that cannot be sent ({error}); use built-in types, "
                "dataclasses, msgspec structs or Pydantic models"
            ) from None


ANY = ValueType(Any)


def decodes_alike(one: Any, other: Any) -> bool:
    """Return whether two types give the same value for all that both accept, apart from None."""
    return _essence(one) == _essence(other)


def _essence(kind: Any) -> list[Any]:
    families: dict[Any, type] = {**dict.fromkeys(LISTS, list), **dict.fromkeys(MAPPINGS, dict)}
    return [
        (families[origin], get_args(each)) if (origin := get_origin(each)) in families else each
        for each in members(kind)
        if each is not NoneType
    ]


def item_type(kind: Any) -> Any:
    """Return the type of the items of a list or a similar type; None for any other."""
    kinds = [each for each in members(kind) if each is not NoneType]
    if len(kinds) == 1 and get_origin(kinds[0]) in LISTS:
        return (*get_args(kinds[0]), Any)[0]
    return None


def _script_name() -> str:
    """Return the name that the main module has when it is imported."""
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    return str(spec.name) if spec else Path(getattr(main, "__file__", "")).stem


def decode_result(kind: ValueType, stored: Any, types: ResultTypes | None) -> Any:
    """Convert a stored result and apply its hints. Raises ValueError."""
    if types is None or not types.hints:
        return kind.decode_stored(stored)
    values = {"result": kind.decode_stored(copy.deepcopy(stored))}
    apply_hints(values, types.hints, {"result": kind.choices})
    return values["result"]


def compare_result(result: Any, plain: Any, kind: ValueType) -> ResultTypes:
    """Return the hints with which `kind` restores `result` from `plain`, or what differs."""
    mismatch = ""
    try:
        try:
            decoded = kind.decode(plain)
        except ValueError as error:  # a later step may accept what its own annotation does not
            decoded, mismatch = plain, f"result: {error}"
        return ResultTypes(find_hints("result", result, decoded, kind.choices) or ())
    except Altered as altered:
        return ResultTypes(altered=mismatch or f"{altered.field}: {altered.detail}")
    except Exception as error:  # noqa: BLE001 (validators and comparisons are the user's code)
        return ResultTypes(altered=f"result: checking it raised {type(error).__qualname__}")


def type_of(value: Any) -> ValueType | None:
    """Guess the annotation that a value would have, from its first items."""
    try:
        return _value_type(_annotation_of(value))
    except (TypeError, NameError):
        return None


def _annotation_of(value: Any) -> Any:
    if type(value) is list and value:
        return list[_annotation_of(value[0])]  # type: ignore[misc]
    if type(value) is dict and value:
        return dict[str, _annotation_of(next(iter(value.values())))]  # type: ignore[misc]
    return type(value)


_value_type = functools.lru_cache(maxsize=256)(ValueType)


def encode_message(value: Any, annotation: Any = None) -> Any:
    """Return a value as it travels. Raises `InvalidRequest` if no annotation would restore it.

    The rule is that of arguments, but the sender does not know the receiver's annotation. It checks
    the value against its own type instead, and sends what is needed to restore it as `ResultTypes`.
    """
    plain = to_plain(value, "value")
    types = compare_result(value, plain, ANY)
    if types.altered:
        kind = type_of(value) if annotation is None else ValueType(annotation)
        typed = types if kind is None else compare_result(value, plain, kind)
        if kind is None or typed.altered:
            field, _, detail = typed.altered.removeprefix("result").partition(": ")
            remedy = "" if annotation is not None else " (`value_type` is the annotation)"
            raise InvalidRequest.at(f"value{field}", detail + remedy)
        types = ResultTypes(typed.hints, f"it is a {type(value).__name__}", kind.key)
    if types == ResultTypes() and split_result(plain)[1] is None:
        return plain
    return {TYPES_KEY: types, "value": plain}


def decode_message(kind: ValueType, stored: Any) -> Any:
    """Convert a message's value to the receiver's type. Raises ValueError."""
    plain, types = split_result(stored)
    if types is not None and types.altered and kind.kind is Any:
        raise ValueError(f"{types.altered}, which would arrive as plain data; pass its type")
    if types is not None and types.actual_type in ("", kind.key):
        with suppress(ValueError):  # the annotation may give the value another shape
            return decode_result(kind, plain, types)
    return kind.decode_stored(plain)
