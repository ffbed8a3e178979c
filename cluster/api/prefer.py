"""Parses the `Prefer` header (RFC 7240).

A preference is optional: the node ignores one that it cannot parse or has no capacity for. Only a
response that honours a preference has the header `APPLIED`.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.http.messages import Request

APPLIED: Final = "Preference-Applied"
MAX_WAIT_S: Final = 60
MINIMAL: Final = "return=minimal"


def preferred_wait_s(prefer: str) -> int:
    """Return the wait that the client requests, at most `MAX_WAIT_S`; 0 if absent or invalid."""
    text = _preferred(prefer, "wait")
    sound = text.isascii() and text.isdigit() and len(text) <= 9
    return min(int(text), MAX_WAIT_S) if sound else 0


def prefers_minimal(request: Request) -> bool:
    """Return whether the client wants a batch response to list only the items that failed."""
    prefer = request.headers.get("prefer")
    return prefer is not None and _preferred(prefer, "return") == "minimal"


def prefers_prefetch(request: Request) -> bool:
    """Whether a worker asks for reserved leases, which it may buffer."""
    prefer = request.headers.get("prefer")
    return prefer is not None and _preferred(prefer, "lease") == "reserved"


def _preferred(prefer: str, wanted: str) -> str:
    """Return a preference's value, or "" if it has none. If repeated, the first one counts."""
    for preference in prefer.split(","):
        name, _, value = preference.partition(";")[0].partition("=")
        if name.strip().lower() == wanted:
            return value.strip().strip('"')
    return ""
