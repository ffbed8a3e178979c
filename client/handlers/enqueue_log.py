"""The jobs and workflows that a run starts outside its checkpoints, so that a replay does not.

Any task may go on to a durable call, so each one keeps its encoded requests with their results.
Only a durable call hashes and stores them. A replay gets the stored result of a request that has
the same hash, each result once. Any other request is sent: a repeated job is better than none.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from timeball.client.api.create_middleware import RESULT_TYPES, Send
from timeball.client.errors import InvalidRequest
from timeball.client.handlers.durable_methods import INSIDE
from timeball.client.messages import SMALL_VALUE_BYTES, Checkpoint
from timeball.client.transport.flow import encode_request
from timeball.client.values.hashes import hash_of, hash_of_job

ENQUEUED = "$enqueued-"
"""Starts the name of a checkpoint whose value is a list of hashes with their results."""
MAX_ENQUEUES = 10_000
MAX_REQUEST_BYTES = 16 * 1024 * 1024


class Enqueues:
    """The log of one call of a handler. Any thread may use it."""

    def __init__(self, execution_id: str, checkpoints: Iterable[Checkpoint]) -> None:
        self._execution_id = execution_id
        self._stored: defaultdict[int, deque[Any]] = defaultdict(deque)
        for checkpoint in checkpoints:
            if checkpoint.name.startswith(ENQUEUED):
                for request_hash, result in checkpoint.value:
                    self._stored[request_hash].append(result)
        self.unstored: deque[tuple[str, bytes | int, Any]] = deque()
        """The method, the request (its hash, if it is large) and the result of each."""
        self.count = self.in_flight = self._bytes = 0
        self.is_incomplete = False
        """Whether it has reached a limit."""
        self.has_transactional = False
        """Whether the run has written to an outbox, where a rollback may undo it."""

    @property
    def has_unmatched(self) -> bool:
        """Whether an earlier run has started work that this one has not asked for."""
        return any(self._stored.values())

    async def start(
        self,
        method: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        send: Send,
        is_transactional: bool,
    ) -> Any:
        """Make a client's call, except for the work that an earlier run has started."""
        inside = INSIDE.get()
        if inside is not None and inside[0].execution_id == self._execution_id:
            return await send(args, kwargs)
        self.has_transactional |= is_transactional
        if is_transactional or (self.is_incomplete and not self._stored):
            return await send(args, kwargs)
        self.in_flight += 1
        try:
            if method == "create_many" and len(args) + len(kwargs) == 1:
                return await self._start_many(list(args[0] if args else kwargs["jobs"]), send)
            request = _encode(method, args, kwargs)
            if (result := self._take(method, request)) is None:
                self._add(method, request, result := await send(args, kwargs))
            return result
        finally:
            self.in_flight -= 1

    def take_unstored(self) -> list[tuple[int, Any]]:
        """Return the items of the value to store."""
        taken = [self.unstored.popleft() for _ in range(len(self.unstored))]
        self._bytes = 0
        return [(_hash(method, request), msgspec.to_builtins(x)) for method, request, x in taken]

    async def _start_many(self, jobs: list[Any], send: Send) -> Any:
        requests = [_encode("create", (), _fields_of(job)) for job in jobs]
        known = [self._take("create", request) for request in requests]
        places = [place for place, result in enumerate(known) if result is None]
        results = await send([[jobs[place] for place in places]], {}) if places else []
        if len(results) != len(places):  # middleware has changed the batch
            return [*filter(None, known), *results]
        for place, result in zip(places, results, strict=True):
            known[place] = result
            self._add("create", requests[place], result)
        return known

    def _take(self, method: str, request: bytes) -> Any:
        if self._stored and request and (results := self._stored.get(_hash(method, request))):
            return msgspec.convert(results.popleft(), RESULT_TYPES[method])
        return None

    def _add(self, method: str, request: bytes, result: Any) -> None:
        is_started = getattr(result, "status", "") != "refused"
        if not (request and is_started and type(result) is RESULT_TYPES[method]):
            return
        self.count += 1
        is_large = len(request) > SMALL_VALUE_BYTES
        self._bytes += 0 if is_large else len(request)
        if self.count > MAX_ENQUEUES or self._bytes > MAX_REQUEST_BYTES:
            self.is_incomplete = True
        else:
            self.unstored.append((method, _hash(method, request) if is_large else request, result))


def _fields_of(job: object) -> dict[str, Any]:
    return {"queue": getattr(job, "queue", None), "payload": getattr(job, "payload", None)}


def _encode(method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bytes:
    """Copy what identifies a request, which its caller may change later; b"" if it is invalid."""
    request: object
    if method == "create":
        request = [kwargs.get("queue") or "default", kwargs.get("payload")]
    elif method == "create_workflow":
        steps = args[0] if args else kwargs.get("steps")
        jobs = steps.values() if isinstance(steps, Mapping) else ()
        request = [list(_fields_of(job).values()) for job in jobs]
    else:
        request = [*args, {k: v for k, v in kwargs.items() if k != "request_id"}]
    try:
        return encode_request(request)
    except InvalidRequest:
        return b""


def _hash(method: str, request: bytes | int) -> int:
    if isinstance(request, int):
        return request
    decoded = msgspec.msgpack.decode(request)
    if method == "create":
        return hash_of_job(*decoded)
    if method == "create_workflow":
        decoded = [hash_of_job(*job) for job in decoded]
    return hash_of(method, decoded)
