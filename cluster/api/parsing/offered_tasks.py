"""Decodes claims and workers' descriptions, but the list of tasks in them only once for a fleet.

A worker names all tasks of its app in each claim, and for each queue in each description. Those
fields are skipped and looked up by their bytes. New bytes go through the ordinary decoder, which
validates them. The workers of a fleet thereby also share the decoded values.
"""

from typing import Annotated, Any, Final, NamedTuple

import msgspec

from timeball.client import messages
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.encoding.codec import BodyDecoder
from timeball.cluster.api.parsing.tasks import task_set
from timeball.wheel import Tasks

MAX_CACHED_BYTES = 2 * 1024 * 1024
"""The encoded size of the remembered lists. Beyond it, all are forgotten."""
_BYTES_PER_LIST: Final = 256
_ABSENT: Final = msgspec.Raw()
_NO_OWN_QUEUES: Final[dict[str, str]] = {}


class OfferedTasks(NamedTuple):
    """The tasks of one queue of a worker. See `ServedQueue`. The values must not be changed."""

    tasks: Tasks
    own_queues: dict[str, str]
    reports_own_queues: bool


class _Claim(messages.Claim, frozen=True, kw_only=True):
    tasks: msgspec.Raw = _ABSENT  # type: ignore[assignment]


class _ServedQueue(messages.ServedQueue, frozen=True, kw_only=True):
    tasks: msgspec.Raw = _ABSENT  # type: ignore[assignment]
    own_queues: msgspec.Raw = _ABSENT  # type: ignore[assignment]


class _Description(messages.WorkerDescription, frozen=True, kw_only=True):
    queues: Annotated[  # type: ignore[assignment]
        list[_ServedQueue], msgspec.Meta(min_length=1, max_length=messages.MAX_SERVED_QUEUES)
    ]


_Key = tuple[str | None, bytes, bytes]
"""The format, and the encoded `tasks` and `own_queues`."""


class _Cache:
    def __init__(self) -> None:
        self.lists: dict[_Key, OfferedTasks] = {}
        self._size = 0

    def add(self, key: _Key, tasks: tuple[str, ...], own_queues: Any) -> OfferedTasks:
        """Remember valid fields, and return their shared value."""
        if key in self.lists:
            return self.lists[key]
        given = own_queues or {}
        own = {task: given[task] for task in tasks if task in given}
        offered = OfferedTasks(
            # None means that the worker takes any task.
            tasks=task_set(tasks) if tasks else None,
            own_queues=own or _NO_OWN_QUEUES,
            # Another worker may omit the field, which differs from sending an empty one.
            reports_own_queues=own_queues is not msgspec.UNSET,
        )
        size = _BYTES_PER_LIST + len(key[1]) + len(key[2])
        if self._size + size > MAX_CACHED_BYTES:
            self.lists.clear()
            self._size = 0
        self.lists[key] = offered
        self._size += size
        return offered


_cache: Final = _Cache()
_claims: Final = BodyDecoder(_Claim)
_descriptions: Final = BodyDecoder(_Description)


def decode_claim(call: ApiCall) -> tuple[Any, Tasks]:
    """Return a `messages.Claim`, whose field `tasks` must not be read, and its tasks."""
    request = call.request
    claim = _claims.decode(request.body, request.body_format)
    # A `Raw` is a view of the whole request body, which the cache must not keep alive.
    key = request.body_format, bytes(claim.tasks), b""
    offered = _cache.lists.get(key)
    if offered is None:
        offered = _cache.add(key, call.body().tasks or (), msgspec.UNSET)
    return claim, offered.tasks


def decode_description(call: ApiCall) -> tuple[messages.WorkerDescription, list[OfferedTasks]]:
    """Return a description and the tasks of each queue, which replace the queue's own fields."""
    form = call.request.body_format
    description = _descriptions.decode(call.request.body, form)
    whole: messages.WorkerDescription | None = None
    offers = []
    for place, served in enumerate(description.queues):
        key = form, bytes(served.tasks), bytes(served.own_queues)
        offered = _cache.lists.get(key)
        if offered is None:
            whole = whole or call.body()
            offered = _cache.add(key, whole.queues[place].tasks, whole.queues[place].own_queues)
        offers.append(offered)
    return description, offers
