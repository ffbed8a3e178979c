"""Writes the rows of ordinary successes straight into bytes, from templates.

Most executions differ only in their ids, times, payload, result, partition key, tenant and limits.
Their other fields are their *shape*. The row of a frequent shape is encoded once, by the records'
own codec, with a hole for each of those values. Filling the holes is cheap, and gives a row that
decodes like any other. The archive's process gets the rows as a `Pack`, which it decodes only
if it has runs of schedules. Their rows have one more hole, for the state of the schedule.

Failures, retries, steps, durable runs, jobs with an idempotency key and large values travel as
single rows.
"""

# Compiled with mypyc.

from typing import Any, Final

import msgspec
from librt.strings import BytesWriter, write_i16_be, write_i64_be, write_i64_le
from msgspec.structs import replace

from timeball.cluster.archive import rows
from timeball.cluster.archive.storage.contents import decode_body
from timeball.cluster.state.model.attempts import Attempt, Outcome
from timeball.cluster.state.model.records import Execution, ExecutionState, JobState
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import Options, RetryPolicy
from timeball.cluster.state.schema.named_limits import LimitUse

PACK_ROWS: Final = 128
MAX_VALUE_BYTES: Final = 2_048
"""Of a payload and a result together. Larger ones are not copied while their entry is applied."""
FREQUENT: Final = 8
"""A shape gets its template with this many executions. Making one costs about as many rows."""
MAX_BYTES: Final = 4 * 1024 * 1024
"""The known shapes are forgotten when they take this much memory."""
_TEMPLATE_BYTES: Final = 2_000
_MAX_SCHEDULE_BYTES: Final = 8_192
_RECURRING: Final = -3
"""In a shape, it takes the place of `Job.delay_ms`, which only one-shot jobs have."""

_SUCCEEDED: Final = ExecutionState.SUCCEEDED
_ATTEMPT_SUCCEEDED: Final = Outcome.SUCCEEDED
_ACTIVE: Final = JobState.ACTIVE
_COMPLETED: Final = JobState.COMPLETED
_HEADS: Final[dict[type, bytes]] = {int: b"\xd3", bytes: b"\xc5", str: b"\xda"}
"""MessagePack's int 64, bin 16 and str 16. These decode like the shortest forms, and fit any value
of a hole. So the template has the head, and `Packer.add` writes only the rest."""
# MessagePack never uses 0xC1 as a type, but a value may contain these bytes; see `learn`.
_HOLE: Final = b"\xc1hole\xc1"
_HOLES: Final = 21
_LIMITS_HOLE: Final = 10
"""The place of the additional hole of a job that has limits. That of a schedule follows it."""
_ANY_LIMITS: Final = (LimitUse(""),)
_ROW_HOLES: Final = "position job nominal_ms finished_ms lag_ms duration_ms"
_JOB_HOLES: Final = "id payload created_ms partition_key"
_EXECUTION_HOLES: Final = "job nominal_ms due_ms sequence token finished_ms result"
_ATTEMPT_HOLES: Final = "token claimed_ms started_ms finished_ms"

Shape = tuple[str, str, Options, RetryPolicy, int, int, int, int, int, int, int, int, bool, bool]


