"""Reads the rows that wait, to report them to the leader and to let their tenants take turns.

Bulk actions and erases cannot reach such rows, and say from the reports how many they have missed.

A row may pass an older one only if they share no *line*: neither the tenant, nor a key by which the
cluster orders or merges jobs. The rows without a tenant are one line, so they keep their order.
"""

import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from timeball.client.api.sync_client import run_sync
from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_BATCH, OutboxReport, UnsentRows
from timeball.client.outbox.sender import Sender
from timeball.client.outbox.table import NewRow, OutboxTable, UnsentState

_READ_S = 1.0
"""How long one report may decode rows. More would hold up the relay, and lose its lease."""
_MAX_ORDERED = 5_000


class Summary(NamedTuple):
    """A row's queue, task and tenant as in `UnsentRows`, where None stands for any."""

    queue: str | None = None
    task: str | None = None
    tenant: str | None = None
    lines: frozenset[str] = frozenset()
    """Empty if the row is damaged, or has not been read yet."""
    queues: str = ""
    """As in `NewRow.queue`."""


_UNKNOWN = Summary()


class _Content(msgspec.Struct):
    """A job, a workflow, a message or the change of a schedule."""

    tenant: str | int | None = None
    partition_key: str | None = None
    concurrency_key: str | None = None
    idempotency_key: str | None = None
    of_task: dict[str, Any] | None = None
    job: _Content | None = None
    steps: dict[str, _Content] | None = None


def summary_of(row: NewRow) -> Summary:
    """Decode a row."""
    try:
        content = msgspec.msgpack.decode(row.body, type=_Content)
    except msgspec.DecodeError:
        return _UNKNOWN
    jobs = list(content.steps.values()) if content.steps else [content.job or content]
    tenants = {str(job.tenant or "") for job in jobs}
    keys = {content.idempotency_key, (content.of_task or {}).get("name")}
    for job in jobs:
        keys |= {job.partition_key, job.concurrency_key, job.idempotency_key}
    return Summary(
        queue=None if row.kind == "workflow" else row.queue,
        task=row.name if row.kind in ("job", "message") else None,
        tenant=next(iter(tenants)) if len(tenants) == 1 else None,
        lines=frozenset(tenants.union(filter(None, keys))),
        queues=row.queue,
    )


class Backlog:
    """The rows of one table that have no job. It decodes each only once."""

    def __init__(self, table: OutboxTable, outbox: str, relay: str) -> None:
        self._table = table
        self._outbox = outbox[:255]
        self._relay = relay
        self._known: dict[str, Summary] = {}

    def report(self, sender: Sender) -> None:
        """Send one round of rows. Report those that are left, and give the sender their order."""
        began_s = time.monotonic()
        unsent = self._table.unsent()
        # A busy outbox always has a few rows. Only those that outlast a round are a backlog.
        if "pending" in unsent.values() and sender.send():
            unsent = {key: state for key, state in self._table.unsent().items() if key in unsent}
        self._read(unsent)
        sender.order = self._in_turns(unsent)
        rows = self._count(unsent)
        age_ms = round((time.monotonic() - began_s) * 1_000)
        # No failure of a report may hold up the rows.
        with suppress(TimeballError):
            report = OutboxReport(self._outbox, self._relay, age_ms, rows)
            run_sync(sender.client.stepped._report_outbox_rows(report))

    def _read(self, unsent: Mapping[str, UnsentState]) -> None:
        self._known = {key: one for key, one in self._known.items() if key in unsent}
        until_s = time.monotonic() + _READ_S
        shared: dict[Summary, Summary] = {}  # the rows of a flood are alike
        for row in self._table.with_keys([key for key in unsent if key not in self._known]):
            summary = summary_of(row)
            self._known[row.key] = shared.setdefault(summary, summary)
            if time.monotonic() >= until_s:
                break

    def _in_turns(self, unsent: Mapping[str, UnsentState]) -> dict[str, str]:
        """Return `Sender.order`: the first row of each line, then the second of each, and so on."""
        if len({one.tenant for one in self._known.values()}) < 2:
            return {}
        turns: dict[str, int] = {}
        latest = Counter[str]()
        for key in (key for key, state in unsent.items() if state == "pending"):
            lines = self._known.get(key, _UNKNOWN).lines
            if not lines:
                break  # it may be in any line, so no row may pass it
            turns[key] = 1 + max([latest[line] for line in lines])
            for line in lines:
                latest[line] = turns[key]
        first = sorted(turns, key=turns.__getitem__)[:_MAX_ORDERED]
        return {key: self._known[key].queues for key in first}

    def _count(self, unsent: Mapping[str, UnsentState]) -> list[UnsentRows]:
        known = self._known
        counts = Counter((state, known.get(key, _UNKNOWN)[:3]) for key, state in unsent.items())
        for (state, group), count in counts.most_common()[MAX_BATCH - 2 :]:
            del counts[state, group]
            counts[state, _UNKNOWN[:3]] += count
        return [UnsentRows(state, *group, count) for (state, group), count in counts.items()]
