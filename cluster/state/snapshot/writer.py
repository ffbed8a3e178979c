"""Writes a snapshot of the state at one log position, while later entries are applied.

A snapshot is a header, chunks of records, and an end chunk that counts them. Each chunk is the
MessagePack array ``[kind, content]``. It contains everything that later behaviour depends on, in
the same order on every node, so equal states give equal bytes. Indexes are left out; `loader`
rebuilds them.

One record can have over 20 MiB. From the feature level `LARGE_VALUES`, the leading bytes of a large
chunk's records therefore precede it in pieces, which are checksummed and written one at a time.

Jobs are read in id order, a bounded number per chunk, and entries may be applied between chunks.
The store therefore notifies the writer before it changes a job or an execution, and the writer
saves a copy of the record unless it has already been written or is newer than the snapshot. The
other collections are captured at the start, at a cost that does not depend on the number of jobs.
"""

# Compiled with mypyc.

import hashlib
from bisect import bisect_left
from collections.abc import Generator, Iterable, Iterator, Mapping
from dataclasses import astuple
from functools import partial
from operator import attrgetter
from struct import Struct as Layout
from typing import Any, Final

import msgspec

from timeball.cluster.state.indexes.dedup import RememberedClaim, RememberedRequest
from timeball.cluster.state.indexes.idempotency_keys import (
    IdempotencyKey,
    IdempotencyKeys,
    KeyName,
    MergedKey,
)
from timeball.cluster.state.indexes.pages import NO_PAGE, PageReader
from timeball.cluster.state.indexes.workflows import WorkflowsView
from timeball.cluster.state.model.counts import ConfiguredQueue, QueueCounts
from timeball.cluster.state.model.records import NO_EXECUTIONS, Execution, Job, Runs
from timeball.cluster.state.model.transitions import STOPPED
from timeball.cluster.state.schema.feature_levels import LARGE_VALUES
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY
from timeball.cluster.state.snapshot import sections
from timeball.cluster.state.snapshot.format import ENDED_JOB, MAGIC, VERSION, CreatedRecord, Header
from timeball.cluster.state.snapshot.workflows import workflow_records
from timeball.cluster.state.store import ChangeListener, EndedJob, Store

RECORDS_PER_CHUNK = 250
BYTES_PER_CHUNK = 262_144
"""A chunk ends when it reaches either limit. A node pauses for one chunk at a time."""
BYTES_PER_PIECE = 1_048_576
_encode = msgspec.msgpack.Encoder().encode
_ABSENT: Final = b""
"""Saved in place of the record of a job that was put back after the snapshot began."""
type _Sections = dict[int, Iterable[object]]
"""The fields of the records of each kind, as they were when the snapshot began."""
type _FormerKeys = dict[int, tuple[KeyName, int]]
"""By id, the name and `since_ms` of the keys that have changed since a snapshot began."""
CHUNK_HEAD: Final = Layout(">BBBI")
# MessagePack's marks of an array of two, and of an array or bytes with a length in four bytes.
_PAIR = 0x92
_ARRAY_32 = 0xDD
_BINARY_32 = 0xC6


