"""Builds a store from a snapshot and checks the invariants of the state."""

# Compiled with mypyc.

import sys
from collections.abc import Callable, Iterator
from dataclasses import fields
from typing import Any, Final

import msgspec
from mypy_extensions import mypyc_attr

from timeball.cluster.state.indexes.dedup import (
    DedupCache,
    Receipt,
    RememberedClaim,
    RememberedRequest,
)
from timeball.cluster.state.indexes.idempotency_keys import (
    IdempotencyKey,
    MergedKey,
    OwnedKey,
    key_name,
    window_class,
)
from timeball.cluster.state.model.counts import ConfiguredQueue, Counters, QueueCounts
from timeball.cluster.state.model.rate_meter import RateMeter
from timeball.cluster.state.model.records import NO_EXECUTIONS, Execution, ExecutionState
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.create_result import Created
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL, LARGE_VALUES
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS
from timeball.cluster.state.schema.validation import is_valid_queue
from timeball.cluster.state.snapshot import sections
from timeball.cluster.state.snapshot.format import (
    DECODERS,
    ENDED_JOB,
    MAGIC,
    VERSION,
    ClaimRecord,
    ConfiguredRecord,
    Header,
    KeyRecord,
    QueueTotals,
    RequestRecord,
    decode_frame,
)
from timeball.cluster.state.snapshot.job_loader import JobLoader, refuse
from timeball.cluster.state.snapshot.workflows import WorkflowLoader, dismantle_workflows
from timeball.cluster.state.snapshot.writer import CHUNK_HEAD
from timeball.cluster.state.store import EndedJob, Store

_DISMANTLED_AT_ONCE: Final = 500


@mypyc_attr(native_class=False)
class LevelTooHigh(NotImplementedError):
    """The snapshot is intact, but this release does not support its feature level."""


