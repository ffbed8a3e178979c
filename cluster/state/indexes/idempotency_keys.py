"""Idempotency keys: which job holds each key, for how long, and how keys are removed.

A key is held either for a window after its create or until its job ends. Windows differ between
keys, so keys are kept in one FIFO per power of two of the window, in creation order, and trimming
looks only at the heads of those few queues. A key therefore stays in memory for at most twice its
window, but lookups treat it as expired at the exact time. The lookup table is sharded, as in
`dedup`. Keys with the default window have FIFOs of their own, for `cut_short`.

A key held until its job ends is released with the job. It is still stored with the job afterwards,
because replaying a dead letter must hold it again.

When keys take much memory, the leader has the oldest ones *packed*. So a packed key is older than
every object with a window, and a lookup tries the objects first. Packed keys are not in the order
of their expiry, so the leader searches for those that have ended.
"""

# Compiled with mypyc.

import sys
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import Final
from zlib import crc32

from mypy_extensions import mypyc_attr

from timeball.cluster.state.indexes import packed_keys
from timeball.cluster.state.indexes.fifo import Fifo
from timeball.cluster.state.indexes.packed_keys import DIGEST_BYTES, PackedKey, PackedKeys
from timeball.cluster.state.indexes.pages import counted
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.model.sizes import string_bytes

_SHARDS: Final = 64
_KEY_BYTES: Final = 130
_APP_BYTES: Final = 16
_TENANT_BYTES: Final = 32
_WINDOW_CLASSES: Final = 64
_FINGERPRINT: Final = (1 << 60) - 1


_HASHED: Final = "\nerased:"
UNTIL_ENDED: Final = 0
"""The window of a key that is held until its job ends."""

KeyName = str | tuple[str, str]
"""A key's lookup name: the key itself, or (queue, key) if its scope is the queue."""


@mypyc_attr(acyclic=True)
class IdempotencyKey:
    """An idempotency key with its request's fingerprint and its job.

    It is held for `window_ms` from `since_ms` (the job's creation, in log time), or `UNTIL_ENDED`.
    """

    __slots__ = (
        "fingerprint",
        "has_default_window",
        "job",
        "name",
        "nominal_ms",
        "queue",
        "since_ms",
        "window_ms",
    )

    def __init__(
        self,
        name: KeyName,
        since_ms: int,
        fingerprint: int,
        job: int,
        nominal_ms: int,
        window_ms: int,
        queue: str = "",
        has_default_window: bool = False,
    ) -> None:
        self.name = name
        self.since_ms = since_ms
        self.fingerprint = fingerprint
        self.job = job
        self.nominal_ms = nominal_ms
        self.window_ms = window_ms
        self.queue = sys.intern(queue)
        """The queue whose share it takes; "" below `QUEUE_SHARES`, and if it has no window."""
        self.has_default_window = has_default_window
        """Whether its request has stated none. It is recorded together with `queue`."""

    def covering_job(self) -> int:
        """Return the job that a repeat of the submit gets."""
        return self.job

    def app(self) -> str:
        """Return the app of its job, if it has recorded one."""
        return ""

    def tenant_digest(self) -> int:
        return 0

    def end_window(self) -> None:
        """Free the name. The record leaves like any other that has expired."""
        self.since_ms = 0  # so long ago that no repair of log time revives it

    def holds(self, now_ms: int) -> bool:
        """Return whether the key is within its window or has none."""
        return self.since_ms + self.window_ms > now_ms or self.window_ms == UNTIL_ENDED


@mypyc_attr(acyclic=True)
class OwnedKey(IdempotencyKey):
    """A key that records its job's app and tenant, because its window may outlast the job."""

    __slots__ = ("_app", "_tenant_digest")

    def __init__(self, key: IdempotencyKey, app: str, tenant_digest: int) -> None:
        super().__init__(
            name=key.name,
            since_ms=key.since_ms,
            fingerprint=key.fingerprint,
            job=key.job,
            nominal_ms=key.nominal_ms,
            window_ms=key.window_ms,
            queue=key.queue,
            has_default_window=key.has_default_window,
        )
        self._app = sys.intern(app)
        self._tenant_digest = tenant_digest

    def app(self) -> str:
        return self._app

    def tenant_digest(self) -> int:
        return self._tenant_digest


