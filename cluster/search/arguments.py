"""The arguments in a job's payload, as searches and lists see them: without sensitive values.

The arguments of a task's call are its `args`. Any other payload is its own arguments.
Of a large payload only the small arguments are decoded, because all would stall the node.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

MAX_DECODED_BYTES: Final = 64 * 1024
_MAX_ARGUMENTS: Final = 1_000
"""A large payload with more is not taken apart."""
MASK: Final = "***"
"""Shown in place of a sensitive value."""
UNNAMED: Final = "$positional"
"""For an erase: the positional arguments of a Django call that do not have a name in it."""
_CALL_KEYS: Final = frozenset({"task", "headers", "types", "sensitive"})
_DJANGO_KEYS: Final = frozenset({"args", "kwargs", "backend", "enqueued_at"})
_COMMAND_TASK: Final = "timeball.command"
"""Repeated here, because the archive's process does not import the client."""
_OWN_SENSITIVE: Final = {_COMMAND_TASK: {"": ("env",)}}
"""A crontab often sets a password as a variable. No declaration can make those visible."""
_COMMAND_BYTES: Final = _COMMAND_TASK.encode()
_UNDECODABLE: Final = (ValueError, TypeError, OverflowError, RecursionError)
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder().decode
_decode_map: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
_decode_list: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode

SensitiveNames = dict[str, dict[str, tuple[str, ...]]]
"""The arguments that code declares as sensitive, by task and queue."""


class Hidden:
    """Takes the place of a sensitive value. It matches nothing."""


class Unread:
    """Takes the place of a value that is too large for an erase to read."""


