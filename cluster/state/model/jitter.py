"""The constant offset between a recurring job's nominal times and its due times."""

# Compiled with mypyc.

from __future__ import annotations

import hashlib


def jitter_offset(job: int, jitter_ms: int) -> int:
    """Return an offset from 0 to `jitter_ms` that depends only on the job id.

    Every node computes the same value. A constant offset spreads jobs apart and keeps the order and
    spacing of each job's occurrences.
    """
    if jitter_ms <= 0:
        return 0
    digest = hashlib.blake2b(b"jitter-%d" % job, digest_size=8).digest()
    return int.from_bytes(digest, "big") % (jitter_ms + 1)