class SnapshotLoader(JobLoader):
    """Builds a store from the chunks of a snapshot, in stream order."""

    def __init__(
        self,
        table: sections.SectionTable,
        replace_store: Callable[[Store], Store],
        supported_level: int,
    ) -> None:
        """`replace_store` receives the finished store, and returns the previous one."""
        super().__init__()
        self._sections = table
        self._replace_store = replace_store
        self._supported_level = supported_level
        self._kind = -1
        self._pieces: list[bytes] = []
        self._counts: dict[int, int] = {}
        self._last_key = (0, -1)
        self._last_death_ms = 0
        self._ended_jobs = 0
        self._workflows = WorkflowLoader(self._store)

    def add(self, chunk: bytes) -> None:
        """Add the next chunk.

        Raises `ValueError` if it is corrupt, out of order or invalid, and `LevelTooHigh` if the
        snapshot needs a newer release.
        """
        start = CHUNK_HEAD.size
        if len(chunk) > start and chunk[1] == sections.PIECE:
            if self._store.level < LARGE_VALUES or self._kind == sections.END:
                refuse("a piece of a chunk is out of place")
            self._pieces.append(chunk[start:])
            return
        # The last part has the chunk's real head. The pieces hold the leading bytes of its records.
        if self._pieces:
            chunk = b"".join([chunk[:start], *self._pieces, chunk[start:]])
            self._pieces = []
        try:
            self._chunk(chunk)
        except (msgspec.DecodeError, RecursionError) as error:
            raise ValueError(f"invalid snapshot: {error}") from error

    def _chunk(self, data: bytes) -> None:
        kind, raw = decode_frame(data)
        decoder = DECODERS.get(kind) or self._sections.decoders.get(kind)
        if decoder is None:
            refuse(f"unknown kind of chunk {kind}")
        # Job and execution chunks alternate; each execution follows its job.
        went_back = sections.END != kind < self._kind and (kind, self._kind) != (
            sections.JOBS,
            sections.EXECUTIONS,
        )
        if went_back or self._kind == sections.END or kind == self._kind == sections.HEADER:
            refuse(f"chunk of kind {kind} is out of order")
        if (kind == sections.HEADER) is not (self._kind == -1):
            refuse("the header must come first, and once")
        self._kind = kind
        content = decoder.decode(raw)
        if kind == sections.HEADER:
            self._header(content)
        elif kind == sections.END:
            # A level gains sections until it is released. They have the highest numbers.
            lacking = [0] * (len(self._counts) - len(content))
            if content + lacking != list(self._counts.values()):
                refuse(f"records are missing: {self._counts} of {content}")
        elif kind not in self._counts:
            refuse(f"feature level {self._store.level} has no chunk of kind {kind}")
        else:
            self._counts[kind] += len(content)
            section = self._sections.of_features.get(kind)
            for record in content:
                if section is None:
                    self._record(kind, record)
                elif (problem := section.load(self._store, record)) is not None:
                    refuse(problem)

    def _record(self, kind: int, record: Any) -> None:
        store = self._store
        if kind == sections.QUEUES:
            self._queue(record)
        elif kind == sections.CONFIGURED:
            self._configured(record)
        elif kind == sections.JOBS:
            self._job(record)
        elif kind == sections.EXECUTIONS:
            self._occurrence(record)
        elif kind == sections.FINISHED:
            self._finished_place(record)
        elif kind == sections.DEAD:
            self._dead_place(record)
        elif kind == sections.KEYS:
            self._key(record)
        elif kind == sections.RECEIPTS:
            self._past(record.since_ms)
            store.receipts.add(Receipt(record.key, record.since_ms, record.recorded))
        elif kind == sections.WORKFLOWS:
            self._workflows.add(record)
        elif kind == sections.STAGED_LETTER:
            store.staged_letter = (*store.staged_letter, record)
        elif kind == sections.REQUESTS:
            self._past(record.since_ms)
            store.requests.add(_request(record))
        else:
            self._past(record.since_ms)
            store.claims.add(_granted(record))

    def finish(self) -> Iterator[None]:
        """Switch to the loaded state. Raises `ValueError`, changing nothing, if it is incomplete.

        Iterate over the result to free the previous state in small steps.
        """
        store = self._store
        if self._kind != sections.END:
            refuse("the end marker is missing")
        if self._finished != len(store.finished) or self._dead != len(store.dead):
            refuse("finished executions do not match the retention list")
        # The state deletes a queue with its last job.
        if not all(counts.jobs for counts in store.queues.values()):
            refuse("a queue has no jobs")
        if not (store.packed.is_complete() and store.keys.packed.is_complete()):
            refuse("packed jobs or keys do not match their counts")
        for job in self._recurring:
            self._check_whole(job)
            store.index_round(job)
            if not job.executions and job.timetable_ended:
                self._ended_jobs -= 1
        if self._ended_jobs:
            refuse("ended jobs do not match the retention list")
        self._workflows.finish()
        # Records came in job order. Callers expect the order of the grants, which is that of
        # tokens.
        store.leased = dict(sorted(store.leased.items()))
        store.count_other_bytes()
        return dismantle(self._replace_store(store))

    def _header(self, header: Header) -> None:
        if header.magic != MAGIC:
            refuse("not a Timeball snapshot")
        # This comes before the other checks, so that a newer release's snapshot is not called
        # corrupt.
        if header.level > self._supported_level:
            raise LevelTooHigh(
                f"the state is at feature level {header.level}; this release supports level"
                f" {self._supported_level}: upgrade this node"
            )
        if header.version != VERSION:
            refuse(f"format version is {header.version}, expected {VERSION}")
        if header.applied_index < 0 or not 0 <= header.log_time_ms <= bounds.MAX_TIME_MS:
            refuse("position or log time is out of range")
        store = self._store
        store.applied_index = header.applied_index
        store.log_time_ms = header.log_time_ms
        if header.level < FIRST_LEVEL:
            refuse(f"there is no feature level {header.level}")
        store.level = header.level
        store.limits.adopt_level(store.level)
        self._counts = dict.fromkeys(self._sections.at_level(header.level), 0)
        store.settings = header.settings
        if len(header.counters) > len(fields(Counters)):
            refuse("the header has counters that this release does not know")
        # An older release wrote fewer counters. The missing ones start at 0.
        store.counters = Counters(*header.counters)
        store.catch_up_us = header.catch_up_us
        if not header.budget.is_valid():
            refuse("the memory budget is invalid")
        store.memory.set_budget(header.budget)
        store.keys.forgotten_ms = header.key_forgotten_ms
        self._highest_number = (header.applied_index + 1) * NUMBERED_PER_ENTRY - 1

    def _queue(self, totals: QueueTotals) -> None:
        if totals.name in self._store.queues:
            refuse(f"queue {totals.name!r} appears twice")
        self._store.queue_names.add(totals.name)
        self._store.queues[totals.name] = QueueCounts(
            totals.name,
            total_created=totals.created,
            total_succeeded=totals.succeeded,
            total_dead=totals.dead,
            total_cancelled=totals.cancelled,
            total_skipped=totals.skipped,
            ended_jobs=totals.ended_jobs,
        )

    def _configured(self, record: ConfiguredRecord) -> None:
        store = self._store
        configured = ConfiguredQueue(record.settings, record.version, paused_ms=record.paused_ms)
        configured.keeps_failures = record.keeps_failures
        if (rate := record.settings.rate_limit) is not None:
            configured.meter = RateMeter(rate, record.charged, record.charged_ms, record.starts)
        store.start_windows += int(configured.has_window)
        if (
            record.name in store.configured
            or record.settings == DEFAULT_QUEUE_SETTINGS
            or not is_valid_queue(record.name, record.settings)
            or not 0 < record.version <= store.counters.configured
            or configured.has_window is (record.starts is None)
            or not 0 <= record.charged <= (0 if rate is None else rate.burst * rate.per_ms)
            or not (configured.meter is None or configured.meter.is_valid(store.log_time_ms))
        ):
            refuse(f"the settings of queue {record.name!r} are invalid")
        store.configured[record.name] = configured
        store.configured_names.add(record.name)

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
            refuse(f"the retention entry for {job_id}-{nominal_ms} does not match its record")
        store.finished.append(ended)
        if isinstance(ended, EndedJob):
            store.memory.finished += ended.job.size
        store.finished_bytes += kept_bytes(ended.job if isinstance(ended, EndedJob) else ended)

    def _dead_place(self, place: tuple[int, int]) -> None:
        store = self._store
        execution = store.execution(*place)
        if execution is None or execution.state is not ExecutionState.DEAD:
            refuse(f"dead letter {place[0]}-{place[1]} is not a dead execution")
        if execution in store.dead or execution.finished_ms < self._last_death_ms:
            refuse(f"dead letter {place[0]}-{place[1]} is out of order")
        self._last_death_ms = execution.finished_ms
        store.dead[execution] = None
        store.dead_bytes += kept_bytes(execution)

    def _key(self, record: KeyRecord) -> None:
        # Keys expire from the front of one list per class of windows, so their order is state too.
        place = window_class(record.window_ms, record.has_default_window), record.job
        if not 0 < record.window_ms <= bounds.MAX_SETTING or place <= self._last_key:
            refuse("an idempotency key is out of order")
        self._past(record.since_ms)
        self._last_key = place
        (
            name,
            since_ms,
            fingerprint,
            job_id,
            nominal_ms,
            window_ms,
            merged_into,
            app,
            digest,
            queue,
            has_default_window,
        ) = msgspec.structs.astuple(record)
        job = self._store.jobs.get(job_id)
        if job is not None:
            # Hold the same text as the job where they are equal, as after a create.
            within_queue = isinstance(name, tuple)
            of_job = key_name(job.idempotency_key, job.queue, within_queue=within_queue)
            name = of_job if name == of_job else name
        key = IdempotencyKey(
            name=name,
            since_ms=since_ms,
            fingerprint=fingerprint,
            job=job_id,
            nominal_ms=nominal_ms,
            window_ms=window_ms,
            queue=queue,
            has_default_window=has_default_window,
        )
        if merged_into:
            key = MergedKey(key, merged_into, app, digest)
        elif app or digest:
            key = OwnedKey(key, app, digest)
        self._store.keys.add(key)

    def _past(self, since_ms: int) -> None:
        # Log time never falls below the time of a record: a time repair sets those back too.
        if since_ms > self._store.log_time_ms:
            refuse("a key or request id is dated after the snapshot's log time")


