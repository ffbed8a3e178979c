"""Stores the arguments and return values of Django tasks, which may be any JSON that Python has.

That is more than a payload holds: NaN, integers beyond 64 bits, lone surrogates, and any depth.
Such a value is stored as its JSON text, in `{"$json": text}`.
"""

from __future__ import annotations

import json
from typing import Any

from timeball.client.django.tasks_api import normalize_json
from timeball.client.values.simple import is_storable, is_unicode

_TEXT = "$json"
_MAX_DEPTH = 58
"""A payload may be 64 levels deep, and an argument is inside its envelope."""


def to_stored(value: Any) -> Any:
    """Return a value as it is stored. Raises TypeError or ValueError as Django's backends do."""
    text = json.dumps(normalize_json(value))
    plain = json.loads(text)
    return plain if _fits(plain, _MAX_DEPTH) and not _is_text(plain) else {_TEXT: text}


def from_stored(stored: Any) -> Any:
    """Reverse `to_stored`."""
    return json.loads(stored[_TEXT]) if _is_text(stored) else stored


def _is_text(value: Any) -> bool:
    return type(value) is dict and len(value) == 1 and type(value.get(_TEXT)) is str


def _fits(plain: Any, depth: int) -> bool:
    if isinstance(plain, dict | list):
        inner = [*plain, *plain.values()] if isinstance(plain, dict) else plain
        return depth > 0 and all(_fits(each, depth - 1) for each in inner)
    return is_unicode(plain) if type(plain) is str else is_storable(plain)
