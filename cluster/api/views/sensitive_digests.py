"""Digests that tell an editor whether a sensitive argument has changed, but not its value.

A plain hash would give a PIN away, so they are keyed. The key never leaves this process, and each
digest begins with an id of it.
"""

import hmac
import secrets

from timeball.cluster.search.arguments import sensitive_values

_KEY = secrets.token_bytes(32)
_KEY_ID = secrets.token_hex(4)


def sensitive_digests(job_id: int, packed: bytes) -> dict[str, str]:
    """Return the digests of a job's marked payload, by the names of its sensitive arguments."""
    digests = {}
    for name, value in sensitive_values(packed).items():
        # With the job and the name, no reader learns that two arguments have the same value.
        digest = hmac.digest(_KEY, f"{job_id} {name!r} ".encode() + value, "sha256")
        digests[name] = f"{_KEY_ID}.{digest[:16].hex()}"
    return digests
