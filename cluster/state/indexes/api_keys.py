"""API keys by name and by digest."""

from __future__ import annotations

from collections.abc import Iterator

from timeball.cluster.state.indexes.listings import SortedNames
from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.api_keys import ApiKey

_RECORD_BYTES = 600


class ApiKeys:
    """The stored API keys, including revoked and expired ones. Names and digests are unique."""

    def __init__(self) -> None:
        self._by_name: dict[str, ApiKey] = {}
        self._by_digest: dict[bytes, ApiKey] = {}
        self._names = SortedNames()
        self.size = 0
        """Their bytes in the memory budget."""

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[ApiKey]:
        """Iterate over the current keys by name, unaffected by later changes."""
        return iter([self._by_name[name] for name in self._names])

    def named(self, name: str) -> ApiKey | None:
        """Return the key with this name."""
        return self._by_name.get(name)

    def with_digest(self, digest: bytes) -> ApiKey | None:
        """Return the key with this SHA-256 digest."""
        return self._by_digest.get(digest)

    def after(self, name: str, limit: int) -> list[ApiKey]:
        """Return the first `limit` keys whose names sort after `name`."""
        return [self._by_name[each] for each in self._names.after(name, limit)]

    def put(self, key: ApiKey) -> None:
        """Add a key, replacing any that has its name."""
        if key.name in self._by_name:
            self.remove(key.name)
        self._by_name[key.name] = self._by_digest[key.digest] = key
        self._names.add(key.name)
        self.size += _size_of(key)

    def remove(self, name: str) -> None:
        """Remove a key, which must be present."""
        self.size -= _size_of(self._by_name[name])
        del self._by_digest[self._by_name.pop(name).digest]
        self._names.remove(name)


def _size_of(key: ApiKey) -> int:
    return _RECORD_BYTES + sum(map(string_bytes, (key.name, *key.queues)))
