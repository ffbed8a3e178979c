"""What this process runs: the version, the compiled or interpreted core, and the allocator."""

import functools
import os

from timeball._system import c_library
from timeball.client.runtime.release import VERSION
from timeball.cluster.state import store


def version() -> str:
    """Return the version of Timeball."""
    return VERSION


def core() -> str:
    """Return "compiled" or "interpreted" (decision 0022)."""
    return "interpreted" if store.__file__.endswith(".py") else "compiled"


@functools.cache
def allocator() -> str:
    """Return the name of the allocator for Python objects, which the environment selects."""
    name = os.environ.get("PYTHONMALLOC") or "pymalloc"
    return "jemalloc" if name == "malloc" and c_library.has("mallctl") else name
