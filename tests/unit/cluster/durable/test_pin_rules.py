"""The rules of the state machine for pinned and declined executions."""

from support.workflows.durable_driver import DurableDriver
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import (
    Claim,
    Decline,
    DrainVersion,
    Fail,
    Failure,
    MoveRuns,
    Release,
)


def claim(driver, run, *versions):
    offered = tuple(f"version:{each}" for each in versions)
    before = run.token
    driver.apply(Claim("w", "", 60_000, [(run.job.id, run.nominal_ms)], offered))
    return run.token != before


def report(run, **fields):
    return [Failure(run.job.id, run.nominal_ms, run.token, **fields)]


def pinned_run():
    driver = DurableDriver()
    run = driver.submit(options=Options(pin="shop"))
    assert claim(driver, run, "billing@7", "shop@1")
    driver.apply(Fail(report(run, retry_after_ms=0)))
    return driver, run


def test_claim_of_another_version_is_refused():
    driver, run = pinned_run()
    assert not claim(driver, run, "shop@2")
    driver.apply(MoveRuns([(run.job.id, run.nominal_ms)], "shop@3", "shop@2"))
    assert not claim(driver, run, "shop@2")
    driver.apply(MoveRuns([(run.job.id, run.nominal_ms)], "shop@1", "shop@2"))
    assert not claim(driver, run, "shop@1")
    assert claim(driver, run, "shop@2")


def test_only_the_lease_that_pinned_a_run_unpins_it():
    driver, run = pinned_run()
    assert claim(driver, run, "shop@1")
    driver.apply(Release([(run.job.id, run.nominal_ms, run.token)], [run.token]))
    assert run.version == "shop@1"


def test_decline_frees_a_run_that_an_earlier_lease_has_pinned():
    driver, run = pinned_run()
    assert claim(driver, run, "shop@1")
    driver.apply(Decline(report(run)))
    assert claim(driver, run, "shop@2")


def test_versions_and_their_runs_survive_a_snapshot():
    driver, run = pinned_run()
    driver.apply(DrainVersion("shop@1", True))
    loaded = StateMachine()
    loaded.load(list(driver.machine.dump()))
    assert loaded.digest() == driver.machine.digest()
    assert [one.job.id for one in loaded.durable.pinned["shop@1"][run.job.queue]] == [run.job.id]
    assert list(loaded.draining_versions) == ["shop@1"]


def test_job_is_due_from_its_first_decline():
    driver = DurableDriver()
    run, due = driver.submit(), []
    for _ in range(2):
        driver.now_ms += 60_000
        assert claim(driver, run)
        driver.apply(Decline(report(run, message="send.to: unknown field")))
        due.append(run.due_ms)
    assert due == [driver.now_ms - 60_000] * 2
    assert run.attempts_used == 0
