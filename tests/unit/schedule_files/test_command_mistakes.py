"""Misspelled names and repeated options, against a node in virtual time."""

import asyncio

import pytest

from support.commands_on_files import timeball
from timeball.client import App, NewStep, Success, Worker
from timeball.client.messages import LimitUse
from timeball.client.testing import VirtualCluster


def run(words, code=0):
    return timeball(*words.split(), "--url", "http://127.0.0.1:1", code=code)


@pytest.mark.parametrize(
    "command",
    ["pause", "drain", "resume", "show", "clear-limits", "empty --yes", "set --max-concurrency 1"],
)
def test_misspelled_queue_names_the_likely_one_each_time(cluster, command):
    cluster.client().create(queue="mail")
    cluster.client().create(queue="bulk-mail")
    for _ in range(2):
        assert "did you mean 'mail'?" in run(f"queue {command} mails")
    assert "did you mean" not in run(f"queue {command} mail")


def test_command_that_comes_too_late_fails_and_a_repeat_does_not(cluster):
    client = cluster.client()
    finished = client.create().job_id, client.create_workflow({"a": NewStep()}).workflow_id
    claimed = client.claim(worker="w", max_executions=2).executions
    client.complete([Success(each.execution_id, each.token) for each in claimed])
    assert "too late" in run(f"job cancel {finished[0]}", code=1)
    assert "too late" in run(f"workflow cancel {finished[1]}", code=1)
    assert "no failed step" in run(f"workflow retry {finished[1]}", code=1)

    waiting = client.create().job_id, client.create_workflow({"a": NewStep()}).workflow_id
    for _ in range(2):
        run(f"job cancel {waiting[0]}")
        run(f"workflow cancel {waiting[1]}")


def test_misspelled_limit_or_key_names_the_likely_one(cluster):
    assert "did you mean" not in run("limits set tenant --max-concurrency 1")
    assert "did you mean 'tenant'?" in run("limits pause tenat", code=1)
    cluster.client().create(limits=[LimitUse("tenant", "acme")])
    cluster.client().claim(worker="w")
    for _ in range(2):
        assert "did you mean 'tenant'?" in run("limits set tenants --max-concurrency 1")
        assert "did you mean 'acme'?" in run("limits pause tenant --key acne")
    assert "did you mean" not in run("limits pause tenant --key acme")


def test_schedule_file_names_the_likely_task_or_queue(cluster, schedule):
    app = App("shop", queue="mail")
    app.task(name="shop.report")(lambda: None)
    with cluster.working(lambda client: Worker(client, tasks=app)):
        cluster.advance(seconds=1)

    def warnings(task, queue="mail", code=0):
        text = f'owner = "o"\n[schedules.a]\nevery = "1h"\ntask = "{task}"\nqueue = "{queue}"'
        return schedule("apply s.toml --dry-run", text, code=code).stderr

    assert "did you mean 'shop.report'?" in warnings("shop.reprot", code=1)
    assert "did you mean 'shop.report'?" in warnings("report", code=1)
    assert "is only in queue 'mail'" in warnings("shop.report", "default")
    assert warnings("shop.report") == ""
    assert "apply again" in warnings("billing.new_task", "billing")


def test_replay_of_no_dead_letters_asks_nothing_and_names_the_likely_task(cluster):
    cluster.client().create(payload={"task": "shop.charge", "args": {}})
    assert "Use shop.charge" in run("dead replay --task charge")


@pytest.mark.parametrize(("declared", "warns"), [(["mails"], True), (["mails", "mail"], False)])
async def test_worker_warns_of_a_misspelled_declared_queue(caplog, declared, warns):
    app = App("shop", queue="mail")
    app.task(name="send")(lambda: None)
    for name in declared:
        app.queue(name, max_concurrency=1)
    async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=app):
        await asyncio.sleep(100)
    assert caplog.text.count("did you mean 'mail'?") == warns


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(
    "words",
    [
        "job list --queue a --queue b",
        "job cancel --yes --task=a --task b",
        "limits pause tenant --key a --key b",
    ],
)
def test_filter_with_two_values_is_refused(words):
    assert "it takes one value" in run(words, 2)


@pytest.mark.usefixtures("cluster")
def test_script_may_override_its_default_and_repeat_a_filter():
    run("job create --queue default --queue mail")
    assert "mail" in run("job list --limit 1 --limit 2 --queue mail --queue mail")


@pytest.mark.usefixtures("cluster")
def test_option_may_repeat_its_value():
    assert "--tag" not in run("job list --tag a --tag a")


def test_script_may_override_its_default_queue(cluster):
    run("job create --queue default --queue mail")
    assert cluster.client().queue("mail").scheduled == 1