def digest_of_tenant(tenant: str) -> int:
    """Return 0 for none. A key has no tenant's name, since it outlasts an erasure."""
    return crc32(tenant.encode())


def _owner_bytes(key: IdempotencyKey) -> int:
    return (_APP_BYTES if key.app() else 0) + (_TENANT_BYTES if key.tenant_digest() else 0)


@mypyc_attr(acyclic=True)
class MergedKey(OwnedKey):
    """The key of a submit that was merged into a debounced job.

    Its `job` is an unused id, which only gives the key its place in the order of creation.
    """

    __slots__ = ("_merged_into",)

    def __init__(self, key: IdempotencyKey, merged_into: int, app: str, tenant_digest: int) -> None:
        super().__init__(key, app, tenant_digest)
        self._merged_into = merged_into

    def covering_job(self) -> int:
        return self._merged_into


def key_name(key: str, queue: str, *, within_queue: bool) -> KeyName:
    """Return a key's lookup name."""
    return (queue, key) if within_queue else key


def short_fingerprint(fingerprint: bytes) -> int:
    """Return a fingerprint's last 60 bits, which take a third less memory than the bytes."""
    return int.from_bytes(fingerprint) & _FINGERPRINT


def window_class(window_ms: int, is_default: bool) -> int:
    """Return the number of the FIFO for keys with this window."""
    return window_ms.bit_length() + (_WINDOW_CLASSES if is_default else 0)


