"""Debouncing in the state machine."""

import pytest
from msgspec.structs import replace

from support.sim.checks.sizes import sizes_add_up
from support.workflows.state_driver import Driver, steps
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Debounce, KeyRule, Options, RetryPolicy
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.settings import QueueChange

OPTIONS = Options(debounce=Debounce(b"k", 1_000, 2_500))
JOB = op.NewJob("q", b"\x01", options=OPTIONS)


class Debouncer(Driver):
    def submit(self, request_id="", **fields):
        return self.apply(op.CreateJobs(request_id, [replace(JOB, **fields)])).jobs[0]

    def of(self, created):
        return self.machine.execution(created.job, created.nominal_ms)

    def take(self, created):
        """Return the hold on a job, or None if the claim is refused."""
        (token,) = self.apply(op.Claim("w", "", 60_000, [(created.job, created.nominal_ms)]))
        return (created.job, created.nominal_ms, token) if token else None

    def reload(self):
        """Continue from a snapshot."""
        assert sizes_add_up(self.machine)
        before, self.machine = self.machine, StateMachine()
        self.machine.load(before.dump())
        assert self.machine.digest() == before.digest()


@pytest.fixture
def state() -> Debouncer:
    return Debouncer()


def test_debounced_submits_merge_into_one_job_with_the_last_definition(state):
    first = state.submit()
    state.now_ms += 600
    state.reload()
    second = state.submit(payload=b"\x02" * 50, priority=9, options=replace(OPTIONS, tags=("t",)))
    state.reload()
    assert second.status is CreateStatus.MERGED
    execution = state.of(first)
    assert execution is state.of(second)
    job = execution.job
    assert (job.payload, job.priority, job.options.tags) == (b"\x02" * 50, 9, ("t",))
    assert execution.due_ms == state.now_ms + 1_000


def test_steady_submits_do_not_postpone_a_job_beyond_its_maximum_wait(state):
    first = state.submit()
    for _ in range(4):
        state.now_ms += 900
        state.submit()
    assert state.of(first).due_ms == first.nominal_ms + 2_500


def test_claim_that_races_with_a_debounced_submit_is_refused(state):
    quick = Options(debounce=Debounce(b"k", 5))
    first = state.submit(options=quick)
    state.now_ms += 5
    state.submit(options=quick)
    assert state.take(first) is None
    state.now_ms += 5
    assert state.take(first)


def test_submit_during_a_run_gives_one_more_run_after_all_its_attempts(state):
    first = state.submit()
    state.now_ms += 1_000
    hold = state.take(first)
    second = state.submit(payload=b"\x02")
    assert (second.status, state.of(first).job.payload) == (CreateStatus.CREATED, b"\x01")
    state.now_ms += 1_000
    assert state.take(second) is None
    state.apply(op.Fail([op.Failure(*hold)]))
    state.reload()
    assert state.submit().job == second.job
    state.now_ms += 5_000
    assert state.take(second) is None
    state.apply(op.Succeed([op.Success(*state.take(first), b"")]))
    assert state.of(second) in state.applied.touched
    assert state.take(second)


def test_repeated_submit_does_not_overwrite_a_later_one(state):
    first = state.submit()
    state.submit("request", payload=b"\x02")
    state.submit(payload=b"\x03")
    state.reload()
    assert state.submit("request", payload=b"\x02").job == first.job
    assert state.of(first).job.payload == b"\x03"


def test_key_of_a_merged_submit_returns_the_job_that_covers_it(state):
    first = state.submit(idempotency_key="a")
    state.submit(options=None, idempotency_key="of a newer job")
    state.submit(payload=b"\x02", idempotency_key="b")
    state.submit(payload=b"\x03", idempotency_key="c")
    state.now_ms += 1_000
    state.apply(op.Succeed([op.Success(*state.take(first), b"")]))
    state.reload()
    for key in "abc":
        again = state.submit(idempotency_key=key)
        assert (again.status, state.of(again)) == (CreateStatus.DUPLICATE, state.of(first))
    assert len(state.machine.pending) == 1


def test_submit_after_a_cancel_starts_a_new_job(state):
    first = state.submit()
    state.apply(op.CancelJobs([first.job]))
    second = state.submit()
    state.now_ms += 1_000
    assert second.status is CreateStatus.CREATED
    assert state.take(second)


def test_replayed_dead_letter_waits_for_the_run_with_its_debounce_key(state):
    first = state.submit(retry=RetryPolicy(max_attempts=1))
    state.now_ms += 1_000
    state.apply(op.Fail([op.Failure(*state.take(first))]))
    second = state.submit()
    state.now_ms += 1_000
    hold = state.take(second)
    assert state.apply(op.Replay([(first.job, first.nominal_ms, 0)])) == [ItemResult.ACCEPTED]
    state.reload()
    assert state.take(first) is None
    assert state.submit().status is CreateStatus.CREATED
    state.apply(op.Succeed([op.Success(*hold, b"")]))
    assert state.take(first)


def test_dead_letters_that_are_replayed_together_run_oldest_first(state):
    dead = []
    for _ in range(2):
        dead.append(state.submit(retry=RetryPolicy(max_attempts=1)))
        state.now_ms += 1_000
        state.apply(op.Fail([op.Failure(*state.take(dead[-1]))]))
    older, newer = dead
    state.apply(op.Replay([(one.job, one.nominal_ms, 0) for one in (newer, older)]))
    state.reload()
    assert state.take(newer) is None
    state.apply(op.Succeed([op.Success(*state.take(older), b"")]))
    assert state.take(newer)


def test_merge_needs_room_only_for_what_grows(state):
    first = state.submit()
    state.apply(op.ConfigureQueue("q", -1, QueueChange(max_pending=1, max_bytes=5_000)))
    assert state.submit(payload=b"\x02").status is CreateStatus.MERGED
    assert state.submit(payload=b"\x03" * 5_000).status is CreateStatus.OVER_QUOTA
    state.apply(op.ConfigureQueue("q", -1, QueueChange(state="draining")))
    assert state.submit().status is CreateStatus.DRAINING
    assert state.of(first).job.payload == b"\x02"


def test_snapshot_in_progress_has_the_job_as_it_was_before_a_merge(state):
    state.submit()
    digest, dump = state.machine.digest(), state.machine.dump()
    state.now_ms += 10
    state.submit(payload=b"\x02", idempotency_key="a")
    loaded = StateMachine()
    loaded.load(dump)
    assert loaded.digest() == digest


def test_time_repair_starts_the_debounce_delay_again(state):
    present_ms = state.now_ms
    state.now_ms += 10**9
    first = state.submit()
    state.now_ms += 700
    state.submit()
    state.now_ms = present_ms
    state.apply(op.RewindLogTime(present_ms))
    assert state.of(first).due_ms == present_ms + 1_000
    state.now_ms += 2_000
    state.submit()
    assert state.of(first).due_ms == present_ms + 2_500


def test_state_refuses_debounce_where_it_cannot_apply(state):
    for fields in (
        {"delay_ms": 5},
        {"options": replace(OPTIONS, expires_after_ms=5)},
        {"idempotency_key": "a", "key_rule": KeyRule(until_ended=True)},
    ):
        assert state.submit(**fields).status is CreateStatus.INVALID
    graph = state.upload(steps("a", a={"options": OPTIONS}))
    assert state.apply(op.CreateWorkflow(graph)).status is ChangeStatus.INVALID
