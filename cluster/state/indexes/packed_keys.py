"""Idempotency keys with a window, as bytes. `idempotency_keys` packs and finds them.

A packed key has a digest in place of its name, so an erase has nothing to remove from it. Its queue
and its app are shared with other keys, as its *owner*.
"""

# Compiled with mypyc.

from typing import Final
from zlib import crc32

from timeball.cluster.state.indexes.pages import Pages, counted

DIGEST_BYTES: Final = 12
_WIDTH: Final = 51
_ID_BYTES: Final = 7
_HINT_BYTES: Final = 4
"""The leading bytes of a digest, which lead to very few keys."""
_KEY_BYTES: Final = _WIDTH + 6
"""With a page's header, and what the allocator loses."""
_SCOPE_BYTES: Final = _ID_BYTES + _HINT_BYTES + 2
_OWNER_BYTES: Final = 400
_OWNERS: Final = 1 << 24

IS_SCOPED: Final = 1
IS_MERGED: Final = 2
HAS_DEFAULT_WINDOW: Final = 4
_FINGERPRINT_BITS: Final = 60


class PackedKey:
    """The fields of a packed key. `job` is the one that a repeat gets."""

    def __init__(
        self,
        digest: bytes,
        since_ms: int,
        window_ms: int,
        flags: int,
        fingerprint: int,
        job: int,
        nominal_ms: int,
        tenant_digest: int,
        queue: str,
        app: str,
    ) -> None:
        self.digest = digest
        self.since_ms = since_ms
        self.window_ms = window_ms
        self.flags = flags
        self.fingerprint = fingerprint
        self.job = job
        self.nominal_ms = nominal_ms
        self.tenant_digest = tenant_digest
        self.queue = queue
        self.app = app

    def is_listed_by_id(self) -> bool:
        """Whether its job cannot tell its name: it may have moved, or be a workflow."""
        return self.flags & (IS_SCOPED | IS_MERGED) == IS_SCOPED


class _Owner:
    def __init__(self, number: int, queue: str, app: str, size: int) -> None:
        self.number = number
        self.queue = queue
        self.app = app
        self.size = size
        """Its own bytes, and those of its keys."""


def _since_ms(head: bytes) -> int:
    return int.from_bytes(head[12:18])


def _window_ms(head: bytes) -> int:
    return int.from_bytes(head[18:23])


def _flags(head: bytes) -> int:
    return head[23] >> 4


