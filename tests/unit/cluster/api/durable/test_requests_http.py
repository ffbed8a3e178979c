"""Requests and send-or-start across nodes, API keys, the archive and feature levels."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client import NewJob, NotFound, PermissionDenied

JOB = NewJob(queue="mail", idempotency_key="ann")


@virtual
async def test_one_call_starts_a_job_asks_it_and_waits_for_the_reply(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    body = {"idempotency_key": "ann", "name": "withdraw", "value": 5, "job": {"queue": "mail"}}
    call = nodes.ask(ADMIN, "POST", "/v1/requests", body, prefer="wait=30")
    asking = asyncio.create_task(call)
    run = await Run.claim(client)
    request = (await run.write("withdraw", "receive")).checkpoint
    await run.write("reply", value={"left": 10 - request.value}, reply_to=request.message_id)
    reply = (await asking).body
    assert (reply["status"], reply["result"]) == ("replied", {"left": 5})


@virtual
async def test_reply_is_read_on_a_follower_and_from_the_archive(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    run = await Run.start(client)
    await client.send_request(run.id, "question", message_id="a/b")
    waits = [asyncio.create_task(nodes.client(x).wait_for_reply(run.id, "a/b")) for x in "abc"]
    await asyncio.sleep(1)
    await run.write("reply", value=42, reply_to="a/b")
    async with asyncio.timeout(1):
        assert [(await each).result for each in waits] == [42] * 3
    await run.complete()
    await nodes.run(10)
    assert not nodes.in_memory(run.id)
    await asyncio.sleep(601)
    assert (await client.send_request(run.id, "question", message_id="a/b")).duplicate
    assert (await client.wait_for_reply(run.id, "a/b")).result == 42


@virtual
async def test_api_key_sends_starts_and_waits_only_in_its_queues(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    limited = nodes.client(key=await nodes.create_key("t", "submit", "work", queues=["mine"]))
    foreign = await client.send_or_start(JOB, "m", message_id="a")
    with pytest.raises(PermissionDenied):
        await limited.send_or_start(JOB, "m")
    own = await limited.send_or_start(NewJob(queue="mine", idempotency_key="ann"), "m")
    assert (own.merged, own.job_id != foreign.job_id) == (False, True)
    with pytest.raises(NotFound):
        await limited.wait_for_reply(foreign.execution_id, "a")
    run = await Run.claim(limited, "mine")
    wait = await run.write("wait", "receive", message=f"$reply/{foreign.execution_id}/a")
    assert wait.checkpoint.status == "done"  # as for an execution that does not exist
