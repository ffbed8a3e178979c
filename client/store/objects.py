"""`Store`: the setting that names an object store, and the one that a process uses."""

import os
import re
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from timeball.client.messages import MAX_PAYLOAD_BYTES, SMALL_VALUE_BYTES, clip
from timeball.client.store.backends import Backend, Bucket, Directory

STORE_VARIABLE = "TIMEBALL_STORE"
HOW_TO_SET = f"set {STORE_VARIABLE} or App(store=...) to a bucket's URL or a directory"
DEFAULT_KEEP_MS = 86_400_000

# A request with references must end within half of `keep`; see `sweep`.
_MIN_KEEP_MS = 10_000
_UNIT_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_BUCKETS = ("s3", "gs", "az")


class Store:
    """An object store. Call it through `StoreAccess`. Raises ValueError for an invalid setting."""

    def __init__(self, setting: str) -> None:
        name, _, query = setting.partition("?")
        url = urlsplit(name)
        options = dict(parse_qsl(query, keep_blank_values=True))
        self.name = name
        """Without the options, which may hold a secret."""
        self.keep_ms = _parse_keep(options.pop("keep", None))
        self.inline_bytes = _parse_inline(options.pop("inline", "64KiB"))
        """Larger values are moved to it."""
        self.backend: Backend
        is_url = (url.scheme and not Path(name).drive) or "://" in name  # C: is no scheme
        if name and not (is_url or options):
            # The store is cached, and must stay the same if the process changes its directory.
            self.backend = Directory(Path(name).expanduser().absolute())
        elif url.scheme in _BUCKETS and url.netloc and "@" not in url.netloc:
            self.backend = Bucket(self.name, options)
        elif url.scheme == "file" and url.path.startswith("/") and not (url.netloc or options):
            path = unquote(url.path)
            after_slash = Path(path[1:])  # file:///C:/store
            self.backend = Directory(after_slash if after_slash.drive else Path(path))
        else:
            raise ValueError(
                "a store is a directory, file:///PATH, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or "
                "az://CONTAINER/PREFIX; a directory has no options except keep and inline"
            )


class BucketObject(NamedTuple):
    """One object that is not a stored value, such as a backup."""

    bucket: Bucket
    key: str
    name: str
    """The URL without the options, which may hold a secret."""


def find_object(url: str) -> BucketObject | None:
    """Parse `s3://BUCKET/KEY?OPTIONS` or the like. Return None for a path. Raises ValueError."""
    # A scheme needs two characters, because one is a Windows drive.
    if not re.match(r"[A-Za-z][A-Za-z0-9+]+://", url):
        return None
    if re.search(r"\s(#|$)", url):  # from a file of variables, which keeps them
        raise ValueError("the URL ends with a space or a comment; remove it")
    name, _, query = url.partition("?")
    scheme, _, path = name.partition("://")
    bucket, _, key = path.partition("/")
    if scheme not in _BUCKETS or not bucket or "@" in bucket:
        raise ValueError("expected a path, s3://BUCKET/KEY, gs://BUCKET/KEY or az://CONTAINER/KEY")
    options = dict(parse_qsl(query, keep_blank_values=True))
    return BucketObject(Bucket(f"{scheme}://{bucket}", options), key, name)


def _parse_keep(text: str | None) -> int:
    if text is None:
        return DEFAULT_KEEP_MS
    found = re.fullmatch(r"([0-9]{1,5})([smhd])", text)
    if found is None or (keep_ms := int(found[1]) * _UNIT_MS[found[2]]) < _MIN_KEEP_MS:
        raise ValueError(
            f"keep must be at least 10s, such as 90m, 12h or 7d; got {clip(repr(text), 40)}"
        )
    return keep_ms


def _parse_inline(text: str) -> int:
    found = re.fullmatch(r"([0-9]{1,4})(KiB|MiB)", text)
    size = 0 if found is None else int(found[1]) * 1_024 ** (1 if found[2] == "KiB" else 2)
    # A request below the lower bound is not searched for large values, and no node accepts a value
    # above the upper one.
    if not SMALL_VALUE_BYTES <= size <= MAX_PAYLOAD_BYTES:
        raise ValueError(
            f"inline must be 64KiB to 1MiB, such as 256KiB; got {clip(repr(text), 40)}"
        )
    return size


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
    # This reports an invalid setting where the app is created, and not at the first large value.
    open_store(text)
    _of_apps[app] = text


def configured_store() -> Store | None:
    """Return the store of an app, or else that of the environment. Raises ValueError."""
    if _of_apps:
        return open_store(next(iter(_of_apps.values())))
    text = os.environ.get(STORE_VARIABLE)
    if not text:
        return None
    try:
        return open_store(text)
    except ValueError as error:
        raise ValueError(f"{STORE_VARIABLE}: {error}") from None
