"""Parses the `Prefer` header (RFC 7240).

A preference is optional: the node ignores one that it cannot parse or has no capacity for. Only a
response that honours a preference has the header `APPLIED`.
"""

# Compiled with mypyc.

from __future__ import annotations

from functools import lru_cache
from typing import Final

from timeball.cluster.http.messages import Request

APPLIED: Final = "Preference-Applied"
MAX_WAIT_S: Final = 60
MINIMAL: Final = "return=minimal"


def preferred_wait_s(prefer: str) -> int:
    """Return the wait that the client requests, at most `MAX_WAIT_S`; 0 if absent or invalid."""
    return min(_number(_preferred(prefer, "wait")), MAX_WAIT_S)


def prefers_minimal(request: Request) -> bool:
    """Return whether the client wants a batch response to list only the items that failed."""
    prefer = request.headers.get("prefer")
    return prefer is not None and _preferred(prefer, "return") == "minimal"


def prefers_deferring(request: Request) -> bool:
    """Return whether the client of a replay by filter replays the debounced letters itself."""
    return _preferred(request.headers.get("prefer", ""), "debounced") == "deferred"


class ClaimPreferences:
    """What a worker asks for in a claim; see `ClaimRequest`."""

    def __init__(self, prefer: str) -> None:
        self.prefetch: Final = _preferred(prefer, "lease") == "reserved"
        self.ahead: Final = self.prefetch and _preferred(prefer, "delivery") == "ahead"
        self.share: Final = _number(_preferred(prefer, "share"))


@lru_cache(maxsize=64)
def claim_preferences(prefer: str) -> ClaimPreferences:
    """Parse the header of a claim."""
    return ClaimPreferences(prefer)


def _number(text: str) -> int:
    return int(text) if text.isascii() and text.isdigit() and len(text) <= 9 else 0


def _preferred(prefer: str, wanted: str) -> str:
    """Return a preference's value, or "" if it has none. If repeated, the first one counts."""
    for preference in prefer.split(","):
        name, _, value = preference.partition(";")[0].partition("=")
        if name.strip().lower() == wanted:
            return value.strip().strip('"')
    return ""
