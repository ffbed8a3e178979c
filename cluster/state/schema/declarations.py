"""The stored form of a job's declaration in code (decision 0033)."""

from __future__ import annotations

import msgspec

from timeball.cluster.state.schema.limits import MAX_QUEUE_CHARS

REMOVED = ""
"""The fingerprint of a declaration whose job was pruned."""
MAX_DECLARATIONS = 10_000
MAX_SUPERSEDED = 32
MAX_FINGERPRINT_CHARS = 32
MAX_MODULE_CHARS = 255


class Declaration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Which version of the code defines a named job. It outlives the job."""

    name: str
    queue: str
    module: str
    fingerprint: str
    superseded: tuple[str, ...] = ()
    """The fingerprints that were in effect before, newest first."""

    def is_valid(self) -> bool:
        """Check the limits."""
        return (
            0 < len(self.name) <= MAX_QUEUE_CHARS
            and 0 < len(self.queue) <= MAX_QUEUE_CHARS
            and len(self.module) <= MAX_MODULE_CHARS
            and len(self.fingerprint) <= MAX_FINGERPRINT_CHARS
            and len(self.superseded) <= MAX_SUPERSEDED
            and all(0 < len(each) <= MAX_FINGERPRINT_CHARS for each in self.superseded)
        )
