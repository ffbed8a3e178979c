"""Makes glibc return a job's large values to the system when they are freed.

By default it keeps freed blocks of up to 32 MiB for each thread. Once a small allocation has taken
a piece of one, the next job needs another, so a worker could use twice what its jobs hold.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_LARGE_BYTES = 8 * 1024 * 1024
_USER_SETTINGS = {"MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_", "GLIBC_TUNABLES"}


def return_large_blocks() -> None:
    """Configure this process's allocator, unless its environment does."""
    if sys.platform == "linux" and _USER_SETTINGS.isdisjoint(os.environ):
        with suppress(ImportError, OSError, AttributeError):  # another C library
            import ctypes

            mallopt = ctypes.CDLL(None).mallopt
            mallopt(_M_MMAP_THRESHOLD, _LARGE_BYTES)
            mallopt(_M_TRIM_THRESHOLD, 2 * _LARGE_BYTES)  # the ratio that glibc itself uses