class IdempotencyKeys:
    """All held keys, and the keys of stored jobs that may be held again."""

    def __init__(self) -> None:
        self._shards: list[dict[KeyName, IdempotencyKey]] = [{} for _ in range(_SHARDS)]
        self._orders: dict[int, Fifo[IdempotencyKey]] = {}
        """Keys with a window, by window class, in creation order."""
        self._of_jobs: list[dict[int, IdempotencyKey]] = [{} for _ in range(_SHARDS)]
        """Keys held until their job ends, by job id, for as long as the job is stored."""
        self._covered: dict[KeyName, IdempotencyKey] = {}
        """Keys with a window whose name a job holds until its end. They count again after it."""
        self.of_deleted: dict[int, IdempotencyKey] = {}
        """By job id, the kept keys of the jobs that this entry has deleted, for the archive."""
        self.packed = PackedKeys()
        self.windowed = 0
        """How many keys with a window are objects."""
        self.size = 0
        """Their bytes, and those of the packed keys. The other keys count as part of their jobs."""
        self.size_by_queue: dict[str, int] = {}
        self.held = 0
        """How many keys are held until their job ends."""
        self.forgotten_ms = 0
        """When a key last left within its window. Snapshots of levels 21 and 22 have that time."""
        self.has_hashes = False
        """Whether `replace_by_hash` may have been used. It only saves lookups."""

    def __iter__(self) -> Iterator[IdempotencyKey]:
        """Iterate over the current objects with a window: by class, then oldest first."""
        return chain.from_iterable([iter(order) for order in self._orders.values()])

    def find(self, name: KeyName, now_ms: int) -> IdempotencyKey | None:
        record = self._shards[hash(name) % _SHARDS].get(name)
        if record is not None and record.holds(now_ms):
            return record
        if self.has_hashes:
            # The key of an erased job is stored only as a hash, and must still recognise a repeat.
            hashed = _hashed(name)
            record = self._shards[hash(hashed) % _SHARDS].get(hashed)
            if record is not None and record.holds(now_ms):
                return record
        packed = self.packed.get(_digest(name)) if self.packed.size else None
        if packed is None or packed.since_ms + packed.window_ms <= now_ms:
            return None
        return _unpacked(name, packed)

    def find_repeated(
        self, name: KeyName, fingerprint: bytes, now_ms: int
    ) -> IdempotencyKey | None:
        """Like `find`, but only if the key's request had this fingerprint."""
        record = self.find(name, now_ms)
        if (
            record is None
            or not fingerprint
            or record.fingerprint != short_fingerprint(fingerprint)
        ):
            return None
        return record

    def of_job(self, job: Job, now_ms: int) -> IdempotencyKey | None:
        """Return a job's key; None if it has none or no longer holds it."""
        key = job.idempotency_key
        if key:
            for within_queue in (False, True):
                record = self.find(key_name(key, job.queue, within_queue=within_queue), now_ms)
                if record is not None and record.job == job.id:
                    return record
        return None

    # With a window.

    def add(self, record: IdempotencyKey) -> None:
        """Add a key with a window. Within a window class, job ids must ascend.

        A loaded snapshot may add several records with one name in any order. A key held until its
        job ends takes precedence, then the key of the newest job; all others have expired.
        """
        self._name(record)
        number = window_class(record.window_ms, record.has_default_window)
        order = self._orders.get(number)
        if order is None:
            order = Fifo[IdempotencyKey]()
            # Trimming and snapshots go through the classes in order, which must be the same on all
            # nodes.
            self._orders = dict(sorted([*self._orders.items(), (number, order)]))
        order.append(record)
        self.windowed += 1
        self._count(record, 1)

    def replace(self, record: IdempotencyKey) -> None:
        """Like `add`, for a name that may be held. Its earlier key must never count again."""
        if self.packed.size:
            self._remove_packed(self.packed.get(_digest(record.name)))
        self.add(record)

    def _count(self, record: IdempotencyKey, one: int) -> None:
        size = one * (key_bytes(record.name) + _owner_bytes(record))
        self.size += size
        add_count(self.size_by_queue, record.queue, size)

    def has_expired(self, now_ms: int) -> bool:
        """Return whether `trim` would remove a key whose window has ended."""
        return any(len(order) and not order.oldest.holds(now_ms) for order in self._orders.values())

    def has_overlong(self, now_ms: int, default_ms: int, max_ms: int) -> bool:
        """Return whether `cut_short` would remove a key."""
        oldest = [order.oldest for order in self._orders.values() if len(order)]
        return any(_is_overlong(key, now_ms, default_ms, max_ms) for key in oldest)

    def cut_short(self, now_ms: int, default_ms: int, max_ms: int, steps: int) -> None:
        """Remove up to `steps` keys that outlast this default window, or this longest one."""
        # Lookups go by a key's own window. So a setting that is raised again revives no key.
        for order in self._orders.values():
            while steps and len(order) and _is_overlong(order.oldest, now_ms, default_ms, max_ms):
                self._forget(order)
                steps -= 1

    def usual_window_ms(self) -> int:
        """Return the window of a packed key, or of one in the largest class; 0 without keys."""
        packed = self.packed.first()
        if packed is not None:
            return packed.window_ms
        return max(self._orders.values(), key=len).newest.window_ms if self.windowed else 0

    def with_id(self, key_id: int) -> IdempotencyKey | None:
        """Return the object with a window whose `job` is this id."""
        for order in self._orders.values():
            # Each class is sorted by job id, so an erase needs no further index.
            low = 0
            high = len(order)
            while low < high:
                middle = (low + high) // 2
                if order.at(middle).job < key_id:
                    low = middle + 1
                else:
                    high = middle
            if low < len(order) and order.at(low).job == key_id:
                return order.at(low)
        return None

    def replace_by_hash(self, record: IdempotencyKey) -> None:
        """Forget the text of a key with a window. It still recognises a repeat."""
        self._unname(record)
        self._count(record, -1)
        record.name = _hashed(record.name)
        self._count(record, 1)
        self._name(record)
        self.has_hashes = True

    def _name(self, record: IdempotencyKey) -> None:
        shard = self._shards[hash(record.name) % _SHARDS]
        known = shard.get(record.name)
        if known is not None and known.window_ms == UNTIL_ENDED:
            shard = self._covered
            known = shard.get(record.name)
        if known is None or known.job < record.job:
            shard[record.name] = record

    def trim(self, now_ms: int, limit: int, steps: int) -> int:
        """Remove expired keys, then the oldest keys beyond `limit`; at most `steps` in total.

        Returns how many were removed before the end of their window.
        """
        for order in self._orders.values():
            while steps and len(order) and not order.oldest.holds(now_ms):
                self._forget(order)
                steps -= 1
        early = max(0, min(steps, self.windowed - limit))
        for _ in range(early):
            self._forget_oldest()
        return early

    def shrink(self, size: int, steps: int) -> int:
        """Remove up to `steps` of the oldest keys beyond `size` bytes. Returns how many."""
        removed = 0
        while removed < steps and self.size > size:
            self._forget_oldest()
            removed += 1
        return removed

    def _forget_oldest(self) -> None:
        self._forget(self._order_of_oldest())

    def _order_of_oldest(self) -> Fifo[IdempotencyKey]:
        # Job ids rise with the log and are unique, so every node picks the same key.
        return min(filter(len, self._orders.values()), key=lambda one: one.oldest.job)

    def _forget(self, order: Fifo[IdempotencyKey]) -> None:
        record = order.take()
        self.windowed -= 1
        self._count(record, -1)
        self._unname(record)

    def _unname(self, record: IdempotencyKey) -> None:
        shard = self._shards[hash(record.name) % _SHARDS]
        # A newer key may have taken the name after this one's window.
        if shard.get(record.name) is record:
            del shard[record.name]
            if self._covered and record.name in self._covered:
                shard[record.name] = self._covered.pop(record.name)
        elif self._covered and self._covered.get(record.name) is record:
            del self._covered[record.name]

    def rewind(self, now_ms: int) -> None:
        """Adjust keys after log time was set back, which can revive expired keys.

        Only the record that takes precedence (see `add`) may be revived. Which records a node can
        still find by name depends on when it loaded a snapshot, so all are indexed again first.
        """
        self.forgotten_ms = min(self.forgotten_ms, now_ms)
        records = list(self)
        for record in records:
            self._name(record)
        for record in records:
            counts = self._shards[hash(record.name) % _SHARDS][record.name] is record
            record.since_ms = min(record.since_ms, now_ms if counts else now_ms - record.window_ms)
        for shard in self._of_jobs:
            for record in shard.values():
                record.since_ms = min(record.since_ms, now_ms)
        if self.packed.size:
            self._rewind_packed(now_ms)

    # Packed.

    def pack_oldest(self, count: int, now_ms: int) -> int:
        """Pack up to `count` keys, and return how many. Those that have expired are dropped."""
        count = max(0, min(count, self.windowed))
        for _ in range(count):
            order = self._order_of_oldest()
            record = order.oldest
            self._forget(order)
            digest = _digest(record.name)
            self._remove_packed(self.packed.get(digest))  # an earlier holder of the name
            if record.holds(now_ms):
                self._add_packed(_packed(digest, record))
        return count

    def sweep(self, digests: Iterable[bytes], now_ms: int, default_ms: int, max_ms: int) -> int:
        """Remove those packed keys that have expired, or that `cut_short` would remove."""
        count = 0
        for digest in digests:
            record = self.packed.by_digest.get(digest) if len(digest) == DIGEST_BYTES else None
            if record and packed_keys.ended_among([record[0]], now_ms, default_ms, max_ms):
                self._remove_packed(self.packed.get(digest))
                count += 1
        return count

    def free_packed(self, key_id: int, text: str) -> None:
        """Free the packed key whose `job` is this id, if any. `text` is that of the job's key."""
        key = self.packed.scoped_with_id(key_id) or self.packed.get(_digest(text))
        if key is not None and key.job == key_id and not key.flags & packed_keys.IS_MERGED:
            self._remove_packed(key)

    def load_owner(self, number: int, queue: str, app: str, size: int) -> bool:
        """Add an owner of packed keys from a snapshot. Return False if it is invalid."""
        is_valid = self.packed.load_owner(number, queue, app, size)
        if is_valid:
            self._count_packed(queue, counted(size))
        return is_valid

    def _add_packed(self, key: PackedKey) -> None:
        self._count_packed(key.queue, self.packed.add(key))

    def _remove_packed(self, key: PackedKey | None) -> None:
        if key is not None:
            self._count_packed(key.queue, self.packed.remove(key))

    def _count_packed(self, queue: str, size: int) -> None:
        self.size += size
        add_count(self.size_by_queue, queue, size)

    def _rewind_packed(self, now_ms: int) -> None:
        for shard in self._shards:
            for name in shard:  # it takes precedence, so an earlier holder must not be revived
                self._remove_packed(self.packed.get(_digest(name)))
        start = b""
        while True:
            heads, start = self.packed.page(start, 1_000)
            for digest in packed_keys.stamped_after(heads, now_ms):
                key = self.packed.get(digest)
                assert key is not None
                self._remove_packed(key)
                key.since_ms = now_ms
                self._add_packed(key)
            if not start:
                return

    # Until the job has ended.

    def keep(self, record: IdempotencyKey) -> None:
        """Store a key that is held until its job ends, for as long as the job is stored."""
        self._of_jobs[_shard(record.job)][record.job] = record

    def kept(self, job_id: int) -> IdempotencyKey | None:
        """Return the key that a job holds, or held, until its end."""
        return self._of_jobs[_shard(job_id)].get(job_id)

    def acquire(self, record: IdempotencyKey) -> None:
        """Hold a name that no other job holds until its end."""
        shard = self._shards[hash(record.name) % _SHARDS]
        known = shard.get(record.name)
        if known is not None:
            self._covered[record.name] = known
        shard[record.name] = record
        self.held += 1

    def release(self, job_id: int) -> None:
        """Free the key of a job that has ended, if it was held until then."""
        record = self.kept(job_id)
        if record is not None and self._is_held_by(record):
            self._unname(record)
            self.held -= 1

    def acquire_again(self, job_id: int, now_ms: int) -> bool:
        """Hold a reopened job's key again. Returns False if another job has taken it.

        The limit on held keys does not apply here. Only dead letters can exceed it, and they have
        their own limit.
        """
        record = self.kept(job_id)
        if record is None or self._is_held_by(record):
            return True
        if self.find(record.name, now_ms) is not None:
            return False
        self.acquire(record)
        return True

    def drop(self, job_id: int) -> None:
        """Remove the stored key of a job that is being removed."""
        self._of_jobs[_shard(job_id)].pop(job_id, None)

    def _is_held_by(self, record: IdempotencyKey) -> bool:
        return self._shards[hash(record.name) % _SHARDS].get(record.name) is record


