"""Feature levels: what a cluster may use while its nodes run different releases.

A release supports all levels up to `SUPPORTED_LEVEL`. The state is at one of them, and only
`RaiseLevel` raises it. An operation above the state's level (see `Operation.required_level`) is
never proposed or applied.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

FIRST_LEVEL: Final = 1
"""The level of an empty state."""
SECOND_LEVEL: Final = 2
"""Code that is new at this level checks `level >= SECOND_LEVEL` and otherwise works as before."""
THIRD_LEVEL: Final = 3
FOURTH_LEVEL: Final = 4
FIFTH_LEVEL: Final = 5
SUPPORTED_LEVEL: Final = FIFTH_LEVEL
"""The highest level that this release supports."""
