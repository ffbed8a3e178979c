"""What differs between Linux, macOS and Windows (decision 0057).

The node and a directory's client call these modules, and never ask which system they run on.
Unix's own modules are imported lazily and not on Windows, so that a client works without them.
"""

import sys

WINDOWS = sys.platform == "win32"


def production_problem() -> str:
    """Return why a node here may not serve other machines, or ""."""
    if sys.platform == "win32":
        return "on Windows, Timeball runs only for development and for one machine"
    return ""