class PackedKeys:
    """The keys by digest. `add` and `remove` return the bytes that the budget must count."""

    def __init__(self) -> None:
        self.by_digest = Pages(DIGEST_BYTES, _WIDTH)
        self.by_id = Pages(_ID_BYTES, _ID_BYTES + _HINT_BYTES)
        self.size = 0
        self._owners: dict[int, _Owner] = {}
        self._owners_by_name: dict[tuple[str, str], _Owner] = {}

    def get(self, digest: bytes) -> PackedKey | None:
        record = self.by_digest.get(digest)
        return None if record is None else self._decode(record[0])

    def first(self) -> PackedKey | None:
        heads = self.by_digest.heads_from(b"", 1)
        return self._decode(heads[0]) if heads else None

    def scoped_with_id(self, key_id: int) -> PackedKey | None:
        record = self.by_id.get(key_id.to_bytes(_ID_BYTES))
        if record is None:
            return None
        hint = record[0][_ID_BYTES:]
        count = self.by_digest.count_between(hint, hint + b"\xff" * _WIDTH)
        for head in self.by_digest.heads_from(hint, count):
            key = self._decode(head)
            if key.job == key_id and key.is_listed_by_id():
                return key
        return None

    def add(self, key: PackedKey) -> int:
        """Add a key whose digest is absent."""
        owner = self._owners_by_name.get((key.queue, key.app))
        before = 0 if owner is None else counted(owner.size)
        if owner is None:
            # Every node must choose the same number, whichever owners it has seen come and go.
            number = crc32(f"{key.queue} {key.app}".encode()) % _OWNERS
            while number in self._owners:
                number = (number + 1) % _OWNERS
            owner = self._add_owner(_Owner(number, key.queue, key.app, _OWNER_BYTES))
        fields = [
            key.digest,
            key.since_ms.to_bytes(6),
            key.window_ms.to_bytes(5),
            (key.flags << _FINGERPRINT_BITS | key.fingerprint).to_bytes(8),
            key.job.to_bytes(_ID_BYTES),
            key.nominal_ms.to_bytes(6),
            key.tenant_digest.to_bytes(4),
            owner.number.to_bytes(3),
        ]
        self.by_digest.add(b"".join(fields))
        if key.is_listed_by_id():
            self.by_id.add(key.job.to_bytes(_ID_BYTES) + key.digest[:_HINT_BYTES])
        self._count(owner, key, 1)
        return counted(owner.size) - before

    def _decode(self, head: bytes) -> PackedKey:
        owner = self._owners[int.from_bytes(head[48:])]
        return PackedKey(
            digest=head[:DIGEST_BYTES],
            since_ms=_since_ms(head),
            window_ms=_window_ms(head),
            flags=_flags(head),
            fingerprint=int.from_bytes(head[23:31]) % (1 << _FINGERPRINT_BITS),
            job=int.from_bytes(head[31:38]),
            nominal_ms=int.from_bytes(head[38:44]),
            tenant_digest=int.from_bytes(head[44:48]),
            queue=owner.queue,
            app=owner.app,
        )

    def remove(self, key: PackedKey) -> int:
        """Remove a key that is there."""
        self.by_digest.pop(key.digest)
        if key.is_listed_by_id():
            self.by_id.pop(key.job.to_bytes(_ID_BYTES))
        owner = self._owners_by_name[key.queue, key.app]
        before = counted(owner.size)
        self._count(owner, key, -1)
        if owner.size == _OWNER_BYTES:
            del self._owners[owner.number]
            del self._owners_by_name[key.queue, key.app]
            self.size -= _OWNER_BYTES
            return -before
        return counted(owner.size) - before

    def _count(self, owner: _Owner, key: PackedKey, one: int) -> None:
        size = _KEY_BYTES + (_SCOPE_BYTES if key.is_listed_by_id() else 0)
        owner.size += one * size
        self.size += one * size

    def _add_owner(self, owner: _Owner) -> _Owner:
        self._owners[owner.number] = owner
        self._owners_by_name[owner.queue, owner.app] = owner
        self.size += owner.size
        return owner

    def page(self, start: bytes, limit: int) -> tuple[list[bytes], bytes]:
        """Return encoded keys from a digest on, and the next `start`, which is b"" at the end."""
        heads = self.by_digest.heads_from(start, limit + 1)
        following = heads.pop()[:DIGEST_BYTES] if len(heads) > limit else b""
        return heads, following

    # Snapshots.

    def stored_owners(self) -> list[tuple[int, str, str, int]]:
        owners = [self._owners[number] for number in sorted(self._owners)]
        return [(one.number, one.queue, one.app, one.size) for one in owners]

    def load_owner(self, number: int, queue: str, app: str, size: int) -> bool:
        """Return False if the owner is invalid."""
        if number in self._owners or (queue, app) in self._owners_by_name or size <= _OWNER_BYTES:
            return False
        self._add_owner(_Owner(number, queue, app, size))
        return True

    def is_complete(self) -> bool:
        """Return whether the pages have as many keys as their owners say."""
        size = _KEY_BYTES * self.by_digest.count + _SCOPE_BYTES * self.by_id.count
        return self.size == size + _OWNER_BYTES * len(self._owners)


def ended_among(heads: list[bytes], now_ms: int, default_ms: int, max_ms: int) -> list[bytes]:
    """Return the digests of the encoded keys that outlast their own window, or these limits."""
    found: list[bytes] = []
    for head in heads:
        limit_ms = default_ms if _flags(head) & HAS_DEFAULT_WINDOW else max_ms
        if _since_ms(head) + min(_window_ms(head), limit_ms) <= now_ms:
            found.append(head[:DIGEST_BYTES])
    return found


def stamped_after(heads: list[bytes], now_ms: int) -> list[bytes]:
    """Return the digests of the encoded keys whose windows begin after this time."""
    return [head[:DIGEST_BYTES] for head in heads if _since_ms(head) > now_ms]
