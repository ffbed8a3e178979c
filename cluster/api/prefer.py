"""What clients would rather have: `Prefer` (RFC 7240).

A preference is no demand: one that cannot be read, or that this node has no room for, is passed
over, and only an answer that honoured it says so, by the header `APPLIED`.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.http.messages import Request

APPLIED: Final = "Preference-Applied"
MAX_WAIT_S: Final = 60
MINIMAL: Final = "return=minimal"


def preferred_wait_s(prefer: str) -> int:
    """How long a client would wait, at most `MAX_WAIT_S`; 0 when it would not, or cannot say."""
    text = _preferred(prefer, "wait")
    sound = text.isascii() and text.isdigit() and len(text) <= 9
    return min(int(text), MAX_WAIT_S) if sound else 0


def prefers_minimal(request: Request) -> bool:
    """Whether a client would rather be told of a batch only what did not go as it asked."""
    prefer = request.headers.get("prefer")
    return prefer is not None and _preferred(prefer, "return") == "minimal"


def prefers_prefetch(request: Request) -> bool:
    """Whether a worker asks for reserved leases, which it may buffer."""
    prefer = request.headers.get("prefer")
    return prefer is not None and _preferred(prefer, "lease") == "reserved"


def _preferred(prefer: str, wanted: str) -> str:
    """The value of a preference, "" for none; of a name that comes twice the first counts."""
    for preference in prefer.split(","):
        name, _, value = preference.partition(";")[0].partition("=")
        if name.strip().lower() == wanted:
            return value.strip().strip('"')
    return ""
