"""The stored form of an API key. It holds a hash of the key, never the key itself."""

from collections.abc import Callable
from functools import lru_cache

import msgspec

ROLES = ("submit", "work", "read", "operate", "backup", "admin")
DIGEST_BYTES = 32
_MIN_USE_STEP_MS = 10_000
_MAX_USE_STEP_MS = 6 * 3_600_000

Scope = tuple[str, ...]
"""Queue names, and prefixes that end in `*`. Empty means all queues."""
# Grants share the list of queues, so that whatever stores a scope carries them too.
LIMIT_GRANT = "limit:"
"""In the scope of an API key or a bulk action, it precedes a pattern of the limits that may be
used. No queue's name contains a colon."""


def split_scope(scope: Scope) -> tuple[Scope, Scope]:
    """Return the patterns of the queues and those of the limits."""
    queues = tuple(one for one in scope if not one.startswith(LIMIT_GRANT))
    return queues, tuple(one.removeprefix(LIMIT_GRANT) for one in scope if one not in queues)


@lru_cache(maxsize=256)
def in_scope(scope: Scope) -> Callable[[str], bool]:
    """Return the test of whether a queue is in a scope. No limited scope has the queue ""."""
    names = frozenset(one for one in scope if not one.endswith("*"))
    prefixes = tuple(one[:-1] for one in scope if one.endswith("*"))
    # What concerns the whole cluster has the queue "". Even the pattern `*` must not match it.
    return lambda queue: not scope or queue in names or (queue != "" and queue.startswith(prefixes))


class ApiKey(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One API key. Times are epoch milliseconds; 0 means never. Add fields only at the end."""

    name: str
    # A key is a long random secret and no password, so a fast hash without a salt suffices.
    digest: bytes
    """The SHA-256 hash of the key's text."""
    roles: tuple[str, ...]
    queues: Scope = ()
    expires_ms: int = 0
    created_ms: int = 0
    """Set from log time when the key is stored."""
    revoked_ms: int = 0

    def is_active(self, now_ms: int) -> bool:
        """Return whether the key is neither revoked nor expired."""
        return not self.revoked_ms and not 0 < self.expires_ms <= now_ms

    @property
    def lifetime_ms(self) -> int:
        """The time from the creation of a key to its expiry, if it has one."""
        return self.expires_ms - self.created_ms

    @property
    def use_step_ms(self) -> int:
        """The least time between two recorded uses of a key that expires."""
        # Each recorded use is a log entry. They serve only to warn when a key in use is about to
        # expire.
        return min(max(self.lifetime_ms // 16, _MIN_USE_STEP_MS), _MAX_USE_STEP_MS)


class KeyUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When a key that expires was last recorded as used, and the longest time between records."""

    digest: bytes
    last_ms: int
    # A key counts as in use until it is silent for twice this long, so a weekly job's key counts.
    longest_pause_ms: int
