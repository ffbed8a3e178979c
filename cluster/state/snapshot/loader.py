"""Builds a store from a snapshot and checks the invariants of the state."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import fields
from typing import Any, Final, NoReturn

import msgspec
from mypy_extensions import mypyc_attr

from timeball.cluster.state.apply.jobs import shared_policy
from timeball.cluster.state.apply.queues import has_valid_charge
from timeball.cluster.state.apply.workers import is_valid_instruction
from timeball.cluster.state.indexes.dedup import (
    DedupCache,
    Receipt,
    RememberedClaim,
    RememberedRequest,
)
from timeball.cluster.state.indexes.idempotency_keys import (
    UNTIL_ENDED,
    IdempotencyKey,
    key_name,
    window_class,
)
from timeball.cluster.state.model.records import (
    Attempt,
    ConfiguredQueue,
    Counters,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Outcome,
    QueueCounts,
    Recurrence,
)
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import limits
from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.create_result import Created
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import RetryPolicy
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS
from timeball.cluster.state.schema.validation import (
    is_valid_api_key,
    is_valid_options,
    is_valid_queue,
)
from timeball.cluster.state.snapshot.format import (
    API_KEYS,
    CONFIGURED,
    DEAD,
    DECODERS,
    END,
    ENDED_JOB,
    EXECUTIONS,
    FINISHED,
    HEADER,
    INSTRUCTED,
    JOBS,
    KEYS,
    MAGIC,
    QUEUES,
    RECEIPTS,
    REQUESTS,
    VERSION,
    AttemptRecord,
    ClaimRecord,
    ConfiguredRecord,
    ExecutionRecord,
    Header,
    HeldKey,
    InstructedRecord,
    JobRecord,
    KeyRecord,
    QueueTotals,
    RequestRecord,
    decode_frame,
    sections_at,
)
from timeball.cluster.state.store import NO_EXECUTIONS, EndedJob, Store, count_key, is_idle

_TEXTS_SHARED: Final = 10_000
_DISMANTLED_AT_ONCE: Final = 500
_HELD: Final = (ExecutionState.LEASED, ExecutionState.RUNNING)
# Module constants: reading an enum member from its class takes ten times as long.
_SCHEDULED: Final = ExecutionState.SCHEDULED
_ACTIVE: Final = JobState.ACTIVE


@mypyc_attr(native_class=False)
class LevelTooHigh(NotImplementedError):
    """The snapshot is intact, but this release does not support its feature level."""


def _refuse(why: str) -> NoReturn:
    raise ValueError(f"invalid snapshot: {why}")


class SnapshotLoader:
    """Builds a store from the chunks of a snapshot, in stream order."""

    def __init__(self, supported_level: int) -> None:
        self._store = Store()
        self._supported_level = supported_level
        self._kind = -1
        self._counts: dict[int, int] = {}
        self._highest_number = 0
        self._last_job = -1
        self._last_key = (0, -1)
        self._texts: dict[str, str] = {}
        self._dead = 0
        self._last_death_ms = 0
        self._last_instruction_ms = 0
        self._finished = 0
        self._recurring: list[Job] = []
        self._ended_jobs = 0

    def add(self, chunk: bytes) -> None:
        """Add the next chunk.

        Raises `ValueError` if it is corrupt, out of order or invalid, and `LevelTooHigh` if the
        snapshot needs a newer release.
        """
        try:
            self._chunk(chunk)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"invalid snapshot: {error}") from error

    def _chunk(self, data: bytes) -> None:
        kind, raw = decode_frame(data)
        if kind not in DECODERS:
            _refuse(f"unknown kind of chunk {kind}")
        # Job and execution chunks alternate; each execution follows its job.
        went_back = END != kind < self._kind and (kind, self._kind) != (JOBS, EXECUTIONS)
        if went_back or self._kind == END or kind == self._kind == HEADER:
            _refuse(f"chunk of kind {kind} is out of order")
        if (kind == HEADER) is not (self._kind == -1):
            _refuse("the header must come first, and once")
        self._kind = kind
        content = DECODERS[kind].decode(raw)
        if kind == HEADER:
            self._header(content)
        elif kind == END:
            if content != list(self._counts.values()):
                _refuse(f"records are missing: {self._counts} of {content}")
        elif kind not in self._counts:
            _refuse(f"feature level {self._store.level} has no chunk of kind {kind}")
        else:
            self._counts[kind] += len(content)
            self._section(kind, content)

    def _section(self, kind: int, content: list[Any]) -> None:
        store = self._store
        if kind == QUEUES:
            for totals in content:
                self._queue(totals)
        elif kind == CONFIGURED:
            for configured in content:
                self._configured(configured)
        elif kind == INSTRUCTED:
            for instructed in content:
                self._instructed(instructed)
        elif kind == JOBS:
            for record in content:
                self._job(record)
        elif kind == EXECUTIONS:
            for record in content:
                self._occurrence(record)
        elif kind == FINISHED:
            for place in content:
                self._finished_place(place)
        elif kind == DEAD:
            for place in content:
                self._dead_place(place)
        elif kind == KEYS:
            for key in content:
                self._key(key)
        elif kind == RECEIPTS:
            for receipt in content:
                self._past(receipt.since_ms)
                store.receipts.add(Receipt(receipt.key, receipt.since_ms, receipt.recorded))
        elif kind == API_KEYS:
            for api_key in content:
                self._api_key(api_key)
        elif kind == REQUESTS:
            for request in content:
                self._past(request.since_ms)
                store.requests.add(_request(request))
        else:
            for claim in content:
                self._past(claim.since_ms)
                store.claims.add(_granted(claim))

    def store(self) -> Store:
        """Return the finished store. Raises `ValueError` if it is incomplete or inconsistent."""
        store = self._store
        if self._kind != END:
            _refuse("the end marker is missing")
        if self._finished != len(store.finished) or self._dead != len(store.dead):
            _refuse("finished executions do not match the retention list")
        if not all(counts.jobs for counts in store.queues.values()):
            _refuse("a queue has no jobs")
        for job in self._recurring:
            self._check_whole(job)
            self._ended_jobs -= not job.executions and job.timetable_ended
        if self._ended_jobs:
            _refuse("ended jobs do not match the retention list")
        store.leased = dict(sorted(store.leased.items()))
        return store

    def _check_whole(self, job: Job) -> None:
        recurrence = job.recurrence
        assert recurrence is not None
        if job.state is _ACTIVE and recurrence.ended and not recurrence.live:
            self._refuse_idle(job)
        kept = job.executions
        assert isinstance(kept, dict)
        if not (recurrence.asked.keys() <= kept.keys() and recurrence.begun.keys() <= kept.keys()):
            _refuse(f"job {job.id} refers to executions that it does not have")
        self._hold_key(job)

    def _refuse_idle(self, job: Job) -> NoReturn:
        _refuse(f"job {job.id} is active but has no current or future execution")

    def _header(self, header: Header) -> None:
        if header.magic != MAGIC:
            _refuse("not a Timeball snapshot")
        if header.level > self._supported_level:
            raise LevelTooHigh(
                f"the state is at feature level {header.level}; this release supports level"
                f" {self._supported_level}: upgrade this node"
            )
        if header.version != VERSION:
            _refuse(f"format version is {header.version}, expected {VERSION}")
        if header.applied_index < 0 or not 0 <= header.log_time_ms <= limits.MAX_TIME_MS:
            _refuse("position or log time is out of range")
        store = self._store
        store.applied_index = header.applied_index
        store.log_time_ms = header.log_time_ms
        if header.level < FIRST_LEVEL:
            _refuse(f"there is no feature level {header.level}")
        store.level = header.level
        self._counts = dict.fromkeys(sections_at(header.level), 0)
        store.settings = header.settings
        if len(header.counters) > len(fields(Counters)):
            _refuse("the header has counters that this release does not know")
        store.counters = Counters(*header.counters)
        store.catch_up_us = header.catch_up_us
        self._highest_number = (header.applied_index + 1) * NUMBERED_PER_ENTRY - 1

    def _queue(self, totals: QueueTotals) -> None:
        if totals.name in self._store.queues:
            _refuse(f"queue {totals.name!r} appears twice")
        self._store.queue_names.add(totals.name)
        self._store.queues[totals.name] = QueueCounts(
            totals.name,
            total_created=totals.created,
            total_succeeded=totals.succeeded,
            total_dead=totals.dead,
            total_cancelled=totals.cancelled,
            total_skipped=totals.skipped,
        )

    def _configured(self, record: ConfiguredRecord) -> None:
        store = self._store
        configured = ConfiguredQueue(
            record.settings, record.version, record.charged, record.charged_ms
        )
        if (
            record.name in store.configured
            or record.settings == DEFAULT_QUEUE_SETTINGS
            or not is_valid_queue(record.name, record.settings)
            or not 0 < record.version <= store.counters.configured
            or not has_valid_charge(configured, store.log_time_ms)
        ):
            _refuse(f"the settings of queue {record.name!r} are invalid")
        store.configured[record.name] = configured
        store.configured_names.add(record.name)

    def _instructed(self, record: InstructedRecord) -> None:
        store = self._store
        if (
            record.worker in store.instructions
            or not is_valid_instruction(record.worker, record.instruction)
            or not self._last_instruction_ms <= record.since_ms <= store.log_time_ms
            or len(store.instructions) >= limits.MAX_INSTRUCTIONS
        ):
            _refuse(f"the instruction for worker {record.worker!r} is invalid")
        self._last_instruction_ms = record.since_ms
        store.instructions[record.worker] = (record.instruction, record.since_ms)

    def _api_key(self, key: ApiKey) -> None:
        keys = self._store.api_keys
        if not is_valid_api_key(key) or keys.named(key.name) or keys.with_digest(key.digest):
            _refuse(f"API key {key.name!r} is invalid or appears twice")
        self._check_time(key.created_ms)
        self._check_time(key.revoked_ms)
        keys.put(key)

    def _job(self, record: JobRecord) -> None:
        recurrence, execution = record.recurrence, record.execution
        if not self._last_job < record.id <= self._highest_number:
            _refuse(f"job id {record.id} is out of order or beyond the log position")
        if record.queue not in self._store.queues:
            _refuse(f"job {record.id} belongs to an unknown queue")
        if (recurrence is None) is (execution is None):
            _refuse(f"job {record.id} is neither one-shot nor recurring")
        if recurrence is not None:
            self._check_time(recurrence.planned_ms)
            if recurrence.name and recurrence.name in self._store.names:
                _refuse(f"the name {recurrence.name!r} appears twice")
            if not recurrence.ended and record.state is not JobState.ACTIVE:
                _refuse(f"job {record.id} has ended, but its schedule has not")
        self._check_time(record.created_ms)
        if record.options is not None and not is_valid_options(record.options):
            _refuse(f"job {record.id} has invalid options")
        if record.version < 1:
            _refuse(f"job {record.id} has the invalid version {record.version}")
        self._last_job = record.id
        job = Job(
            record.id,
            record.queue,
            record.payload,
            record.created_ms,
            self._policy(record),
            record.priority,
            self._share(record.partition_key),
            record.timeout_ms,
            record.idempotency_key,
            NO_EXECUTIONS if recurrence is None else {},
            None if recurrence is None else Recurrence(**msgspec.structs.asdict(recurrence)),
            record.options or NO_OPTIONS,
        )
        job.state = record.state
        job.version, job.delay_ms = record.version, record.delay_ms
        self._store.add_job(job)
        if record.held_key is not None:
            self._keep_key(job, record.held_key)
        if execution is not None:
            if execution.job != job.id:
                _refuse(f"job {job.id} holds an execution that is not its own")
            job.executions = occurrence = self._execution(job, execution)
            if job.state is _ACTIVE and occurrence.state in TERMINAL:
                self._refuse_idle(job)
            self._hold_key(job)
        else:
            self._recurring.append(job)

    def _policy(self, record: JobRecord) -> RetryPolicy:
        """Return the interned retry policy of a job record."""
        policy = shared_policy(self._store, record.retry)
        if policy is None:
            _refuse(f"job {record.id} has an invalid retry policy")
        return policy

    def _occurrence(self, record: ExecutionRecord) -> None:
        job = self._store.jobs.get(record.job)
        if job is None or not isinstance(job.executions, dict) or job.recurrence is None:
            _refuse(f"execution {record.job}-{record.nominal_ms} belongs to no recurring job")
        latest = next(reversed(job.executions), -1)
        if record.nominal_ms <= latest:
            _refuse(f"execution {record.job}-{record.nominal_ms} is out of order")
        execution = job.executions[record.nominal_ms] = self._execution(job, record)
        if execution.state not in TERMINAL:
            job.recurrence.live[record.nominal_ms] = execution

    def _execution(self, job: Job, record: ExecutionRecord) -> Execution:
        self._check_execution(record)
        execution = Execution(job, record.nominal_ms, record.due_ms, record.sequence, record.state)
        execution.attempts_used = record.attempts_used
        execution.cancel_requested = record.cancel_requested
        execution.finished_ms = record.finished_ms
        execution.reason = self._share(record.reason)
        execution.result = record.result
        execution.tries = self._tries(record.attempts)
        self._index(execution)
        return execution

    def _tries(self, records: list[AttemptRecord] | None) -> Attempt | tuple[Attempt, ...] | None:
        """Convert attempt records to the form of `Execution.tries`."""
        if records is None:
            return None
        attempts = tuple([self._attempt(record) for record in records])
        return attempts[0] if len(attempts) == 1 else attempts

    def _attempt(self, record: AttemptRecord) -> Attempt:
        worker = self._share(record.worker)
        attempt = Attempt(record.token, worker, record.lease_ms, record.claimed_ms, record.number)
        attempt.started_ms = record.started_ms
        attempt.finished_ms = record.finished_ms
        attempt.outcome = record.outcome
        attempt.error = record.error
        attempt.progress = record.progress
        attempt.reserved = record.reserved
        return attempt

    def _check_execution(self, record: ExecutionRecord) -> None:
        self._check_time(record.nominal_ms)
        self._check_time(record.due_ms)
        self._check_time(record.finished_ms)
        if not 0 < record.sequence <= self._highest_number:
            _refuse(f"execution {record.job}-{record.nominal_ms} has an invalid sequence number")
        attempts = record.attempts
        if attempts is None:
            valid = record.token == 0 and record.state not in _HELD
        else:
            valid = (
                0 < len(attempts) <= limits.ATTEMPTS_KEPT
                and attempts[-1].token == record.token <= self._highest_number
                and (attempts[-1].outcome is Outcome.OPEN) is (record.state in _HELD)
                and all(len(one.progress) <= limits.MAX_PROGRESS_BYTES for one in attempts)
            )
        if not valid or (record.state in TERMINAL) is not (record.finished_ms > 0):
            name = f"{record.job}-{record.nominal_ms}"
            _refuse(f"state, token and attempts of execution {name} do not agree")

    def _index(self, execution: Execution) -> None:
        store = self._store
        counts = store.queues[execution.job.queue]
        state = execution.state
        if state is _SCHEDULED:
            store.pending.add(execution.due_ms, execution)
            counts.scheduled += 1
        elif state in _HELD:
            if execution.token in store.leased:
                _refuse(f"token {execution.token} is held twice")
            store.leased[execution.token] = execution
            counts.leased += 1
            count_key(counts, execution.job, 1)
        elif state is ExecutionState.DEAD:
            self._dead += 1
            counts.dead += 1
        else:
            self._finished += 1
            if state is ExecutionState.SUCCEEDED:
                counts.succeeded += 1
            elif state is ExecutionState.SKIPPED:
                counts.skipped += 1
            else:
                counts.cancelled += 1

    def _finished_place(self, place: tuple[int, int, int]) -> None:
        job_id, nominal_ms, finished_ms = place
        store = self._store
        previous = store.finished.newest.finished_ms if store.finished else 0
        ended: Execution | EndedJob | None
        if nominal_ms == ENDED_JOB:
            job = store.jobs.get(job_id)
            ended = None if job is None or job.executions else EndedJob(job, finished_ms)
            self._finished += 1
            self._ended_jobs += 1
        else:
            ended = store.execution(job_id, nominal_ms)
            if ended is not None and (
                ended.state not in TERMINAL or ended.state is ExecutionState.DEAD
            ):
                ended = None
        if ended is None or ended.finished_ms != finished_ms or finished_ms < previous:
            _refuse(f"the retention entry for {job_id}-{nominal_ms} does not match its record")
        store.finished.append(ended)
        store.finished_bytes += kept_bytes(ended.job if isinstance(ended, EndedJob) else ended)

    def _dead_place(self, place: tuple[int, int]) -> None:
        store = self._store
        execution = store.execution(*place)
        if execution is None or execution.state is not ExecutionState.DEAD:
            _refuse(f"dead letter {place[0]}-{place[1]} is not a dead execution")
        if execution in store.dead or execution.finished_ms < self._last_death_ms:
            _refuse(f"dead letter {place[0]}-{place[1]} is out of order")
        self._last_death_ms = execution.finished_ms
        store.dead[execution] = None
        store.dead_bytes += kept_bytes(execution)

    def _keep_key(self, job: Job, held: HeldKey) -> None:
        """Remember the key that a job holds until it has ended."""
        if not job.idempotency_key:
            _refuse(f"job {job.id} is listed as holding an idempotency key, but has none")
        self._check_time(held.nominal_ms)
        name = key_name(job.idempotency_key, job.queue, within_queue=held.within_queue)
        self._store.keys.keep(
            IdempotencyKey(
                name, job.created_ms, held.fingerprint, job.id, held.nominal_ms, UNTIL_ENDED
            )
        )

    def _hold_key(self, job: Job) -> None:
        """Let a job that has not ended hold its key."""
        keys = self._store.keys
        record = keys.kept(job.id) if job.idempotency_key else None
        if record is not None and (job.state is _ACTIVE or not is_idle(job)):
            known = keys.find(record.name, self._store.log_time_ms)
            if known is not None and known.window_ms == UNTIL_ENDED:
                _refuse(f"the key of job {job.id} is held twice")
            keys.hold(record)

    def _key(self, record: KeyRecord) -> None:
        place = window_class(record.window_ms), record.job
        if not 0 < record.window_ms <= limits.MAX_SETTING or place <= self._last_key:
            _refuse("an idempotency key is out of order")
        self._past(record.since_ms)
        self._last_key = place
        name, since_ms, fingerprint, job_id, nominal_ms, window_ms = msgspec.structs.astuple(record)
        job = self._store.jobs.get(job_id)
        if job is not None:
            # Hold the same text as the job where they are equal, as after a create.
            within_queue = isinstance(name, tuple)
            of_job = key_name(job.idempotency_key, job.queue, within_queue=within_queue)
            name = of_job if name == of_job else name
        self._store.keys.add(
            IdempotencyKey(name, since_ms, fingerprint, job_id, nominal_ms, window_ms)
        )

    def _past(self, since_ms: int) -> None:
        if since_ms > self._store.log_time_ms:
            _refuse("a key or request id is dated after the snapshot's log time")

    def _share(self, text: str) -> str:
        if len(self._texts) >= _TEXTS_SHARED:
            self._texts.clear()
        return self._texts.setdefault(text, text)

    def _check_time(self, time_ms: int) -> None:
        if not 0 <= time_ms <= limits.MAX_TIME_MS:
            _refuse("a time is out of range")


def _request(record: RequestRecord) -> RememberedRequest:
    answer = [Created(one.status, one.job, one.nominal_ms) for one in record.answer]
    try:
        return RememberedRequest(record.key, record.since_ms, answer, record.of_trigger)
    except ValueError:
        _refuse(f"the stored result of request {record.key!r} is invalid")


def _granted(record: ClaimRecord) -> RememberedClaim:
    try:
        return RememberedClaim(record.key, record.since_ms, record.tokens)
    except ValueError:
        _refuse(f"claim {record.key!r} has an invalid token")


def dismantle(store: Store) -> Iterator[None]:
    """Free a store that is no longer used, in small steps.

    Freeing it at once would stall the node. Jobs and executions also form reference cycles that the
    garbage collector cannot see.
    """
    number = 0
    for shard in store.jobs.shards():
        for entry in store.jobs.entries_of(shard):
            for job in store.jobs.jobs_of(entry):
                for execution in store.executions_of(job):
                    store.pending.discard(execution.due_ms, execution)
                job.executions = NO_EXECUTIONS
                if job.recurrence is not None:
                    job.recurrence.live.clear()
                if job.idempotency_key:
                    store.keys.release(job.id)
                    store.keys.drop(job.id)
                store.jobs.remove(job)
                number += 1
                if number % _DISMANTLED_AT_ONCE == 0:
                    yield
    yield
    while store.keys.windowed:
        store.keys.trim(0, 0, _DISMANTLED_AT_ONCE)
        yield
    caches: tuple[DedupCache[Any], ...] = (store.requests, store.claims, store.receipts)
    for cache in caches:
        while len(cache):
            cache.trim(0, 0, -1, _DISMANTLED_AT_ONCE)
            yield
