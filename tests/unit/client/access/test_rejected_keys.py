"""Clients and workers with an API key, against scripted peers that accept or reject it."""

import asyncio

import pytest

from timeball.client import (
    Client,
    OutcomeUnknown,
    PermissionDenied,
    TimeballError,
    Unauthenticated,
    Worker,
)

KEY = "tb_0123456789abcdefghijklmnopqrstuvwxyzABCD"
CREATED = {"status": "created", "job_id": "1", "execution_id": "1-1"}


def revoked(kit):
    return kit.Answer(401, kit.problem("unauthenticated", 401, detail="the key was revoked"))


def forbidden(kit):
    return kit.Answer(403, kit.problem("permission-denied", 403, detail="not for this key"))


@pytest.mark.parametrize(
    ("response", "kind"), [(revoked, Unauthenticated), (forbidden, PermissionDenied)]
)
def test_request_with_a_rejected_api_key_is_not_retried(kit, response, kind):
    async def scenario():
        async with kit.peers(2) as (a, b), Client([a.url, b.url], api_key=KEY) as client:
            a.then("/v1/jobs", response(kit))
            a.then("/v1/events", response(kit))
            with pytest.raises(kind):
                await client.create()
            with pytest.raises(kind):
                await anext(client.events())
            assert [seen.headers["authorization"] for seen in a.seen] == [f"Bearer {KEY}"] * 2
            assert b.seen == []

    kit.run(scenario())


def test_a_rejection_after_a_lost_response_is_an_unknown_outcome(kit):
    async def scenario():
        async with kit.peers(1) as (a,), Client(a.url, api_key=KEY) as client:
            a.then("/v1/jobs", None, revoked(kit))
            with pytest.raises(OutcomeUnknown, match="the key was revoked"):
                await client.create()

    kit.run(scenario())


def test_api_key_is_not_sent_to_redirect_targets_or_unconfigured_leaders(kit):
    async def scenario():
        async with kit.peers(2) as (a, other), Client(a.url, api_key=KEY) as client:
            a.then(
                "/v1/jobs",
                kit.Answer(503, kit.problem("no-leader", 503, leader=other.url)),
                kit.Answer(201, CREATED, {"Timeball-Leader": other.url}),
                kit.Answer(307, b"", {"Location": f"{other.url}/v1/jobs"}),
            )
            await client.create()
            with pytest.raises(TimeballError, match="responded 307"):
                await client.create()
            assert other.seen == []

    kit.run(scenario())


def test_a_forbidden_job_does_not_fail_the_others_of_its_batch(kit):
    async def one(seen):
        return forbidden(kit) if seen.body.get("queue") == "foreign" else kit.Answer(201, CREATED)

    async def scenario():
        async with kit.peers(1) as (a,), Client(a.url, gather_creates_ms=2) as client:
            a.then("/v1/jobs/batch", forbidden(kit))
            a.usual["/v1/jobs"] = one
            own, foreign = await asyncio.gather(
                client.create(), client.create(queue="foreign"), return_exceptions=True
            )
            assert own.status == "created"
            assert isinstance(foreign, PermissionDenied)

    kit.run(scenario())


@pytest.mark.parametrize(
    ("noticed_by", "concurrency", "seconds"),
    [("claims", 2, 0.5), ("executions/heartbeat", 1, 2.5), ("executions/complete", 1, 0.5)],
)
def test_a_worker_whose_key_is_rejected_finishes_its_handlers_and_raises(
    kit, caplog, noticed_by, concurrency, seconds
):
    finished = []

    async def handler(context):
        await asyncio.sleep(seconds)
        finished.append(context.execution_id)

    async def reject(_seen):
        return revoked(kit)

    async def scenario():
        async with kit.peers(1) as (a,):
            a.then("/v1/claims", kit.granted(kit.delivery(1)))
            a.usual[f"/v1/{noticed_by}"] = reject
            worker = Worker(
                queue="default", handler=handler, concurrency=concurrency, urls=a.url, api_key=KEY
            )
            with pytest.raises(Unauthenticated, match="revoked"):
                await asyncio.wait_for(worker.run(), 30)
            assert finished == [kit.delivery(1)["execution_id"]]
            assert len(a.to(f"/v1/{noticed_by}")) == (2 if noticed_by == "claims" else 1)
            assert not a.to("/v1/executions/fail")
            with pytest.raises(RuntimeError, match="the client is closed"):
                await worker.client.cluster()

    kit.run(scenario())
    assert caplog.text.count("was denied access") == 1
    assert KEY not in caplog.text
