"""Identifies the difference that has parked a run, and finds those that an operator has accepted.

The rule of replays names what it would have to allow with *keys*, such as "left out: charge". A
difference consists of their digests, because a name may be long or sensitive. When an operator lets
the run go on, the cluster stores the difference in the name of a checkpoint.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b

from timeball.client.messages.internal_records import ACCEPTED


def difference_of(keys: Iterable[str]) -> str:
    """Return the difference that consists of these keys."""
    return ".".join(map(_digest, keys))


class Accepted:
    """The keys of the accepted differences, given the names of a run's checkpoints."""

    def __init__(self, names: Iterable[str]) -> None:
        differences = [name.removeprefix(ACCEPTED) for name in names if name.startswith(ACCEPTED)]
        self._digests = {digest for each in differences for digest in each.split(".")}

    def __contains__(self, key: str) -> bool:
        return bool(self._digests) and _digest(key) in self._digests


def _digest(key: str) -> str:
    return blake2b(key.encode(errors="replace"), digest_size=6).hexdigest()