def _is_overlong(key: IdempotencyKey, now_ms: int, default_ms: int, max_ms: int) -> bool:
    return key.since_ms + (default_ms if key.has_default_window else max_ms) <= now_ms


def _packed(digest: bytes, key: IdempotencyKey) -> PackedKey:
    flags = packed_keys.HAS_DEFAULT_WINDOW if key.has_default_window else 0
    if not isinstance(key.name, str):
        flags |= packed_keys.IS_SCOPED
    if key.covering_job() != key.job:
        flags |= packed_keys.IS_MERGED
    return PackedKey(
        digest=digest,
        since_ms=key.since_ms,
        window_ms=key.window_ms,
        flags=flags,
        fingerprint=key.fingerprint,
        job=key.covering_job(),
        nominal_ms=key.nominal_ms,
        tenant_digest=key.tenant_digest(),
        queue=key.queue,
        app=key.app(),
    )


def _unpacked(name: KeyName, packed: PackedKey) -> IdempotencyKey:
    """Return a copy of a packed key."""
    key = IdempotencyKey(
        name=name,
        since_ms=packed.since_ms,
        fingerprint=packed.fingerprint,
        job=packed.job,
        nominal_ms=packed.nominal_ms,
        window_ms=packed.window_ms,
        queue=packed.queue,
        has_default_window=bool(packed.flags & packed_keys.HAS_DEFAULT_WINDOW),
    )
    if packed.flags & packed_keys.IS_MERGED:
        key.job = 0  # its own id only gave it a place among the objects
        return MergedKey(key, packed.job, packed.app, packed.tenant_digest)
    return OwnedKey(key, packed.app, packed.tenant_digest)


def _digest(name: KeyName) -> bytes:
    """A key whose text an erase has replaced has the same digest as before."""
    hashed = _hashed(name)
    text = hashed if isinstance(hashed, str) else f"{hashed[0]}\0{hashed[1]}"
    return blake2b(text.encode(errors="replace"), digest_size=DIGEST_BYTES).digest()


def _hashed(name: KeyName) -> KeyName:
    text = name if isinstance(name, str) else name[1]
    # A repeated erase must not hash the hash, which no lookup would find.
    if not text.startswith(_HASHED):
        text = _HASHED + blake2b(text.encode(errors="replace"), digest_size=16).hexdigest()
    return text if isinstance(name, str) else (name[0], text)


def key_bytes(name: KeyName) -> int:
    """Return the size of a key with a window."""
    if isinstance(name, str):
        return _KEY_BYTES + string_bytes(name)
    return _KEY_BYTES + string_bytes(name[0]) + string_bytes(name[1])


def _shard(job_id: int) -> int:
    # Ids within an entry are consecutive; ids of single-job entries share their low bits.
    return (job_id ^ job_id >> 12) % _SHARDS
