"""Counts the rows that have no job, for the relay's reports to the leader.

Bulk actions and erases cannot reach such rows, and say from the reports how many they have missed.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from timeball.client.api.sync_client import run_sync
from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_BATCH, OutboxReport, UnsentRows
from timeball.client.outbox.sender import Sender
from timeball.client.outbox.table import NewRow, OutboxTable, UnsentState

_Group = tuple[str | None, str | None, str | None]
"""A queue, a task and a tenant, as in `UnsentRows`."""
_UNKNOWN: _Group = (None, None, None)
_MAX_READ = 5_000
"""Rows that one count decodes. More would hold up the relay."""


class _Content(msgspec.Struct):
    """A job, a workflow, a message or the change of a schedule."""

    tenant: str | int | None = None
    job: _Content | None = None
    steps: dict[str, _Content] | None = None

    def tenants(self) -> set[str]:
        parts = [self.job] if self.job else (self.steps or {}).values()
        inner = {tenant for part in parts for tenant in part.tenants()}
        return inner if inner and self.tenant is None else {*inner, str(self.tenant or "")}


def tenant_of(row: NewRow) -> str | None:
    """Return a row's tenant; "" if it has none, and None if it has several or is damaged."""
    try:
        tenants = msgspec.msgpack.decode(row.body, type=_Content).tenants()
    except msgspec.DecodeError:
        return None
    return tenants.pop() if len(tenants) == 1 else None


class Backlog:
    """Groups the rows of one table. It decodes each only once."""

    def __init__(self, table: OutboxTable, outbox: str, relay: str) -> None:
        self._table = table
        self._outbox = outbox[:255]
        self._relay = relay
        self._groups: dict[int, _Group] = {}

    def report(self, sender: Sender) -> None:
        """Send one round of rows, and report those that are left."""
        began_s = time.monotonic()
        unsent = self._table.unsent()
        # A busy outbox always has a few rows. Only those that outlast a round are a backlog.
        if "pending" in unsent.values() and sender.send():
            unsent = {number: x for number, x in self._table.unsent().items() if number in unsent}
        rows = self._count(unsent)
        age_ms = round((time.monotonic() - began_s) * 1_000)
        # A node of release 0.24 refuses it. No failure of a report may hold up the rows.
        with suppress(TimeballError):
            report = OutboxReport(self._outbox, self._relay, age_ms, rows)
            run_sync(sender.client.stepped._report_outbox_rows(report))

    def _count(self, unsent: Mapping[int, UnsentState]) -> list[UnsentRows]:
        groups = {number: group for number, group in self._groups.items() if number in unsent}
        self._groups = groups
        # The newest rows come first, because they will wait longest.
        for number, row in self._table.with_ids(sorted(unsent.keys() - groups)[-_MAX_READ:]):
            queue = None if row.kind == "workflow" else row.queue
            task = row.name if row.kind in ("job", "message") else None
            groups[number] = (queue, task, tenant_of(row))
        counts = Counter((state, groups.get(number, _UNKNOWN)) for number, state in unsent.items())
        for (state, group), count in counts.most_common()[MAX_BATCH - 2 :]:
            del counts[state, group]
            counts[state, _UNKNOWN] += count
        return [UnsentRows(state, *group, count) for (state, group), count in counts.items()]
