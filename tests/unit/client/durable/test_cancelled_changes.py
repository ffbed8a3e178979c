"""A change that a time limit has cancelled may have arrived, so its repeat needs a key."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from timeball.client import NewJob, NewStep, Worker, current_execution, task
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)
CHANGE_PATHS = ("/v1/jobs", "/v1/messages", "/v1/workflows")
CHANGES = {
    "a job with a key": lambda client: client.create(queue="mail", idempotency_key="a"),
    "a job": lambda client: client.create(queue="mail"),
    "jobs with keys": lambda client: client.create_many(
        [NewJob(queue="mail", idempotency_key=key) for key in "ab"]
    ),
    "jobs, one without a key": lambda client: client.create_many(
        [NewJob(queue="mail", idempotency_key="a"), NewJob(queue="mail")]
    ),
    "a workflow with a key": lambda client: client.create_workflow(
        {"send": NewStep(queue="mail")}, idempotency_key="a"
    ),
    "a workflow": lambda client: client.create_workflow({"send": NewStep(queue="mail")}),
    # Here the idempotency key names the recipient, and says nothing of the message.
    "a message with an id": lambda client: client.send_message(
        None, "paid", idempotency_key="inbox", queue="mail", message_id="a"
    ),
    "a message": lambda client: client.send_message(
        None, "paid", idempotency_key="inbox", queue="mail"
    ),
}


@task
async def order(change: str) -> str:
    run = current_execution()
    with suppress(TimeoutError):
        async with asyncio.timeout(2):
            await CHANGES[change](run.client)
    await run.sleep("first", HOUR)
    await run.sleep("second", HOUR)
    return "done"


@pytest.fixture
def slow_responses(monkeypatch):
    """For each item, one change arrives at once, and its response after the time limit."""
    slow = []
    handle = VirtualCluster._handle

    async def handle_slowly(cluster, request):
        response = await handle(cluster, request)
        is_change = request.method == "POST" and request.path.startswith(CHANGE_PATHS)
        if is_change and slow and slow.pop():
            await asyncio.sleep(10)
        return response

    monkeypatch.setattr(VirtualCluster, "_handle", handle_slowly)
    return slow


@pytest.mark.parametrize(
    ("change", "state", "effects"),
    [
        ("a job with a key", "succeeded", 1),
        ("a job", "dead", 1),
        ("jobs with keys", "succeeded", 2),
        ("jobs, one without a key", "dead", 2),
        ("a workflow with a key", "succeeded", 1),
        ("a workflow", "dead", 1),
        ("a message with an id", "succeeded", 1),
        ("a message", "dead", 1),
    ],
)
async def test_replay_repeats_a_cancelled_change_only_if_that_is_harmless(
    slow_responses, change, state, effects
):
    """A test cluster fails the run that a real one would park."""
    async with VirtualCluster() as cluster:
        client = cluster.client()
        inbox = await client.create(queue="mail", idempotency_key="inbox")
        job = await order.submit(client, change)
        slow_responses.append(True)
        async with Worker(client, tasks=[order]):
            await cluster.advance(3 * HOUR)
        jobs = [each async for each in client.jobs(queue="mail") if each.job_id != inbox.job_id]
        messages = [each async for each in client.unread_messages(inbox.execution_id)]
        assert (await job.state(), len(jobs) + len(messages)) == (state, effects)
