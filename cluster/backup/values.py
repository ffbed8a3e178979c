"""Puts the stored values of a backup back into their object stores.

An object gets the key that it had. So the restores of all nodes write the same objects, and only
the first has anything to do.
"""

from collections.abc import Sequence

import msgspec

from timeball.client.messages.backup import OBJECT, STORE, BackupStore
from timeball.client.store.backends import Backend
from timeball.client.store.backup_values import ObjectPart, References, local_store
from timeball.client.store.objects import Store
from timeball.cluster.backup.source import Readable, read_frames

_PUT_LIMIT_S = 1_800


class NoStore(Exception):
    """No store was given for some values. The message names the one that had them."""


class BackedUpValues:
    """What a backup has of object stores. `note` must see all its frames first."""

    def __init__(self) -> None:
        self.stores: list[BackupStore] = []
        self._needed = References()
        self._held: set[bytes] = set()

    def note(self, kind: bytes, data: bytes) -> None:
        """Look at the next frame. Raises ValueError if it is damaged."""
        self._needed.add(kind, data)
        try:
            if kind == STORE:
                self.stores.append(msgspec.json.decode(data, type=BackupStore))
            elif kind == OBJECT:
                key = msgspec.msgpack.decode(data, type=ObjectPart).key
                self._held.add(bytes.fromhex(key.partition("/")[0]))
        except msgspec.DecodeError as error:
            raise ValueError(f"its large values are damaged: {error}") from error

    @property
    def held(self) -> int:
        """The number of values in the backup."""
        return len(self._held)

    @property
    def lacking(self) -> int:
        """The number of values to which the backup only refers."""
        return len(self._needed.digests - self._held)

    def targets(self, given: Sequence[Store]) -> list[Store]:
        """Choose a store in place of each of `stores`. Raises NoStore and OSError."""
        return [self._target(wanted, given) for wanted in self.stores]

    def _target(self, wanted: BackupStore, given: Sequence[Store]) -> Store:
        if len(self.stores) == len(given) == 1:
            return given[0]
        for store in given:
            keys = store.backend.keys("id")
            if store.name == wanted.name or any(f"id/{one}" in keys for one in wanted.ids):
                return store
        found = local_store(wanted)
        if found is None:
            raise NoStore(wanted.name)
        return found


def restore_values(file: Readable, targets: Sequence[Store]) -> None:
    """Write the objects of a verified backup that its `targets` lack. Raises OSError."""
    read_frames(file, _Writer([target.backend for target in targets]).add)


class _Writer:
    """Writes the objects of each `STORE` frame to the next of the backends."""

    def __init__(self, backends: list[Backend]) -> None:
        self._backends = backends
        self._place = -1
        self._data = bytearray()

    def add(self, kind: bytes, data: bytes) -> None:
        if kind == STORE:
            self._place += 1
            # The restored cluster's workers refuse a store that lacks the id which it has recorded.
            for one in msgspec.json.decode(data, type=BackupStore).ids:
                self._put(f"id/{one}", memoryview(b""))
        elif kind == OBJECT:
            part = msgspec.msgpack.decode(data, type=ObjectPart)
            self._data += part.data
            if part.is_last:
                self._put(part.key, memoryview(self._data))
                self._data = bytearray()

    def _put(self, key: str, data: memoryview) -> None:
        backend = self._backends[self._place]
        if key not in backend.keys(key.partition("/")[0]):
            backend.put(key, data, _PUT_LIMIT_S)
