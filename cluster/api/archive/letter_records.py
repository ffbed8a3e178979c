"""Builds the record with which a dead letter in the archive is replayed."""

from __future__ import annotations

from msgspec.structs import replace

from timeball.cluster.api.archive.lookups import required
from timeball.cluster.api.call import Call
from timeball.cluster.archive.interface import Archived
from timeball.cluster.state.apply.durable.endings import call_outcome
from timeball.cluster.state.archived_letters import PART_BYTES, staging
from timeball.cluster.state.model.durable import Table
from timeball.cluster.state.model.records import JobRecord
from timeball.cluster.state.schema.durable import CheckpointStatus
from timeball.cluster.state.snapshot.dead_letter import encode_letter


async def record_of(call: Call, archived: Archived) -> tuple[bytes, int]:
    """Return what `ReplayArchived` carries for a letter, and the size of the letter's record.

    A record that exceeds `PART_BYTES` may be staged, so it must be the last of its operation.
    """
    services, job, ended = call.services, archived.execution.job, None
    if job.recurrence is not None and services.state.job(job.id) is None:
        ended = await required(services.archive.job(job.id)) or job
    record = encode_letter(await _with_ended_calls(call, archived), archived.execution, ended)
    if archived.execution.table is None or len(record) <= PART_BYTES:
        return record, len(record)
    parts, reference = staging(record)
    for part in parts:
        await services.propose(part)
    return reference, len(record)


async def _with_ended_calls(call: Call, archived: Archived) -> JobRecord:
    """Add the outcomes of the children that ended after the letter was archived.

    The state machine does this for the children that are still in memory.
    """
    record, services = archived.record, call.services
    stored = archived.execution.table
    if stored is None or not stored.children:
        return record
    table = Table.from_record(stored.stored())
    for name, job_id in stored.children.items():
        named = table.checkpoints[name].child
        if named is None or services.state.job(job_id) is not None:
            continue
        child = await required(services.archive.execution(*named))
        if child is not None:
            outcome = call_outcome(table, name, child.execution, has_memory=True)
            table.put(replace(outcome, finished_ms=child.execution.finished_ms))
            if outcome.status is CheckpointStatus.FAILED:
                table.recent_failures.append(name)
    return replace(record, execution=replace(record.execution, table=table.stored()))
