"""The rules of workflows in the state machine: outcomes, cancel, retry and retention."""

import pytest
from msgspec.structs import replace

from support.workflows.state_driver import JOB, Driver, steps
from timeball.cluster.backup.restore import fence_old_cluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema import workflows
from timeball.cluster.state.schema.definitions import Every, Options, RetryPolicy, Timetable
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.settings import QueueChange
from timeball.cluster.state.schema.workflows import GraphPart, StepDefinition

HANDLED = ("a", "b a", "c b", "alert c failure", "clean c alert always")


def test_workflow_step_is_released_in_the_entry_that_ends_its_last_parent():
    driver = Driver()
    driver.create("a", "b", "c a b")
    driver.succeed("a")
    assert driver.states() == {"a": "succeeded", "b": "scheduled", "c": "waiting"}
    driver.succeed("b")
    assert driver.execution("c") in driver.applied.touched
    assert driver.state == "running"
    driver.succeed("c")
    assert (driver.state, driver.applied.workflows) == ("succeeded", [driver.workflow])


def test_full_entry_of_step_completions_releases_all_children():
    driver = Driver()
    driver.create(*[f"a{n}" for n in range(2_000)], *[f"b{n} a{n}" for n in range(2_000)])
    driver.drain()
    named = [(e.job.id, e.nominal_ms) for e in (driver.execution(f"a{n}") for n in range(2_000))]
    tokens = driver.apply(op.Claim("w", "", 1_000, named))
    driver.apply(op.Succeed([op.Success(*one, t) for one, t in zip(named, tokens, strict=True)]))
    assert len(driver.machine.pending) == 2_000


def test_step_delay_counts_from_its_release():
    driver = Driver()
    past = {"first_ms": driver.now_ms + 10, "options": Options(expires_after_ms=100)}
    future = {"first_ms": driver.now_ms + 60_000}
    driver.create("a", "b a", "c a", "d a", b={"delay_ms": 700}, c=past, d=future)
    driver.now_ms += 5_000
    driver.succeed("a")
    assert [driver.execution(name).due_ms - driver.now_ms for name in "bcd"] == [700, 0, 55_000]


def _lease_expires(driver):
    driver.apply(op.Expire([(*driver.claim("a"), False)]))


def _job_is_cancelled(driver):
    driver.apply(op.CancelJobs([driver.execution("a").job.id]))


def _expires(driver):
    driver.now_ms += 1_000
    execution = driver.execution("a")
    driver.apply(op.SkipExpired([(execution.job.id, execution.nominal_ms)]))


def _is_edited_to_expire(driver):
    driver.apply(op.UpdateJob(driver.execution("a").job.id, 0, op.Change(expires_ms=1)))


@pytest.mark.parametrize(
    ("cause", "state", "reason"),
    [
        (lambda driver: driver.kill("a"), "dead", "non_retryable"),
        (_lease_expires, "dead", "attempts_exhausted:lease_expired"),
        (_job_is_cancelled, "cancelled", ""),
        (_expires, "skipped", "expired"),
        (_is_edited_to_expire, "skipped", "expired"),
    ],
)
def test_step_failure_skips_descendants_and_runs_failure_handlers(cause, state, reason):
    driver = Driver()
    driver.create(*HANDLED, a={"retry": RetryPolicy(1), "options": Options(expires_after_ms=900)})
    cause(driver)
    assert list(driver.states().values()) == [state, "skipped", "skipped", "scheduled", "waiting"]
    reasons = [driver.end_of(name).reason for name in "abc"]
    assert reasons == [reason, "parent_failed:a", "parent_failed:b"]
    driver.succeed("alert", "clean")
    assert driver.state == "failed"


def test_failure_handler_steps_are_skipped_without_a_failure():
    driver = Driver()
    driver.create(*HANDLED, "page alert")
    driver.succeed("a", "b", "c", "clean")
    reasons = [driver.end_of(name).reason for name in ("alert", "page")]
    assert (driver.state, reasons) == ("succeeded", ["no_failure", "parent_skipped:alert"])


def test_workflow_step_that_expired_while_waiting_ends_at_its_release():
    driver = Driver()
    driver.create("a", "b a", b={"options": Options(expires_ms=driver.now_ms + 1)})
    driver.now_ms += 1
    driver.succeed("a")
    assert (driver.state, driver.end_of("b").reason) == ("failed", "expired")


def test_rescheduled_job_stays_linked_to_its_workflow_step():
    driver = Driver()
    driver.create("a", "b a", a={"delay_ms": 9_000})
    driver.apply(op.UpdateJob(driver.execution("a").job.id, 0, op.Change(delay_ms=0)))
    driver.succeed("a", "b")
    assert driver.state == "succeeded"


