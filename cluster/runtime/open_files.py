"""The process's limit of open files, which bounds how many workers can be connected."""

from __future__ import annotations

import contextlib
import resource
from typing import Final

_WANTED: Final = (65_536, 10_240)
"""The second value is the most that macOS may grant, regardless of its hard limit."""


def raise_open_files_limit() -> int:
    """Raise the soft limit, often 1,024 or less, as far as the system allows; returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return _WANTED[0]
    for wanted in _WANTED:
        limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
        if limit > soft:
            with contextlib.suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return limit
    return soft
