"""Makes a cluster's jobs match a file: checks everything first, then changes only what differs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple

import click
import msgspec

from timeball.client import messages
from timeball.client.api.client import Client
from timeball.client.cli.context import format_error
from timeball.client.cli.schedule_files.declarations import Declaration, InvalidFile
from timeball.client.errors import NotFound, TimeballError

Progress = Callable[[str, int, int], None]
"""Receives the stage, and how many of how many jobs have passed it."""

_CHECKED_AT_ONCE = 500
_CHECKED_BYTES = messages.MAX_BODY_BYTES // 2
_IN_FLIGHT = 32


class Change(msgspec.Struct, frozen=True, omit_defaults=True):
    """What happens to one job. "ended" is a declared job that has no future run time."""

    action: Literal["create", "change", "remove", "unchanged", "ended"]
    name: str
    description: str
    fields: list[str] = []
    job_id: str = ""
    version: int = 0


class Plan(NamedTuple):
    """One change per declaration, in order, then the removals; and warnings with their places."""

    declarations: Sequence[Declaration]
    changes: list[Change]
    warnings: list[str]


async def owned_by(
    client: Client, owner: str, queue: str | None = None
) -> list[messages.ScheduleView]:
    """Return the named jobs that have an owner."""
    schedules = client.schedules(
        queue=queue, tag=messages.OWNER_TAG + owner, outcomes=0, page_size=500, consistency="strong"
    )
    return [view async for view in schedules if view.name and view.owner == owner]


async def plan(
    client: Client,
    declarations: Sequence[Declaration],
    removable: Sequence[messages.ScheduleView],
    progress: Progress,
    *,
    take_over: bool = False,
) -> Plan:
    """Find out what would change. Those of `removable` that are not declared are to be removed.

    Raises `InvalidFile` if the cluster would reject any job, or if one has another owner.
    """
    changes: list[Change] = []
    problems: list[str] = []
    warnings: list[str] = []
    created = done = 0
    for batch in _batches(declarations):
        jobs = [messages.NamedJob(declared.name, declared.job) for declared in batch]
        results = await client.check_schedules(jobs, reserved=created)
        for declared, checked in zip(batch, results, strict=True):
            if checked.owner not in ("", messages.owner_of(declared.job.tags)) and not take_over:
                problems.append(_foreign(declared, checked.owner))
            elif checked.status == "refused":
                assert checked.problem is not None
                problems += _located(declared, checked.problem)
            else:
                created += checked.status == "create"
                changes.append(_change(declared, checked, checked.status))
            for warning in checked.warnings:
                field, _, detail = warning.partition(": ")
                warnings.append(f"{declared.locate(field)}: {detail}")
        done += len(batch)
        progress("checked", done, len(declarations))
    if problems:
        raise InvalidFile(problems)
    names = {declared.name for declared in declarations}
    changes += [
        Change("remove", str(view.name), view.description, job_id=view.job_id)
        for view in removable
        if view.name not in names
    ]
    return Plan(declarations, changes, warnings)


async def carry_out(client: Client, planned: Plan, progress: Progress) -> None:
    """Put the jobs that differ, then remove. A failure thus never leaves a renamed job missing."""
    jobs = {declared.name: declared.job for declared in planned.declarations}
    puts = [change for change in planned.changes if change.action in ("create", "change")]
    removals = [change for change in planned.changes if change.action == "remove"]
    total, done = len(puts) + len(removals), 0
    failures: list[str] = []

    async def work(changes: Iterator[Change]) -> None:
        nonlocal done
        while not failures and (change := next(changes, None)):
            try:
                if change.action == "remove":
                    await client.cancel(change.job_id)
                else:
                    fields = msgspec.structs.asdict(jobs[change.name])
                    await client.put_job(change.name, if_version=change.version or None, **fields)
            except TimeballError as error:
                if change.action != "remove" or not isinstance(error, NotFound):
                    failures.append(f"{change.name}: {format_error(error)}")
                    return
            done += 1
            progress("applied", done, total)

    for stage in (iter(puts), iter(removals)):
        await asyncio.gather(*(work(stage) for _ in range(_IN_FLIGHT)))
    if failures:
        raise click.ClickException(
            f"{failures[0]}\nStopped after {done:,} of {total:,} changes. Run the command again"
            " to make the rest."
        )


def _change(
    declared: Declaration,
    checked: messages.CheckedJob,
    action: Literal["create", "change", "unchanged", "ended"],
) -> Change:
    fields = [field.removesuffix("_ms") for field in checked.changes]
    return Change(
        action, declared.name, checked.description, fields, checked.job_id, checked.version
    )


def _foreign(declared: Declaration, owner: str) -> str:
    remedy = "choose another name, or pass --take-over to `timeball schedule apply`"
    return f"{declared.locate('')}: this job is managed by {owner!r}; remove it here, {remedy}"


def _located(declared: Declaration, problem: messages.Problem) -> list[str]:
    errors = problem.errors or [messages.FieldError("", problem.detail or problem.title)]
    return [f"{declared.locate(error.field)}: {error.detail}" for error in errors]


def _batches(declarations: Sequence[Declaration]) -> Iterator[list[Declaration]]:
    """Split declarations into requests. Raises `InvalidFile` for one that cannot be sent."""
    batch: list[Declaration] = []
    size = 0
    for declared in declarations:
        try:
            packed = msgspec.msgpack.encode(declared.job)
            if len(packed) > _CHECKED_BYTES:
                raise ValueError(f"a payload has at most {messages.MAX_PAYLOAD_BYTES:,} bytes")
            msgspec.msgpack.decode(packed, type=messages.JobPut)
        except (OverflowError, ValueError, msgspec.ValidationError) as error:
            raise InvalidFile([f"{declared.locate('')}: {error}"]) from None
        if len(batch) == _CHECKED_AT_ONCE or size + len(packed) > _CHECKED_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(declared)
        size += len(packed)
    if batch:
        yield batch
