"""Masks a job's sensitive arguments: in its payload, and their values in any text.

A payload lists their names under "sensitive". The cluster masks them in its lists by the same rule
as `masked_payload`; see `cluster.search.arguments`.
"""

import json
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from itertools import takewhile
from numbers import Number
from operator import eq
from typing import Any
from urllib.parse import quote, quote_plus

import msgspec

from timeball.client.definitions.headers import is_call
from timeball.client.runtime.containers import COLLECTION_TYPES, DICT_TYPES, SEQUENCE_TYPES

MASK = "***"
_MIN_CHARS = 3
"""A shorter value is not looked for: it is in most texts by chance."""
_LONG_CHARS = 6
"""A shorter value is masked only where it is a whole word."""
_PART_CHARS = 40
"""A shorter start or end of a value is masked only next to an ellipsis: many URLs start alike."""
_ELLIPSES = ("...", "…")
_FIELD_NAME = re.compile(r"[A-Za-z_ -]*\d{0,3}")
"""A map's key that looks different, such as a mail address, is data."""
_CRON_VARIABLES = frozenset({"SHELL", "PATH", "HOME", "MAILTO", "MAILFROM"})
_MAX_SEARCHED = 300
_MAX_SHARED_INT = 1024
"""Python has only one object for each integer up to this one."""
_ODDS = 10_000
"""A match of two numbers counts as a coincidence unless it is rarer than one in this many."""
_SHIFT = 7
"""Added to numbers to see whether a result follows them. It is not a usual step for rounding."""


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