def test_workflow_cancel_waits_for_running_steps_and_then_runs_cleanup_steps():
    driver = Driver()
    driver.create(*HANDLED, "other")
    driver.claim("a")
    assert (driver.cancel(), driver.cancel()) == (ChangeStatus.CHANGED, ChangeStatus.UNCHANGED)
    assert driver.execution("a").cancel_requested
    assert (driver.states()["other"], driver.states()["alert"]) == ("cancelled", "waiting")
    driver.succeed("a")
    assert driver.end_of("b").reason == "workflow_cancelled"
    driver.succeed("alert", "clean")
    assert (driver.state, driver.cancel(force=True)) == ("cancelled", ChangeStatus.UNCHANGED)


def test_only_a_forced_workflow_cancel_stops_cleanup_steps():
    driver = Driver()
    driver.create(*HANDLED)
    driver.kill("a")
    driver.cancel()
    assert driver.states()["alert"] == "scheduled"
    driver.cancel(force=True)
    assert (driver.state, driver.states()["clean"]) == ("cancelled", "cancelled")


def test_workflow_retry_keeps_finished_steps_and_reruns_cleanup_steps():
    driver = Driver()
    driver.create(*HANDLED)
    driver.succeed("a", result=b"kept")
    dead = driver.execution("b")
    driver.kill("b")
    assert driver.retry() is ChangeStatus.BEGUN
    driver.succeed("alert", "clean")
    assert driver.retry() is ChangeStatus.CHANGED
    assert list(driver.states().values()) == ["succeeded", "scheduled", *["waiting"] * 3]
    assert (driver.execution("b"), driver.end_of("a").result) == (dead, b"kept")
    driver.succeed("b", "c", "clean")
    assert (driver.state, driver.retry()) == ("succeeded", ChangeStatus.UNCHANGED)


def test_dead_step_can_be_rerun_only_through_its_workflow():
    driver = Driver()
    driver.create("a", "b a")
    hold = driver.claim("a")
    driver.kill("a")
    assert driver.apply(op.Replay([hold])) == [ItemResult.IN_WORKFLOW]
    assert driver.apply(op.PurgeDead([hold])) == [ItemResult.ACCEPTED]
    driver.reload()
    driver.retry()
    driver.succeed("a", "b")
    assert driver.state == "succeeded"
    assert driver.end_of("a").job != hold[0]


def test_step_results_survive_retention_of_their_jobs():
    driver = Driver(keep_finished=0, keep_finished_ms=1)
    driver.create("a", "b", "c a b")
    driver.succeed("a", result=b"needed")
    assert driver.machine.job(driver.end_of("a").job) is None
    driver.now_ms += 10**9
    driver.kill("b")
    driver.now_ms += 10**9
    driver.apply()
    driver.retry()
    driver.succeed("b")
    assert (driver.states()["c"], driver.end_of("a").result) == ("scheduled", b"needed")


@pytest.mark.parametrize(
    "limit", [{"keep_finished": 1}, {"keep_finished_bytes": 10}, {"keep_finished_ms": 1_500}]
)
def test_retention_drops_the_oldest_ended_workflows(limit):
    driver = Driver(**limit)
    made = []
    for _ in range(3):
        driver.now_ms += 2_000
        made.append(driver.create("a"))
        driver.succeed("a")
    driver.apply()
    assert list(driver.machine.workflows.by_id) == made[-1:]


def test_the_dead_letter_of_a_dropped_workflow_stays_and_cannot_be_replayed():
    driver = Driver(keep_dead=2)
    first = driver.create("a")
    driver.kill("a")
    for _ in range(2):
        driver.create("a")
        _job_is_cancelled(driver)
    assert len(driver.machine.list_dead().items) == 1
    driver.apply()
    assert driver.machine.workflows.get(first) is None
    [letter] = driver.machine.list_dead().items
    [result] = driver.apply(op.Replay([(letter.job.id, letter.nominal_ms, 0)]))
    assert result.name == "JOB_CANCELLED"


def test_steps_count_toward_max_pending_but_releasing_them_is_never_rejected():
    driver = Driver(max_pending=3)
    driver.create("a", "b a", "c b")
    refused = driver.apply(op.CreateWorkflow(GraphPart(steps("x"))))
    assert (refused.status, refused.subject) == (ChangeStatus.FULL, "pending")
    assert driver.apply(op.CreateJobs("", [JOB])).jobs[0].status.name == "FULL"
    driver.configure(max_pending=0)
    driver.apply(op.ConfigureQueue("q", -1, QueueChange("draining")))
    driver.succeed("a", "b")
    driver.kill("c")
    assert (driver.state, driver.machine.backlog, driver.retry()) == (
        "failed",
        0,
        ChangeStatus.FULL,
    )


