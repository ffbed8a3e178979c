"""The hash by which a replay recognises a call: its function's name and its plain arguments.

It is the same in every process and release. Values that may differ between two runs of correct code
are left out: times, floats, and objects that are no built-in values or records.

The *exact hash* covers those. A call whose hash matches is the same call, whatever its exact hash.

The *canonical hashes* leave out the fields of records that have their defaults. They are stored
beside the others, which workers of earlier releases compare.
"""

import enum
import functools
import hashlib
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from itertools import chain, islice
from pathlib import PurePath
from typing import Any, NamedTuple
from uuid import UUID

from timeball.client.definitions.headers import is_call
from timeball.client.runtime.containers import COLLECTION_TYPES, SEQUENCE_TYPES
from timeball.client.values.plain import encode_extension
from timeball.client.values.record_defaults import fields_of_record, without_defaults
from timeball.client.values.rewriting import INSIDE

_MAX_PARTS = 10_000
_MAX_DEPTH = 32
_MAX_DEFAULTS = 64
"""So that the canonical hashes of 100 calls fit into one checkpoint."""
_SLICE = 65_536
_LEFT_OUT = "?"
_TIME = re.compile(r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d[\d:.+Z-]*)?")
_ENDS_WITH_DATE = re.compile(r"\d{4}-\d\d-\d\d\Z")
_AS_NUMBERS = frozenset({int, bool, type(None)})
_AS_TEXTS = (UUID, Decimal, PurePath)
_SINGLE = (enum.Enum, str, int, type(None), bytes, bytearray, *_AS_TEXTS)
_INEXACT = (float, date, time, timedelta)


class _TooLarge(Exception):
    """An argument is cyclic, or would take long to hash."""


class Hashes(NamedTuple):
    """The hash and the exact hash of one form of a call."""

    hash: int
    exact: int


class Canonical(NamedTuple):
    """The hashes of a call without the fields that have their defaults, and one of each field."""

    hash: int
    exact: int | None
    defaults: Sequence[int] = ()

    def matches(self, other: Canonical) -> bool:
        """Whether one call only has more such fields. A changed default makes it another call."""
        own = set(self.defaults)
        others = set(other.defaults)
        return self.hash == other.hash and (own <= others or others <= own)


def canonical_hashes(
    inputs: Sequence[Any], hashes_of: Callable[[Any], Hashes], *, as_released: bool = False
) -> Canonical | None:
    """Return the canonical hashes of a call; None if no field, or too many, have defaults.

    With `as_released`, they leave out what release 0.25 does. Its workers compute another hash for
    a call with a `frozendict`, and then compare these.
    """
    form, omitted, has_new_types = without_defaults(inputs, as_released=as_released)
    if not (omitted or has_new_types) or len(omitted) > _MAX_DEFAULTS:
        return None
    defaults = [
        (hash_of(str(name), uses) ^ exact_hash_of(uses)) & 0xFFFF_FFFF
        for (_, name), uses in omitted.items()
    ]
    return Canonical(*hashes_of(form), sorted(defaults))


def hash_of(name: str, arguments: Iterable[object]) -> int:
    """Return a positive number of 48 bits."""
    hasher = hashlib.blake2b(name.encode(errors="replace"), digest_size=6)
    for text in map(_describe_argument, arguments):
        hasher.update(b",")
        for start in range(0, len(text), _SLICE):  # a large text is not copied again
            hasher.update(text[start : start + _SLICE].encode(errors="replace"))
    # Callers take 0 for a call that has no hash.
    return int.from_bytes(hasher.digest()) or 1


def inputs_of_call(
    function: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]
) -> tuple[str, list[Any]]:
    """Return a call's name and arguments, with the immutable ones that its function is bound to."""
    while isinstance(function, functools.partial):
        args = (*function.args, *args)
        kwargs = {**function.keywords, **kwargs}
        function = function.func
    # The module is no part of the name, so a function can move while runs wait.
    name = getattr(function, "__name__", None) or type(function).__name__
    bound = [getattr(function, "__self__", None)]
    if name == "<lambda>":
        bound = list(function.__defaults__ or ())
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # it is not assigned yet
                bound.append(cell.cell_contents)
    # A mutable value, such as a list of results so far, may differ in a correct replay.
    arguments = [each for each in bound if each is not None and type(each).__hash__ is not None]
    return str(name), [*arguments, *args, *sorted(kwargs.items())]


def hash_of_job(queue: str, payload: Any) -> int:
    """Hash a job by its task and arguments, or else its queue and payload, as they are encoded."""
    return hash_of(payload["task"] if is_call(payload) else queue, _arguments_of(payload))


def inputs_of_job(payload: Any) -> list[Any]:
    """Return a job's arguments, without the time of the enqueue that a Django task's has."""
    inputs = []
    for each in _arguments_of(payload):
        if type(each) is tuple and type(each[1]) is dict and "enqueued_at" in each[1]:
            inputs.append((each[0], {**each[1], "enqueued_at": None}))
        else:
            inputs.append(each)
    return inputs