def secret_variables(env: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables of a command to mask in its output. Cron's own are in most errors."""
    return {name: value for name, value in env.items() if name not in _CRON_VARIABLES}


def as_key_part(text: str) -> str:
    """Escape an item of a tuple that is the key of a limit."""
    return text.replace("%", "%25").replace("/", "%2F")


class Masker:
    """Replaces the values of the arguments `names`, as they are commonly written, in text.

    The `public` numbers are known not to come from the arguments.
    """

    def __init__(
        self, names: Collection[str], *arguments: object, public: Collection[float] = ()
    ) -> None:
        self._public = public
        self.names = frozenset(names)
        values = [
            value
            for each in arguments
            if isinstance(each, Mapping)
            for name, value in each.items()
            if name in self.names
        ]
        keys: set[str] = set()
        self._values = list(scalars_in(values, keys))
        self._texts = {form for value in self._values for form in _spellings(value)}
        # Keys are only masked. `is_in` and `is_repeated_in` look for the values alone.
        keys = {key for key in keys if len(key) >= _LONG_CHARS and not _FIELD_NAME.fullmatch(key)}
        self._masked = self._texts.union(*map(_spellings, keys))

    def mask(self, text: str, *, short: bool = True) -> str:
        """Mask a text, also where it has only what a cut has left of a value.

        Turn `short` off for a text with line numbers or times.
        """
        spans: list[tuple[int, int]] = []
        for secret in self._masked:
            if len(secret) < _LONG_CHARS:
                spans += _as_word(secret, text) if short and secret in text else ()
            elif secret[:_LONG_CHARS] in text or secret[-_LONG_CHARS:] in text:
                spans += _starts(secret, text)
                # Reversed, the end of a value is a start, so the same search finds
                # a cut at either side.
                ends = _starts(secret[::-1], text[::-1])
                spans += [(len(text) - end, len(text) - start) for start, end in ends]
        parts = []
        done = 0
        # All spans are found before any is replaced, so no part of an overlapping secret shows.
        for start, end in sorted(spans):
            if start >= done:
                parts += [text[done:start], MASK]
            done = max(done, end)
        return "".join([*parts, text[done:]]) if parts else text

    def mask_whole(self, text: str) -> str:
        """Mask only whole values, in a text that was not cut and must stay usable as data."""
        for secret in sorted(self._masked, key=len, reverse=True):
            text = text.replace(secret, MASK)
        return text

    def is_in(self, text: str, *, is_cut: bool = False) -> bool:
        """Return whether a text has a whole value, or was cut after the start of one."""
        ends = tuple(text[at:] for at in range(len(text) - _LONG_CHARS + 1)) if is_cut else ()
        return any(_has(text, each) or each.startswith(ends) for each in self._texts)

    def is_repeated_in(self, data: Any) -> bool:
        """Return whether data has one of the values, alone or inside a string.

        Only the longest are looked for inside strings, so that a call for each item of a large
        argument does not take quadratic time.
        """
        texts = set(map(str, scalars_in(data)))
        joined = "\0".join(texts)
        return not texts.isdisjoint(self._texts) or any(_has(joined, x) for x in self._longest)

    @cached_property
    def _longest(self) -> list[str]:
        return sorted(self._texts, key=lambda text: (-len(text), text))[:_MAX_SEARCHED]

    def has_number(self, number: float) -> bool:
        """Return whether a number was taken from the values, and does not just happen to equal one.

        It must be the same object, or have too many significant digits for a coincidence.
        """
        # Equal small integers are always the same object, so their identity proves nothing.
        if number in self._public or (number <= _MAX_SHARED_INT and isinstance(number, int)):
            return False
        if any(number is value for value in self._values):
            return True
        digits = len(str(math.ceil(number)).rstrip("0"))
        return 10**digits > _ODDS * len(self._numbers) and self._is_near(number)

    def is_returned_by(
        self,
        compute: Callable[[Mapping[str, Any]], Any],
        arguments: Mapping[str, Any],
        result: float,
    ) -> bool:
        """Return whether a function's result is one of the values, and changes along with it."""
        if self._is_near(result):
            with suppress(Exception):  # the user's own function
                changed = {k: _shifted(v) if k in self.names else v for k, v in arguments.items()}
                return bool(abs(compute(changed) - result - _SHIFT) <= 1)
        return False

    def _is_near(self, number: float) -> bool:
        return any(abs(each - number) < 1 for each in self._numbers)

    @cached_property
    def _numbers(self) -> set[float]:
        numbers = set()
        for value in self._values:
            with suppress(ValueError, OverflowError):
                numbers.add(float(value))
        return numbers

    def mask_data(self, value: Any, depth: int = 20) -> Any:
        """Mask the strings in a value. Another object that shows a secret becomes masked text."""
        if isinstance(value, str):
            return self.mask(value)
        # The depth ends the recursion in a value that contains itself.
        if depth and type(value) in DICT_TYPES:
            pairs = ((self.mask_data(k, 0), self.mask_data(v, depth - 1)) for k, v in value.items())
            return type(value)(pairs)
        if depth and type(value) in SEQUENCE_TYPES:
            return type(value)(self.mask_data(item, depth - 1) for item in value)
        for render in (repr, str):
            with suppress(Exception):  # the user's own method
                if (masked := self.mask(text := render(value))) != text:
                    return masked
        return value


def whole_strings(names: Collection[str], arguments: Mapping[str, Any]) -> Masker:
    """Return a masker of only the arguments that are strings too long to match by chance."""
    # This checks the limits of the jobs that a task enqueues. A field of an argument may be
    # harmless there, such as the tenant in a login, so it is not looked for.
    long = {k: v for k, v in arguments.items() if isinstance(v, str) and len(v) >= _LONG_CHARS}
    return Masker(names, long)


class _ShiftedFields:
    def __init__(self, original: object) -> None:
        self.__original = original

    def __getattr__(self, name: str) -> Any:
        return _shifted(getattr(self.__original, name))


def _shifted(value: Any) -> Any:
    """Return a stand-in for a value, with `_SHIFT` added to each number in it."""
    if value is None or isinstance(value, bool | bytes) or callable(value):
        return value
    if isinstance(value, str):
        return re.sub(r"\A\d+", lambda digits: str(int(digits[0]) + _SHIFT), value)
    if isinstance(value, Mapping):
        return {key: _shifted(item) for key, item in value.items()}
    if type(value) in SEQUENCE_TYPES:
        return type(value)(map(_shifted, value))
    return value + _SHIFT if issubclass(type(value), Number) else _ShiftedFields(value)


def _has(text: str, secret: str) -> bool:
    return secret in text and (len(secret) >= _LONG_CHARS or bool(_as_word(secret, text)))


def _as_word(secret: str, text: str) -> list[tuple[int, int]]:
    return [x.span() for x in re.finditer(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", text)]


def _starts(secret: str, text: str) -> Iterator[tuple[int, int]]:
    """Yield the spans of a text that are the secret, or its start up to a cut."""
    at = 0
    enough = secret[:_PART_CHARS]
    while (at := text.find(secret[:_LONG_CHARS], at)) >= 0:
        has_enough = text.startswith(enough, at)
        end = at + sum(takewhile(bool, map(eq, secret, text[at : at + len(secret)], strict=False)))
        # The first dot of an ellipsis may happen to continue the secret.
        if has_enough or text.startswith(_ELLIPSES, end) or text.startswith(_ELLIPSES, end - 1):
            yield at, end
        # Skipping most of a partial match keeps the search fast in a text that repeats itself.
        at = end if end - at == len(secret) else max(at + 1, end - _PART_CHARS)


def scalars_in(data: Any, keys: set[str] | None = None) -> Iterator[str | float]:
    """Yield each string and number inside a value. Add the keys of its maps to `keys`."""
    values = [data]
    seen: dict[int, object] = {}
    while values:
        value = values.pop()
        if value is None or isinstance(value, bool) or id(value) in seen:
            continue
        # The value is kept too, or a new object could get the id of one that was freed.
        seen[id(value)] = value
        if isinstance(value, str):
            yield str.__str__(value)
        elif isinstance(value, bytes | bytearray):
            yield repr(bytes(value))[2:-1]
            yield value.decode("utf-8", "ignore")
        elif isinstance(value, Mapping):
            values += value.values()
            if keys is not None:
                keys.update(map(str, value))
        elif isinstance(value, COLLECTION_TYPES):
            values += value
        elif isinstance(value, int | float):
            yield value
        else:
            with suppress(Exception):  # the user's own class
                yield str(value)
                values.append(msgspec.to_builtins(value, builtin_types=(bytes,), enc_hook=vars))


def _spellings(value: str | float) -> set[str]:
    text = str(value)
    if len(text) < _MIN_CHARS:
        return set()
    if type(value) in (int, float):
        return {text, f"{value:,}"}
    if text.isascii() and text.isalnum():
        return {text}
    encoded = text.encode("utf-8", "replace")
    forms = {text, repr(text)[1:-1], repr(encoded)[2:-1], json.dumps(text)[1:-1]}
    forms |= {ascii(text)[1:-1], json.dumps(text, ensure_ascii=False)[1:-1]}
    forms |= {repr(f'"{form}')[2:-1] for form in forms}  # inside a text that is quoted in turn
    forms.add(as_key_part(text))
    forms |= {encoded.decode(), quote(encoded), quote(encoded, safe=""), quote_plus(encoded)}
    forms |= {line.strip() for line in text.splitlines()}  # a traceback may indent each line
    return {form for form in forms if len(form.strip()) >= _MIN_CHARS}
