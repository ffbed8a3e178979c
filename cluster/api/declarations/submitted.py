"""Finds the recurring jobs that a program submitted for a task that workers now declare."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from timeball.client.messages import DeclaredJob
from timeball.cluster.api.declarations.reconcile import owner_of, recurring_jobs
from timeball.cluster.api.encoding.payloads import decode_value
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.api.services import Services
from timeball.cluster.state.model.records import Job


class _Call(msgspec.Struct):
    """A task's payload, without headers such as a trace context."""

    task: str
    args: dict[str, msgspec.Raw] = {}


_decoder = msgspec.msgpack.Decoder(_Call)


async def find_submitted(
    services: Services, declarations: Iterable[DeclaredJob]
) -> dict[str, list[tuple[Job, bool]]]:
    """By declared name: the ownerless jobs that call its task, and whether they pass arguments.

    The payload is read because a job from before feature level 4 has no task name.
    """
    names: dict[tuple[str, str], str] = {}
    for declared in declarations:
        await services.time_slice.begin()
        task = called_task(decode_value(declared.job.payload, "payload"))
        names[declared.job.queue, task] = declared.name
    queues = {queue for queue, _ in names}
    found: dict[str, list[tuple[Job, bool]]] = {}
    if not names:
        return found
    async for job in recurring_jobs(services):
        if job.queue not in queues or owner_of(job):
            continue
        try:
            call = _decoder.decode(job.payload)
        except msgspec.DecodeError:
            continue
        if name := names.get((job.queue, call.task)):
            found.setdefault(name, []).append((job, bool(call.args)))
    return found
