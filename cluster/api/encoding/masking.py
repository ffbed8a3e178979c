"""Masks a job's sensitive arguments where its caller has repeated them: in keys, tags and headers.

The job keeps the real values, so its keys work as they do without a mask.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from timeball.client.definitions.sensitive import MASK, Masker, names_in, scalars_in
from timeball.client.messages import OWNER_TAG
from timeball.cluster.api.encoding.payloads import render_value
from timeball.cluster.http.messages import Format
from timeball.cluster.search.arguments import MAX_DECODED_BYTES, masked_payload, outline_of

V = TypeVar("V", bound=msgspec.Struct)

_FIELDS = (
    "partition_key",
    "concurrency_key",
    "idempotency_key",
    "tags",
    "debounce",
    "batch",
    "limits",
)
_MAX_VALUES = 100
"""Of one argument. Looking for all values of a large one would stall the node."""
_MAX_CHARS = 4_096
"""No key, tag or header is longer."""


def without_repeats(view: V, packed: bytes, form: Format) -> V:
    """Mask the keys, tags and headers in the view of a job. `packed` is its marked payload."""
    # A call lists its sensitive arguments under this key, so other jobs need no decoding.
    call: Any = outline_of(packed) if b"sensitive" in packed else None
    if not names_in(call):
        return view
    fields = {name: value for name in _FIELDS if (value := getattr(view, name, None))}
    headers = _decoded(call.get("headers"))
    if not (fields or headers):
        return view
    masker = _masker(call, f"{fields} {headers}")
    fields = {name: _masked(value, masker) for name, value in fields.items()}
    if (masked := masker.mask_data(headers)) != headers:
        packed = msgspec.msgpack.encode({**call, "headers": masked})
        fields["payload"] = render_value(masked_payload(packed), form)
    return replace(view, **fields)


def masked_texts(call: Any, texts: Sequence[str]) -> list[str]:
    """Mask the sensitive arguments of a decoded payload in some short texts."""
    return list(map(_masker(call, repr(texts)).mask, texts))


def unmasked_tags(given: Sequence[str], stored: Sequence[str], packed: bytes) -> tuple[str, ...]:
    """Replace each tag that was copied from a job's masked view with those that it stands for."""
    # A client that reads a job and sends its tags back must not replace them with their masks.
    if not any(MASK in tag for tag in given):
        return tuple(given)
    shown = masked_texts(outline_of(packed), stored)
    kept = [real for real, masked in zip(stored, shown, strict=True) if masked in given]
    return (*kept, *(tag for tag in given if tag not in shown))


def _masker(call: Any, shown: str) -> Masker:
    """Preparing a value is expensive, so this skips those whose start cannot be in `shown`."""
    names = names_in(call)
    values = {}
    if names and "task" in call and isinstance(args := call.get("args"), Mapping):
        for name in names.intersection(args):
            texts = map(str, islice(scalars_in(_decoded(args[name])), _MAX_VALUES))
            # `shown` has quoted strings, in which other characters than letters and digits may be
            # escaped. A value that starts with one of those is always kept.
            values[name] = [x[:_MAX_CHARS] for x in texts if x[:3] in shown or not x[:3].isalnum()]
    return Masker(names, values)


def _masked(value: Any, masker: Masker) -> Any:
    if isinstance(value, str):  # programs find their schedules by the owner's tag
        return value if value.startswith(OWNER_TAG) else masker.mask(value)
    if isinstance(value, tuple):
        return tuple(_masked(each, masker) for each in value)
    # What remains is a debounce, a batch or the use of a limit, and each has a `key`.
    return replace(value, key=masker.mask(value.key))


def _decoded(value: Any) -> Any:
    """Decode a part of a large payload, unless it is large itself."""
    if not isinstance(value, msgspec.Raw):
        return value
    return outline_of(bytes(value)) if len(value) <= MAX_DECODED_BYTES else None
