"""The transport of clients whose creates insert rows instead of sending requests.

A task or workflow uses such a client in place of the current one, so encoding, hooks and middleware
are those of a direct enqueue. The ids in its results name rows. A wait for such an id first waits
for the row's job, and then continues with the current client.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple, cast

import msgspec

from timeball.client.api import facts
from timeball.client.api.base import Forwarder
from timeball.client.api.client import Client
from timeball.client.api.current import configured_middleware, current_client, current_sync_client
from timeball.client.api.sync_client import SyncClient, run_sync
from timeball.client.definitions.times import duration_ms
from timeball.client.messages import JobCreated, JobsCreated, MessageSent, WorkflowCreated
from timeball.client.outbox import table
from timeball.client.outbox.adapters.base import Borrowed, Database
from timeball.client.outbox.errors import NotCommitted
from timeball.client.outbox.own_rows import send_at_commit
from timeball.client.outbox.relay import name_suffix
from timeball.client.outbox.sender import log
from timeball.client.outbox.validation import job_row, message_row, workflow_row
from timeball.client.outbox.waiting import (
    ID_PREFIX,
    NO_RELAY,
    PROVISIONAL_PREFIXES,
    UNRELAYED_MS,
    is_test_cluster,
    relay_once,
    underlying_client,
    uses_network,
    wait_for_row,
)
from timeball.client.transport import guards
from timeball.client.transport.flow import Send, Steps
from timeball.client.transport.scopes import current_loop

AfterCommit = Callable[[Callable[[], object]], Awaitable[None]]
"""Has a function called when the caller's transactions have committed."""

_CHANGE_WAIT_MS = 10_000
"""How long a message, a pause or a cancel waits for the relay to create its job."""
_THREAD_WAIT_MS = 1_000
"""An async wait keeps a thread for at most this long after it was cancelled."""
_LOOK_S = 5.0
_MAX_SIGHTINGS = 10_000
_NO_TABLES = (
    "Create the outbox's tables: migrate, or Outbox.create_tables(). If they are in another "
    "schema, add that to this connection's search_path."
)


class _Sighting(NamedTuple):
    """An outbox's active relay ("": none), when this process saw it, and when it last warned."""

    relay: str = ""
    looked_s: float = -math.inf
    warned_s: float = -math.inf


_sightings: dict[Hashable, _Sighting] = {}


class _Batch(msgspec.Struct):
    jobs: list[msgspec.Raw]


class _Keys(msgspec.Struct):
    """The fields by which a job or a workflow may end up as an existing one."""

    idempotency_key: Any = None
    debounce: Any = None


class _Undecided(str):
    """A status that can be logged, but not used to tell a new job from a duplicate."""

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


PENDING: Any = _Undecided("pending")


