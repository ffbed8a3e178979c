"""Masks a job's sensitive arguments where they are repeated: in keys, headers, reports and values.

The job keeps the real values, so its keys work as they do without a mask. A key may also repeat a
secret that is not among the job's arguments: that of its parent, or one that an edit has replaced.
The payload then lists the field as sensitive, as in "$concurrency_key", and all of it is masked.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import msgspec
from msgspec.structs import replace

from timeball.client.definitions.headers import is_call
from timeball.client.definitions.sensitive import (
    MASK,
    Masker,
    names_in,
    scalars_in,
    secret_variables,
)
from timeball.client.errors import InvalidRequest
from timeball.client.messages import COMMAND_TASK, MAX_PROGRESS_BYTES, OWNER_TAG
from timeball.cluster.api.encoding.payloads import render_value
from timeball.cluster.http.messages import Format
from timeball.cluster.search.arguments import MAX_DECODED_BYTES, masked_payload, outline_of
from timeball.cluster.search.summaries import marked_payload
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import options_of, payload_of

_FIELDS = (
    "partition_key",
    "concurrency_key",
    "idempotency_key",
    "tags",
    "debounce",
    "batch",
    "limits",
    "on_end",
)
_MAX_VALUES = 100
"""Of one argument. Looking for all values of a large one would stall the node."""
_MAX_CHARS = 4_096
"""No key, tag or header is longer."""
_PACKED_MASK = msgspec.msgpack.encode(MASK)


def without_repeats[V: msgspec.Struct](view: V, packed: bytes, form: Format) -> V:
    """Mask the keys, tags and headers in the view of a job. `packed` is its marked payload."""
    # A call lists its sensitive arguments under this key, so other jobs need no decoding.
    call: Any = outline_of(packed) if b"sensitive" in packed else None
    if not names_in(call):
        return view
    headers = _headers_of(call)
    fields = masked_fields(call, fields_of(view) | headers)
    if headers and (masked := fields.pop("headers")) != headers["headers"]:
        packed = msgspec.msgpack.encode({**call, "headers": masked})
        fields["payload"] = render_value(masked_payload(packed), form)
    return replace(view, **fields)


def fields_of(job: msgspec.Struct | None) -> dict[str, Any]:
    """Return the fields of a job's view or definition that may repeat an argument."""
    return {name: value for name in _FIELDS if (value := getattr(job, name, None))}


def masked_fields(call: Any, fields: Mapping[str, Any]) -> dict[str, Any]:
    """Mask the fields of a job, given by name. `call` is its decoded payload."""
    if not fields:
        return {}
    masker = _masker(call, str(fields))
    return {name: _masked_field(name, value, masker) for name, value in fields.items()}


def masked_texts(call: Any, texts: Sequence[str]) -> list[str]:
    """Mask the sensitive arguments of a decoded payload in some short texts."""
    return list(map(_masker(call, repr(texts)).mask, texts))


def masked_report(
    state: StateMachine, job: int, nominal_ms: int, text: str, *, short: bool = False
) -> str:
    """Mask a text that a worker reports. Not every worker does. `short` is as for `Masker`."""
    call = _call_with_secrets(state, state.execution(job, nominal_ms)) if text else None
    return text if call is None else _masker(call, text).mask(text, short=short)


def masked_progress(state: StateMachine, job: int, nominal_ms: int, packed: bytes) -> bytes:
    """Mask the progress that a worker reports, before it is stored."""
    masked = value_masker(state, state.execution(job, nominal_ms))(packed)
    return masked if len(masked) <= MAX_PROGRESS_BYTES else _PACKED_MASK


def value_masker(state: StateMachine, execution: Execution | None) -> Callable[[bytes], bytes]:
    """Return what masks the sensitive arguments of an execution in one of its encoded values."""
    call = _call_with_secrets(state, execution)

    def mask(packed: bytes) -> bytes:
        if call is None or not packed:
            return packed
        value = msgspec.msgpack.decode(packed)
        shown = repr(value)
        masker = _masker(call, shown)
        if masker.mask(shown) == shown:
            return packed
        # Masking each part of a large value would stall the node.
        is_large = len(packed) > MAX_DECODED_BYTES
        return _PACKED_MASK if is_large else msgspec.msgpack.encode(masker.mask_data(value))

    return mask


def _call_with_secrets(state: StateMachine, execution: Execution | None) -> Any:
    """Return the decoded payload of an execution; None if it has no sensitive arguments."""
    if execution is None:
        return None
    # Most jobs have no secrets, and their reports must not pay for decoding the payload.
    task = options_of(execution).task
    is_declared = task in state.declarations.tasks.sensitive or task == COMMAND_TASK
    if not is_declared and b"sensitive" not in payload_of(execution):
        return None
    return outline_of(marked_payload(state, execution))


