"""Masks a job's sensitive arguments: in its payload, and their values in any text.

A payload lists their names under "sensitive". The cluster masks them in its lists by the same rule
as `masked_payload`; see `cluster.search.arguments`.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote, quote_plus

import msgspec

from timeball.client.definitions.headers import is_call

MASK = "***"
_MIN_CHARS = 3
"""A shorter value is not looked for: it is in most texts by chance."""
_LONG_CHARS = 6
"""A shorter value is masked only where it is a whole word."""
_MAX_SHARED_INT = 256
"""Python has only one object for each integer up to this one."""
_ODDS = 10_000
"""A match of two numbers counts as a coincidence unless it is rarer than one in this many."""


def names_in(payload: Any) -> frozenset[str]:
    """Return the names that a payload lists as sensitive."""
    if type(payload) is not dict or "sensitive" not in payload:
        return frozenset()
    listed = payload["sensitive"]
    listed = listed if type(listed) is list else [listed]
    return frozenset(name for name in listed if type(name) is str)


def arguments_in(payload: Any) -> Any:
    """Return the `args` of a task's call. Any other payload is its own arguments."""
    return payload.get("args", {}) if is_call(payload) else payload


def masked_payload(payload: Any) -> Any:
    """Return a payload with `MASK` in place of each sensitive argument."""
    if not (names := names_in(payload)):
        return payload
    args = arguments_in(payload)
    hidden = {k: MASK if k in names else v for k, v in args.items()} if type(args) is dict else MASK
    return {**payload, "args": hidden} if is_call(payload) else hidden


class Masker:
    """Replaces the values of the arguments `names`, as they are commonly written, in text."""

    def __init__(self, names: Collection[str], *arguments: object) -> None:
        self.names = frozenset(names)
        values = [
            value
            for each in arguments
            if isinstance(each, Mapping)
            for name, value in each.items()
            if name in self.names
        ]
        self._values = list(_scalars(values))
        texts = {form for value in self._values for form in _spellings(str(value))}
        self._texts = sorted(texts, key=lambda text: (-len(text), text))

    def mask(self, text: str, *, short: bool = True) -> str:
        """Mask a text. Turn `short` off for one with line numbers or times."""
        for secret in self._texts:
            if secret in text:
                if len(secret) >= _LONG_CHARS:
                    text = text.replace(secret, MASK)
                elif short:
                    text = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", MASK, text)
        return text

    def is_in(self, text: str, *, is_cut: bool = False) -> bool:
        """Return whether a text has a whole value, or was cut after the start of one."""
        ends = tuple(text[at:] for at in range(len(text) - _LONG_CHARS + 1)) if is_cut else ()
        return self.mask(text) != text or any(each.startswith(ends) for each in self._texts)

    def has_number(self, number: float) -> bool:
        """Return whether a number was taken from the values, and does not just happen to equal one.

        It must be the same object, or have too many significant digits for a coincidence.
        """
        if number <= _MAX_SHARED_INT and isinstance(number, int):
            return False
        if any(number is value for value in self._values):
            return True
        distances = {}
        for value in self._values:
            with suppress(ValueError, OverflowError):
                distances[float(value)] = abs(float(value) - number)
        digits = len(str(math.ceil(number)).rstrip("0"))
        return 10**digits > _ODDS * len(distances) and any(x < 1 for x in distances.values())

    def mask_data(self, value: Any, depth: int = 20) -> Any:
        """Mask the strings in a value. Another object that shows a secret becomes masked text."""
        if isinstance(value, str):
            return self.mask(value)
        if depth and type(value) is dict:
            return {key: self.mask_data(item, depth - 1) for key, item in value.items()}
        if depth and type(value) in (list, tuple):
            return type(value)(self.mask_data(item, depth - 1) for item in value)
        for render in (repr, str):
            with suppress(Exception):  # the user's own method
                if (masked := self.mask(text := render(value))) != text:
                    return masked
        return value


def _scalars(values: list[Any]) -> Iterator[str | float]:
    """Yield each string and number inside the values, which this consumes."""
    seen: dict[int, object] = {}
    while values:
        value = values.pop()
        if value is None or isinstance(value, bool) or id(value) in seen:
            continue
        seen[id(value)] = value
        if isinstance(value, str):
            yield str.__str__(value)
        elif isinstance(value, bytes | bytearray):
            yield repr(bytes(value))[2:-1]
            yield value.decode("utf-8", "ignore")
        elif isinstance(value, Mapping):
            values += value.values()
        elif isinstance(value, list | tuple | set | frozenset):
            values += value
        elif isinstance(value, int | float):
            yield value
        else:
            with suppress(Exception):  # the user's own class
                yield str(value)
                values.append(msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=vars))


def _spellings(text: str) -> set[str]:
    if len(text) < _MIN_CHARS:
        return set()
    if text.isascii() and text.isalnum():
        return {text}
    encoded = text.encode("utf-8", "replace")
    forms = {text, repr(text)[1:-1], repr(encoded)[2:-1], json.dumps(text)[1:-1]}
    forms |= {encoded.decode(), quote(encoded), quote(encoded, safe=""), quote_plus(encoded)}
    forms |= {line.strip() for line in text.splitlines()}  # a traceback may indent each line
    return {form for form in forms if len(form.strip()) >= _MIN_CHARS}
