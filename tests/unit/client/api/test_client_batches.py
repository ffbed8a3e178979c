"""`gather_creates_ms`: one request within the limits, and a result for each caller."""

import asyncio

import pytest

from timeball.client import Client, OutcomeUnknown
from timeball.client.messages import MAX_BATCH

ONE, BATCH = "/v1/jobs", "/v1/jobs/batch"


def by_payload(kit):
    """Answers each job by its payload, as a node would."""

    async def play(seen):
        jobs = seen.body["jobs"]
        results = [{"status": "created", "job_id": f"j{job['payload']}"} for job in jobs]
        return kit.Answer(200, {"results": results, "applied_index": 9})

    return play


def test_concurrent_creates_share_one_request_and_each_gets_its_result(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url, gather_creates_ms=1) as client:
            peer.usual[BATCH] = by_payload(kit)
            created = await asyncio.gather(*[client.create(payload=n) for n in range(50)])
            assert [job.job_id for job in created] == [f"j{n}" for n in range(50)]
            assert (await client.create(payload="alone")).job_id == "jalone"
        first, second = peer.to(BATCH)
        assert (len(first.body["jobs"]), len(second.body["jobs"])) == (50, 1)
        assert first.body["request_id"] != second.body["request_id"]

    kit.run(scenario())


def test_create_with_an_explicit_request_id_is_not_batched(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url, gather_creates_ms=1) as client:
            peer.then(ONE, kit.Answer(201, {"status": "created", "job_id": "1"}))
            await client.create(request_id="mine")
        assert peer.to(ONE)[0].headers["timeball-request-id"] == "mine"

    kit.run(scenario())


def test_batch_with_a_lost_response_is_retried_with_the_same_request_id(kit) -> None:
    async def scenario() -> None:
        urls = kit.peers(2)
        async with (
            urls as [one, two],
            Client([one.url, two.url], gather_creates_ms=1) as client,
        ):
            one.then(BATCH, None)
            two.usual[BATCH] = by_payload(kit)
            await asyncio.gather(*[client.create(payload=n) for n in range(3)])
        assert one.to(BATCH)[0].body == two.to(BATCH)[0].body

    kit.run(scenario())


def test_unknown_outcome_of_a_batch_is_raised_to_every_caller(kit) -> None:
    async def scenario() -> None:
        options = {"gather_creates_ms": 1, "timeout_ms": 500}
        async with kit.peers(1) as [peer], Client(peer.url, **options) as client:
            unknown = kit.Answer(503, kit.problem("outcome-unknown", 503))
            peer.then(BATCH, *[unknown] * 100)
            answers = await asyncio.gather(
                *[client.create() for _ in range(3)], return_exceptions=True
            )
        assert [type(answer) for answer in answers] == [OutcomeUnknown] * 3
        assert len({id(answer) for answer in answers}) == 3

    kit.run(scenario())


def test_create_batches_respect_the_request_limits(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url, gather_creates_ms=1) as client:
            peer.usual[BATCH] = by_payload(kit)
            await asyncio.gather(*[client.create(payload=n) for n in range(2 * MAX_BATCH + 5)])
            sizes = [len(seen.body["jobs"]) for seen in peer.to(BATCH)]
            assert 100 < max(sizes) <= MAX_BATCH
            assert sum(sizes) == 2 * MAX_BATCH + 5
            peer.seen.clear()
            await asyncio.gather(*[client.create(payload="x" * 60_000) for _ in range(100)])
            sizes = [len(seen.body["jobs"]) for seen in peer.to(BATCH)]
            assert sum(sizes) == 100
            assert max(sizes) <= 69

    asyncio.run(scenario())


def test_close_flushes_pending_batched_creates(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url, gather_creates_ms=50) as client:
            peer.usual[BATCH] = by_payload(kit)
            creating = asyncio.create_task(client.create(payload=1))
            await asyncio.sleep(0)
        assert (await creating).job_id == "j1"

    kit.run(scenario())


def test_negative_create_batching_delay_is_rejected() -> None:
    with pytest.raises(ValueError, match="gather_creates_ms"):
        Client(gather_creates_ms=-1)
