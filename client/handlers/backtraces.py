"""Fits a traceback into its size limit. Messages are shortened first, so that the frames stay."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import groupby

_FRAME = re.compile(r'[ |]*  (File ".*", line \d+|\[Previous line repeated)')
_CUT = " […] "
_MIN_MESSAGE = 400
"""Messages are not made shorter than this; the outermost frames are dropped instead."""


def is_frame(part: str) -> bool:
    """Return whether a string of `traceback.format_exception` is a frame rather than a message."""
    return _FRAME.match(part) is not None


def fit(parts: Iterable[str], limit: int) -> str:
    """Join the strings of `traceback.format_exception` into at most `limit` characters."""
    runs = [(frames, "".join(run)) for frames, run in groupby(parts, is_frame)]
    budget = limit - sum(len(text) for frames, text in runs if frames)
    lengths = sorted(len(text) for frames, text in runs if not frames)
    while lengths and lengths[0] * len(lengths) <= budget:  # short ones leave more for the others
        budget -= lengths.pop(0)
    share = max(budget // len(lengths), _MIN_MESSAGE) if lengths else limit
    whole = "".join(text if frames else _shorten(text, share) for frames, text in runs)
    mark = _CUT.lstrip()
    return whole if len(whole) <= limit else mark + whole[len(mark) - limit :]


def _shorten(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    end = limit // 2
    return text[: limit - end - len(_CUT)] + _CUT + text[-end:]