class Template:
    """The encoded row of one shape, cut at its holes."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self.uses = 0
        self.parts: list[bytes] = []
        """Empty until `learn` has succeeded. The additional part of a schedule is the last."""
        self.before_limits: bytes | None = None
        """The additional part of a shape with limits."""
        self.before_tenant: bytes | None = None
        """The additional part of a shape with a tenant, which is the last value of its job."""
        self.head: object = None
        """`Group.row`, encoded."""

    def learn(self, fields: object) -> None:
        """Make the template from the fields of a row that has its shape."""
        (row,) = rows.decode_rows(rows.encode([fields]))
        job, execution = decode_body(row.body)
        execution = execution or job.execution
        attempt = _with_holes(execution.attempts[0], _ATTEMPT_HOLES)
        execution = _with_holes(replace(execution, attempts=[attempt]), _EXECUTION_HOLES)
        job = _with_holes(job, _JOB_HOLES)
        has_limits = job.options is not None and bool(job.options.limits)
        if has_limits:
            job = replace(job, options=_with_holes(job.options, "limits"))
        has_tenant = bool(job.tenant)
        if has_tenant:
            job = _with_holes(job, "tenant")
        if row.recurring:
            body = rows.as_body((_with_holes(job, "recurrence"), execution))
        else:
            body = rows.as_body((replace(job, execution=execution), None))
        whole = _with_holes(replace(row, body=body), _ROW_HOLES)
        parts = rows.encode(whole).split(_HOLE)
        holes = _HOLES + int(has_limits) + int(row.recurring) + int(has_tenant)
        if len(parts) == holes + 1:  # or one of its values looks like a hole
            self.before_limits = parts.pop(_LIMITS_HOLE) if has_limits else None
            if row.recurring:
                parts.append(parts.pop(_LIMITS_HOLE))
            if has_tenant:
                self.before_tenant = parts.pop(_LIMITS_HOLE if row.recurring else _HOLES)
            self.head = rows.as_body(replace(row, body=rows.as_body(None)))
            self.parts = parts


def _with_holes(record: Any, names: str) -> Any:
    holes: dict[str, msgspec.Raw] = {}
    for name in names.split():
        head = _HEADS.get(type(getattr(record, name)), b"")
        holes[name] = msgspec.Raw(head + _HOLE)
    return replace(record, **holes)


class Templates:
    """The shapes that a node has seen lately."""

    def __init__(self) -> None:
        self._by_shape: dict[Shape, Template] = {}
        self._last: Template | None = None
        self.bytes = 0

    def of(self, execution: Execution) -> Template | None:
        """Return the template for an execution's shape; None if it is no ordinary success.

        Each stored field of the three records must be tested here, be in the shape, or be a hole.
        """
        job = execution.job
        attempt = execution.tries
        if not (
            isinstance(attempt, Attempt)
            and attempt.outcome is _ATTEMPT_SUCCEEDED
            and attempt.error is None
            and len(attempt.progress) + len(attempt.output) == 0
            and execution.state is _SUCCEEDED
            and execution.table is None
            and not (execution.cancel_requested or execution.reason or job.idempotency_key)
            and job.state is (_COMPLETED if job.recurrence is None else _ACTIVE)
            and (job.recurrence is None or job.size <= _MAX_SCHEDULE_BYTES)
            # This also keeps both lengths within the 16 bits that `_write_sized` has for them.
            and len(job.payload) + len(execution.result) <= MAX_VALUE_BYTES
        ):
            return None
        options = job.options
        if options is not NO_OPTIONS and options.limits:
            # Limit keys differ from job to job, so they are a hole, and must not multiply the
            # shapes.
            options = replace(options, limits=_ANY_LIMITS)
        shape: Shape = (
            job.queue,
            attempt.worker,
            options,
            job.retry,
            job.priority,
            job.timeout_ms,
            job.version,
            job.delay_ms if job.recurrence is None else _RECURRING,
            execution.attempts_used,
            execution.identity,
            attempt.lease_ms,
            attempt.number,
            attempt.reserved,
            bool(job.tenant),
        )
        template = self._last
        if template is None or template.shape != shape:
            template = self._by_shape.get(shape)
            if template is None:
                template = self._add(shape, job.size - len(job.payload))
            self._last = template
        return template

    def _add(self, shape: Shape, settings_bytes: int) -> Template:
        if self.bytes >= MAX_BYTES:
            self._by_shape = {}
            self.bytes = 0
        self.bytes += _TEMPLATE_BYTES + 4 * settings_bytes
        template = self._by_shape[shape] = Template(shape)
        return template


class _Group:
    def __init__(self) -> None:
        self.lags: list[int] = []
        self.durations: list[int] = []


class Packer:
    """A `Pack` that is being written."""

    def __init__(self, position: int, first: Execution, template: Template) -> None:
        self._position = position
        self._finished_ms = first.finished_ms
        self._queue = first.job.queue
        self._count = 0
        self._body = BytesWriter()
        self._jobs = BytesWriter()
        self._template = template
        self._group = _Group()
        """Of the latest row."""
        self._groups = {template: self._group}

    def takes(self, execution: Execution) -> bool:
        """Return whether an execution may be the next in this pack."""
        return (
            self._count < PACK_ROWS
            # The archive stores a pack without decoding it, under one time and one queue.
            and execution.finished_ms == self._finished_ms
            and execution.job.queue == self._queue
        )

    def add(self, execution: Execution, template: Template, schedule: object) -> None:
        """Append the row of an execution, filling the holes in the order of the layouts.

        `schedule` is the result of `Recurrence.stored_for_run`, or None.
        """
        job = execution.job
        attempt = execution.latest
        out = self._body
        parts = template.parts
        lag = lag_ms(execution, attempt)
        duration = duration_ms(attempt)
        # A helper for a part and its number would cost an interpreted node 18 calls for each row.
        out.write(parts[0])
        write_i64_be(out, self._position + self._count)
        out.write(parts[1])
        write_i64_be(out, job.id)
        out.write(parts[2])
        write_i64_be(out, execution.nominal_ms)
        out.write(parts[3])
        write_i64_be(out, execution.finished_ms)
        out.write(parts[4])
        write_i64_be(out, lag)
        out.write(parts[5])
        write_i64_be(out, duration)

        out.write(parts[6])
        write_i64_be(out, job.id)
        _write_sized(out, parts[7], job.payload)
        out.write(parts[8])
        write_i64_be(out, job.created_ms)
        _write_sized(out, parts[9], job.partition_key.encode())
        if template.before_limits is not None:
            out.write(template.before_limits)
            out.write(rows.encode(job.options.limits))
        if schedule is not None:
            out.write(parts[22])
            out.write(rows.encode(schedule))
            if template.before_tenant is not None:
                _write_sized(out, template.before_tenant, job.tenant.encode())

        out.write(parts[10])
        write_i64_be(out, job.id)
        out.write(parts[11])
        write_i64_be(out, execution.nominal_ms)
        out.write(parts[12])
        write_i64_be(out, execution.due_ms)
        out.write(parts[13])
        write_i64_be(out, execution.sequence)
        out.write(parts[14])
        write_i64_be(out, attempt.token)
        out.write(parts[15])
        write_i64_be(out, execution.finished_ms)
        _write_sized(out, parts[16], execution.result)

        out.write(parts[17])
        write_i64_be(out, attempt.token)
        out.write(parts[18])
        write_i64_be(out, attempt.claimed_ms)
        out.write(parts[19])
        write_i64_be(out, attempt.started_ms)
        out.write(parts[20])
        write_i64_be(out, attempt.finished_ms)
        # The execution of a one-shot job is a part of that job, and so precedes its tenant.
        if template.before_tenant is not None and schedule is None:
            _write_sized(out, template.before_tenant, job.tenant.encode())
        out.write(parts[21])
        write_i64_le(self._jobs, job.id)
        if template is not self._template:
            group = self._groups.get(template)
            if group is None:
                group = self._groups[template] = _Group()
            self._template = template
            self._group = group
        self._group.lags.append(lag)
        self._group.durations.append(duration)
        self._count += 1

    def finish(self) -> rows.Pack:
        """Return the pack, ready to be encoded."""
        groups: list[Any] = [
            (template.head, group.lags, group.durations) for template, group in self._groups.items()
        ]
        body = self._body.getvalue()
        jobs = self._jobs.getvalue()
        return rows.Pack(
            self._position, self._count, self._finished_ms, self._queue, body, jobs, groups
        )


def lag_ms(execution: Execution, last: Attempt) -> int:
    """Return `Row.lag_ms`."""
    return max(0, last.claimed_ms - execution.due_ms)


def duration_ms(last: Attempt) -> int:
    """Return `Row.duration_ms`."""
    return max(0, last.finished_ms - (last.started_ms or last.claimed_ms))


def _write_sized(out: BytesWriter, before: bytes, value: bytes) -> None:
    out.write(before)
    write_i16_be(out, len(value))
    out.write(value)
