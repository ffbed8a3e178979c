"""`Store`: the setting, and the objects that hold values.

    HASH/CLUSTER-UNTIL-RANDOM            a copy of the value with this SHA-256
    HASH/CLUSTER-UNTIL-RANDOM.unused-MS  a note that nothing referred to it at that time

A reference names only the hash, so equal values have equal references. No name is written twice, so
a deletion that was decided earlier cannot hit a later upload. Times are the cluster's. Until
`UNTIL`, a request may still be on its way to refer to the copy.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from timeball.client.errors import StoredValueLost
from timeball.client.messages import StoreInfo
from timeball.client.store.backends import PARTIAL, Backend, Bucket, Directory

STORE_VARIABLE = "TIMEBALL_STORE"
HOW_TO_SET = f"set {STORE_VARIABLE} or App(store=...) to a bucket's URL or a directory"
UNUSED = ".unused-"
DEFAULT_KEEP_MS = 86_400_000

_MIN_KEEP_MS = 10_000
_UNIT_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_BUCKETS = ("s3", "gs", "az")
_KEY = re.compile(
    r"(?P<copy>(?P<hash>[0-9a-f]{64})/(?P<cluster>[0-9a-f]{16})-(?P<until>\d{1,16})-[0-9a-f]{16})"
    rf"(?:{re.escape(UNUSED)}(?P<unused>\d{{1,16}}))?(?P<partial>{re.escape(PARTIAL)})?"
)


class Entry(NamedTuple):
    """An object that Timeball has written. `copy` is the key of the copy that it is or concerns."""

    key: str
    copy: str
    hash: str
    cluster: str
    until_ms: int
    unused_ms: int | None
    is_partial: bool


def entry_of(key: str) -> Entry | None:
    """Parse a key. Return None for any other object, which is never read or deleted."""
    if (found := _KEY.fullmatch(key)) is None:
        return None
    unused_ms = int(found["unused"]) if found["unused"] else None
    names = found["copy"], found["hash"], found["cluster"]
    return Entry(key, *names, int(found["until"]), unused_ms, bool(found["partial"]))


class Store:
    """An object store. Its methods block, and raise OSError during an outage.

    Raises ValueError for an invalid setting.
    """

    def __init__(self, setting: str) -> None:
        name, _, query = setting.partition("?")
        url, options = urlsplit(name), dict(parse_qsl(query, keep_blank_values=True))
        self.name = name
        """Without the options, which may hold a secret."""
        self.keep_ms = _parse_keep(options.pop("keep", None))
        self.backend: Backend
        if name and not (url.scheme or "://" in name or options):
            self.backend = Directory(Path(name).expanduser().absolute())
        elif url.scheme in _BUCKETS and url.netloc and "@" not in url.netloc:
            self.backend = Bucket(self.name, options)
        elif url.scheme == "file" and url.path.startswith("/") and not (url.netloc or options):
            self.backend = Directory(Path(unquote(url.path)))
        else:
            raise ValueError(
                "a store is a directory, file:///PATH, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or "
                "az://CONTAINER/PREFIX; a directory has no option except keep"
            )

    def probe(self) -> None:
        """List, write and delete an empty object."""
        folder = f"probe-{secrets.token_hex(8)}"
        list(self.backend.keys(folder))
        self.backend.put(f"{folder}/empty", memoryview(b""))
        self.backend.delete(f"{folder}/empty")

    def write(self, digest: bytes, data: memoryview | None, info: StoreInfo) -> int:
        """Ensure that the cluster has a recent copy of a value, and return its `until_ms`.

        Without `data`, the value is read from an older copy. Raises `StoredValueLost`.
        """
        for copy in self._copies(digest):
            if copy.cluster == info.cluster and copy.until_ms >= info.now_ms + self.keep_ms * 3 / 4:
                self.backend.confirm(copy.key)
                return copy.until_ms
        until_ms = info.now_ms + self.keep_ms
        key = f"{digest.hex()}/{info.cluster}-{until_ms}-{secrets.token_hex(8)}"
        self.backend.put(key, self.read(digest) if data is None else data)
        return until_ms

    def read(self, digest: bytes) -> memoryview:
        """Return the value with this hash, from any copy. Raises `StoredValueLost`."""
        problem = "is missing from"
        for copy in self._copies(digest):
            # If a later copy has just replaced this one, the error makes the caller try again.
            data = self.backend.get(copy.key)
            if hashlib.sha256(data).digest() == digest:
                return data
            problem = "is damaged in"
        raise StoredValueLost(
            f"the value {digest.hex()} {problem} the store {self.name}; check that all clients and "
            "workers use the same store, and that nothing else changes it"
        )

    def _copies(self, digest: bytes) -> list[Entry]:
        """List the copies of a value, the latest first."""
        entries = filter(None, map(entry_of, self.backend.keys(digest.hex())))
        copies = [entry for entry in entries if entry.key == entry.copy]
        return sorted(copies, key=lambda copy: -copy.until_ms)


def _parse_keep(text: str | None) -> int:
    if text is None:
        return DEFAULT_KEEP_MS
    found = re.fullmatch(r"([0-9]{1,5})([smhd])", text)
    if found is None or (keep_ms := int(found[1]) * _UNIT_MS[found[2]]) < _MIN_KEEP_MS:
        raise ValueError(f"keep must be at least 10s, such as 90m, 12h or 7d; got {text!r:.40}")
    return keep_ms


open_store = lru_cache(maxsize=16)(Store)
_of_apps: dict[str, str] = {}
"""The settings of this process's apps, by their names."""


def set_store(app: str, setting: str | os.PathLike[str]) -> None:
    """Make an app's store that of this process. Raises ValueError."""
    text = os.fspath(setting)
    for other, known in _of_apps.items():
        if other != app and known != text:
            raise ValueError(
                f"the apps {other!r} and {app!r} have different stores, but a process has one, "
                "because values pass between tasks"
            )
    open_store(text)
    _of_apps[app] = text


def configured_store() -> Store | None:
    """Return the store of an app, or else that of the environment. Raises ValueError."""
    if _of_apps:
        return open_store(next(iter(_of_apps.values())))
    try:
        return open_store(text) if (text := os.environ.get(STORE_VARIABLE)) else None
    except ValueError as error:
        raise ValueError(f"{STORE_VARIABLE}: {error}") from None
