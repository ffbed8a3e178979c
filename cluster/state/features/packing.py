"""The operations, snapshot sections and repair of log time for packed jobs and keys."""

from collections.abc import Callable, Iterator
from typing import Final

from timeball.cluster.state.apply import packing, retention
from timeball.cluster.state.apply.jobs import shared_policy
from timeball.cluster.state.apply.rewind import rewind_one_shot
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.indexes.packed_jobs import Line
from timeball.cluster.state.indexes.pages import Pages
from timeball.cluster.state.model.records import Job, JobRecord
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.feature_levels import PACKING
from timeball.cluster.state.schema.operations import PackJobs, PackKeys, SweepKeys, UnpackJobs
from timeball.cluster.state.schema.validation import is_valid_options
from timeball.cluster.state.snapshot.sections import PACKED_JOBS
from timeball.cluster.state.store import Store, is_idle

_MAX_LINES: Final = 1 << 24


def _pack_keys(store: Store, operation: PackKeys) -> int:
    return store.keys.pack_oldest(operation.count, store.log_time_ms)


def _sweep_keys(store: Store, operation: SweepKeys) -> int:
    default_ms, max_ms = retention.key_limits_ms(store)
    return store.keys.sweep(operation.digests, store.log_time_ms, default_ms, max_ms)


def _rewind(store: Store, from_ms: int) -> None:
    """Repair one job at a time, because there may be no room for more as objects."""
    packed = store.packed
    # The repair of the objects may have looked these up after it had listed its own.
    for execution, _ in list(packed.looked_up.values()):
        rewind_one_shot(store, execution.job, from_ms)
    packing.pack_looked_up(store)
    for job_id in packed.stamped_after(store.log_time_ms):
        touched = len(store.touched)
        job = store.jobs.get(job_id)
        assert job is not None
        rewind_one_shot(store, job, from_ms)
        del store.touched[touched:]  # the leader needs only those that stay objects
        packing.pack_looked_up(store)


def _lines(store: Store) -> list[tuple[object, ...]]:
    lines = [store.packed.lines[number] for number in sorted(store.packed.lines)]
    return [(line.number, line.model.stored(None), line.count, line.size) for line in lines]


def _load_line(store: Store, record: tuple[int, JobRecord, int, int]) -> str | None:
    number, stored, count, size = record
    model = Job.from_record(stored)
    counts = store.queues.get(model.queue)
    policy = shared_policy(store, stored.retry)
    if counts is None or policy is None or not is_valid_options(model.options):
        return f"line {number} has invalid settings"
    model.queue = counts.name
    model.retry = policy
    line = Line(number, model)
    is_new = number not in store.packed.lines and line.name not in store.packed.by_name
    if not (is_new and 0 <= number < _MAX_LINES and 0 <= count <= size):
        return f"line {number} is invalid or appears twice"
    line.count = count
    line.size = size
    packing.add_line(store, line)
    store.packed.count += count
    counts.jobs += count
    counts.scheduled += count
    if count and model.options is not NO_OPTIONS:
        counts.count_options(model.options, count)
    return None


def _out(store: Store) -> Iterator[tuple[int, int]]:
    return ((job_id, line.number) for job_id, line in store.packed.out.copy().items())


def _load_out(store: Store, record: tuple[int, int]) -> str | None:
    job_id, number = record
    job = store.jobs.get_object(job_id)
    line = store.packed.lines.get(number)
    if job is None or line is None or job.queue != line.model.queue:
        return f"job {job_id} belongs to no line"
    if job.recurrence is not None or is_idle(job) or job_id in store.packed.out:
        return f"job {job_id} cannot be out"
    store.packed.out[job_id] = line
    line.out += 1
    return None


def _load_owner(store: Store, record: tuple[int, str, str, int]) -> str | None:
    return None if store.keys.load_owner(*record) else "an owner of packed keys is invalid"


def _of_pages(number: int, pages: Callable[[Store], Pages]) -> Section:
    return Section(
        number=number,
        level=PACKING,
        record_type=tuple[bytes, bytes, bytes],
        records=lambda store: pages(store).read(),
        load=lambda store, page: pages(store).load(page),
    )


FEATURE: Feature = Feature(
    rules={
        PackJobs: packing.pack_jobs,
        UnpackJobs: packing.unpack_jobs,
        PackKeys: _pack_keys,
        SweepKeys: _sweep_keys,
    },
    sections=(
        Section(100, PACKING, tuple[int, JobRecord, int, int], _lines, _load_line),
        Section(101, PACKING, tuple[int, int], _out, _load_out),
        _of_pages(PACKED_JOBS, lambda store: store.packed.by_id),
        _of_pages(103, lambda store: store.packed.order),
        Section(
            number=104,
            level=PACKING,
            record_type=tuple[int, str, str, int],
            records=lambda store: store.keys.packed.stored_owners(),
            load=_load_owner,
        ),
        _of_pages(105, lambda store: store.keys.packed.by_digest),
        _of_pages(106, lambda store: store.keys.packed.by_id),
    ),
    rewind=_rewind,
)
