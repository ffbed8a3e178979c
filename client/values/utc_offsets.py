"""Keeps the UTC offsets of the datetimes in a result, which MessagePack's timestamps lack.

They are stored beside the value and not as text in it, so that its other readers get timestamps.
"""

import re
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone
from typing import Any

from timeball.client.values.rewriting import INSIDE, rewrite

# A search of the encoded bytes spares most results the walk of `offsets_in`.
TIMESTAMP = re.compile(rb"\xd6\xff|\xd7\xff|\xc7\x0c\xff")
"""Begins a timestamp in MessagePack. Other data may match too."""


def offsets_in(builtins: Any) -> Sequence[int]:
    """Return the offset in seconds of each aware datetime, in order; nothing if all are zero."""
    # No paths are stored, because `rewrite` visits the stored value in the same order.
    offsets = []

    def collect(part: Any, _: Any) -> Any:
        if isinstance(part, datetime) and (offset := part.utcoffset()) is not None:
            offsets.append(int(offset.total_seconds()))
        return INSIDE

    rewrite(builtins, collect)
    return offsets if any(offsets) else ()


def with_offsets(stored: Any, offsets: Sequence[int]) -> Any:
    """Return a stored value whose timestamps have the offsets that `offsets_in` found."""
    remaining = iter(offsets)

    def restore(part: Any, _: Any) -> Any:
        if isinstance(part, datetime) and (offset := next(remaining, 0)):
            return part.astimezone(timezone(timedelta(seconds=offset)))
        return INSIDE

    return rewrite(stored, restore) if offsets else stored
