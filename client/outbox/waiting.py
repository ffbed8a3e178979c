"""Follows a row from its transaction to its job."""

import time
from collections.abc import Sequence
from contextlib import closing

from timeball.client.api.client import Client
from timeball.client.api.current import current_client, current_sync_client
from timeball.client.api.sync_client import SyncClient
from timeball.client.errors import from_problem
from timeball.client.messages import JobCreated, WorkflowCreated
from timeball.client.outbox import held_rows
from timeball.client.outbox.adapters.base import Database, Link
from timeball.client.outbox.errors import NotCommitted, RowPending, RowRefused, Unsent
from timeball.client.outbox.sender import Sender, log
from timeball.client.outbox.table import OutboxTable, StoredRow, now_ms
from timeball.client.runtime import running
from timeball.client.transport import guards
from timeball.client.transport.http import HttpTransport

ID_PREFIX = "outbox:"
"""With a row's key after it, this stands for the ids that the cluster has yet to assign."""
COMMIT_PREFIX = "commit:"
"""The same for a job that waits for a commit without an outbox; see `at_commit`."""
PROVISIONAL_PREFIXES = (ID_PREFIX, COMMIT_PREFIX)
UNRELAYED_MS = 60_000
NO_RELAY = (
    "no worker is relaying the outbox of %s, so its rows do not become jobs; start a worker whose "
    "App or Django settings declare this outbox"
)
_MIN_POLL_S = 0.002
_MAX_POLL_S = 0.1


def underlying_client() -> Client | None:
    """Return the current client's own state; None in a task's process, which has only a proxy."""
    client = current_sync_client().stepped
    if client._origin is not None:
        client = current_client()
    return client if client._origin is None else None


def uses_network(client: Client) -> bool:
    """Whether a client reaches a real cluster, and not a test's."""
    return isinstance(client._transport, HttpTransport)


def is_test_cluster() -> bool:
    """Whether the current client talks to a cluster in this process, which has no relay."""
    client = underlying_client()
    return client is not None and not uses_network(client)


def relay_once(link: Link, client: SyncClient | None = None) -> None:
    """Send the rows that are pending, and release them."""
    sender = Sender(OutboxTable(link), client or current_sync_client())
    with guards.holding_jobs():  # an inline task may fail, or write rows of its own
        # It needs no `refresh`: if the first send is stale, its response has the index for the
        # next.
        while sender.send():
            sender.release()
        sender.release()


def relay_rows(database: Database, keys: Sequence[str]) -> bool:
    """Like `relay_once`, for the rows with these keys. Return whether any has left `pending`."""
    with closing(held_rows.connect(database)) as link:
        table = OutboxTable(link)
        before = {row.key for row in table.pending_among(keys)}
        if not before:
            return False
        sender = Sender(table, current_sync_client())
        with guards.holding_jobs():
            sender.refresh()
            sender.send(lambda _: table.pending_among(keys))
            sender.release()
        return len(table.pending_among(list(before))) < len(before)


def wait_for_row(
    databases: Sequence[Database], handle_id: str, wait_ms: int | None
) -> JobCreated | WorkflowCreated:
    """Return what a row in one of the databases has created; see `Outbox.created`."""
    key = handle_id.removeprefix(ID_PREFIX)
    for database in databases:
        watch = running.watch_for_call(is_wait=True)
        with running.watching(watch), closing(held_rows.connect(database)) as link:
            if (row := _poll(database, link, key, wait_ms)) is not None:
                return created_by(row)
    raise NotCommitted(
        f"outbox row {key} does not exist: its transaction was rolled back or has not committed "
        "yet, or its job ended longer ago than the outbox's keep_sent"
    )


def is_sent(databases: Sequence[Database], handle_id: str) -> bool:
    """Return whether `wait_for_row` would return at once. Raises `RowRefused`."""
    try:
        wait_for_row(databases, handle_id, 0)
    except NotCommitted, RowPending:
        return False
    return True


def created_by(row: StoredRow) -> JobCreated | WorkflowCreated:
    """Return a row's job or workflow. Raises `RowRefused`, or TimeoutError if it is pending."""
    error: Unsent
    if row.result is None:
        error = RowPending(
            f"outbox row {row.key} has not been relayed yet; see `timeball outbox status`"
        )
    elif row.result.problem is not None:
        error = RowRefused(row.key, from_problem(row.result.problem))
    elif (created := row.result.job or row.result.workflow) is not None:
        return created
    else:
        raise ValueError(f"outbox row {row.key} has changed a schedule, and created nothing")
    error.row = row
    raise error


def _poll(database: Database, link: Link, key: str, wait_ms: int | None) -> StoredRow | None:
    table = OutboxTable(link)
    began_s = time.monotonic()
    pause_s = _MIN_POLL_S
    if is_test_cluster():
        relay_once(link)
        return table.find(key)
    check_s = 3.0
    while (row := table.find(key)) is not None and row.state == "pending":
        waited_s = time.monotonic() - began_s
        if wait_ms is not None and waited_s * 1_000 >= wait_ms:
            break
        if waited_s >= check_s:
            check_s += UNRELAYED_MS / 1_000
            # A relay renews its lease every second, so none has run since this wait began.
            if now_ms() - (table.relay() or ("", 0))[1] > waited_s * 1_000:
                log.warning(NO_RELAY, database.name)
        # A soft timeout is never injected into Timeball's own code, so this sleep raises it itself.
        running.sleep(pause_s)
        pause_s = min(2 * pause_s, _MAX_POLL_S)
    return row
