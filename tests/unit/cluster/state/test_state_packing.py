"""What packing takes and frees. `test_packing_model` shows that it changes no result."""

from itertools import batched, chain

import msgspec
import pytest

from support.fixtures import start_at_newest_level
from support.sim.checks.sizes import check_sizes
from support.workflows.durable_driver import DurableDriver, identity
from timeball.cluster.state.apply.packing import LINE_BYTES, MIN_OUT
from timeball.cluster.state.indexes import continued
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.bulk import BulkRequest
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import KeyRule, NewJob, Options, RetryPolicy
from timeball.cluster.state.schema.durable import Awaited, CheckpointKind
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import Budget, QueueChange
from timeball.cluster.state.snapshot import sections

DAY_MS = 86_400_000
SLOW = RetryPolicy(initial_ms=DAY_MS, max_ms=DAY_MS)


@pytest.fixture
def log(log):
    start_at_newest_level(log.machine)
    return log


def packed(log, count, queue="mail", payload=b"\xc0", **fields):
    """Create and pack jobs, and return those that were accepted as (job, nominal_ms)."""
    created = log.create_all(*[NewJob(queue, payload, **fields)] * count)
    holds = [(one.job, one.nominal_ms) for one in created if one.job]
    assert log.apply(op.PackJobs([job for job, _ in holds])) == [len(holds)]
    return holds


def keyed(count, **fields):
    return [NewJob("mail", b"", idempotency_key=f"key-{n}", **fields) for n in range(count)]


def unpack(log, line=0, count=250):
    log.apply(op.UnpackJobs(line, log.now_ms, count))
    return [(one.job.id, one.nominal_ms) for one in log.applied.touched]


def test_a_packed_job_is_no_object_and_counts_as_a_tenth_of_one(log):
    options = Options(task="remind", app="shop")
    created = log.create_all(*[NewJob("mail", bytes(38), options=options)] * 1_000)
    as_objects = log.machine.memory.jobs
    log.apply(op.PackJobs([one.job for one in created]))
    machine = log.machine
    assert machine.memory.jobs - LINE_BYTES < as_objects / 9
    assert (len(machine.pending), machine.job_objects(0, 1)) == (0, [])
    assert machine.backlog == machine.queues["mail"].scheduled == 1_000
    check_sizes(machine)


def test_packed_bytes_count_half_but_take_their_whole_room_beside_a_snapshot(log):
    machine = log.machine
    packed(log, 3_000, payload=bytes(1_000))
    size = sum(map(len, machine.dump()))
    assert 0.5 < machine.memory.used / size < 0.55
    machine.max_budget = size + 1_000
    assert not machine.fits_beside(1_000)
    machine.max_budget = 2 * size
    assert machine.fits_beside(1_000)
    assert not machine.fits_beside(size)


def test_a_repair_of_log_time_does_not_copy_the_pages_for_a_snapshot_in_progress(log):
    packed(log, 3_000, payload=bytes(1_000))
    log.create()
    expected = list(log.machine.dump())
    dump = log.machine.dump()
    log.now_ms -= DAY_MS
    log.apply(op.RewindLogTime(log.now_ms))
    assert log.machine.packed.by_id.readers
    assert list(filter(None, dump)) == expected


def test_reading_a_packed_job_returns_a_copy_without_a_cycle_and_changes_nothing(log):
    ((job_id, nominal_ms),) = packed(log, 1, payload=b"\x07")
    digest = log.machine.digest()
    job = log.machine.job(job_id)
    assert (job.payload, job.planned_ms) == (b"\x07", nominal_ms)
    assert job.executions.job is not job
    assert not job.executions.job.executions
    assert log.machine.job(-1) is log.machine.job(2**64) is None
    assert log.machine.digest() == digest


def test_a_job_that_a_request_holds_can_still_be_read_after_it_was_packed(log):
    job_id, nominal_ms = log.create(payload=b"\x07")
    job = log.machine.job(job_id)
    log.apply(op.PackJobs([job_id]))
    assert (job.planned_ms, job.executions.job.payload) == (nominal_ms, b"\x07")