def _arguments_of(payload: Any) -> list[Any]:
    if not is_call(payload):
        return [payload]
    args = payload.get("args", {})
    call = args.get("call") if isinstance(args, dict) else None
    if type(call) is dict and "enqueued_at" in call:  # an earlier release records no `names`
        args = {**args, "call": {key: value for key, value in call.items() if key != "names"}}
    return sorted(args.items()) if isinstance(args, dict) else [args]


def exact_hash_of(arguments: Iterable[object], only_dates: bool = False) -> int:
    """Hash the parts of the arguments that `hash_of` leaves out; 0 if there are none."""
    found: list[str] = []
    for argument in arguments:
        with suppress(Exception):  # it is cyclic, or the user's class raises
            found += _left_out([argument], [_MAX_PARTS], 0)[0]
    if only_dates and found:
        found = list(filter(_ENDS_WITH_DATE.search, found))
    return hash_of(",".join(found), ()) if found else 0


# The two walks below take all items of a container at once, because a call for each number or
# string would cost most of the time. A string without a "-" as its fifth character is no time.


def _left_out(values: Iterable[Any], budget: list[int], depth: int) -> list[Sequence[str]]:
    """For each value, describe the parts that could be sent, in the same order in every process."""
    found: list[Sequence[str]] = []
    for value in values:
        if type(value) in _AS_NUMBERS or (type(value) is str and value[4:5] != "-"):
            found.append(())
        elif type(value) is float:
            found.append([str(value)])
        else:
            found.append(_left_out_of(value, budget, depth))
    return found


def _left_out_of(value: Any, budget: list[int], depth: int) -> list[str]:
    if type(value) is not dict and isinstance(value, (str, int, bytes, *_INEXACT)):
        if isinstance(value, str):
            return [value] if _TIME.fullmatch(value) else []
        return [str(value)] if isinstance(value, _INEXACT) else []
    _spend(budget, 1, depth)
    if type(value) is not dict and isinstance(value, COLLECTION_TYPES):
        found = [text for texts in _left_out(value, budget, depth + 1) for text in texts]
        return found if isinstance(value, SEQUENCE_TYPES) else sorted(found)
    if (fields := fields_of_record(value)) is not None:
        parts = _keys_and_values(fields)
        _spend(budget, len(parts) // 2, depth + 1)
        named = []
        for at, texts in enumerate(_left_out(parts, budget, depth + 2)):
            for text in texts:
                key = parts[at - at % 2]  # keys and values alternate
                named.append(f"{key if isinstance(key, str | int) else ''}:{text}")
        return sorted(named)
    encoded = encode_extension(value)
    return [] if encoded is INSIDE else [repr(encoded)]


def _describe_argument(value: object) -> str:
    try:
        return _describe([value], [_MAX_PARTS], 0)[0]
    except Exception:  # noqa: BLE001 (`_TooLarge`, or an error of the user's class)
        return _LEFT_OUT


def _describe(values: Sequence[Any], budget: list[int], depth: int) -> list[str]:
    _spend(budget, len(values), depth)
    texts = []
    for value in values:
        if type(value) is str and value[4:5] != "-":
            # The length keeps a string that contains a comma from looking like two.
            texts.append(f"s{len(value)}:{value}")
        elif type(value) in _AS_NUMBERS:
            texts.append(str(value))
        elif type(value) is float:
            texts.append(_LEFT_OUT)
        else:
            texts.append(_describe_one(value, budget, depth))
    return texts


def _describe_one(value: Any, budget: list[int], depth: int) -> str:
    if type(value) is sentinel:
        return f"<{value.__name__}>"
    if type(value) is not dict and isinstance(value, _SINGLE):
        # These travel as their value or text, so both forms of an argument have one hash.
        if isinstance(value, enum.Enum):
            value = value.value
        if isinstance(value, _AS_TEXTS):
            value = str(value)
        if isinstance(value, str):
            # In a payload a time has become a string, which must be left out like the time itself.
            return _LEFT_OUT if _TIME.fullmatch(value) else f"s{len(value)}:{value}"
        if value is None or isinstance(value, int):
            return str(value)
        if isinstance(value, bytes | bytearray):
            return hashlib.blake2b(value, digest_size=8).hexdigest()
    if type(value) is not dict and isinstance(value, COLLECTION_TYPES):
        texts = _describe([*islice(value, _MAX_PARTS)], budget, depth + 1)
        return f"[{','.join(texts if isinstance(value, SEQUENCE_TYPES) else sorted(texts))}]"
    if (fields := fields_of_record(value)) is None:
        return _LEFT_OUT
    parts = _keys_and_values(fields)
    budget[0] -= len(parts) // 2  # each pair counts as a part too
    texts = _describe(parts, budget, depth + 2)
    return f"{{{','.join(sorted(map('[{},{}]'.format, texts[::2], texts[1::2], strict=True)))}}}"


def _keys_and_values(fields: Mapping[Any, Any]) -> list[Any]:
    """A dict with more items than this exceeds any budget."""
    return [*chain(*islice(fields.items(), _MAX_PARTS))]


def _spend(budget: list[int], parts: int, depth: int) -> None:
    budget[0] -= parts
    if budget[0] < 0 or (parts and depth > _MAX_DEPTH):
        raise _TooLarge
