"""References to values in an object store, and the messages of `/v1/store` (decision 0044).

A reference is the map `{"$stored": MARK + SHA-256 of the value, "$bytes": size}`. Its `$stored` is
binary, so no JSON document and no argument of a task can be one.

A result or raw payload of that shape is wrapped, and unwrapped by its reader. A node gives a
reference only to a worker that says it can load one, because no shape of a reference would stop a
raw handler.
"""

import re
from typing import Annotated, Any, Final

from msgspec import Meta

from timeball.client.messages.base import Answer, QueueName, Request

MAX_STORED_BYTES: Final = 256 * 1024 * 1024
"""Maximum size of a value in an object store, encoded as MessagePack."""
MAX_LOADED_BYTES: Final = 4 * MAX_STORED_BYTES
"""Maximum size of all stored values of one execution, which its worker holds in memory."""
PREFER_STORED: Final = "values=stored"
"""The preference by which a worker says that it can load references."""
STORED_KEY: Final = "$stored"
STORED_SIZE_KEY: Final = "$bytes"
STORED_MARK: Final = b"\x00timeball:value"
# A node searches encoded values for these bytes, which spares it decoding them.
ENCODED_REFERENCE: Final = b"\xa7$stored\xc4\x2f" + STORED_MARK
"""Part of a reference in MessagePack. No text and no value from JSON can contain it."""
CANNOT_LOAD: Final = (
    "a value is in an object store, and the worker cannot load it: make an HTTP worker send "
    f"`Prefer: {PREFER_STORED}`"
)
STORED_PREFIX_BYTES: Final = 8
"""This much of a hash is compared to find unused values. A collision only keeps one for longer."""
MAX_STORED_PREFIXES: Final = 50_000

# The lookahead consumes nothing, so a stray mark in a user's bytes cannot hide a reference behind
# it.
_PREFIX: Final = re.compile(
    re.escape(STORED_MARK) + b"(?=(.{%d}))" % STORED_PREFIX_BYTES, re.DOTALL
)


def find_stored_prefixes(data: bytes) -> list[bytes]:
    """Find at least every reference in any bytes that contain encoded values."""
    # A sweep deletes what no node finds. A false match only keeps a value, but a miss would lose
    # one.
    return _PREFIX.findall(data)


def is_reference(value: Any) -> bool:
    """Return whether a payload, an argument or a result stands for a value in the store."""
    if type(value) is not dict:
        return False
    name = value.get(STORED_KEY)
    return type(name) is bytes and name.startswith(STORED_MARK)


def stored_size(value: Any) -> int:
    """Return the size of the value that a reference stands for; 0 for any other value."""
    size = value.get(STORED_SIZE_KEY) if is_reference(value) else 0
    return size if type(size) is int else 0


def describe_reference(reference: dict[str, Any]) -> str:
    """Return a text such as `<stored, 4.8 MiB>`."""
    kib = stored_size(reference) / 1_024
    return f"<stored, {kib:.0f} KiB>" if kib < 1_024 else f"<stored, {kib / 1_024:.1f} MiB>"


def outage_warning(store: str) -> str:
    """Return the warning of an execution that waits for a store."""
    return f"delayed by an outage of the object store {store}"


class StoreInfo(Answer, frozen=True, kw_only=True):
    """What a client needs to name an object in the store."""

    cluster: str
    """A random id of the cluster. A restore or a recovery gives it a new one."""
    now_ms: int
    directory: str = ""
    """The default store of a development or test cluster."""
    ids: tuple[str, ...] = ()
    """Those of the stores that workers use in the caller's queues; none if there are over 16."""
    barrier: int = 0
    """An erase raises it. Send it as `Timeball-Store-Barrier` with references checked after it."""


class StoredPrefixes(Request, frozen=True):
    """Stored values, each given by the first 16 hexadecimal digits of its SHA-256."""

    prefixes: Annotated[
        list[Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")]],
        Meta(max_length=MAX_STORED_PREFIXES),
    ]


class UnusedValues(Answer, frozen=True, kw_only=True):
    """The given values to which neither the state nor an archive refers."""

    prefixes: list[str]
    cluster: str
    now_ms: int
    """When the search ended."""


class StoreUser(Request, frozen=True):
    """A queue, and the app whose tasks a worker runs in it; "" for other handlers."""

    queue: QueueName
    app: Annotated[str, Meta(max_length=255)] = ""


class StoreClaim(Request, frozen=True):
    """A worker's store: its name, and the names of the objects in its folder `id`."""

    store: Annotated[str, Meta(max_length=255)]
    ids: Annotated[
        list[Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]], Meta(min_length=1, max_length=16)
    ]
    users: Annotated[list[StoreUser], Meta(max_length=1_000)]
    records: bool = True
    """If False, the cluster only says what it has recorded."""


class StoreUse(Answer, frozen=True):
    """The store that an app's workers must use for a queue."""

    queue: str
    app: str
    id: str
    store: str


class StoreUses(Answer, frozen=True):
    """Stores that the cluster has recorded."""

    uses: list[StoreUse]