def test_rescheduling_needs_no_room_but_an_edit_that_leaves_the_line_does(log):
    holds = packed(log, 200, delay_ms=DAY_MS)
    log.apply(op.ConfigureQueue("mail", -1, QueueChange(max_bytes=1)))
    edits = [op.UpdateJob(job, 0, op.Change(delay_ms=2 * DAY_MS)) for job, _ in holds]
    assert {one.status for one in log.apply(*edits)} == {ChangeStatus.CHANGED}
    (refused,) = log.apply(op.UpdateJob(holds[0][0], 0, op.Change(priority=9)))
    assert refused.status is ChangeStatus.OVER_QUOTA
    assert log.machine.packed.count == 200


def test_a_line_is_not_begun_without_room_for_it(log):
    job_id, _ = log.create()
    log.apply(op.ConfigureQueue("mail", -1, QueueChange(max_bytes=10_000)))
    assert log.apply(op.PackJobs([job_id])) == [0]


def test_a_failing_task_stops_when_its_retries_have_taken_their_room_and_others_go_on(log):
    memory = log.machine.memory
    log.apply(op.SetBudget(Budget(4 * 2**20)))
    packed(log, 500, options=Options(task="other"))
    for _ in range(20):
        packed(log, 500, retry=SLOW, options=Options(task="failing"))
    while holds := unpack(log, line=1):
        leases = zip(holds, log.claim(*holds), strict=True)
        log.apply(op.Fail([op.Failure(*x, t, "Error", backtrace="x" * 500) for x, t in leases]))
    assert 0.4 < memory.used / memory.limit < 0.7
    assert log.machine.packed.lines[1].count > 8_000
    assert log.create_all(NewJob("mail", b""))[0].status is CreateStatus.CREATED
    succeeded = 0
    while holds := unpack(log, line=0):
        leases = zip(holds, log.claim(*holds), strict=True)
        log.apply(op.Succeed([op.Success(*hold, token) for hold, token in leases]))
        succeeded += len(holds)
    assert succeeded == 500
    check_sizes(log.machine)


def test_a_backlog_that_would_fit_as_objects_starts_although_none_of_it_ends(log):
    log.apply(op.ConfigureQueue("mail", -1, QueueChange(max_bytes=2**20)))
    created = log.create_all(*[NewJob("mail", b"\xc0")] * 4_000)
    fitting = [one.job for one in created if one.job]
    assert 1_000 < len(fitting) < 4_000
    log.apply(op.PackJobs(fitting), op.CancelJobs(fitting[::8]))
    while unpack(log):
        pass
    assert log.machine.packed.count == 0


def test_a_line_in_a_queue_without_any_room_still_drains(log):
    packed(log, 200)
    log.apply(op.ConfigureQueue("mail", -1, QueueChange(max_bytes=1)))
    holds = unpack(log)
    assert (len(holds), unpack(log)) == (MIN_OUT, [])
    log.cancel(holds[0])
    assert len(unpack(log)) == 1


def test_a_stalled_line_goes_beyond_its_room_but_not_beyond_the_budget(log):
    packed(log, 200)
    log.apply(op.ConfigureQueue("mail", -1, QueueChange(max_bytes=1)))
    unpack(log)
    let_through = op.UnpackJobs(0, log.now_ms, 4, is_stalled=True)
    assert log.apply(let_through) == [4]
    log.apply(op.SetBudget(Budget(log.machine.memory.used)))
    assert log.apply(let_through) == [0]


@pytest.mark.parametrize("is_out", [False, True])
def test_a_line_ends_when_its_last_job_moves_to_another_queue(log, is_out):
    holds = packed(log, 3)
    if is_out:
        unpack(log)
    (action,) = log.apply(op.StartBulk(BulkRequest("move", "{}", to_queue="other")))
    log.apply(op.StepBulk(action, 0, None, holds))
    assert (list(log.machine.queues), log.machine.packed.lines) == (["other"], {})
    check_sizes(log.machine)


