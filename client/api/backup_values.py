"""Appends to a backup the large values that its jobs refer to; see `store.backup_values`."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from timeball.client import errors
from timeball.client.api.stored_values import StoreCalls
from timeball.client.messages.backup import OBJECT, STORE, BackupInfo, BackupStore
from timeball.client.store import copies
from timeball.client.store.access import GiveUpPolicy, StoreAccess, StoreHealth
from timeball.client.store.backup_values import local_store, object_frames
from timeball.client.store.objects import STORE_VARIABLE, Store

_WriteFrame = Callable[[bytes, bytes], None]
_READ_MS = 600_000
"""The time limit for each value, which may have 256 MiB."""


class BackupValueCalls(StoreCalls):
    """The part of `Client.backup` that reads object stores."""

    async def _append_values(
        self, info: BackupInfo, digests: set[bytes], given: list[Store], write: _WriteFrame
    ) -> BackupInfo:
        """Write the frames of the values, and return `info` with their numbers."""
        stores = {one: await self._describe_store(one) for one in given or await self._own_stores()}
        unreached = []
        for wanted in info.stores:
            if any(set(wanted.ids) & set(known.ids) for known in stores.values()):
                continue
            if store := local_store(wanted):
                stores[store] = await self._describe_store(store)
            else:
                unreached.append(wanted.name)
        found: set[bytes] = set()
        for store, described in stores.items():
            access = self._backup_access(store, _READ_MS)
            found |= await _append_store(access, described, digests, write)
        lost = len(digests - found)
        # A value that no store has any more must not stop all further backups.
        if lost and (unreached or not stores):
            raise errors.InvalidRequest(
                f"jobs refer to {lost:,} large values in an object store that was not given "
                f"({', '.join(unreached) or 'that of the workers'}). Set {STORE_VARIABLE} or pass "
                "--store, or leave them out with --no-values"
            )
        return replace(info, values=len(found), lost_values=lost)

    async def _own_stores(self) -> list[Store]:
        # A key for backups may not ask a node of this machine for its development store.
        with suppress(errors.PermissionDenied):
            if store := await self._find_store():
                return [store]
        return []

    async def _describe_store(self, store: Store) -> BackupStore:
        ids = await copies.ids_of(self._backup_access(store, self.timeout_ms))
        return BackupStore(store.name, tuple(ids))

    def _backup_access(self, store: Store, each_ms: int) -> StoreAccess:
        give_up = GiveUpPolicy(each_ms=each_ms, retries_refusals=False)
        return self._access(store, give_up, StoreHealth())


async def _append_store(
    access: StoreAccess, described: BackupStore, digests: set[bytes], write: _WriteFrame
) -> set[bytes]:
    """Write the values that one store has, and return their hashes."""
    found: set[bytes] = set()
    for digest in sorted(digests):
        try:
            key, data = await copies.read_copy(access, digest)
        except errors.StoredValueLost:
            continue
        if not found:
            write(STORE, msgspec.json.encode(described))
        found.add(digest)
        for frame in object_frames(key, data):
            write(OBJECT, frame)
    return found
