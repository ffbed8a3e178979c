"""Writes Django tasks to the project's outbox, and reads the results of those that have no job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec
from django.db import connections

from timeball.client.api.sync_client import SyncClient
from timeball.client.django import jobs
from timeball.client.django.jobs import Call, DjangoTask, TaskResult
from timeball.client.django.tasks_api import base
from timeball.client.messages import NewJob
from timeball.client.outbox import adapters
from timeball.client.outbox.adapters import django as adapter
from timeball.client.outbox.table import StoredRow, Table
from timeball.client.outbox.writer import Writer
from timeball.client.tasks import Envelope


class Unsent(NamedTuple):
    """A row that is pending or refused, with its encoded job."""

    row: StoredRow
    body: bytes

    def as_result(self, find_task: Callable[[str], DjangoTask]) -> TaskResult:
        """Return a result that is ready, or has failed if the cluster refused the row."""
        job = msgspec.msgpack.decode(self.body, type=NewJob)
        envelope = msgspec.convert(job.payload, Envelope)
        call = msgspec.convert(envelope.args.get("call"), Call).map_arguments(jobs.from_stored)
        result = jobs.new_result(find_task(envelope.task), call, "", job.queue)
        if self.row.result is not None and self.row.result.problem is not None:
            jobs.update(result, status=base.TaskResultStatus.FAILED)
            detail = self.row.result.problem.detail
            result.errors.append(
                base.TaskError(exception_class_path="timeball.client.RowRefused", traceback=detail)
            )
        return result


def open_outbox(urls: Sequence[str] | str | None, *, warns: bool) -> str | None:
    """Return the database to whose outbox a backend with these `URLS` writes now, if any.

    If it `warns`, then of transactions on other databases, which the job does not follow.
    """
    alias = adapter.alias_in_transaction()
    if alias is None or not adapter.is_outbox_cluster(urls):
        return None
    return adapter.choose_outbox() if warns else alias


def writer(alias: str, result_id: str) -> SyncClient:
    """Return a client that writes one job, under its result's id."""
    return Writer(adapters.borrow(alias), (), result_id).sync_client()


def when_committed(alias: str | None, action: Callable[[], object]) -> None:
    """Call `action` when the outbox's `atomic()` commits; at once if there is none."""
    if alias and connections[alias].in_atomic_block:
        connections[alias].on_commit(action)
    else:
        action()


def find(result_id: str) -> Unsent | str:
    """Return a result's row, or its execution id if it has one; "" if no outbox has the row."""
    for alias in adapter.aliases():
        table = Table(adapter.shared(alias))
        body, row = table.body(result_id), table.find(result_id)  # a send erases the body
        if row is not None and row.result is not None and row.result.job is not None:
            return row.result.job.execution_id
        if row is not None and body:
            return Unsent(row, body)
    return ""