class _PlainCall(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """The call of a task that has no sensitive arguments."""

    task: str
    args: Any = None
    headers: Any = None
    types: Any = None


_HIDDEN: Final = Hidden()
UNREAD: Final = Unread()
_decode_usual: Final = msgspec.msgpack.Decoder(list[_PlainCall | str | int | None]).decode


def arguments_of(packed: bytes, *, reveals: bool = False) -> Any:
    """Decode the arguments of a stored payload. Sensitive ones are `Hidden`, large ones bytes.

    An erase `reveals`: it gets the sensitive ones, `UNREAD` for large ones, and a Django task's
    positional ones by name too.
    """
    arguments = _arguments(outline_of(packed), reveals)
    if len(packed) <= MAX_DECODED_BYTES:
        return arguments
    if type(arguments) is not dict or len(arguments) > _MAX_ARGUMENTS:
        return UNREAD if reveals else None
    parts = {name: _encode(value) for name, value in arguments.items() if value is not _HIDDEN}
    # The smallest come first, so that one large argument does not hide an id beside it.
    room = MAX_DECODED_BYTES
    for name, part in sorted(parts.items(), key=lambda item: len(item[1])):
        room -= len(part)
        if room >= 0:
            arguments[name] = outline_of(part)
        elif reveals:
            arguments[name] = UNREAD
        else:
            arguments[name] = part
    return arguments


def arguments_of_all(payloads: Sequence[bytes]) -> list[Any]:
    """Do what `arguments_of` does for many payloads, with a shortcut for the usual ones."""
    # This is the header of a MessagePack array, so that one call decodes all of them.
    joined = b"".join([b"\xdd", len(payloads).to_bytes(4), *payloads])
    are_small = max(map(len, payloads), default=0) <= MAX_DECODED_BYTES
    if are_small and b"enqueued_at" not in joined:  # which the call of a Django task has
        # `_PlainCall` refuses a call with the key `sensitive`, which then takes the long way.
        with suppress(*_UNDECODABLE):
            return [one.args if type(one) is _PlainCall else one for one in _decode_usual(joined)]
    return list(map(arguments_of, payloads))


def outline_of(packed: bytes) -> Any:
    """Decode a stored payload, but leave the arguments of a large one as `msgspec.Raw`."""
    try:
        if len(packed) <= MAX_DECODED_BYTES:
            return _decode(packed)
        payload = _opened(msgspec.Raw(packed), "args", "call", "kwargs")
        # These say what must be masked, so they are needed in a large payload too.
        for key in ("task", "sensitive", "ending"):
            if type(payload) is dict and key in payload:
                payload[key] = _decode(payload[key])
    # A payload may be any MessagePack, and one that Python cannot hold must not fail a search.
    except _UNDECODABLE:
        return None
    return payload


def _opened(raw: msgspec.Raw, *path: str) -> Any:
    """Decode the keys of a map, and of the maps along a path. Anything else stays as it is."""
    try:
        parts: dict[str, Any] = _decode_map(raw)
    except msgspec.ValidationError:
        return raw
    if path and path[0] in parts:
        parts[path[0]] = _opened(parts[path[0]], *path[1:])
    return parts


def _arguments(payload: Any, reveals: bool) -> Any:
    if type(payload) is not dict:
        return payload
    if "sensitive" in payload and not reveals:
        payload = _masked(payload, _HIDDEN)
    if not _is_call(payload):
        return payload
    args = payload.get("args")
    if call := django_call(args):
        named = _by_name(call) | call["kwargs"] if reveals else call["kwargs"]
        return {"args": call["args"], **named} if call["args"] else named
    return args


def _by_name(call: dict[str, Any]) -> dict[Any, Any]:
    """Return the positional arguments of a Django call by the `names` that it has recorded."""
    values = call["args"]
    names = call.get("names", [])
    with suppress(*_UNDECODABLE):  # those of a large payload are still encoded
        values = _decode_list(values) if type(values) is msgspec.Raw else values
        names = _decode(names) if type(names) is msgspec.Raw else names
    if type(values) is not list or type(names) is not list:
        return {}
    named = dict(zip(map(str, names), values, strict=False))
    return named | {UNNAMED: values[len(names) :]}


def _is_call(payload: dict[str, Any]) -> bool:
    named = type(payload.get("task")) is str
    # A call without arguments has no `args`. Such a map with unknown keys is a user's own.
    return named and ("args" in payload or _CALL_KEYS.issuperset(payload))


def django_call(args: Any) -> dict[str, Any] | None:
    """Return what the Django backend has stored in the `args` of a call; None for other tasks."""
    call = args.get("call") if type(args) is dict else None
    if type(call) is dict and call.keys() >= _DJANGO_KEYS and type(call["kwargs"]) is dict:
        return call
    return None


def _listed_names(payload: dict[str, Any]) -> set[str]:
    listed = payload.get("sensitive")
    return {one for one in (listed if type(listed) is list else [listed]) if type(one) is str}


def with_declared_mark(declared: SensitiveNames, queue: str, called: str, payload: Any) -> Any:
    """Add the names that a task's code declares as sensitive to a call that does not list them.

    In a queue that has no such task, the names of all tasks that are called so count.
    """
    by_queue = _OWN_SENSITIVE.get(called) or declared.get(called)
    if by_queue is None or not payload.get("args"):
        return payload
    if called == _COMMAND_TASK and not (type(payload["args"]) is dict and "env" in payload["args"]):
        return payload
    # A caller may choose another queue for a job, and masking too much is the safe error.
    meant = [by_queue[queue]] if queue in by_queue else by_queue.values()
    listed = _listed_names(payload)
    names = listed.union(*meant)
    return payload if names == listed else {**payload, "sensitive": sorted(names)}


def marked(declared: SensitiveNames, queue: str, packed: bytes) -> bytes:
    """Do the same for a stored payload, which may be older than its task's declaration."""
    # The stored bytes never change, so the declaration is applied at each read.
    payload = outline_of(packed) if declared or _COMMAND_BYTES in packed else None
    if type(payload) is not dict or not _is_call(payload):
        return packed
    called = payload["task"]
    ending = payload.get("ending")
    if type(ending) is dict:  # a reaction has the ended task's arguments
        called = str(ending.get("task"))
        queue = str(ending.get("queue"))
    changed = with_declared_mark(declared, queue, called, payload)
    return packed if changed is payload else _encode(changed)


def _masked(payload: dict[str, Any], mask: object) -> dict[str, Any]:
    names = _listed_names(payload)

    def hide(values: Any) -> Any:
        if type(values) is not dict:  # nothing tells which of them the names mean
            return mask
        return {name: mask if name in names else value for name, value in values.items()}

    if not names:
        return payload
    if not _is_call(payload):
        hidden: dict[str, Any] = hide(payload)
        return hidden
    if "args" not in payload:
        return payload
    args = hide(payload["args"])
    if call := django_call(args):
        # The Django backend nests the task's own arguments one level deeper.
        args["call"] = {**call, "kwargs": hide(call["kwargs"])}
    return {**payload, "args": args}


def sensitive_values(packed: bytes) -> dict[str, bytes]:
    """Return the sensitive arguments of a marked payload, each encoded."""
    payload = outline_of(packed) if b"sensitive" in packed else None
    if type(payload) is not dict:
        return {}
    names = _listed_names(payload)
    args = payload.get("args") if _is_call(payload) else payload
    if call := django_call(args):
        args = call["kwargs"]
    if type(args) is not dict:  # then all of it is masked
        return {name: _encode(args) for name in sorted(names)}
    return {name: _encode(value) for name, value in args.items() if name in names}


def masked_payload(packed: bytes) -> bytes:
    """Return a stored payload with `MASK` in place of each sensitive argument."""
    if b"sensitive" not in packed:  # most payloads need not be decoded
        return packed
    payload = outline_of(packed)
    if type(payload) is not dict or "sensitive" not in payload:
        return packed
    return _encode(_masked(payload, MASK))
