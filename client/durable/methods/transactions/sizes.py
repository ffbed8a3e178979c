"""Decides before a commit whether the execution has room for the transaction's value."""

from collections.abc import Awaitable, Callable

from timeball.client import messages
from timeball.client.durable.errors import CheckpointError
from timeball.client.handlers.context import ExecutionContext
from timeball.client.store.objects import HOW_TO_SET
from timeball.client.transport.encoding import encode_request

_REFERENCE_BYTES = 128
"""An upper bound for what the cluster holds of a value in the object store."""


async def check_room(
    context: ExecutionContext, name: str, value: object, has_store: Callable[[], Awaitable[bool]]
) -> None:
    """Raise `CheckpointError` for a value that would be refused. Few cases need `has_store`."""
    stored = context.start_durable().stored
    # The sizes are cached, so that each transaction does not encode the whole table again.
    known: dict[str, int] = context.notes.setdefault(__name__, {})
    # A pending checkpoint has no value yet, so its size must not enter the cache.
    checkpoints = [each for each in list(stored.values()) if each.status != "pending"]
    known |= {x.name: len(encode_request(x.value)) for x in checkpoints if x.name not in known}
    size = len(encode_request(value))
    sizes = [size, *(known[each.name] for each in checkpoints)]
    # The cluster counts each name twice; see its `checkpoint_bytes`.
    room = messages.MAX_CHECKPOINT_BYTES - 2 * len("".join([name, *stored]).encode())
    if len(stored) >= messages.MAX_CHECKPOINTS:
        reason = f"the execution has {len(stored):,} checkpoints; call `restart` in a long loop"
    elif size <= messages.MAX_PAYLOAD_BYTES and sum(sizes) <= room:
        return
    # Asking for the store may take a request, while the user's transaction holds its locks.
    elif not await has_store():
        reason = (
            "the cluster holds 1 MiB per value and 16 MiB per execution; return an id instead of "
            f"large data, or {HOW_TO_SET}"
        )
    elif _fits_with_store(sizes, room):
        return
    else:
        reason = "it exceeds the execution's limits; return an id instead of large data"
    raise CheckpointError(
        f"transaction {name!r} was rolled back, because its value of {size:,} bytes cannot be "
        f"stored: {reason}"
    )


def _fits_with_store(sizes: list[int], room: int) -> bool:
    # Larger values can go to the store, and the cluster then counts only their references.
    moved = [size for size in sizes if size > messages.SMALL_VALUE_BYTES]
    return (
        max(sizes) <= messages.MAX_STORED_BYTES
        and sum(moved) <= messages.MAX_LOADED_BYTES
        and sum(sizes) - sum(moved) + len(moved) * _REFERENCE_BYTES <= room
    )