def unmasked_tags(given: Sequence[str], stored: Sequence[str], packed: bytes) -> tuple[str, ...]:
    """Replace each tag that was copied from a job's masked view with those that it stands for."""
    # A client that reads a job and sends its tags back must not replace them with their masks.
    if not any(MASK in tag for tag in given):
        return tuple(given)
    shown = masked_fields(outline_of(packed), {"tags": tuple(stored)})["tags"]
    kept = [real for real, masked in zip(stored, shown, strict=True) if masked in given]
    return (*kept, *(tag for tag in given if tag not in shown))


def after_edit(old: Any, new: Any, fields: Mapping[str, Any]) -> tuple[Any, tuple[str, ...]]:
    """Return the call and the tags of a job whose marked call `old` is replaced by `new`.

    They show nothing that was masked before, also in its `fields`. A tag loses the former value,
    which no longer describes the job. A key keeps it, because other jobs may have the same key.
    """
    tags = tuple(fields.get("tags", ()))
    if not names_in(old):
        return new, tags
    if is_call(old) and is_call(new) and new.get("args"):
        # A caller that builds the new call by hand seldom repeats the list of sensitive names.
        kept = {name for name in names_in(old) if not name.startswith("$")}
        if not kept <= names_in(new):
            new = {**new, "sensitive": sorted(kept | names_in(new))}
    headers = _headers_of(new)
    if headers != _headers_of(old) and headers == masked_fields(old, _headers_of(old)):
        detail = f"{MASK!r} is the mask of a sensitive value: get the job with `show_sensitive`"
        raise InvalidRequest.at("payload.headers", detail)
    before = masked_fields(old, {"tags": tags})["tags"]
    after = masked_fields(new, {"tags": tags})["tags"]
    tags = tuple(
        real if was in (real, now) else was
        for real, was, now in zip(tags, before, after, strict=True)
    )
    return hiding_secrets_of(old, new, {**fields, **headers, "tags": ()}), tags


def hiding_secrets_of(other: Any, call: Any, fields: Mapping[str, Any]) -> Any:
    """Return a job's call, which also lists the fields that would show a secret of another call."""
    if not isinstance(call, dict) or "task" not in call:
        return call  # only a call is masked
    names = set(names_in(call))
    for name, value in _with_reaction(fields):
        was = masked_fields(other, {name: value})
        if was not in ({name: value}, masked_fields(call, {name: value})):
            names.add(f"${name}")
    if names == names_in(call):
        return call
    # Without `args`, a payload with this list would not count as a call.
    return {"args": {}, **call, "sensitive": sorted(names)}


def _with_reaction(fields: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """A reaction's job gets the ended job's list of sensitive names, and has fields of its own."""
    for name, value in fields.items():
        if name == "on_end":
            yield from fields_of(value).items()
        elif value:
            yield name, value


def _masker(call: Any, shown: str) -> Masker:
    """Preparing a value is expensive, so this skips those whose start cannot be in `shown`."""
    names = names_in(call)
    values = {}
    max_chars = max(_MAX_CHARS, len(shown))
    if names and "task" in call and isinstance(args := call.get("args"), Mapping):
        for name in names.intersection(args):
            value = _decoded(args[name])
            if call["task"] == COMMAND_TASK and isinstance(value, dict):
                value = secret_variables(value)
            texts = map(str, islice(scalars_in(value), _MAX_VALUES))
            # `shown` has quoted strings, in which other characters than letters and digits may be
            # escaped. A value that starts with one of those is always kept.
            values[name] = [x[:max_chars] for x in texts if x[:3] in shown or not x[:3].isalnum()]
    return Masker(names, values)


def _masked_field(name: str, value: Any, masker: Masker) -> Any:
    is_listed = f"${name}" in masker.names
    if name == "on_end":
        inner = fields_of(value).items()
        return replace(value, **{key: _masked_field(key, each, masker) for key, each in inner})
    if name == "headers":
        is_hidden = is_listed and isinstance(value, dict)
        return dict.fromkeys(value, MASK) if is_hidden else masker.mask_data(value)
    return _masked(value, _mask_all if is_listed else masker.mask)


def _masked(value: Any, mask: Callable[[str], str]) -> Any:
    if isinstance(value, str):  # programs find their schedules by the owner's tag
        return value if value.startswith(OWNER_TAG) else mask(value)
    if isinstance(value, tuple):
        return tuple(_masked(each, mask) for each in value)
    # What remains is a debounce, a batch or the use of a limit, and each has a `key`.
    return replace(value, key=mask(value.key))


def _mask_all(text: str) -> str:
    return MASK if text else ""


def _headers_of(call: Any) -> dict[str, Any]:
    """Return the headers of a call as one of its job's fields, if it has any."""
    headers = _decoded(call.get("headers")) if isinstance(call, dict) else None
    return {"headers": headers} if headers else {}


def _decoded(value: Any) -> Any:
    """Decode a part of a large payload, unless it is large itself."""
    if not isinstance(value, msgspec.Raw):
        return value
    return outline_of(bytes(value)) if len(value) <= MAX_DECODED_BYTES else None