def count_jobs(chunk: bytes) -> int:
    """Return the number of jobs in a chunk of a snapshot, without decoding any."""
    _, kind, _, records = CHUNK_HEAD.unpack_from(chunk)
    if kind == sections.PACKED_JOBS:  # pages are too small to need a `PIECE`
        return sum([len(lengths) // 2 for _, lengths, _ in msgspec.msgpack.decode(chunk)[1]])
    if kind != sections.JOBS:
        return 0
    return int(records)


def _execution_record(execution: Execution) -> bytes:
    return _encode(execution.stored())


def _job_record(job: Job, keys: IdempotencyKeys) -> bytes:
    return _encode(job_fields(job, keys))


def job_fields(job: Job, keys: IdempotencyKeys, schedule: object = None) -> tuple[Any, ...]:
    """Return the fields of a `JobRecord`, with the key that the job holds until it ends."""
    if not job.idempotency_key:
        return job.stored(None, schedule)
    # The archive encodes a job after the entry that may have deleted it, and its key with it.
    return job.stored(_held_key(keys.kept(job.id) or keys.of_deleted.get(job.id)), schedule)


def _held_key(record: IdempotencyKey | None) -> tuple[bool, int, int] | None:
    if record is None:
        return None
    return isinstance(record.name, tuple), record.fingerprint, record.nominal_ms


def _key_fields(former: _FormerKeys, key: IdempotencyKey) -> tuple[Any, ...]:
    name, since_ms = former.get(key.job) or (key.name, key.since_ms)
    fields = name, since_ms, key.fingerprint, key.job, key.nominal_ms, key.window_ms
    merged_into = key.covering_job() if isinstance(key, MergedKey) else 0
    owner = key.app(), key.tenant_digest()
    if key.queue:
        return (*fields, merged_into, *owner, key.queue, key.has_default_window)
    if key.app() or key.tenant_digest():
        return (*fields, merged_into, *owner)
    return (*fields, merged_into) if merged_into else fields


def _place(stopped_ms: dict[int, int], ended: Execution | EndedJob) -> tuple[int, int, int]:
    """Return the place of a finished record, even after it is removed or has resumed."""
    if isinstance(ended, EndedJob):
        return ended.job.id, ENDED_JOB, ended.finished_ms
    return ended.job.id, ended.nominal_ms, stopped_ms.get(ended.job.id, ended.finished_ms)


def _request_fields(request: RememberedRequest) -> tuple[Any, ...]:
    answer = [CreatedRecord(one.status, one.job, one.nominal_ms) for one in request.answer()]
    fields: tuple[Any, ...] = (request.key, request.since_ms, answer, request.of_trigger)
    if request.queue:
        return (*fields, request.checksum, request.queue)
    return (*fields, request.checksum) if request.checksum else fields


def _claim_fields(claim: RememberedClaim) -> tuple[Any, ...]:
    return claim.key, claim.since_ms, claim.numbers()


def _configured_fields(name: str, queue: ConfiguredQueue) -> tuple[Any, ...]:
    charged, charged_ms, starts = (0, 0, None) if queue.meter is None else queue.meter.stored()
    # Here and in the other records, unused fields of later feature levels are left out, so that
    # nodes of different releases write the same bytes.
    fields = (name, queue.settings.stored(), queue.version, charged, charged_ms)
    if queue.keeps_failures:
        return (*fields, starts, queue.paused_ms, True)
    if queue.paused_ms:
        return (*fields, starts, queue.paused_ms)
    return fields if starts is None else (*fields, starts)


def _queue_totals(counts: QueueCounts) -> tuple[object, ...]:
    fields: tuple[object, ...] = (
        counts.name,
        counts.total_created,
        counts.total_succeeded,
        counts.total_dead,
        counts.total_cancelled,
        counts.total_skipped,
    )
    return (*fields, counts.ended_jobs) if counts.ended_jobs else fields


def _sections_before_jobs(store: Store) -> _Sections:
    return {
        sections.QUEUES: [_queue_totals(counts) for counts in store.queues.values()],
        sections.CONFIGURED: [_configured_fields(*each) for each in store.configured.items()],
    }


def _sections_after_jobs(
    store: Store,
    workflows: WorkflowsView,
    stopped_ms: dict[int, int],
    former_keys: _FormerKeys,
) -> _Sections:
    """The iterators of the store's indexes are not affected by later changes."""
    return {
        sections.FINISHED: map(partial(_place, stopped_ms), iter(store.finished)),
        sections.DEAD: map(attrgetter("job.id", "nominal_ms"), list(store.dead)),
        sections.KEYS: map(partial(_key_fields, former_keys), iter(store.keys)),
        sections.REQUESTS: map(_request_fields, iter(store.requests)),
        sections.CLAIMS: map(_claim_fields, iter(store.claims)),
        sections.RECEIPTS: map(attrgetter("key", "since_ms", "recorded"), iter(store.receipts)),
        sections.WORKFLOWS: workflow_records(workflows),
        sections.STAGED_LETTER: store.staged_letter,
    }


def _encoded(by_kind: _Sections) -> Iterator[tuple[int, bytes]]:
    for kind in sorted(by_kind):
        for record in by_kind[kind]:
            yield kind, b"" if record == NO_PAGE else _encode(record)


class SnapshotWriter(ChangeListener):
    """An iterator over the chunks of a snapshot, as of the position at which it was created.

    Call `attach` before the store changes, so that the writer is notified of changes (see
    `Store.job_to_change`).
    """

    def __init__(
        self, store: Store, table: sections.SectionTable, whole_records: bool = False
    ) -> None:
        """Start a snapshot at the store's current position.

        With `whole_records` it is for reading only: it yields the records instead of chunks.
        """
        super().__init__()
        self._store = store
        self._level = store.level
        """Decides the format. The level of the store may rise during the snapshot."""
        self._kinds = table.at_level(store.level)
        self._end = (store.applied_index + 1) * NUMBERED_PER_ENTRY
        """Jobs and executions in the snapshot have lower numbers than this; later ones do not."""
        self._reading = -1
        """The id of the last job written."""
        self._open = -1
        """The job whose executions are being read, or will be next; -1 when none are."""
        self._jobs: dict[int, dict[int, bytes]] = {}
        """Records of jobs that changed before they were read, by entry and id."""
        self._executions: dict[int, dict[int, bytes]] = {}
        """The same for executions of recurring jobs, by job and nominal time."""
        self._is_at_pages = False
        self._chunks = self._records() if whole_records else self._stream()
        self._header = _encode(
            (
                sections.HEADER,
                Header(
                    MAGIC,
                    VERSION,
                    store.applied_index,
                    store.log_time_ms,
                    store.settings,
                    astuple(store.counters),
                    store.level,
                    store.catch_up_us,
                    store.memory.budget,
                    store.keys.forgotten_ms,
                ).stored(),
            )
        )
        self._shards = store.jobs.shards()
        self._workflows = WorkflowsView(store.workflows, self._end)
        self._before_jobs = _sections_before_jobs(store)
        self._stopped_ms: dict[int, int] = {}
        """When each cancelled or skipped one-shot job that has changed since had ended."""
        self._former_keys: _FormerKeys = {}
        self._after_jobs = _sections_after_jobs(
            store, self._workflows, self._stopped_ms, self._former_keys
        )
        for kind, section in table.of_features.items():
            part = self._before_jobs if kind < sections.JOBS else self._after_jobs
            part[kind] = section.records(store)

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        try:
            return next(self._chunks)
        except StopIteration:
            self.close()
            raise

    def close(self) -> None:
        """Stop the snapshot and detach from the store."""
        self._chunks.close()
        for records in self._after_jobs.values():
            if isinstance(records, PageReader):
                records.close()
        if self._workflows in self._store.workflows.views:
            self._store.workflows.views.remove(self._workflows)
        if self._store.dump is self:
            self._store.dump = self.older
        newer = self._store.dump
        while newer is not None:
            if newer.older is self:
                newer.older = self.older
            newer = newer.older

    def read_ahead(self) -> None:
        """Encode the rest now, in older snapshots too, before a change to every record."""
        # A time repair needs this: it changes records without notifying the listeners.
        ahead: list[bytes] = []
        # Pages follow their own changes, and memory has no room for a copy of them.
        while not self._is_at_pages and (chunk := next(self._chunks, None)) is not None:
            ahead.append(chunk)
        self._chunks = _each(ahead, self._chunks)
        if self.older is not None:
            self.older.read_ahead()

    def attach(self) -> None:
        """Receive the store's change notifications until `close`."""
        self.older = self._store.dump
        self._store.dump = self
        self._store.workflows.views.append(self._workflows)

    def reads(self, store: Store) -> bool:
        return self._store is store

    # Change notifications.

    def keep_job(self, job: Job) -> None:
        """Save a copy of a job's record, if it has yet to be written."""
        if self.older is not None:
            self.older.keep_job(job)
        job_id = job.id
        if self._reading < job_id < self._end:
            kept = self._jobs.setdefault(self._store.jobs.entry_of(job_id), {})
            if job_id not in kept:
                kept[job_id] = _job_record(job, self._store.keys)

    def keep_execution(self, execution: Execution) -> None:
        """Save a copy of an execution's record and its job's, if they have yet to be written."""
        if self.older is not None:
            self.older.keep_execution(execution)
        job = execution.job
        self.keep_job(job)
        # An overdue job may resume and get another `finished_ms`. The retention list is written
        # after the jobs, and the loader refuses a time there that differs from the record's.
        if execution.state in STOPPED and job.recurrence is None:
            self._stopped_ms.setdefault(job.id, execution.finished_ms)
        # A job counts as read before its executions are, and entries may be applied in between.
        to_come = job.id > self._reading or job.id == self._open
        if to_come and job.recurrence is not None and execution.sequence < self._end:
            kept = self._executions.setdefault(job.id, {})
            if execution.nominal_ms not in kept:
                kept[execution.nominal_ms] = _execution_record(execution)

    def keep_key(self, key: IdempotencyKey) -> None:
        """Save the name and the time of a key."""
        if self.older is not None:
            self.older.keep_key(key)
        # An erase or a cancellation changes a key in place, which the captured iterator would show.
        self._former_keys.setdefault(key.job, (key.name, key.since_ms))

    def leave_out(self, job_id: int) -> None:
        """Note that a job is absent, unless it was present when the snapshot began."""
        if self.older is not None:
            self.older.leave_out(job_id)
        if self._reading < job_id < self._end:
            kept = self._jobs.setdefault(self._store.jobs.entry_of(job_id), {})
            if job_id not in kept:
                # An unpacked job, or a dead letter from the archive, has an id below `_end`.
                kept[job_id] = _ABSENT

    # Reading.

    def _stream(self) -> Generator[bytes]:
        yield self._header
        counts = dict.fromkeys(self._kinds, 0)
        for batch in _batches(self._sections()):
            if batch is None:
                yield b""
                continue
            for kind, records in batch.items():
                counts[kind] += len(records)
                data = b"".join(records)
                at = 0
                while len(data) - at > BYTES_PER_PIECE and self._level >= LARGE_VALUES:
                    head = CHUNK_HEAD.pack(_PAIR, sections.PIECE, _BINARY_32, BYTES_PER_PIECE)
                    yield head + data[at : at + BYTES_PER_PIECE]
                    at += BYTES_PER_PIECE
                yield CHUNK_HEAD.pack(_PAIR, kind, _ARRAY_32, len(records)) + data[at:]
        yield _encode((sections.END, list(counts.values())))

    def _records(self) -> Generator[bytes]:
        """Every record, uncut. The parts of a staged letter are one record."""
        # The caller searches the bytes of each record, and would miss a value that is cut in two.
        staged = []
        for kind, record in self._sections():
            if kind == sections.STAGED_LETTER:
                staged.append(msgspec.msgpack.decode(record))
            else:
                yield record
        yield b"".join(staged)

    def _sections(self) -> Iterator[tuple[int, bytes]]:
        """Every record with its kind, in the order of the stream."""
        yield from _encoded(self._before_jobs)
        for shard in self._shards:
            for entry in self._store.jobs.entries_of(shard):
                yield from self._created_by(entry)
        for kind, record in _encoded(self._after_jobs):
            self._is_at_pages = kind >= sections.PACKED_JOBS
            yield kind, record

    def _created_by(self, entry: int) -> Iterator[tuple[int, bytes]]:
        """The jobs that one entry created, each followed by the executions of its timetable."""
        jobs = self._store.jobs
        kept = self._jobs.setdefault(entry, {})
        # Jobs that were deleted since the snapshot began are only in `kept`.
        ids = _merged([job.id for job in jobs.jobs_of(entry)], kept)
        del ids[bisect_left(ids, self._end) :]
        for job_id in ids:
            job = jobs.get_object(job_id)
            record = kept.get(job_id)
            if record is None:
                assert job is not None, "a job was removed before its record was saved"
                record = _job_record(job, self._store.keys)
            elif record == _ABSENT:
                continue
            self._reading = self._open = job_id
            yield sections.JOBS, record
            executions = NO_EXECUTIONS if job is None else job.executions
            if isinstance(executions, Runs):
                yield from self._occurrences(job_id, executions)
            self._open = -1
        del self._jobs[entry]

    def _occurrences(self, job_id: int, executions: Runs) -> Iterator[tuple[int, bytes]]:
        kept = self._executions.setdefault(job_id, {})
        for nominal_ms in _merged(list(executions), kept):
            record = kept.get(nominal_ms)
            if record is None:
                execution = executions.get(nominal_ms)
                if execution is None or execution.sequence >= self._end:
                    continue  # created after the snapshot began
                record = _execution_record(execution)
            yield sections.EXECUTIONS, record
        del self._executions[job_id]


def _each(chunks: list[bytes], rest: Generator[bytes]) -> Generator[bytes]:
    yield from chunks
    yield from rest


def _merged(numbers: list[int], kept: Mapping[int, bytes]) -> list[int]:
    """Merge the keys of `kept` into the ascending list `numbers`."""
    if not kept:
        return numbers
    present = set(numbers)
    gone = sorted(number for number in kept if number not in present)
    # Sorting two ascending runs is a linear merge.
    return sorted(numbers + gone) if gone else numbers


def _batches(records: Iterable[tuple[int, bytes]]) -> Iterator[dict[int, list[bytes]] | None]:
    """Group records into bounded batches by kind. Lower kinds come first: higher ones need them.

    An empty record stands for work without a result. It gives None, and ends no batch.
    """
    batch: dict[int, list[bytes]] = {}
    count = size = 0
    for kind, record in records:
        if not record:
            yield None
            continue
        batch.setdefault(kind, []).append(record)
        count += 1
        size += len(record)
        if count >= RECORDS_PER_CHUNK or size >= BYTES_PER_CHUNK:
            yield dict(sorted(batch.items()))
            batch = {}
            count = size = 0
    yield dict(sorted(batch.items()))


def new_digest() -> hashlib.blake2b:
    """Return a new hash object for the chunks of a snapshot."""
    return hashlib.blake2b(digest_size=32)


def digest(store: Store, table: sections.SectionTable) -> str:
    """Return the BLAKE2b hash of an uninterrupted snapshot, in hex."""
    total = new_digest()
    for chunk in SnapshotWriter(store, table):
        total.update(chunk)
    return total.hexdigest()
