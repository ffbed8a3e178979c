"""Packs and unpacks waiting jobs (decision 0059).

The leader chooses what to pack and when to unpack, so its policy needs no feature level. The state
decides only what may be packed, and whether there is room to unpack. These invariants hold:

1. A job is an object or packed, never both. The counts of its queue include both.
2. Inside `apply`, a lookup unpacks, so no other rule knows of packing. The entry's end packs the
   job again if it can, so a repeated submit or a new time needs no room.
3. Outside `apply`, a lookup returns a copy, and changes nothing.
4. Any other unpacking ends the job, or has checked for room.
5. Packing changes no result, id or event, except that more fits.

A job is *out* from its unpacking for delivery until it ends. The jobs that a line has out may take
as much as their queue has left. So a task that always fails stops near half of the free room.
That limit applies only to a line that would not fit as objects.
"""

# Compiled with mypyc.

from functools import partial
from typing import Final

from timeball.cluster.state.apply import budget
from timeball.cluster.state.indexes.packed_jobs import Line, detach, line_name
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.sizes import EXECUTION_BYTES, job_bytes
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY, PackJobs, UnpackJobs
from timeball.cluster.state.store import Store

MAX_PACKED_PAYLOAD: Final = 1_024
MIN_OUT: Final = 24
"""A line may always have this many jobs out, so that a full queue drains."""
LINE_BYTES: Final = 64 * 1024
"""A line, and the room for those jobs."""
_MIN_FREED_BYTES: Final = 512
"""Packing any job frees more than this."""
_MIN_MOVED: Final = LINE_BYTES // _MIN_FREED_BYTES
"""An entry that looks up this many jobs may begin lines for those that it moves."""
_SCHEDULED: Final = ExecutionState.SCHEDULED


def may_pack(store: Store, execution: Execution) -> bool:
    """Return whether an execution only waits for its time, and nothing in the state holds it."""
    job = execution.job
    if (
        execution.state is not _SCHEDULED
        or execution.tries is not None
        or execution.table is not None
        or job.executions is not execution  # it is the run of a schedule, or a copy
        or execution.sequence != job.id
        or execution.reason
        or len(job.payload) > MAX_PACKED_PAYLOAD
    ):
        return False
    options = job.options
    if options is not NO_OPTIONS and (
        options.concurrency_key
        or options.deadline_ms
        or options.debounce is not None
        or options.batch is not None
        or options.on_end is not None
    ):
        return False
    return not (
        job.id in store.workflows.steps_by_job
        or store.durable.is_awaited(job.id)
        or store.keys.kept(job.id) is not None
    )


def pack_jobs(store: Store, operation: PackJobs) -> int:
    """Pack those of the jobs that can be."""
    pack_looked_up(store)
    by_name: dict[object, list[Execution]] = {}
    for job_id in dict.fromkeys(operation.jobs):
        job = store.jobs.get_object(job_id)
        execution = None if job is None else job.executions
        if isinstance(execution, Execution) and may_pack(store, execution):
            by_name.setdefault(line_name(execution.job, execution.due_ms), []).append(execution)
    count = 0
    for name, executions in by_name.items():
        line = store.packed.by_name.get(name) or _begin_line(store, executions)
        if line is not None:
            for execution in executions:
                _pack(store, line, execution)
                store.touched.append(execution)  # so that the leader lets go of this object
            count += len(executions)
    return count


def _begin_line(store: Store, executions: list[Execution]) -> Line | None:
    """Return None if the line would take more than its jobs free, and there is no room for that."""
    first = executions[0]
    growth = LINE_BYTES - _MIN_FREED_BYTES * len(executions)
    if growth > 0 and budget.refusal(store, first.job.queue, 0, growth) is not None:
        return None
    number = 0
    while number in store.packed.lines:
        number += 1
    line = Line(number, first.job, first.due_ms)
    add_line(store, line)
    follow_lookups(store)
    return line


def add_line(store: Store, line: Line) -> None:
    """Add a new line, or one from a snapshot."""
    store.packed.add_line(line)
    _charge(store, line, LINE_BYTES + line.counted_bytes())


def follow_lookups(store: Store) -> None:
    """Let lookups find packed jobs. `loader.dismantle` breaks the reference cycle."""
    store.jobs.find_packed = partial(_look_up, store)


def _charge(store: Store, line: Line, size: int) -> None:
    store.queues[line.model.queue].size += size
    store.memory.jobs += size


