"""Carries strings with lone surrogates, such as half an emoji from a language model.

UTF-8 cannot hold them. Each is stored as U+FFFD, and a type hint lists what was there.
"""

import re
from collections.abc import Mapping
from typing import Any

from timeball.client.values.rewriting import INSIDE, rewrite

HINT = "surrogates:"
"""Followed by `index=code,...`, or for the keys of a dict by `position=index=code,...`."""
_SURROGATE = re.compile("[\ud800-\udfff]")


def replaced(value: Any) -> Any:
    """Return a copy of built-in values in which each surrogate is U+FFFD."""

    def replace(part: Any, _: Any) -> Any:
        return _SURROGATE.sub("\ufffd", part) if isinstance(part, str) else INSIDE

    return rewrite(value, replace)


def hint_for(sent: str | Mapping[Any, Any]) -> str:
    """Return the hint for a string or for the keys of a dict; "" if they need none."""
    texts = {"": sent} if isinstance(sent, str) else {f"{n}=": key for n, key in enumerate(sent)}
    found = [
        f"{position}{each.start()}={ord(each[0]):x}"
        for position, text in texts.items()
        if isinstance(text, str)
        for each in _SURROGATE.finditer(text)
    ]
    return HINT + ",".join(found) if found else ""


def restored(value: Any, hint: str) -> Any:
    """Apply a hint. Raises ValueError, TypeError or LookupError if it does not fit."""
    keys = [value] if isinstance(value, str) else list(value)
    characters: dict[int, list[str]] = {}
    for each in hint.removeprefix(HINT).split(","):
        *position, index, code = each.split("=")
        at = int(position[0]) if position else 0
        if at not in characters:
            characters[at] = list(keys[at])
        characters[at][int(index)] = chr(int(code, 16))
    for at, found in characters.items():
        keys[at] = "".join(found)
    if isinstance(value, str):
        return keys[0]
    return type(value)(zip(keys, value.values(), strict=True))
