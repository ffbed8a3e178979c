"""Edited arguments and rules are checked before a job can die of them; searches forgive case."""

from decimal import Decimal
from typing import Any

import msgspec
import pytest

from timeball.client import InvalidRequest, task
from timeball.client.messages import SLACK_TASK, NotificationJob, TaskDeclarations
from timeball.client.tasks.declarations import task_declarations
from timeball.client.testing import VirtualCluster


class Address(msgspec.Struct):
    street: str


@task(name="ship", queue="ships")
def ship(order: int, to: Address | None = None, extra: Any = None) -> None: ...


@task(name="page", queue="pages")
def page(notification: dict[str, Any], team: str) -> None: ...


@pytest.fixture
async def client():
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        await client.declare_tasks(TaskDeclarations(tuple(task_declarations([ship, page]))))
        yield client


@pytest.mark.parametrize(
    ("edit", "error"),
    [
        ({"args": {"order": "two"}}, "args.order: .*integer"),
        ({"args": {"ordr": 2}}, "'ordr' was unexpected"),
        ({"args": {"to": {"street": "a", "stret": "b"}}}, "args.to: .*'stret' was unexpected"),
        ({"remove": ["order"]}, '"order" is a required'),
    ],
)
async def test_a_rerun_that_the_task_would_refuse_creates_no_job(client, edit, error):
    job = await ship.submit(client, 1, extra=Decimal(1))
    await client.cancel(job.job_id)
    with pytest.raises(InvalidRequest, match=error):
        await client.rerun(job.job_id, **edit)
    assert [one async for one in client.jobs(state="active")] == []
    await client.rerun(job.job_id, {"order": 2, "extra": "2.5"})


async def test_a_rerun_does_not_judge_the_values_that_it_keeps(client):
    payload = {"task": "ship", "args": {"order": 1, "to": "in the form of a codec"}}
    job = await client.create(queue="ships", payload=payload)
    await client.cancel(job.job_id)
    await client.rerun(job.job_id, {"order": 2})


async def test_the_arguments_of_a_rule_must_fit_its_task(client):
    mistyped = NotificationJob("page", {"tem": "a"}, "pages")
    with pytest.raises(InvalidRequest, match=r"job\.args: .*team"):
        await client.put_notification_rule("a", "job_died", mistyped)
    await client.put_notification_rule("a", "job_died", mistyped, owner="deploy")
    fitting = NotificationJob("page", {"team": "a"}, "pages")
    await client.put_notification_rule("a", "job_died", fitting)


@pytest.mark.parametrize(("first", "second"), [(SLACK_TASK, ""), ("", SLACK_TASK)])
async def test_a_runner_cannot_share_the_queue_of_slack_messages(client, first, second):
    await client.put_notification_rule("a", "job_died", NotificationJob(first))
    with pytest.raises(InvalidRequest, match="a queue of its own"):
        await client.put_notification_rule("b", "job_died", NotificationJob(second))
    await client.put_notification_rule("b", "job_died", NotificationJob(second, queue="other"))
    await client.put_notification_rule("a", "job_died", NotificationJob(second))


async def test_a_search_takes_a_task_and_a_state_in_any_case(client):
    for name in ("Refund", "charge", "Charge"):
        await client.create(payload={"task": name})
    for query, tasks in (
        ("Task:REFUND State:Scheduled", ["Refund"]),
        ("task:charge", ["charge"]),
        ("task:CHARGE", []),
    ):
        assert [one.task for one in (await client.search_page(query)).executions] == tasks