def _pack(store: Store, line: Line, execution: Execution) -> None:
    store.will_change(execution)
    store.discard_pending(execution)
    store.refund(execution)
    store.jobs.remove(execution.job)
    size = line.counted_bytes()
    store.packed.add(line, execution)
    _charge(store, line, line.counted_bytes() - size)
    detach(execution)
    stop_counting(store, execution.job)


def _unpack(store: Store, job_id: int) -> Execution | None:
    """Make a packed job an object that is out."""
    taken = store.packed.take(job_id)
    if taken is None:
        return None
    line, execution, size = taken
    if store.dump is not None:
        store.dump.leave_out(job_id)  # a snapshot in progress has it in its pages
    execution.job.executions = execution
    store.jobs.add(execution.job)
    store.add_pending(execution)
    _charge(store, line, -size)
    store.charge(execution)
    store.packed.out[job_id] = line
    line.out += 1
    return execution


def stop_counting(store: Store, job: Job) -> None:
    """Note that a job is not out, or no longer. Call it before its queue may lose its last job."""
    packed = store.packed
    line = packed.out.pop(job.id, None)
    if line is None:
        return
    line.out -= 1
    packed.changed[line] = None
    if not (line.out or line.count):
        packed.remove_line(line)
        _charge(store, line, -LINE_BYTES)


def _look_up(store: Store, job_id: int) -> Job | None:
    if not store.packed.is_applying:
        return store.packed.copy_of(job_id)
    execution = _unpack(store, job_id)
    if execution is None:
        return None
    store.packed.looked_up[job_id] = execution, store.packed.out[job_id]
    return execution.job


def pack_looked_up(store: Store) -> None:
    """Pack again what lookups have unpacked. Call it only where no rule holds a record."""
    packed = store.packed
    is_bulk = len(packed.looked_up) >= _MIN_MOVED
    for execution, former in packed.looked_up.values():
        line = None
        if may_pack(store, execution):
            line = packed.by_name.get(line_name(execution.job, execution.due_ms))
            # A bulk move would fill its target with objects long before the leader found them.
            if line is None and is_bulk and execution.job.queue != former.model.queue:
                line = _begin_line(store, [execution])
        if line is not None and not _is_next(store, line, execution):
            _pack(store, line, execution)
            continue
        # A paused job that stayed out would use up the line's room for as long as its pause lasts.
        if line is None and execution.tries is None:
            stop_counting(store, execution.job)
        if execution.state is _SCHEDULED:
            store.touched.append(execution)  # the leader has yet to see this object
    packed.looked_up.clear()


def _is_next(store: Store, line: Line, execution: Execution) -> bool:
    """A job that was made due should be ready with this entry, as it would be without packing."""
    return (
        execution.due_ms <= store.log_time_ms
        and line.out <= MIN_OUT
        and store.packed.out.get(execution.job.id) is line
        and not store.packed.has_job_before(line, execution)
    )


def room_to_unpack(store: Store, line: Line, is_stalled: bool = False) -> int:
    """Return how many more jobs a line may have out. A stalled one needs only the budget."""
    if not line.count:
        return 0
    if is_stalled and store.memory.fits(LINE_BYTES):
        return MIN_OUT
    queue = line.model.queue
    growth = EXECUTION_BYTES + job_bytes(line.model)
    # Without packing, all of these would start, however long the earlier ones sleep or retry.
    if line.count * growth + line.counted_bytes() <= budget.free_bytes(store, queue):
        return line.count
    size = growth + line.size // line.count
    # Each further job adds to the bytes that are out, and takes as much from what is left.
    fitting = (budget.reserve_bytes(store, queue) // size - line.out) // 2
    return max(fitting, MIN_OUT - line.out, 0)


def unpack_jobs(store: Store, operation: UnpackJobs) -> int:
    """Unpack a line's first jobs, as far as there is room."""
    pack_looked_up(store)  # one of those may be the first
    line = store.packed.lines.get(operation.line)
    if line is None or operation.count <= 0:
        return 0
    room = room_to_unpack(store, line, operation.is_stalled)
    count = min(operation.count, room, NUMBERED_PER_ENTRY)
    first = store.packed.first(line, operation.until_ms, count)
    for _, job_id in first:
        execution = _unpack(store, job_id)
        assert execution is not None
        store.touched.append(execution)
    return len(first)
