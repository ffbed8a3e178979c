"""What the two destinations in a transaction share: they check each job, and keep it as a row.

Hooks, middleware and encoding run at the call, as for the cluster. So their errors can still roll
the transaction back.
"""

import os
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Any

import msgspec

from timeball.client.api import facts
from timeball.client.api.client import Client
from timeball.client.api.creates import Creates
from timeball.client.api.current import configured_middleware
from timeball.client.definitions.headers import ignoring_headers
from timeball.client.messages import JobCreated, NewJob, WorkflowCreated
from timeball.client.outbox.errors import NotCommitted
from timeball.client.outbox.table import NewRow
from timeball.client.outbox.validation import job_row, message_row, workflow_row
from timeball.client.transport.encoding import encode_batches

AfterCommit = Callable[[Callable[[], object]], Awaitable[None]]
"""Has a function called when the caller's transactions have committed."""


class _Pending(str):
    """A status that can be logged. `== "duplicate"` raises, as False would be only a guess."""

    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        if other in ("created", "duplicate"):
            raise NotCommitted(
                "in a transaction, a call with a key cannot tell yet whether it is a duplicate. "
                "Without an outbox, read its status after atomic(); with one, read that of "
                "Outbox.created(job.id) after the commit"
            )
        return str.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other


PENDING = _Pending("pending")


class _Keys(msgspec.Struct):
    """The fields by which a job or a workflow may end up as an existing one."""

    idempotency_key: Any = None
    debounce: Any = None


class Deferred(Creates):
    """Takes jobs with the middleware of `client`, and returns provisional ids.

    `key` is for Django's backend, which enqueues one job and has already chosen its result's id.
    """

    # A rollback may undo these writes, so a durable task's replay does not skip them.
    is_transactional = True

    def __init__(self, client: Client | None, key: str, *, blocking: bool) -> None:
        # A task's process has no such client, and cannot get the functions of its worker.
        self._middleware = configured_middleware() if client is None else client._middleware
        self._key = key
        self._is_blocking = blocking
        self.pending: set[str] = set()
        """The provisional ids of the calls that may be duplicates. Their status is `PENDING`."""

    @property
    def is_blocking(self) -> bool:
        return self._is_blocking

    @property
    def creates(self) -> Creates:
        return self

    @abstractmethod
    async def _keep(
        self, rows: Sequence[NewRow], request_id: str | None, is_batch: bool
    ) -> list[str]:
        """Keep one row, or a batch of jobs. Return their provisional ids."""

    def when_created(self, given: str, update: Callable[[Any], object]) -> None:
        """Have `update` called with the response for a provisional id, if this process gets it."""

    def new_request_id(self) -> str:
        return os.urandom(16).hex()  # a user's test may have fixed `uuid4`

    async def _create_one(self, request_id: str | None, job: NewJob) -> JobCreated:
        row = job_row(self._encoded_job(request_id, job))
        [name] = await self._add([row._replace(key=self._key or row.key)], request_id)
        return JobCreated("created", name, name)

    async def _create_many(
        self, jobs: Sequence[NewJob], _ids: Iterator[str | None], /
    ) -> list[JobCreated]:
        batches = []
        for batch, _ in encode_batches(list(map(ignoring_headers, jobs))):
            bodies = msgspec.msgpack.decode(batch, type=list[msgspec.Raw])
            batches.append([job_row(bytes(body)) for body in bodies])
        names = [name for rows in batches for name in await self._add(rows, is_batch=True)]
        return [JobCreated("created", name, name) for name in names]

    async def _create_workflow(self, body: bytes, request_id: str | None) -> WorkflowCreated:
        [name] = await self._add([workflow_row(body)], request_id)
        return WorkflowCreated("created", name)

    async def _create_or_send(self, body: bytes, _queue: str, /) -> JobCreated:
        [name] = await self._add([message_row(body)])
        return JobCreated("created", name, name)

    async def _add(
        self, rows: Sequence[NewRow], request_id: str | None = None, is_batch: bool = False
    ) -> list[str]:
        names = await self._keep(rows, request_id, is_batch)
        self.pending.update(name for name, row in zip(names, rows, strict=True) if has_key(row))
        return names


def has_key(row: NewRow) -> bool:
    """Return whether a row may end up with a job or a workflow that exists already."""
    return msgspec.msgpack.decode(row.body, type=_Keys) != _Keys()


async def remembered_id(given: str, find: Callable[[], Awaitable[str]]) -> str:
    """Return what `find` does. A durable run may outlast the row that has its job's id."""
    return await facts.remembered(facts.Read(given, "row", str, is_constant=True), find)