def _request(record: RequestRecord) -> RememberedRequest:
    answer = [Created(one.status, one.job, one.nominal_ms) for one in record.answer]
    try:
        return RememberedRequest(
            key=record.key,
            since_ms=record.since_ms,
            answer=answer,
            of_trigger=record.of_trigger,
            checksum=record.checksum,
            queue=sys.intern(record.queue),
        )
    except ValueError:
        refuse(f"the stored result of request {record.key!r} is invalid")


def _granted(record: ClaimRecord) -> RememberedClaim:
    try:
        return RememberedClaim(record.key, record.since_ms, record.tokens)
    except ValueError:
        refuse(f"claim {record.key!r} has an invalid token")


def dismantle(store: Store) -> Iterator[None]:
    """Free a store that is no longer used, in small steps.

    Freeing it at once would stall the node. Jobs and executions also form reference cycles that the
    garbage collector cannot see.
    """
    number = 0
    store.jobs.find_packed = None
    for shard in store.jobs.shards():
        for entry in store.jobs.entries_of(shard):
            for job in store.jobs.jobs_of(entry):
                for execution in store.executions_of(job):
                    store.discard_pending(execution)
                    store.deadlines.discard(execution)
                job.executions = NO_EXECUTIONS
                if job.recurrence is not None:
                    job.recurrence.live.clear()
                    job.recurrence.backfills = None
                    job.recurrence.long_line = None
                    store.rounds.take(job.recurrence.name)
                if job.idempotency_key:
                    store.keys.release(job.id)
                    store.keys.drop(job.id)
                store.jobs.remove(job)
                number += 1
                if number % _DISMANTLED_AT_ONCE == 0:
                    yield
    keys = store.keys.packed
    for pages in (store.packed.by_id, store.packed.order, keys.by_digest, keys.by_id):
        while len(pages.pages) > 1:
            del pages.pages[max(1, len(pages.pages) - _DISMANTLED_AT_ONCE) :]
            del pages.bounds[len(pages.pages) :]
            yield
    yield from dismantle_workflows(store.workflows)
    yield
    while store.keys.windowed:
        store.keys.trim(0, 0, _DISMANTLED_AT_ONCE)
        yield
    caches: tuple[DedupCache[Any], ...] = (store.requests, store.claims, store.receipts)
    for cache in caches:
        while len(cache):
            cache.trim(0, 0, -1, _DISMANTLED_AT_ONCE)
            yield
