"""Applies a user's edits to a stored payload, and keeps what JSON cannot express.

An editor sees bytes and timestamps as strings. So a part that comes back as JSON shows it keeps its
stored value, and the type hints of a task's call follow the parts that they describe.
Comparing large values would stall the node, so they are replaced as they are given.
"""

import base64
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from timeball.client.errors import InvalidRequest
from timeball.client.messages import SMALL_VALUE_BYTES, STORED_MARK, clip, is_reference
from timeball.client.values.plain import fits_hint
from timeball.cluster.api.encoding.payloads import pack_value
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.search.arguments import django_call

_MARK_IN_JSON = base64.b64encode(STORED_MARK)


def with_payload(old: bytes, new: Any) -> Any:
    """Return the payload that replaces a stored one."""
    if not (_is_large(msgspec.Raw(old)) or _is_large(new)):
        return keeping_unchanged(msgspec.msgpack.decode(old), new)
    # Without the comparison, the reference to the object store would be stored as a plain string.
    if _repeats_reference(old, new):
        detail = "above 64 KiB it cannot repeat a reference as JSON: send the stored value itself"
        raise InvalidRequest.at("payload", detail)
    return new


def with_references(old: bytes, new: Any) -> Any:
    """Return `new`, with the references of a stored payload that it repeats in their JSON form."""
    return with_payload(old, new) if _repeats_reference(old, new) else new


def _repeats_reference(old: bytes, new: Any) -> bool:
    # A reference holds bytes that begin with this mark, and an editor sees those in Base64.
    return STORED_MARK in old and _MARK_IN_JSON in pack_value(new, "payload")


def _is_large(value: Any) -> bool:
    return len(msgspec.msgpack.encode(value)) > SMALL_VALUE_BYTES


def with_arguments(payload: Any, changed: Mapping[str, Any], removed: Sequence[str]) -> Any:
    """Return a payload with some arguments set or removed. Raises InvalidRequest.

    The arguments are the `args` of a call, or else the payload's keys. Those of a Django task are
    its keywords, and `args` for the positional ones. It loses what identifies its earlier result.
    """
    if not called_task(payload):
        return _edited(payload, changed, removed)
    old = payload.get("args", {})
    if (call := django_call(old)) is not None:
        named = dict(changed)
        positional = named.pop("args", [] if "args" in removed else call["args"])
        if not isinstance(positional, list):
            raise InvalidRequest.at("args.args", "the positional arguments must be a list")
        positional = with_references(msgspec.msgpack.encode(call["args"]), positional)
        kwargs = _edited(call["kwargs"], named, [name for name in removed if name != "args"])
        kept = {key: value for key, value in call.items() if key not in ("result_id", "run_after")}
        new = {**old, "call": {**kept, "args": positional, "kwargs": kwargs}}
    else:
        new = _edited(old, changed, removed)
    edited = {**payload, "args": new}
    # A hint is a type's name and the path to a value. It goes if that is gone or no longer fits.
    if isinstance(hints := payload.get("types"), list):
        moves = _Moves()
        edited["types"] = [
            [hint[0], *path]
            for hint in hints
            if isinstance(hint, list) and hint[1:]
            if (path := moves.follow(str(hint[0]), hint[1:], old, new))
        ]
    return edited


def _edited(old: Any, changed: Mapping[str, Any], removed: Sequence[str]) -> Any:
    if not changed and not removed:
        return old
    # The node has only the reference, so it cannot edit a part of the value.
    if is_reference(old):
        raise InvalidRequest.at("args", "the payload is in the object store: replace all of it")
    if not isinstance(old, dict):
        raise InvalidRequest.at("args", "the job has no named arguments: replace its `payload`")
    for name in removed:
        if name not in old:
            raise InvalidRequest.at("remove", f"the job has no argument {clip(name, 80)!r}")
    gone = set(removed)
    kept = {name: value for name, value in old.items() if name not in gone}
    if _is_large(changed) or _is_large([old.get(name) for name in changed]):
        return {**kept, **changed}
    return kept | {name: keeping_unchanged(old.get(name), new) for name, new in changed.items()}


def keeping_unchanged(old: Any, new: Any) -> Any:
    """Return `new`, with the parts of `old` that it repeats, and with its keys in their order."""
    if isinstance(old, dict) and isinstance(new, dict):
        kept = {key: keeping_unchanged(old[key], new[key]) for key in old if key in new}
        return kept | {key: value for key, value in new.items() if key not in old}
    if isinstance(old, list) and isinstance(new, list):
        return [
            item if source is None else keeping_unchanged(old[source], item)
            for item, source in zip(new, _sources(old, new), strict=True)
        ]
    # Only a string can be the JSON form of another type, such as bytes or a timestamp.
    is_repeated = isinstance(new, str) and _as_json(old) == _as_json(new)
    return old if is_repeated else new


def _sources(old: list[Any], new: list[Any]) -> list[int | None]:
    """Return where each new item was: at an equal item, or else at its own position."""
    unused: dict[bytes, list[int]] = {}
    for place in reversed(range(len(old))):  # so that `pop` gives the first of equal items
        unused.setdefault(_as_json(old[place]), []).append(place)
    equal: list[int | None] = []
    for item in new:
        places = unused.get(_as_json(item))
        equal.append(places.pop() if places else None)
    free = set(range(len(old))).difference(equal)
    return [at if source is None and at in free else source for at, source in enumerate(equal)]


def _as_json(value: Any) -> bytes:
    return msgspec.json.encode(value, order="sorted")


class _Moves:
    """Finds where the parts of a value are after an edit. Each container is compared only once."""

    def __init__(self) -> None:
        self._steps: dict[int, dict[Any, tuple[Any, Any, Any] | None] | None] = {}
        """By the id of an old container: for each step, the new step and the old and new part."""

    def follow(self, name: str, path: list[Any], old: Any, new: Any) -> list[Any] | None:
        """Return a hint's path in the new value; None if its part is gone or of another kind."""
        if type(old) is not type(new) or (is_reference(old) and old != new):
            return None
        # Such as a date that has become "yesterday", which is then a plain text.
        if isinstance(new, str) and new != old and not path and not fits_hint(new, name):
            return None
        if old is new or not path or not isinstance(old, dict | list):
            return path
        if id(old) not in self._steps:
            is_replaced = isinstance(old, list) and (_is_large(old) or _is_large(new))
            self._steps[id(old)] = None if is_replaced else dict(_steps(old, new))
        if (steps := self._steps[id(old)]) is None:
            return None
        if not isinstance(path[0], str | int) or path[0] not in steps:
            return path  # a field that travels under another name
        if (found := steps[path[0]]) is None:
            return None
        rest = self.follow(name, path[1:], *found[1:])
        return None if rest is None else [found[0], *rest]


def _steps(old: Any, new: Any) -> Iterator[tuple[Any, tuple[Any, Any, Any] | None]]:
    """A hint selects a list's item by position, and a map's item by key or by position."""
    if isinstance(old, list):
        places = {source: at for at, source in enumerate(_sources(old, new))}
        for place, item in enumerate(old):
            yield place, (places[place], item, new[places[place]]) if place in places else None
        return
    positions = {key: at for at, key in enumerate(new)}
    for place, (key, item) in enumerate(old.items()):
        yield key, (key, item, new[key]) if key in new else None
        yield place, (positions[key], item, new[key]) if key in new else None
