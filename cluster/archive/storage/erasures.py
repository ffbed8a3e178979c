"""Deletes erased records from the blocks, and keeps them out when a peer sends them.

An erasure becomes rows at the last positions of its entry. They are stored and exported like the
rows of purges, so they also reach an archive for which the state has already forgotten them.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from timeball.cluster.archive.rows import (
    ERASED,
    JOB,
    JOB_NOMINAL_MS,
    REDACTED,
    SKIPPED,
    Row,
    as_body,
    end_of,
)
from timeball.cluster.archive.storage.blocks import Blocks
from timeball.cluster.archive.storage.contents import decode_body
from timeball.cluster.archive.storage.terms import recurring_term, term
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.redaction import redact_calls
from timeball.cluster.state.schema.erasures import CALL, RECORD, Erasure

_JOB_TERM = term(f"state:{JOB}")


def rows_of(erasure: Erasure, time_ms: int) -> list[Row]:
    """Return the `ERASED` and `REDACTED` rows of an erasure."""
    rows = [
        Row(
            position=0,
            state=ERASED,
            job=job,
            nominal_ms=nominal_ms or JOB_NOMINAL_MS,
            finished_ms=time_ms,
        )
        for job, nominal_ms in RECORD.iter_unpack(erasure.records)
    ]
    rows += [
        Row(
            position=0,
            state=REDACTED,
            job=job,
            nominal_ms=nominal_ms,
            finished_ms=time_ms,
            # The table `removals` stores only a row's leading fields, so the id goes here.
            task=str(child),
        )
        for job, nominal_ms, child in CALL.iter_unpack(erasure.calls)
    ]
    # An erasure affects only rows at lower positions, which must include those of its own entry.
    for position, row in enumerate(rows, end_of(erasure.index) - len(rows) + 1):
        row.position = position
    return rows


def erase(blocks: Blocks, erasures: Sequence[Row]) -> None:
    """Rewrite the blocks that hold what these rows name, and clear the index of their values."""
    holding: set[int] = set()
    for job, nominal_ms in {(row.job, row.nominal_ms) for row in erasures}:
        holding.update(blocks.containing(job, nominal_ms))
        if nominal_ms == JOB_NOMINAL_MS:  # a schedule may have ended several times
            posted = blocks.posted(recurring_term(job), erasures[-1].position)
            holding.update([one for one in posted if blocks.has_terms(one, [_JOB_TERM])])
    for block in map(blocks.get, sorted(holding)):
        if kept := surviving(blocks.take(block), erasures):
            blocks.add(kept, block.segment, block.lane, block.kind, block.check_ms)
    blocks.values.drop_stale()


def stored_for(blocks: Blocks, rows: Sequence[Row]) -> list[Row]:
    """Return the stored erasures that may concern these rows."""
    sql = f"SELECT * FROM removals WHERE job = ? AND state IN ({ERASED}, {REDACTED})"
    return [
        Row(*one) for job in {row.job for row in rows} for one in blocks.db.execute(sql, (job,))
    ]


def surviving(rows: Iterable[Row], erasures: Sequence[Row]) -> list[Row]:
    """Return what erasures leave of some rows."""
    by_job: dict[int, dict[int, list[Row]]] = {}
    for one in erasures:
        by_job.setdefault(one.job, {}).setdefault(one.nominal_ms, []).append(one)
    kept = []
    for row in rows:
        if (by_time := by_job.get(row.job)) is None:
            kept.append(row)
            continue
        # A schedule's runs are erased one by one, but a one-shot job or a workflow as a whole.
        groups = [by_time.get(row.nominal_ms, [])] if row.recurring else by_time.values()
        later = [one for group in groups for one in group if one.position > row.position]
        # The parent itself was not erased, so it loses only what it has of the child.
        if all(one.state == REDACTED for one in later):
            is_parent = bool(later) and row.state <= SKIPPED
            kept.append(_redacted(row, {int(one.task) for one in later}) if is_parent else row)
    return kept


def _redacted(row: Row, children: set[int]) -> Row:
    job, run = decode_body(row.body)
    record = run or job.execution
    assert record is not None, "the row is an execution's"
    parent = Execution.from_record(record, Job.from_record(job))
    redact_calls(parent, children)
    body = (job, parent.stored()) if run else (replace(job, execution=parent.stored()), None)
    error = parent.latest.error if parent.token else None
    # The row has a copy of the last error's message, which may have quoted the child.
    return replace(row, message=row.message if error and error.message else "", body=as_body(body))
