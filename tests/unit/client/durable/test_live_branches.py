"""A replay may take another branch, or leave a loop at a timeout, but no answer moves."""

from contextlib import nullcontext, suppress
from datetime import timedelta

import pytest

from timeball.client import CheckpointMismatch, Retry, current_execution, current_sync_client, task
from timeball.testing import RecordingCluster

DAY = timedelta(days=1)
patient = task(retry=Retry(initial_delay=DAY / 24, max_delay=DAY / 24, max_attempts=5))


@pytest.fixture
def cluster():
    with RecordingCluster(raise_errors=False) as cluster:
        yield cluster


def send(cluster, job, name, value=None):
    job.send_message(name, value)
    cluster.run_due()
    return job.state()


def warnings_of(job):
    return current_sync_client().execution(job.execution_id).warnings


@pytest.mark.parametrize("scope", ["", "sign-up"])
@pytest.mark.parametrize(
    ("update", "create"),
    [
        ("update contact", "create contact"),
        ("update_contact", "create_contact"),
        ("update contact 7", "create contact 7"),
        ("update contact 7", "create contact"),
    ],
)
def test_a_sign_up_that_creates_or_updates_a_contact_goes_on(cluster, update, create, scope):
    @task
    def sign_up(user: str) -> str:
        run = current_execution()
        with run.scope(scope) if scope else nullcontext():
            if user in contacts:
                run.sync.checkpoint(update, str, user)
            else:
                run.sync.checkpoint(create, contacts.append, user)
            answer = run.sync.receive("confirmed")
        run.sync.sleep("trial", DAY)
        return answer

    contacts = []
    job = sign_up.enqueue("ann")
    cluster.run_due()
    job.send_message("confirmed", "yes")
    cluster.run_until_idle(within=2 * DAY)
    assert (cluster.errors, contacts, job.result()) == ([], ["ann"], "yes")
    [warning] = warnings_of(job)
    assert "The replay goes on" in warning


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (["ask 1"], ["ask 2"]),
        (["ask_ann"], ["ask_bob"]),
        (["ask Ann Lee"], ["ask Bob"]),
        (["review docs/intro.md"], ["review docs/setup.md"]),
        (["ann/ask"], ["bob/ask"]),
        (["1"], ["2"]),
        (["update 1"], ["create 2"]),
        (["ask ann", "create contact"], ["ask bob", "update contact"]),
    ],
    ids=str,
)
def test_the_first_answer_of_a_loop_does_not_go_to_another_item(cluster, first, second):
    @task
    def approve():
        run = current_execution().sync
        for steps in items:
            for step in steps:
                run.checkpoint(step, int)
            run.checkpoint("pay", paid.append, run.receive("approval"))

    items, paid = [first, second], []
    job = approve.enqueue()
    cluster.run_due()
    del items[0]
    assert (send(cluster, job, "approval", True), paid) == ("retry", [])
    [error] = cluster.errors
    assert isinstance(error, CheckpointMismatch)
    assert "read the live data in a checkpoint" in str(error)
    assert "roll" not in str(error)


async def wait_for_payment(run, form):
    with suppress(TimeoutError):
        if form == "receive":
            await run.receive("paid", timeout=DAY)
        elif form == "run.timeout":
            async with run.timeout("day", DAY):
                await run.receive("paid")
        else:
            await run.first(run.receive("paid"), run.sleep("day", DAY))


@pytest.mark.parametrize("is_notified", [False, True], ids=["timeout", "message"])
@pytest.mark.parametrize(
    ("how", "form"),
    [("step", "receive"), ("enqueue", "receive"), ("step", "run.timeout"), ("step", "first")],
)
def test_a_loop_of_reminders_ends_when_the_database_says_paid(cluster, how, form, is_notified):
    @task
    def mail(text: str) -> None:
        sent.append(text)

    async def write(text):
        if how == "enqueue":
            await mail.aenqueue(text)
        else:
            await current_execution().checkpoint(f"send {text}", sent.append, text)

    @task
    async def collect():
        while True:
            await wait_for_payment(current_execution(), form)
            if is_paid:
                break
            await write("reminder")
        await write("thanks")
        await current_execution().sleep("returns", DAY)
        await write("survey")

    sent, is_paid = [], False
    job = collect.enqueue()
    cluster.advance(2.5 * DAY)
    is_paid = True
    if is_notified:
        job.send_message("paid")
    cluster.advance(3 * DAY)
    assert (job.state(), cluster.errors) == ("succeeded", [])
    assert sent == ["reminder", "reminder", "thanks", "survey"]


@pytest.mark.parametrize("is_restored", [False, True])
@pytest.mark.parametrize("how", ["step", "enqueue"])
def test_a_loop_that_goes_on_after_a_timeout_gives_no_answer_to_another_item(
    cluster, how, is_restored
):
    @task
    def escalate(row: str) -> None:
        pass

    @patient
    def approve():
        run = current_execution().sync
        for row in rows:
            try:
                answers[row] = run.receive("approval", timeout=DAY)
            except TimeoutError:
                run.checkpoint(f"escalate {row}", int) if how == "step" else escalate.enqueue(row)

    rows, answers = ["ann", "bob", "eve"], {}
    job = approve.enqueue()
    cluster.advance(1.5 * DAY)
    rows.remove("ann")
    job.send_message("approval", "for bob")
    cluster.advance(hours=2.25)  # two retries, each after 48 to 60 minutes
    assert ([type(x) for x in cluster.errors], answers) == ([CheckpointMismatch] * 3, {})
    if is_restored:
        rows.insert(0, "ann")
    cluster.advance(2 * DAY)
    expected = ("succeeded", {"bob": "for bob"}) if is_restored else ("dead", {})
    assert (job.state(), answers) == expected
