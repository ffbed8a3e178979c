"""The canonical form of a job's settings, from which idempotency fingerprints are computed."""

from typing import Any

import msgspec

_NESTED = (tuple, msgspec.Struct)
_ALWAYS = {
    "Batch": 3,
    "Dates": 2,
    "Debounce": 5,
    "LimitUse": 3,
    "RetryPolicy": 8,
    "Timetable": 11,
    "Window": 2,
}
"""How many fields earlier releases hashed even if they had their defaults. Never change this."""


def canonical_settings(value: Any) -> Any:
    """Replace each struct with a list of its fields, without later ones that have defaults."""
    fields = value
    if isinstance(value, msgspec.Struct):
        fields = list(msgspec.structs.astuple(value))
        defaults = list(value.__struct_defaults__)
        always = _ALWAYS.get(type(value).__name__, 0)
        while len(fields) > always and defaults and fields[-1] == defaults.pop():
            fields.pop()
        if (tag := value.__struct_config__.tag) is not None:
            fields.insert(0, tag)
    elif type(value) is not tuple:
        return value
    return [canonical_settings(x) if x and isinstance(x, _NESTED) else x for x in fields]
