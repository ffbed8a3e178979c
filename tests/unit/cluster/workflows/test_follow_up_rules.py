"""Follow-up jobs and added steps in the state machine."""

import pytest
from msgspec.structs import replace

from support.workflows.state_driver import JOB, Driver, steps
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema import workflows
from timeball.cluster.state.schema.definitions import KeyRule
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.settings import QueueChange
from timeball.cluster.state.schema.workflows import GraphPart

NEXT = replace(JOB, queue="next")
KEYED = replace(NEXT, idempotency_key="k", fingerprint=b"1")


def leased_job(driver, job=JOB):
    created = driver.apply(op.CreateJobs("", [job])).jobs[0]
    return driver.lease(driver.machine.job(created.job).executions)


def completion(hold, *jobs, lines=()):
    return op.SucceedWithFollowUps(
        op.Success(*hold), jobs, GraphPart(steps(*lines)) if lines else None
    )


def test_follow_ups_exist_once_and_only_for_the_accepted_completion():
    driver = Driver()
    stale_holder = leased_job(driver)
    driver.apply(op.Expire([(*stale_holder, False)]))
    driver.now_ms += 60_000
    holder = driver.lease(driver.machine.execution(*stale_holder[:2]))
    holds = (stale_holder, holder, holder, stale_holder)
    verdicts = [driver.apply(completion(hold, NEXT, lines=["a"])).name for hold in holds]
    assert verdicts == ["STALE", "ACCEPTED", "DUPLICATE", "STALE"]
    assert driver.machine.queues["next"].jobs == 1
    assert [one.started_by for one in driver.machine.workflows.by_id.values()] == [holder[:2]]


def test_later_steps_wait_for_dynamically_added_steps_and_their_additions():
    driver = Driver()
    driver.create("split", "reduce split")
    driver.add("split", "x", "y x")
    driver.add("split/x", "z")
    assert (driver.states()["split/y"], driver.states()["reduce"]) == ("waiting", "waiting")
    driver.succeed("split/x/z")
    assert driver.states()["reduce"] == "waiting"
    driver.succeed("split/y", "reduce")
    assert driver.state == "succeeded"


def test_failed_added_step_stops_dependent_steps_and_is_retried_alone():
    driver = Driver()
    driver.create("split", "reduce split")
    driver.add("split", "x", "y")
    driver.succeed("split/x")
    driver.kill("split/y")
    assert (driver.state, driver.end_of("reduce").reason) == ("failed", "parent_failed:split")
    driver.retry()
    assert list(driver.states().values()) == ["succeeded", "waiting", "succeeded", "scheduled"]


def test_retried_step_adds_its_steps_again():
    driver = Driver()
    driver.create("a", "clean a always")
    driver.kill("a")
    driver.add("clean", "x")
    driver.kill("clean/x")
    driver.retry()
    assert driver.states() == {"a": "scheduled", "clean": "waiting"}
    assert not driver.machine.list_dead().items
    driver.succeed("a")
    assert driver.add("clean", "x") is ItemResult.ACCEPTED


def test_workflow_cancel_also_cancels_added_steps():
    driver = Driver()
    driver.create("a", "b")
    driver.add("a", "x")
    hold = driver.claim("b")
    driver.cancel()
    driver.apply(completion(hold, lines=["late"]))
    assert [driver.states()[name] for name in ("a/x", "b/late")] == ["cancelled"] * 2
    assert driver.state == "cancelled"


@pytest.mark.parametrize(
    ("second", "status"),
    [
        (replace(NEXT, priority=11), ChangeStatus.INVALID),
        (replace(NEXT, queue="draining"), ChangeStatus.DRAINING),
        (replace(KEYED, fingerprint=b"2"), ChangeStatus.TAKEN),
        (replace(KEYED, key_rule=KeyRule(reject=True)), ChangeStatus.TAKEN),
        (
            replace(KEYED, idempotency_key="j", key_rule=KeyRule(until_ended=True)),
            ChangeStatus.FULL,
        ),
    ],
)
def test_one_rejected_follow_up_rejects_the_whole_completion(second, status):
    driver = Driver(idempotency_keys_held=0)
    driver.apply(op.ConfigureQueue("draining", -1, QueueChange("draining")))
    hold = leased_job(driver)
    assert driver.apply(completion(hold, KEYED, second, lines=["a"])).status is status
    assert (hold[2] in driver.machine.leased, driver.machine.backlog) == (True, 0)


def test_draining_queue_takes_the_follow_ups_of_its_own_jobs():
    driver = Driver()
    hold = leased_job(driver)
    driver.apply(op.ConfigureQueue(JOB.queue, -1, QueueChange("draining")))
    assert driver.apply(completion(hold, JOB, lines=["a"])) is ItemResult.ACCEPTED
    assert driver.machine.backlog == 2


def test_follow_ups_respect_max_pending():
    driver = Driver(max_pending=2)
    driver.create("a")
    hold = driver.claim("a")
    assert driver.apply(completion(hold, NEXT, NEXT)).status is ChangeStatus.FULL
    assert driver.apply(completion(hold, NEXT)) is ItemResult.ACCEPTED


@pytest.mark.parametrize("fingerprint", [b"1", b"2"])
def test_job_can_pass_its_unique_key_to_its_follow_up(fingerprint):
    driver = Driver(idempotency_keys_held=1)
    unique = replace(KEYED, key_rule=KeyRule(until_ended=True))
    driver.apply(completion(leased_job(driver, unique), replace(unique, fingerprint=fingerprint)))
    assert (len(driver.machine.pending), driver.machine.keys.held) == (1, 1)


def test_added_steps_are_limited_in_number_and_depth(monkeypatch):
    monkeypatch.setattr(workflows, "MAX_WORKFLOW_STEPS", 4)
    monkeypatch.setattr(workflows, "MAX_DEPTH", 2)
    driver = Driver()
    driver.create("a")
    driver.add("a", "b")
    assert driver.add("a/b", "c", "d", "e").subject == "size"
    driver.add("a/b", "c")
    assert driver.add("a/b/c", "d").subject == "depth"
