"""Fits a traceback into its size limit. Messages are shortened first, so that the frames stay."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby

_FRAME = re.compile(r'[ |]*  (File ".*", line \d+|\[Previous line repeated)')
_CUT = " […] "
_MIN_MESSAGE = 400
"""Messages are not made shorter than this; the outermost frames are dropped instead."""


def fit(parts: Iterable[str], limit: int) -> str:
    """Join the strings of `traceback.format_exception` into at most `limit` characters."""
    runs = [
        (is_frame, "".join(run))
        for is_frame, run in groupby(parts, lambda part: _FRAME.match(part) is not None)
    ]
    budget = limit - sum(len(text) for is_frame, text in runs if is_frame)
    lengths = sorted(len(text) for is_frame, text in runs if not is_frame)
    while lengths and lengths[0] * len(lengths) <= budget:  # short ones leave more for the others
        budget -= lengths.pop(0)
    share = max(budget // len(lengths), _MIN_MESSAGE) if lengths else limit
    whole = "".join(text if is_frame else _shorten(text, share) for is_frame, text in runs)
    mark = _CUT.lstrip()
    return whole if len(whole) <= limit else mark + whole[len(mark) - limit :]


def _shorten(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    end = limit // 2
    return text[: limit - end - len(_CUT)] + _CUT + text[-end:]
