"""The objects that hold values: their names, and how they are written and read.

    HASH/CLUSTER-0UNTIL-KEEPRANDOM            a copy of the value with this SHA-256
    HASH/CLUSTER-0UNTIL-KEEPRANDOM.unused-MS  a note that nothing referred to it at that time
    id/RANDOM                                 identifies the store, and every copy of it

A reference names only the hash, so equal values have equal references. No name is written twice, so
a deletion that was decided earlier cannot hit a later upload. Times are the cluster's. Until
`UNTIL`, a request may still be on its way to refer to the copy. `KEEP` is the uploader's setting in
seconds. A name without the zero before `UNTIL` does not have it, and is random there too.
"""

import hashlib
import re
import secrets
from contextlib import suppress
from typing import NamedTuple

from timeball.client.errors import StoredValueLost
from timeball.client.messages import StoreInfo
from timeball.client.store.access import StoreAccess, StoreUnavailable
from timeball.client.store.backends import PARTIAL

UNUSED = ".unused-"
EMPTY = memoryview(b"")
PROBES = "0" * 16
"""In place of a cluster's id. Any sweep deletes what an interrupted probe has left."""

_ID_FOLDER = "id"
_ID = re.compile(rf"{_ID_FOLDER}/([0-9a-f]{{32}})")
_KEY = re.compile(
    r"(?P<copy>(?P<hash>[0-9a-f]{64})/(?P<cluster>[0-9a-f]{16})-(?P<until>\d{1,16})"
    r"-(?P<keep>[0-9a-f]{8})[0-9a-f]{8})"
    rf"(?:{re.escape(UNUSED)}(?P<unused>\d{{1,16}}))?(?P<partial>{re.escape(PARTIAL)})?"
)


class ListedObject(NamedTuple):
    """An object that Timeball has written. `copy` is the key of the copy that it is or concerns."""

    key: str
    copy: str
    hash: str
    cluster: str
    until_ms: int
    keep_ms: int
    """The uploader's; 0 if the name does not have it."""
    unused_ms: int | None
    is_partial: bool


def entry_of(key: str) -> ListedObject | None:
    """Parse a key. Return None for any other object, which is never read or deleted."""
    if (found := _KEY.fullmatch(key)) is None:
        return None
    unused_ms = int(found["unused"]) if found["unused"] else None
    keep_ms = 1_000 * int(found["keep"], 16) if found["until"].startswith("0") else 0
    names = found["copy"], found["hash"], found["cluster"]
    return ListedObject(
        key, *names, int(found["until"]), keep_ms, unused_ms, bool(found["partial"])
    )


async def write(
    access: StoreAccess, digest: bytes, data: memoryview | None, info: StoreInfo
) -> int:
    """Ensure that the cluster has a recent copy of a value, and return its `until_ms`.

    Without `data`, the value is read from an older copy. Raises `StoredValueLost`.
    """
    keep_s = _keep_s(access)
    for copy in await _copies(access, digest):
        # With three quarters of `keep` left, no sweep can have chosen the copy, and the request
        # that refers to it ends before it expires.
        is_recent = copy.until_ms >= info.now_ms + keep_s * 750
        # Another cluster's sweep does not see our references, and a shorter `keep` would free the
        # value sooner than this uploader has asked.
        if copy.cluster == info.cluster and is_recent and copy.keep_ms >= keep_s * 1_000:
            # Its uploader may have renamed the file, and not yet synced the directory.
            await access.confirm(copy.key)
            return copy.until_ms
    until_ms = info.now_ms + access.store.keep_ms
    data = await read(access, digest) if data is None else data
    await _put(access, digest, data, info.cluster, until_ms)
    return until_ms


async def _put(
    access: StoreAccess, digest: bytes, data: memoryview, cluster: str, until_ms: int
) -> None:
    start = f"{digest.hex()}/{cluster}-0{until_ms}-{_keep_s(access):08x}"
    await access.put(lambda: start + secrets.token_hex(4), data)


def _keep_s(access: StoreAccess) -> int:
    return min(access.store.keep_ms // 1_000, 0xFFFFFFFF)


async def retire(access: StoreAccess, name: str, info: StoreInfo) -> list[str]:
    """Replace the cluster's recent copies of a value by an expired one, which no submit reuses.

    `name` is its hash. Return the keys of the cluster's expired copies, and of their notes.
    """
    digest = bytes.fromhex(name)
    own = await own_clusters(access, info)
    copies = [copy for copy in await _copies(access, digest) if copy.cluster in own]
    if recent := [copy for copy in copies if copy.until_ms > info.now_ms]:
        # An erasure calls this before it is sure that the value is unused, so a copy must remain.
        await _put(access, digest, await read(access, digest), info.cluster, info.now_ms)
    for copy in recent:
        await access.delete(copy.key)
    entries = filter(None, map(entry_of, await access.keys(name)))
    return [one.key for one in entries if one.cluster in own and one.until_ms <= info.now_ms]


async def own_clusters(access: StoreAccess, info: StoreInfo) -> set[str]:
    """Return the ids of the cluster, and of those whose objects it has adopted."""
    adopted = await access.keys(f"adopted-{info.cluster}")
    return {info.cluster, *(key.rpartition("/")[2] for key in adopted)}


async def read(access: StoreAccess, digest: bytes) -> memoryview:
    """Return the value with this hash, from any copy. Raises `StoredValueLost`."""
    return (await read_copy(access, digest))[1]


async def read_copy(access: StoreAccess, digest: bytes) -> tuple[str, memoryview]:
    """Like `read`, but return the key of the copy too."""
    problem = "is missing from"
    tried: set[ListedObject] = set()
    # It lists again, because a later copy may have just replaced the one that it tries.
    while copies := [copy for copy in await _copies(access, digest) if copy not in tried]:
        tried.add(copies[0])
        if (data := await access.get(copies[0].key)) is not None:
            if await access.compute(lambda: hashlib.sha256(data).digest()) == digest:
                return copies[0].key, data
            problem = "is damaged in"
    raise StoredValueLost(
        f"the value {digest.hex()} {problem} the store {access.store.name}; check that all clients "
        "and workers use the same store, and that nothing else changes it"
    )


async def _copies(access: StoreAccess, digest: bytes) -> list[ListedObject]:
    """List the copies of a value, the latest first."""
    entries = filter(None, map(entry_of, await access.keys(digest.hex())))
    copies = [entry for entry in entries if entry.key == entry.copy]
    return sorted(copies, key=lambda copy: -copy.until_ms)


async def ids_of(access: StoreAccess) -> list[str]:
    """Return the ids of the store. Workers that have started at once may each have given it one."""
    return [found[1] for found in map(_ID.fullmatch, await access.keys(_ID_FOLDER)) if found]


async def add_id(access: StoreAccess) -> str:
    """Give the store an id, and return it."""
    new_id = secrets.token_hex(16)
    await access.put(lambda: f"{_ID_FOLDER}/{new_id}", EMPTY)
    return new_id


async def probe(access: StoreAccess, *, writes: bool) -> None:
    """List and read an object, or write and delete one."""
    if writes:
        key = f"{secrets.token_hex(32)}/{PROBES}-0-{secrets.token_hex(8)}"
        await access.put(lambda: key, EMPTY)
        # Jobs need only the write. A worker may lack the right to delete.
        with suppress(StoreUnavailable):
            await access.delete(key)
    else:
        # Without an id, the response that an object is missing shows as well that reads work.
        await access.get(next(iter(await access.keys(_ID_FOLDER)), f"{_ID_FOLDER}/none"))
