"""Tells the cluster which arguments of a keyed call equal their defaults, which it cannot know.

They stay in the payload, so the job gets the passed value even if a deploy changes the default.
"""

from collections.abc import Mapping
from typing import Any

from timeball.client.definitions.headers import DEFAULTS_HEADER
from timeball.client.values.plain import have_equal_parts


def header_of_defaults(sent: Mapping[str, Any], defaults: Mapping[str, Any]) -> dict[str, str]:
    """Return the header for a call with these arguments, or none."""
    names = [name for name in defaults if name in sent and _is_same(sent[name], defaults[name])]
    return {DEFAULTS_HEADER: " ".join(names)} if names else {}


def _is_same(value: Any, default: Any) -> bool:
    # `True` and `1.0` equal 1, but may not arrive as it.
    return value is default or (type(value) is type(default) and have_equal_parts(value, default))