def test_a_packed_backlog_moves_whole_although_it_would_not_fit_as_objects(log):
    log.apply(op.SetBudget(Budget(2 * 2**20)))
    lines = [packed(log, 1_000, delay_ms=DAY_MS, tenant=tenant) for tenant in "abcde"]
    holds = list(chain.from_iterable(zip(*lines, strict=True)))
    (action,) = log.apply(op.StartBulk(BulkRequest("move", "{}", to_queue="other")))
    for number, step in enumerate(batched(holds, 250, strict=True)):
        log.apply(op.StepBulk(action, number, (0, 0), step))
    assert list(log.machine.queues) == ["other"]
    assert log.machine.packed.count == 5_000
    check_sizes(log.machine)


def test_a_few_jobs_that_move_begin_no_line(log):
    holds = packed(log, 500, delay_ms=DAY_MS)
    (action,) = log.apply(op.StartBulk(BulkRequest("move", "{}", to_queue="other")))
    log.apply(op.StepBulk(action, 0, None, holds[:10]))
    assert log.machine.queues["other"].size < LINE_BYTES


@pytest.mark.parametrize("drop", [(), ("wait",)])
def test_a_restarted_node_packs_an_awaited_job_only_if_the_others_do(drop):
    driver = DurableDriver()
    other = driver.submit(delay_ms=DAY_MS)
    run = driver.submit()
    awaited = Awaited(*identity(other), (other.job.queue,))
    driver.write(run, "wait", CheckpointKind.CALL, awaited=awaited)
    driver.suspend(run, drop=drop, delay_ms=DAY_MS)
    restarted = StateMachine()
    restarted.load(driver.machine.dump())
    pack = op.PackJobs([other.job.id])
    count = driver.apply(pack)
    restarted.apply(driver.machine.applied_index, op.encode_entry(driver.now_ms, [pack]))
    assert restarted.digest() == driver.machine.digest()
    assert count == len(drop)


def test_a_repair_of_log_time_leaves_delayed_jobs_packed_with_their_new_times(log):
    present_ms = log.now_ms
    log.pass_ms(30 * DAY_MS)
    holds = packed(log, 1_500, delay_ms=DAY_MS, options=Options(expires_after_ms=5_000))
    log.now_ms = present_ms
    log.apply(op.RewindLogTime(present_ms))
    assert (log.machine.packed.count, log.applied.touched) == (1_500, [])
    for hold in (holds[0], holds[-1]):
        execution = log.execution(hold)
        assert (execution.job.created_ms, execution.due_ms) == (present_ms, present_ms + DAY_MS)
        assert execution.job.options.expires_ms == present_ms + DAY_MS + 5_000


def test_snapshots_are_equal_wherever_the_pages_of_a_node_begin(log):
    holds = packed(log, 1_000)
    twin = StateMachine()
    twin.load(log.machine.dump())
    cancel = op.CancelJobs([job for job, _ in holds[::3]])
    log.apply(cancel)
    twin.apply(log.index, op.encode_entry(log.now_ms, [cancel]))
    assert twin.packed.by_id.bounds != log.machine.packed.by_id.bounds
    assert twin.digest() == log.machine.digest()
    assert twin.execution(*holds[0]).state is ExecutionState.CANCELLED


def test_a_snapshot_that_is_closed_early_follows_no_further_change(log):
    packed(log, 200)
    log.machine.dump().close()
    assert not log.machine.packed.by_id.readers


@pytest.mark.parametrize("kind", [sections.PACKED_JOBS, 103, 105])
def test_a_snapshot_that_lacks_a_page_is_refused(log, kind):
    log.create_all(*keyed(300))
    log.apply(op.PackKeys(300))
    packed(log, 300)
    chunks = [msgspec.msgpack.decode(chunk) for chunk in log.machine.dump()]
    next(records for number, records in chunks if number == kind).pop()
    chunks[-1][1][kind - 107] -= 1
    with pytest.raises(ValueError, match="packed jobs or keys do not match"):
        StateMachine().load(map(msgspec.msgpack.encode, chunks))


