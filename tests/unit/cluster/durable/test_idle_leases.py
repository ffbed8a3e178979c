"""Leases whose task only waits, and the concurrency limits of their queue."""

from support.workflows.state_driver import JOB
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.durable import Activity
from timeball.cluster.state.schema.settings import QueueChange

ACTIVE, IDLE, RETURNING = Activity


def limit(driver, **limits):
    driver.apply(op.ConfigureQueue(JOB.queue, -1, QueueChange(**limits)))


def ask(driver, run, activity):
    granted = driver.write(run, "$watch", activity=activity).activity
    driver.check()
    return granted


def idle_run(driver, **fields):
    run = driver.submit(**fields)
    driver.receive(run, "go")
    assert ask(driver, run, IDLE) is IDLE
    return run


def test_idle_leases_return_one_at_a_time_and_before_new_claims(driver):
    limit(driver, max_concurrency=1)
    first, second = idle_run(driver), idle_run(driver)
    running, waiting = driver.submit(), driver.submit()
    assert driver.can_claim(running)
    assert [ask(driver, run, RETURNING) for run in (first, second)] == [RETURNING] * 2
    driver.complete(running)
    assert not driver.can_claim(waiting)
    assert [ask(driver, run, RETURNING) for run in (first, second)] == [ACTIVE, RETURNING]
    assert ask(driver, first, RETURNING) is ACTIVE
    driver.complete(first)
    assert ask(driver, second, RETURNING) is ACTIVE
    assert list(second.table.checkpoints) == ["go"]


def test_an_idle_lease_does_not_keep_the_holder_of_its_key_from_ending(driver):
    limit(driver, max_concurrency_per_key=1)
    run = idle_run(driver, options=Options(concurrency_key="k", hold_key=False))
    holder = driver.submit(options=Options(concurrency_key="k", hold_key=True))
    driver.receive(holder, "go")
    driver.suspend(holder, "go")
    assert ask(driver, run, RETURNING) is IDLE
    driver.send(holder, "1")
    assert driver.can_claim(holder)
    driver.complete(holder)
    assert ask(driver, run, RETURNING) is ACTIVE


def test_an_idle_lease_that_expires_is_counted_like_any_other(driver):
    limit(driver, max_concurrency=1, max_concurrency_per_key=1)
    run = idle_run(driver, options=Options(concurrency_key="k", hold_key=True))
    driver.apply(op.Expire([(*driver.lease(run), False)]))
    driver.check()
    driver.now_ms += 60_000
    assert driver.can_claim(run)
    assert not run.is_idle
    assert not driver.can_claim(driver.submit())
