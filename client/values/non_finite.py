"""Lets a result or a checkpoint hold NaN and the infinities, which JSON and the cluster cannot.

The work is done by then, so a refusal would waste it. They are stored as the strings "NaN",
"Infinity" and "-Infinity", as Protocol Buffers write them in JSON. One hint turns all such strings
back, except those that it lists by their number: `["floats:0,2", "result"]`.
"""

import itertools
import math
import re
from typing import Any

import msgspec

from timeball.client.messages import TYPES_KEY, ResultTypes, split_result
from timeball.client.values.rewriting import INSIDE, rewrite
from timeball.client.values.simple import has_non_finite

_HINT = "floats:"
_TEXTS = {"nan": "NaN", "inf": "Infinity", "-inf": "-Infinity"}
_ENCODED = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""Begins such a float in MessagePack. Other data may match too."""


def as_texts(stored: Any) -> Any:
    """Replace them in a plain value, which may have its types. One without any is returned."""
    if not has_non_finite(stored):
        return stored
    numbers = itertools.count()
    real_strings: list[str] = []

    def replace(part: Any, _: Any) -> Any:
        if type(part) is float and not math.isfinite(part):
            next(numbers)
            return _TEXTS[str(part)]
        if _is_text(part):
            real_strings.append(str(next(numbers)))
        return INSIDE

    value, types = split_result(stored)
    value = rewrite(value, replace)
    types = types or ResultTypes()
    hints = [[_HINT + ",".join(real_strings), "result"], *types.hints]
    types = msgspec.structs.replace(types, hints=hints)
    return {TYPES_KEY: msgspec.to_builtins(types), "value": value}


def encoded_as_texts(encoded: bytes) -> bytes:
    """Like `as_texts`, for MessagePack. A search spares most results the decoding."""
    if _ENCODED.search(encoded) is None:
        return encoded
    return msgspec.msgpack.encode(as_texts(msgspec.msgpack.decode(encoded)))


def as_floats(stored: Any, types: ResultTypes) -> tuple[Any, ResultTypes]:
    """Undo `as_texts`. This precedes the annotation and the other hints."""
    name = str(types.hints[0][0]) if types.hints and types.hints[0] else ""
    if not name.startswith(_HINT):
        return stored, types
    numbers = itertools.count()
    real_strings = set(name.removeprefix(_HINT).split(","))

    def restore(part: Any, _: Any) -> Any:
        return float(part) if _is_text(part) and str(next(numbers)) not in real_strings else INSIDE

    return rewrite(stored, restore), msgspec.structs.replace(types, hints=types.hints[1:])


def _is_text(part: Any) -> bool:
    return type(part) is str and part in _TEXTS.values()
