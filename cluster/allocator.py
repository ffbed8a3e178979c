"""Which allocator the process of a node runs on: jemalloc, where there is one (decision 0026).

It is chosen as a process begins, so whoever starts a node does it, by its environment.
"""

from __future__ import annotations

import ctypes
import ctypes.util
import functools
import os
from collections.abc import Mapping

LIBRARY = "libjemalloc.so.2"
JEMALLOC = {
    "LD_PRELOAD": LIBRARY,
    "PYTHONMALLOC": "malloc",
    "MALLOC_CONF": "tcache_nslots_small_max:64,slab_sizes:1-256:16",
}
"""Small objects in long slabs, and few of them kept out of the order of addresses.

No huge pages: memory that is given back splits them, and a kernel that watches what memory is in
use then takes a processor for many milliseconds at a time."""


def additions_to(environment: Mapping[str, str]) -> Mapping[str, str]:
    """What to add to an environment for a node: nothing, if it makes a choice of its own."""
    chosen = any(environment.get(name) for name in JEMALLOC)
    return {} if chosen or not installed() else JEMALLOC


@functools.cache
def installed() -> bool:
    """Whether this machine has jemalloc."""
    return ctypes.util.find_library("jemalloc") == LIBRARY


def in_use() -> str:
    """The name of what the objects of this process come from."""
    name = os.environ.get("PYTHONMALLOC") or "pymalloc"
    return "jemalloc" if name == "malloc" and hasattr(ctypes.CDLL(None), "mallctl") else name