class Writer(Forwarder):
    """Writes to `connection`. Its handles look for their rows in `databases`, or else there.

    `key` is for a caller that writes one job, and needs to know the row's key beforehand.
    """

    forwarded: Sequence[str] = tuple(name for name, each in facts.FACTS.items() if each.of_handle)
    drops_request_ids = True

    def __init__(
        self, connection: Borrowed | None, databases: Sequence[Database], key: str = ""
    ) -> None:
        # Django's backend gives the id of a task's result as the key.
        self._key = key
        self._connection = connection
        self._databases = databases
        self._current = underlying_client()
        if self._current is None:  # a task's process cannot get the functions of its worker
            self._middleware = configured_middleware()
        else:
            self._middleware = self._current._middleware
        self._ids: dict[str, str] = {}
        self.undecided: set[str] = set()
        """The provisional ids of the calls that may be duplicates."""
        self.methods = {}

    def client(self) -> Client:
        """Return the client that uses this transport."""
        client = Client(middleware=self._middleware, now_ms=lambda: 0, transport=self)
        self._attach(client, self._read)
        return client

    def sync_client(self) -> SyncClient:
        """Return its blocking form instead."""
        client = _WritingClient(middleware=self._middleware, transport=self)
        self._attach(client.stepped, self._read_blocking)
        return client

    def _attach(self, client: Client, read: Callable[..., Any]) -> None:
        """The reads are not in `methods`: that cycle would keep the connection alive."""
        # A rollback may undo this client's writes. So a durable task's replay does not skip them,
        # and large values stay in the row instead of going to the object store.
        client.is_transactional = True
        client.drops_request_ids = self.drops_request_ids
        client._forward({name: partial(read, name) for name in self.forwarded})
        client._forward({**client._forwarded, "load": partial(_load, client._is_blocking)})

    async def drive[T](self, steps: Steps[T], /) -> T:
        """Write the flow's request, which is never retried, and return its response."""
        with closing(steps):
            request = next(steps)
        assert isinstance(request, Send), "a flow begins with a request"
        return cast("T", await self._respond(request.path, request.body or b""))

    async def _respond(self, path: str, body: bytes, /) -> object:
        if path == "/v1/workflows":
            [name] = await self._write([workflow_row(body)])
            self._note_keys(name, body)
            return WorkflowCreated("created", name)
        if path == "/v1/jobs":
            row = job_row(body)
            [name] = await self._write([row._replace(key=self._key or row.key)])
            self._note_keys(name, body)
            return JobCreated("created", name, name)
        if path == "/v1/messages":
            [name] = await self._write([message_row(body)])
            self.undecided.add(name)
            job = JobCreated("created", name, name)
            return MessageSent(
                execution_id=name, message_id="", duplicate=False, applied_index=0, job=job
            )
        if path != "/v1/jobs/batch":
            raise TypeError("this client only writes to an outbox: use current_client()")
        jobs = msgspec.msgpack.decode(body, type=_Batch).jobs
        names = await self._write([job_row(bytes(job)) for job in jobs])
        for name, each in zip(names, jobs, strict=True):
            self._note_keys(name, each)
        return JobsCreated([JobCreated("created", name, name) for name in names], 0)

    def _note_keys(self, name: str, body: bytes | msgspec.Raw) -> None:
        if _has_keys(body):
            self.undecided.add(name)

    async def _write(self, rows: Sequence[table.NewRow]) -> list[str]:
        connection = self._connection
        assert connection is not None
        dialect, database = await connection.describe()
        self._databases = self._databases or [database]
        outbox = (database.name, await _insert(connection, dialect, rows))
        keys = [row.key for row in rows]
        if self._current is not None and not uses_network(self._current):
            # The engine of a test may be another one than that of the app's outbox.
            named = [each for each in self._databases if each.name == database.name]
            await connection.note_test_rows([*(named or self._databases), database], keys)
            if not await connection.relay_at_commit(relay_once):
                guards.note_rows(database, keys)
        else:
            relay = await _active_relay(connection, dialect, outbox)
            if dialect == "postgresql" and self._current is not None:
                cluster = self._current.connection_settings
                # This process may talk to another cluster than the one that the rows are for.
                if relay.endswith(name_suffix(cluster)):
                    send_at_commit(outbox, database, cluster, await connection.driver(), keys)
        return [ID_PREFIX + key for key in keys]

    def resolve(self, given: str, wait_ms: int) -> str:
        """Return the cluster's execution or workflow id for an id that may name a row."""
        if given.startswith(ID_PREFIX) and given not in self._ids:
            made = wait_for_row(self._databases, given, wait_ms)
            self._ids[given] = (
                made.execution_id if isinstance(made, JobCreated) else made.workflow_id
            )
        return self._ids.get(given, given)

    async def _read_blocking(self, name: str, given: str, /, **options: Any) -> Any:
        limit = _Limit(name, options)

        async def resolve() -> str:
            return self.resolve(given, limit.left_ms())

        found = await remembered_id(given, resolve)
        return getattr(current_sync_client(), name)(found, **limit.options())

    async def _read(self, name: str, given: str, /, **options: Any) -> Any:
        limit = _Limit(name, options)
        found = await remembered_id(given, partial(self._resolve_in_thread, given, limit))
        return await getattr(current_client(), name)(found, **limit.options())

    async def _resolve_in_thread(self, given: str, limit: _Limit) -> str:
        in_thread = self._databases[0].in_test_thread if is_test_cluster() else asyncio.to_thread
        while given.startswith(ID_PREFIX):
            left_ms = limit.left_ms()
            try:
                given = await in_thread(self.resolve, given, min(left_ms, _THREAD_WAIT_MS))
            except TimeoutError:
                if left_ms <= _THREAD_WAIT_MS:
                    raise
        return given


class LateWriter(Writer):
    """Writes its rows only once `after_commit` says so, each in a transaction of its own.

    That is for a caller with transactions on several databases, any of which may roll back.
    """

    def __init__(self, connection: Borrowed, after_commit: AfterCommit, key: str = "") -> None:
        super().__init__(connection, (), key)
        self._after_commit = after_commit

    async def _write(self, rows: Sequence[table.NewRow]) -> list[str]:
        assert self._connection is not None
        self._databases = [(await self._connection.describe())[1]]
        write = super()._write
        await self._after_commit(lambda: run_sync(write(rows)))
        return [ID_PREFIX + row.key for row in rows]


