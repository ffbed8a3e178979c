"""Finds the recurring jobs that a program submitted for a task that workers now declare."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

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
    args: dict[str, Any] = {}


_decoder = msgspec.msgpack.Decoder(_Call)


async def find_submitted(
    services: Services, declarations: Iterable[DeclaredJob]
) -> dict[str, list[tuple[Job, bool]]]:
    """By declared name: the ownerless jobs that call its task, and whether their arguments differ.

    For a declaration with arguments, only jobs with the same ones count: a task may have a schedule
    for each of many values. The payload is read because a job from before feature level 4 has no
    task name.
    """
    names: dict[tuple[str, str], list[tuple[str, object]]] = {}
    for declared in declarations:
        await services.time_slice.begin()
        payload = decode_value(declared.job.payload, "payload")
        arguments = payload.get("args") if isinstance(payload, dict) else None
        key = declared.job.queue, called_task(payload)
        names.setdefault(key, []).append((declared.name, arguments))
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
        for name, arguments in names.get((job.queue, call.task), ()):
            if not arguments or arguments == call.args:
                found.setdefault(name, []).append((job, bool(call.args) and not arguments))
    return found
