"""Recognises values and calls that need no conversion, as those of most jobs do.

These checks only ever say "as it is" or "not sure". `Parameters` handles every other call, and
explains what is wrong with one.
"""

# Compiled with mypyc.

import inspect
from collections.abc import Mapping
from math import isfinite
from typing import Any, Final, NamedTuple

from timeball.client.messages import MAX_PAYLOAD_BYTES

# A character takes up to four bytes in UTF-8, and MessagePack's header up to five.
_MAX_CHARS: Final = MAX_PAYLOAD_BYTES // 4 - 2
"""A string of this length fits in a payload, whatever its characters."""


def is_storable(value: Any) -> bool:
    """Return whether a string, number, boolean or None can certainly be stored."""
    kind = type(value)
    if kind is str:
        return len(value) <= _MAX_CHARS and (value.isascii() or is_unicode(value))
    if kind is int:
        # This is the range of MessagePack's integers.
        return -(2**63) <= value < 2**64  # type: ignore[no-any-return]
    return kind is not float or isfinite(value)


def is_unicode(text: str) -> bool:
    """Return whether a string has no lone surrogates."""
    try:
        text.encode()
    except UnicodeError:
        return False
    return True


class _Parameter(NamedTuple):
    name: str
    types: frozenset[type]
    is_required: bool


class SimpleArguments:
    """The calls of one task that pass only values of each parameter's `simple_types`."""

    def __init__(self, signature: inspect.Signature, types: Mapping[str, frozenset[type]]) -> None:
        named = [each for each in signature.parameters.values() if each.name in types]
        self._parameters: Final = [
            _Parameter(each.name, types[each.name], each.default is each.empty) for each in named
        ]
        self._positional: Final = len([x for x in named if x.kind is x.POSITIONAL_OR_KEYWORD])

    def encode(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
        """Return the arguments by name, in the order of the signature; None if not simple."""
        given = len(args)
        if given > self._positional:
            return None
        sent = {}
        keywords = len(kwargs)
        position = 0
        for name, types, is_required in self._parameters:
            if position < given:
                value = args[position]
                position += 1
            elif name in kwargs:
                value = kwargs[name]
                keywords -= 1
            elif is_required:
                return None
            else:
                continue
            # The type must be exact: a subclass, such as an enum, may need a conversion or a hint.
            if type(value) not in types or not is_storable(value):
                return None
            sent[name] = value
        # A keyword that is left over is unknown, or was also given by position.
        return None if keywords else sent

    def decode(self, payload: object) -> dict[str, Any] | None:
        """Return the arguments of a payload that has only them and a task; None if not simple."""
        # Any third key, such as type hints or headers, needs the full decoder.
        if not isinstance(payload, dict) or len(payload) != 2:
            return None
        args = payload.get("args")
        if not isinstance(args, dict):
            return None
        left = len(args)
        for name, types, is_required in self._parameters:
            if name in args:
                if type(args[name]) not in types:
                    return None
                left -= 1
            elif is_required:
                return None
        return None if left else args


def has_non_finite(plain: Any) -> bool:
    """Return whether a plain value holds NaN or an infinity."""
    if type(plain) is dict or type(plain) is list:
        return any(map(has_non_finite, plain.values() if type(plain) is dict else plain))
    return type(plain) is float and not isfinite(plain)
