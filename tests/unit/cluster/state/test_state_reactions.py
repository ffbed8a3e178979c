"""The state machine creates one job for each ending of a job with `on_end`."""

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from support.sim.checks.sizes import check_sizes
from support.workflows.durable_driver import DurableDriver, identity
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Every, Options, Reaction, Timetable
from timeball.cluster.state.schema.settings import QueueChange

REACTION = Reaction("status", Options(task="ended"))
OPTIONS = Options(task="export", on_end=REACTION)


def call(**args):
    return msgpack.encode({"task": "export", "args": args})


def reactions(driver):
    jobs = [job for job in driver.machine._store.jobs.newest_first() if job.queue == "status"]
    return [msgpack.decode(job.payload) for job in reversed(jobs)]


def create(driver, *numbers):
    jobs = [op.NewJob("q", call(report=number), options=OPTIONS) for number in numbers]
    return [each.job for each in driver.apply(op.CreateJobs("", jobs)).jobs]


def test_entry_that_has_used_its_job_ids_leaves_the_reactions_to_later_entries():
    """They survive a snapshot, and the deletion or the replay of their jobs."""
    driver = DurableDriver(keep_finished=0)
    cancelled, purged, replayed = create(driver, 0, 1, 2)
    holds = [driver.lease(driver.machine.job(job).executions) for job in (purged, replayed)]
    driver.apply(
        op.CreateJobs("", [op.NewJob("other", b"\xc0")] * (op.NUMBERED_PER_ENTRY - 1)),
        op.CancelJobs([cancelled]),
        op.Fail([op.Failure(*hold, "Boom", "no", non_retryable=True) for hold in holds]),
        op.PurgeDead([holds[0]]),
        op.Replay([holds[1]]),
    )
    assert (len(reactions(driver)), len(driver.machine.owed_reactions)) == (1, 2)
    assert (driver.machine.job(cancelled), driver.machine.job(purged)) == (None, None)
    driver.reload()
    for _ in range(2):
        driver.apply(op.ContinueWorkflows())
    found = [(each["args"]["report"], each["ending"]["state"]) for each in reactions(driver)]
    assert found == [(0, "cancelled"), (1, "dead"), (2, "dead")]
    assert driver.machine._store.owed_bytes == 0


@pytest.mark.parametrize("change", [QueueChange("draining"), QueueChange(max_pending=1)])
def test_no_queue_refuses_a_reaction(change):
    driver = DurableDriver()
    driver.apply(op.ConfigureQueue("status", -1, change))
    driver.apply(op.CancelJobs(create(driver, 1, 2, 3)))
    assert len(reactions(driver)) == 3
    check_sizes(driver.machine)


def test_job_is_charged_for_its_reaction():
    driver = DurableDriver()
    jobs = create(driver, 1)
    before = driver.machine.memory.jobs
    driver.apply(op.CancelJobs(jobs))
    assert 0 < driver.machine.memory.jobs <= before


def test_largest_payload_gets_its_reaction():
    driver, text = DurableDriver(), "x" * (bounds.MAX_PAYLOAD_BYTES - len(call(text="")) - 4)
    assert len(call(text=text)) == bounds.MAX_PAYLOAD_BYTES
    driver.fail(driver.submit(payload=call(text=text), options=OPTIONS))
    driver.reload()
    assert reactions(driver)[0]["args"] == {"text": text}


@pytest.mark.parametrize("payload", [b"", b"\xc0", b"\x81\x01\x02", b"\x81\xa1\xff\x01", b"\x85"])
def test_payload_that_is_no_call_gives_a_reaction_without_arguments(payload):
    driver = DurableDriver()
    driver.fail(driver.submit(payload=payload, options=OPTIONS))
    assert [each["args"] for each in reactions(driver)] == [{}]


def test_reaction_inherits_the_priority_but_no_option():
    driver = DurableDriver()
    options = replace(OPTIONS, expires_after_ms=10, deadline_ms=20, concurrency_key="k")
    driver.fail(driver.submit(options=options, idempotency_key="once", priority=9))
    (job,) = [x for x in driver.machine._store.jobs.newest_first() if x.queue == "status"]
    assert (job.options, job.idempotency_key, job.priority) == (REACTION.options, "", 9)


def test_run_of_a_schedule_reacts_with_the_arguments_that_it_ran_with():
    driver = DurableDriver()
    timetable = Timetable((Every(60_000, driver.now_ms),))
    run = driver.submit(
        payload=call(report=1), first_ms=driver.now_ms, timetable=timetable, options=OPTIONS
    )
    hold = driver.lease(run)
    driver.apply(op.UpdateJob(run.job.id, 0, op.Change(call(report=2))))
    driver.apply(op.Succeed([op.Success(*hold)]))
    (reaction,) = reactions(driver)
    assert reaction["args"] == {"report": 1}
    assert reaction["ending"]["execution_id"] == "{}-{}".format(*identity(run))


@pytest.mark.parametrize(
    "own", [{"on_end": REACTION}, {"expires_after_ms": 1}, {"deadline_ms": 1}, {"task": ""}]
)
def test_reaction_that_could_be_dropped_or_repeat_itself_is_invalid(own):
    options = replace(OPTIONS, on_end=replace(REACTION, options=replace(REACTION.options, **own)))
    result = DurableDriver().apply(op.CreateJobs("", [op.NewJob("q", call(), options=options)]))
    assert result.jobs[0].status is CreateStatus.INVALID