class OrderedWriter(LateWriter):
    """Writes rows with a key late, and others with `at_once`.

    That is for a transaction which changes a job at its commit. A row that was relayed before a
    cancel would find its key taken, or join the job that is about to be cancelled.
    """

    def __init__(self, connection: Borrowed, after_commit: AfterCommit, at_once: Writer) -> None:
        super().__init__(connection, after_commit, at_once._key)
        self._at_once = at_once

    async def _write(self, rows: Sequence[table.NewRow]) -> list[str]:
        if any(row.kind == "message" or _has_keys(row.body) for row in rows):
            return await super()._write(rows)
        names = await self._at_once._write(rows)
        self._databases = self._at_once._databases
        return names


def _has_keys(body: bytes | msgspec.Raw) -> bool:
    return msgspec.msgpack.decode(body, type=_Keys) != _Keys()


def is_undecided(client: object, given: str) -> bool:
    """Return whether a provisional id that this client has returned may be of a duplicate."""
    route = getattr(getattr(client, "stepped", client), "_own", None)
    transport = route and route.transport
    return isinstance(transport, Writer) and given in transport.undecided


async def remembered_id(given: str, resolve: Callable[[], Awaitable[str]]) -> str:
    """Return what `resolve` does. A durable run may outlast the row that has its job's id."""
    if not given.startswith(PROVISIONAL_PREFIXES):
        return given
    return await facts.remembered(facts.Read(given, "row", str, is_constant=True), resolve)


class _WritingClient(SyncClient):
    """The current client makes its waits, so it may refuse them before the wait for the relay."""

    def _check_wait(
        self, method: str, kwargs: Mapping[str, Any], has_ended: Callable[[], bool] = lambda: False
    ) -> None:
        if current_loop() is not None:
            current_sync_client()._check_wait(method, kwargs, has_ended)


async def _load(blocking: bool, value: Any) -> Any:
    return current_sync_client().load(value) if blocking else await current_client().load(value)


async def _insert(connection: Borrowed, dialect: str, rows: Sequence[table.NewRow]) -> Hashable:
    """Insert rows. Return what tells their table from those of the database's other schemas."""
    returned = []
    try:
        for statement in table.inserts(dialect, rows):
            returned = await connection.execute(*statement)
    except Exception as error:
        # Each driver has its own error class. Later lines may quote the statement, which names the
        # table.
        if "timeball_outbox" in (text := str(error).partition("\n")[0]) and (
            "no such table" in text or "does not exist" in text
        ):
            error.add_note(_NO_TABLES)
        raise
    return int(returned[0][0]) if returned else None


async def _active_relay(connection: Borrowed, dialect: str, outbox: tuple[str, Hashable]) -> str:
    """Return an outbox's relay as of a few seconds ago. Warn if it has long had none."""
    known = _sightings.get(outbox, _Sighting())
    time_s = time.monotonic()
    # The look is a further query in the application's transaction, so most enqueues skip it.
    if time_s < known.looked_s + _LOOK_S:
        return known.relay
    holder, seen_ms = next(iter(await connection.execute(table.LAST_RELAYED)), ("", 0))
    silent_ms = table.now_ms() - seen_ms
    warned_s = known.warned_s
    if silent_ms > UNRELAYED_MS and time_s >= warned_s + UNRELAYED_MS / 1_000:
        name = outbox[0]
        warned_s = time_s
        if dialect == "postgresql":
            [(path,)] = await connection.execute("SELECT current_setting('search_path')")
            name += f" (search_path: {path})"
        log.warning(NO_RELAY, name)
    if len(_sightings) >= _MAX_SIGHTINGS:
        _sightings.clear()
    relay = holder if silent_ms < 3 * table.LEASE_MS else ""
    _sightings[outbox] = _Sighting(relay, time_s, warned_s)
    return relay


class _Limit:
    """Shares a call's `wait_ms` between the wait for the relay and the wait for the job."""

    def __init__(self, method: str, options: Mapping[str, Any]) -> None:
        self._options = options
        default_ms = _CHANGE_WAIT_MS if facts.of(method).changes else 0
        self._wait_ms = duration_ms(options.get("wait_ms", default_ms), "wait_ms")
        self._began_s = time.monotonic()

    def left_ms(self) -> int:
        return max(self._wait_ms - int((time.monotonic() - self._began_s) * 1_000), 0)

    def options(self) -> dict[str, Any]:
        return {k: self.left_ms() if k == "wait_ms" else v for k, v in self._options.items()}
