"""Replaces the large values of a request with references, and finds the references in a payload.

A request is taken apart without decoding or copying its values. A task's call keeps its name and
its small arguments, so that routing, search and masks work as before. Which arguments are moved
depends only on the arguments and the settings, so a repeated submit has an equal payload.

The fields that debouncing compares are copied into the reference.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sized
from contextlib import suppress
from typing import Any

import msgspec
from msgspec import Raw

from timeball.client.definitions.headers import is_call
from timeball.client.messages import (
    MAX_PAYLOAD_BYTES,
    SMALL_VALUE_BYTES,
    STORED_KEY,
    STORED_MARK,
    STORED_SIZE_KEY,
    is_reference,
    split_result,
)

_LITERAL = STORED_MARK + b"="
"""Starts a `$stored` that holds its value itself: data that would look like a reference."""
_DIGEST_BYTES = 32
_MIN_ARGUMENT_BYTES = 256
"""A smaller argument is not moved to make room for others: its reference would save little."""
_MAX_ARGUMENTS_BYTES = MAX_PAYLOAD_BYTES - 2 * SMALL_VALUE_BYTES
"""Leaves room in a payload for the types, the headers and the names of its arguments."""
_OBJECTS = ("job", "workflow", "schedule", "message")
_LISTS = ("jobs", "items", "rows")

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.decode
_decode_map = msgspec.msgpack.Decoder(dict[str, Raw]).decode
_decode_list = msgspec.msgpack.Decoder(list[Raw]).decode
_find_mark = re.compile(re.escape(STORED_MARK)).search


def needs_store(encoded: Any) -> bool:
    """Return whether encoded data may contain a large value or a reference."""
    return len(encoded) > SMALL_VALUE_BYTES or _find_mark(encoded) is not None


def movable_bytes(encoded_jobs: Iterable[Sized]) -> int:
    """Return the size of the jobs that a store would make small."""
    return sum(size for size in map(len, encoded_jobs) if size > SMALL_VALUE_BYTES)


def escaped(encoded: Any) -> Any:
    """Return an encoded result or payload in a form that is not taken for a reference."""
    if _find_mark(encoded) is None or not is_reference(split_result(_decode(encoded))[0]):
        return encoded
    # A real hash may begin with "=". The zeros keep it from being taken for a literal.
    literal = _LITERAL + bytes(_DIGEST_BYTES) + bytes(encoded)
    return _encode({STORED_KEY: literal, STORED_SIZE_KEY: len(encoded)})


def target_of(reference: dict[str, Any]) -> tuple[bytes, bytes | None]:
    """Return the hash that a reference names, or else the encoded value that it holds."""
    name: bytes = reference[STORED_KEY]
    if name.startswith(_LITERAL + bytes(_DIGEST_BYTES)):
        return b"", name[len(_LITERAL) + _DIGEST_BYTES :]
    return name[len(STORED_MARK) :].ljust(_DIGEST_BYTES, b"\0")[:_DIGEST_BYTES], None


def fields_of(encoded: Any) -> dict[str, Raw]:
    """Return the fields of an encoded map, which share its memory; none for any other value."""
    try:
        return _decode_map(encoded)
    except msgspec.DecodeError:
        return {}


def _items_of(encoded: Any) -> list[Raw]:
    try:
        return _decode_list(encoded)
    except msgspec.DecodeError:
        return []


class Extraction:
    """One pass over a request.

    Args:
        moves: Whether large values are replaced. If not, they are only measured.
        escapes: Whether the payloads are the user's own, and have not been through a pass.
        inline_bytes: The size up to which a value is not large.
    """

    def __init__(
        self, *, moves: bool, escapes: bool, inline_bytes: int = SMALL_VALUE_BYTES
    ) -> None:
        self.objects: dict[bytes, memoryview | None] = {}
        """What the request refers to, by hash; None if the reference was there before."""
        self.largest = ("", 0)
        """The field and the size of the largest value, if any is large."""
        self._moves = moves
        self._escapes = escapes
        self._inline_bytes = inline_bytes

    def request(self, fields: Mapping[str, Raw]) -> dict[str, Any]:
        """Return the fields of a request, or of a job or report in it, for encoding."""
        changed: dict[str, Any] = dict(fields)
        for name, raw in fields.items():
            if not needs_store(raw):
                continue
            if name == "payload":
                changed[name] = self._payload(raw, _debounced_by(fields))
            elif name in ("result", "value"):
                changed[name] = self._value(name, raw)
            elif name in _OBJECTS:
                changed[name] = self._nested(raw)
            elif name in _LISTS:
                items = _items_of(raw)
                if items and (max(map(len, items)) > SMALL_VALUE_BYTES or _find_mark(raw)):
                    changed[name] = list(map(self._nested, items))
            elif name == "steps" and (steps := fields_of(raw)):
                changed[name] = {step: self._nested(job) for step, job in steps.items()}
            elif name == "args" and (args := fields_of(raw)):  # of a rerun
                changed[name] = self._arguments(args, [])
        return changed

    def _nested(self, raw: Raw) -> Any:
        if not needs_store(raw):
            return raw
        fields = fields_of(raw)
        return self.request(fields) if fields else raw

    def _payload(self, raw: Raw, paths: list[list[str]]) -> Any:
        call: dict[str, Any] = fields_of(raw)
        args = fields_of(call["args"]) if "args" in call else {}
        # Any other payload has no parts that the cluster needs, so it is moved as a whole.
        if not (args and "task" in call and type(_decode(call["task"])) is str):
            return self._value("payload", Raw(escaped(raw)) if self._escapes else raw, paths)
        # Arguments move one by one, so that the cluster still sees the name and the small ones.
        call["args"] = self._arguments(args, paths)
        if "types" in call:
            call["types"] = self._value(
                "types", call["types"], None, len(call["types"]) > SMALL_VALUE_BYTES
            )
        return call if self._moves else raw

    def _arguments(
        self, args: Mapping[Any, Raw], paths: list[list[str]], groups: int = 1
    ) -> dict[Any, Any]:
        """Move the largest arguments until the others fit, in a payload with `groups` of them."""
        changed: dict[Any, Any] = dict(args)
        # A Django task's arguments are nested in `call`, whose other fields must stay readable.
        if "call" in args and _is_django_call(call := fields_of(args["call"])):
            positional = self._arguments(dict(enumerate(_items_of(call["args"]))), [], groups=2)
            named = self._arguments(fields_of(call["kwargs"]), [], groups=2)
            return changed | {"call": call | {"args": list(positional.values()), "kwargs": named}}
        left = sum(map(len, args.values()))
        room = min(self._inline_bytes, _MAX_ARGUMENTS_BYTES // groups)
        # The name breaks ties, so that the order of the keywords does not change the payload.
        for name, raw in sorted(args.items(), key=lambda item: (-len(item[1]), item[0])):
            # What debouncing compares must not depend on the other arguments.
            may_move = [name] not in paths and name != "$inputs" and len(raw) > _MIN_ARGUMENT_BYTES
            is_moved = len(raw) > room or (may_move and left > room)
            inner = [path[1:] for path in paths if path[0] == name]
            # An argument that does not fit alone is moved in any case,
            # and keeps the compared parts.
            changed[name] = self._value(f"args.{name}", raw, inner, is_moved)
            if is_moved:
                left -= len(raw)
        return changed

    def _value(
        self, field: str, raw: Raw, paths: list[list[str]] | None = None, is_moved: bool = False
    ) -> Any:
        """The reference keeps the parts at `paths`, which the cluster must be able to read."""
        if _is_encoded_reference(raw):
            if digest := target_of(_decode(raw))[0]:
                # The caller must renew this value's copy too,
                # or a sweep could delete it before the request arrives.
                self.objects.setdefault(digest, None)
            return raw
        if len(raw) <= self._inline_bytes and not is_moved:
            return raw
        self.largest = max(self.largest, (field, len(raw)), key=lambda each: each[1])
        if not self._moves:
            return raw
        data = memoryview(raw)
        digest = hashlib.sha256(data).digest()
        self.objects[digest] = data
        reference = {STORED_KEY: STORED_MARK + digest, STORED_SIZE_KEY: len(raw)}
        return _parts(raw, paths or []) | reference


def _is_encoded_reference(raw: Raw) -> bool:
    """A large one holds escaped data, and is moved like any other value."""
    return len(raw) <= SMALL_VALUE_BYTES and bool(_find_mark(raw)) and is_reference(_decode(raw))


def _parts(raw: Raw, paths: list[list[str]]) -> dict[str, Any]:
    """Return the fields of a value that these paths lead to, nested as they are in it."""
    parts: dict[str, Any] = {}
    if not any(paths):
        return parts
    for name, inner in fields_of(raw).items():
        if below := [path[1:] for path in paths if path[:1] == [name]]:
            parts[name] = _parts(inner, below) if all(below) else inner
    return parts


def _debounced_by(job: Mapping[str, Raw]) -> list[list[str]]:
    with suppress(KeyError, TypeError, AttributeError):  # the cluster reports an invalid one
        per = _decode(job["debounce"])["per"]
        return [path.split(".") for path in ([per] if isinstance(per, str) else per)]
    return []


def _is_django_call(call: Any) -> bool:
    return type(call) is dict and call.keys() >= {"args", "kwargs", "backend", "enqueued_at"}


def places_in(payload: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the container and the key of each reference within a task's call."""
    if not is_call(payload) or type(args := payload.get("args")) is not dict:
        return
    if is_reference(payload.get("types")):
        yield payload, "types"
    call: Any = args.get("call")
    for values in (call["args"], call["kwargs"]) if _is_django_call(call) else (args,):
        if type(values) in (dict, list):
            items = values.items() if type(values) is dict else enumerate(values)
            yield from [(values, key) for key, value in items if is_reference(value)]