@pytest.mark.parametrize(
    "bad",
    [
        StepDefinition("a", JOB),
        StepDefinition("x/y", JOB),
        StepDefinition("b", JOB, (1,)),
        StepDefinition("b", JOB, (0, 0)),
        StepDefinition("b", JOB, when=3),
        StepDefinition("b", replace(JOB, idempotency_key="k")),
        StepDefinition("b", replace(JOB, priority=10)),
        StepDefinition("b", replace(JOB, timetable=Timetable((Every(1_000, 0),)))),
    ],
)
def test_invalid_last_part_of_a_workflow_upload_leaves_nothing_behind(bad):
    driver = Driver()
    result = driver.apply(op.CreateWorkflow(driver.upload([*steps("a"), bad], size=1)))
    assert result.status is ChangeStatus.INVALID
    assert (driver.machine.workflows.graphs, driver.machine.backlog) == ({}, 0)


def test_abandoned_workflow_draft_runs_nothing_and_expires():
    driver = Driver()
    last = driver.upload(steps("a", "b", "c"), size=1)
    assert (len(driver.machine.pending), driver.machine.backlog) == (0, 2)
    driver.reload()
    driver.now_ms += workflows.DRAFT_KEPT_MS
    driver.apply()
    assert driver.apply(op.CreateWorkflow(last)).subject == "draft"
    assert (driver.machine.workflows.graphs, driver.machine.backlog) == ({}, 0)


def test_workflow_part_uploaded_out_of_order_is_rejected():
    driver = Driver()
    last = driver.upload(steps("a", "b"), size=1)
    assert driver.apply(op.CreateWorkflow(replace(last, start=2))).subject == "draft"


SHAPES = {
    "fan": [
        "s",
        *[f"m{n} s" for n in range(5_000)],
        "r " + " ".join(f"m{n}" for n in range(5_000)),
    ],
    "chain": ["s", "m0 s", *[f"m{n + 1} m{n}" for n in range(5_000)]],
    "dense": ["s", *[f"m{n} s " + " ".join(f"m{k}" for k in range(n)) for n in range(400)]],
}


@pytest.mark.parametrize("shape", SHAPES)
def test_large_workflow_graphs_are_processed_in_bounded_steps(shape):
    driver = Driver()
    driver.create(*SHAPES[shape])

    def finish():
        assert driver.machine.workflows.busy
        assert len(driver.applied.events) < 3_000
        while driver.machine.workflows.busy:
            driver.apply(op.ContinueWorkflows())
            assert len(driver.applied.events) < 3_000

    driver.kill("s")
    driver.reload()
    finish()
    assert driver.state == "failed"
    driver.retry()
    finish()
    driver.succeed("s")
    driver.drain()
    driver.cancel()
    finish()
    assert set(driver.states().values()) == {"succeeded", "cancelled"}
    assert max(map(len, driver.machine.dump())) < 300_000
    driver.configure(keep_finished=0)
    driver.drain()
    assert not driver.machine.workflows.by_id


def test_a_large_workflow_does_not_delay_a_small_one():
    driver = Driver()
    small = driver.create("a", "b a")
    hold = driver.claim("a")
    driver.create(*[f"m{n}" for n in range(3_000)])
    driver.id = small
    driver.apply(op.Succeed([op.Success(*hold)]))
    assert driver.machine.workflows.busy
    assert driver.states()["b"] == "scheduled"


def test_step_releases_wait_when_the_entry_has_no_job_ids_left():
    driver = Driver()
    driver.create("a", "b a", "c a")
    success = op.Succeed([op.Success(*driver.claim("a"))])
    driver.apply(success, op.CreateJobs("", [JOB] * (op.NUMBERED_PER_ENTRY - 1)))
    assert driver.states()["c"] == "waiting"
    driver.drain()
    assert driver.execution("c").job.id // op.NUMBERED_PER_ENTRY == driver.machine.applied_index


def test_log_time_rewind_sets_workflow_timestamps_back():
    driver = Driver()
    present_ms = driver.now_ms
    driver.now_ms += 10**9
    driver.create("a")
    driver.succeed("a")
    driver.upload(steps("x", "y"), size=1)
    driver.now_ms = present_ms
    driver.apply(op.RewindLogTime(present_ms))
    workflow, end = driver.workflow, driver.end_of("a")
    times = {workflow.created_ms, workflow.finished_ms, end.started_ms, end.finished_ms}
    assert times | set(driver.machine.workflows.drafts.values()) == {present_ms}


def test_restored_workflow_continues_and_old_tokens_add_no_steps():
    driver = Driver()
    driver.create("a", "b a")
    hold = driver.claim("a")
    driver.reload()
    fence_old_cluster(driver.machine, 1)
    assert driver.apply(op.SucceedWithFollowUps(op.Success(*hold), [JOB])) is ItemResult.STALE
    driver.succeed("a", "b")
    assert driver.state == "succeeded"


def test_a_snapshot_shows_workflows_as_of_its_start():
    driver = Driver()
    driver.create("a", "b a")
    expected, dump = driver.machine.digest(), driver.machine.dump()
    driver.add("a", "x")
    driver.succeed("a/x", "b")
    twin = StateMachine()
    twin.load(dump)
    assert twin.digest() == expected
