"""Commands that get the id of one run: what they refuse, and that their advice works."""

import re
from datetime import timedelta

import pytest
from click.testing import CliRunner

from timeball.client import (
    After,
    Conflict,
    Every,
    Failure,
    NewStep,
    NotFound,
    Retry,
    Success,
    Worker,
    current_client,
    current_execution,
    task,
    use_client,
)
from timeball.client.cli import main
from timeball.client.transport.encoding import target

HOUR = timedelta(hours=1)
SECOND = timedelta(seconds=1)


@pytest.fixture
def client(cluster):
    return cluster.client()


@pytest.fixture
def hourly(client):
    return client.put_job("default.tasks.report", schedule=Every(HOUR, overlap="allow"))


def run(words, code=0):
    result = CliRunner().invoke(main, words, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def follow(advice):
    """Run the first command that a text names."""
    return run(re.search("`timeball ([^`]+)`", advice)[1])


def run_of(client, schedule, state):
    """Return the id of a run in this state."""
    if state == "upcoming":
        return next(client.executions(job=schedule.job_id)).execution_id
    client.trigger_job(schedule.job_id)
    [lease] = client.claim(worker="w", wait_ms=SECOND).executions
    hold = lease.execution_id, lease.token
    if state == "succeeded":
        client.complete([Success(*hold)])
    elif state == "dead":
        client.fail([Failure(*hold, non_retryable=True)])
    elif state != "running":
        client.fail([Failure(*hold, retry_after_ms=HOUR / 2)])
    if state == "paused":
        client.pause_execution(lease.execution_id)
    return lease.execution_id


@pytest.mark.parametrize(
    ("command", "state", "asked", "outcome"),
    [
        ("job cancel", "running", "would cancel all", "its worker is asked to stop"),
        ("job cancel --yes --job", "retry", "would cancel all", "is cancelled"),
        ("job run-now --yes --job", "retry", "would hurry all", "is due now"),
        ("job retry --yes --job", "dead", "would retry all", "is retried"),
        ("dead purge --yes --job", "dead", "would purge all", "purged"),
        ("execution cancel", "upcoming", "cannot cancel", "skips"),
        ("job run-now", "upcoming", "cannot run", "was triggered"),
        ("job run-now", "paused", "cannot run", "is resumed"),
        ("job run-now", "dead", "cannot run", "is retried"),
        ("job retry", "retry", "cannot retry", "is due now"),
        ("job retry", "succeeded", "cannot retry", "created"),
    ],
)
def test_refusal_names_what_was_asked_and_its_advice_works(
    client, hourly, command, state, asked, outcome
):
    given = run_of(client, hourly, state)
    refusal = run(f"{command} {given}", 1)
    assert asked in refusal
    assert given in refusal
    assert outcome in follow(refusal)
    assert client.job(hourly.job_id).state == "active"


def test_handle_of_a_run_names_execution_cancel_first(client):
    @task
    def report() -> None: ...

    schedule = client.put_job("report", schedule=Every(HOUR), payload=report.envelope())
    given = run_of(client, schedule, "retry")
    with use_client(client), pytest.raises(Conflict) as refusal:
        report.job(given).cancel()
    assert "is cancelled" in follow(str(refusal.value))
    assert client.job(schedule.job_id).state == "active"


def test_actions_that_do_not_apply_say_why(client, hourly):
    ended, running = (run_of(client, hourly, state) for state in ("succeeded", "running"))
    assert "has ended (succeeded)" in run(f"execution cancel {ended}", 1)
    assert "already running" in run(f"job run-now {running}", 1)
    assert "still running" in run(f"job retry {running}", 1)
    assert "has not ended" in run(f"execution wait {running} --timeout 1s", 1)
    assert "is dead" in run(f"execution wait {run_of(client, hourly, 'dead')}", 1)
    assert "cannot be combined" in run(f"job retry {ended} --dry-run", 2)
    for command in ("execution cancel", "job run-now", "job retry"):
        assert running in follow(run(f"{command} {hourly.job_id}", 1))
        assert "no execution" in run(f"{command} 7-7", 1)


def test_run_of_a_scheduled_workflow_is_cancelled_with_its_steps(cluster, client):
    job = client.put_job("etl", schedule=Every(HOUR), steps={"a": NewStep()}).job_id
    given = client.trigger_job(job).execution_id
    cluster.advance(SECOND)
    run(f"execution cancel {given}")
    cluster.advance(HOUR)
    assert client.execution(given).state == "cancelled"
    assert [each.state for each in client.workflows()] == ["running", "cancelled"]


def test_step_and_workflow_ids_lead_to_the_commands_of_workflows(client):
    workflow = client.create_workflow({"a": NewStep()}).workflow_id
    [step] = client.claim(worker="w", wait_ms=SECOND).executions
    client.fail([Failure(step.execution_id, step.token, non_retryable=True)])
    for command in ("job get", "job retry", "execution cancel"):
        assert "failed" in follow(run(f"{command} {workflow}", 1))
    follow(run(f"job retry {step.execution_id}", 1))
    assert client.workflow(workflow).state == "running"


def test_old_id_cancels_a_moved_job_but_no_other_run_of_an_edited_schedule(client, hourly):
    job = client.create(schedule=After(HOUR))
    client.reschedule(job.job_id, delay=2 * HOUR)
    assert client.cancel_execution(job.execution_id).status == "cancelled"
    withdrawn, other = (run_of(client, hourly, state) for state in ("upcoming", "running"))
    client.update_job(hourly.job_id, schedule=Every(5 * HOUR))
    for action in (client.cancel_execution, client.run_now, client.retry_execution):
        with pytest.raises(NotFound):
            action(withdrawn)
    assert not client.execution(other).cancel_requested


@pytest.mark.parametrize("command", ["pause", "resume", "update --priority 1", "skip", "unskip"])
def test_change_of_a_schedule_by_the_id_of_a_run_is_refused(client, hourly, command):
    given = run_of(client, hourly, "running")
    before = client.job(hourly.job_id)
    refusal = run(f"job {command} {given}", 1)
    assert client.job(hourly.job_id) == before
    assert f"pass the job's id, {hourly.job_id}" in refusal
    assert f"execution {given}" in follow(refusal)
    run(f"job {command} {hourly.job_id}")
    run(f"job pause {client.create().execution_id}")


def test_task_pauses_its_schedule_by_the_id_of_its_job(cluster, client):
    @task(schedule=Every(HOUR, immediately=True))
    async def once():
        await current_client().pause_job(current_execution().job_id)

    with cluster.working(lambda api: Worker(api, tasks=[once])):
        cluster.advance(5 * SECOND)
    assert [each.state for each in client.schedules()] == ["paused"]
    assert [each.state for each in client.executions()] == ["succeeded"]


def test_erase_refuses_a_run_as_its_job_filter(client, hourly):
    given, *_ = (run_of(client, hourly, "succeeded") for _ in range(3))
    for selection in ("--job ", "--query job:"):
        assert f"`timeball job erase {given}`" in run(f"job erase {selection}{given} --yes", 1)
    assert "1 execution erased" in run(f"job erase {given} --yes")
    assert "2 executions erased" in run(f"job erase --job {hourly.job_id} --yes", 1)
    job = client.create()
    client.cancel(job.job_id)
    for count in ("1 execution", "0 executions"):
        assert count in run(f"job erase --job {job.execution_id} --yes")


def test_short_name_of_a_schedule_gets_its_full_name(hourly):
    assert "Use default.tasks.report" in run("schedule trigger tasks.report", 1)
    assert "was triggered" in run("schedule trigger default.tasks.report")


def test_run_now_on_a_sleeping_job_names_a_method_of_its_handle(cluster, client):
    @task
    async def naps():
        await current_execution().sleep("nap", HOUR)

    with cluster.working(lambda api: Worker(api, tasks=[naps])):
        job = naps.submit(client)
        cluster.advance(SECOND)
        with pytest.raises(Conflict, match=r"call end_sleep\(\)"):
            job.run_now()
        job.end_sleep()
        job.result(wait=SECOND)


@pytest.mark.parametrize("command", ["job list --created", "execution list --due"])
def test_lists_take_durations_dates_and_epoch_milliseconds(client, command):
    job = client.create().job_id
    for time in ("9000d", "2001-01-01", "0", "5", "1000000000000"):
        assert job in run(f"{command}-after {time}")
        assert job not in run(f"{command}-before {time}")


def test_bool_in_a_query_is_written_as_nodes_read_it():
    assert target("/x", {"a": True, "b": False, "c": 1}) == "/x?a=true&b=false&c=1"


@pytest.mark.parametrize("drops", [False, True])
@pytest.mark.parametrize("rescue", ["dead replay", "execution continue"])
def test_rescue_of_a_refused_approval_loop(cluster, client, caplog, rescue, drops):
    unpaid, answers = [1, 2], {}

    def pay(invoice, answer):
        answers[invoice] = answer
        unpaid.remove(invoice)

    @task(retry=Retry(max_attempts=1))
    async def approve():
        context = current_execution()
        for invoice in unpaid.copy():
            await context.checkpoint(f"ask {invoice}", int)
            answer = await context.receive("approval")
            await context.checkpoint(f"pay {invoice}", pay, invoice, answer)

    def send(answer):
        cluster.advance(SECOND)
        newest = next(client.executions()).execution_id
        client.send_message(newest, "approval", answer, message_id=answer)
        cluster.advance(SECOND)

    with cluster.working(lambda api: Worker(api, tasks=[approve])):
        job = approve.submit(client)
        send("for 1")
        send("for 2")
        refused = client.execution(job.id)
        assert "without repeating the stored step 'ask 1'" in refused.attempts[-1].message
        command = f"{rescue} {refused.execution_id} --from-checkpoint 'ask 1'"
        assert "--drop-messages" in run(command, code=1)
        run(f"{command} {'--drop-messages' if drops else '--keep-messages'}")
        if drops:
            send("for 1")  # a sender's repeat
            send("again for 2")
        cluster.advance(SECOND)
    assert answers == {1: "for 1", 2: "again for 2" if drops else "for 1"}
    warnings = [x.message for x in caplog.records if x.name == "timeball.client"]
    assert warnings == [], "the operator has chosen what becomes of the messages"