def test_packed_keys_take_a_third_and_leave_only_after_their_window(log):
    keys = log.machine.keys
    first = log.create_all(*keyed(500, key_rule=KeyRule(DAY_MS)))
    as_objects = keys.size
    assert log.apply(op.PackKeys(1_000)) == [500]
    assert keys.size_by_queue == {"mail": keys.size}
    assert keys.size < as_objects / 3
    digests, _ = log.machine.ended_keys(b"", 1_000, log.now_ms + DAY_MS)
    log.pass_ms(DAY_MS - 1)
    assert log.apply(op.SweepKeys(digests)) == [0]
    assert [one.job for one in log.create_all(*keyed(500))] == [one.job for one in first]
    log.pass_ms(1)
    assert log.apply(op.SweepKeys(digests)) == [500]
    assert (keys.size, keys.size_by_queue) == (0, {})


def test_a_shorter_window_frees_packed_keys_only_while_memory_is_short(log):
    log.create_all(*keyed(500))
    log.apply(op.PackKeys(500))
    log.pass_ms(5_000)
    log.settings(idempotency_window_ms=5_000)
    assert log.machine.ended_keys(b"", 1_000, log.now_ms) == ([], b"")
    log.apply(op.SetBudget(Budget(500_000)))
    digests, _ = log.machine.ended_keys(b"", 1_000, log.now_ms)
    assert log.apply(op.SweepKeys(digests)) == [500]


def test_an_earlier_continuation_does_not_count_again_when_the_key_of_a_later_one_leaves(log):
    keys = log.machine.keys
    first, second = log.create(), log.create()
    continued.remember(keys, (1, 1), log.execution(first))
    log.apply(op.PackKeys(1))
    continued.remember(keys, (1, 1), log.execution(second))
    assert continued.continuation_of(keys, log.now_ms, (1, 1)) == second[0]
    # A shorter `idempotency_max_window_ms` removes objects at once, and packed keys only later.
    keys.cut_short(log.now_ms + DAY_MS, DAY_MS, DAY_MS, 10)
    assert continued.continuation_of(keys, log.now_ms + DAY_MS, (1, 1)) == 0


def test_a_cancel_frees_the_packed_key_of_a_job_that_has_left_the_queue_of_its_scope(log):
    (new,) = keyed(1, key_rule=KeyRule(within_queue=True))
    (created,) = log.create_all(new)
    hold = created.job, created.nominal_ms
    (action,) = log.apply(op.StartBulk(BulkRequest("move", "{}", to_queue="other")))
    log.apply(op.PackKeys(1), op.StepBulk(action, 0, None, [hold]))
    assert log.create_all(new)[0].status is CreateStatus.DUPLICATE
    log.cancel(hold)
    assert log.create_all(new)[0].status is CreateStatus.CREATED


def test_a_snapshot_from_before_its_level_had_the_sections_for_packing_loads(log):
    log.create()
    *chunks, end = log.machine.dump()
    kind, counts = msgspec.msgpack.decode(end)
    twin = StateMachine()
    twin.load([*chunks, msgspec.msgpack.encode((kind, counts[:-7]))])
    assert twin.digest() == log.machine.digest()


def test_a_snapshot_passes_the_jobs_that_were_packed_after_its_start_in_many_steps(log):
    packed(log, 200)
    packed(log, 200, queue="other")  # its line follows those that are added below
    expected = list(log.machine.dump())
    dump = log.machine.dump()
    for _ in range(5):
        packed(log, 2_000)
    steps = list(dump)
    assert [chunk for chunk in steps if chunk] == expected
    assert len(steps) >= len(expected) + 5


def test_a_snapshot_does_not_follow_the_jobs_that_are_packed_behind_its_last(log):
    packed(log, 200)
    expected = list(log.machine.dump())
    dump = log.machine.dump()
    packed(log, 4_000)
    assert list(dump) == expected
