"""A claim that may still get jobs after its caller has stopped waiting is withdrawn."""

import asyncio
import threading

import pytest

from timeball.client import Client, OutcomeUnknown, SyncClient, Worker

CLAIMS = "/v1/claims"
WITHDRAW = "/v1/claims/withdraw"


async def hang(_):
    await asyncio.sleep(3_600)


def claimed_ids(peer):
    return list(dict.fromkeys(seen.body["request_id"] for seen in peer.to(CLAIMS)))


def withdrawn_ids(requests):
    return {each for seen in requests for each in seen.body["request_ids"]}


def test_claim_that_times_out_keeps_its_deadline_and_is_withdrawn_after_the_outage(kit):
    async def scenario():
        clock = asyncio.get_running_loop().time
        async with kit.peers(1) as [peer], Client(peer.url, timeout_ms=1_000) as client:
            working = peer.usual[WITHDRAW]
            peer.usual |= {CLAIMS: hang, WITHDRAW: hang}
            for _ in range(5):
                began_s = clock()
                with pytest.raises(OutcomeUnknown):
                    await client.claim(worker="w")
                assert clock() - began_s < 1.01
            await asyncio.sleep(30)
            peer.usual[WITHDRAW] = working
            earlier = len(peer.to(WITHDRAW))
            await asyncio.sleep(30)
            (accepted,) = peer.to(WITHDRAW)[earlier:]
            assert withdrawn_ids([accepted]) == set(claimed_ids(peer))

    kit.run(scenario())


def test_close_waits_for_only_one_try(kit):
    async def scenario():
        clock = asyncio.get_running_loop().time
        async with kit.peers(1) as [peer]:
            peer.usual |= {CLAIMS: hang, WITHDRAW: hang}
            async with Client(peer.url, timeout_ms=1_000) as client:
                with pytest.raises(OutcomeUnknown):
                    await client.claim(worker="w")
                began_s = clock()
            assert clock() - began_s <= 2
            assert peer.to(WITHDRAW)

    kit.run(scenario())


@pytest.mark.parametrize("jobs", [0, 1])
def test_attempt_that_timed_out_is_withdrawn_unless_its_repeat_got_jobs(kit, jobs):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then(CLAIMS, hang, kit.granted(*map(kit.delivery, range(jobs))))
            claimed = await client.claim(worker="w")
        assert withdrawn_ids(peer.to(WITHDRAW)) == (set() if jobs else {claimed.request_id})

    kit.run(scenario())


def test_claim_with_the_callers_id_and_one_that_is_answered_are_not_withdrawn(kit):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url, timeout_ms=1_000) as client:
            await client.claim(worker="w")
            peer.usual[CLAIMS] = hang
            with pytest.raises(OutcomeUnknown):
                await client.claim(worker="w", request_id="mine")
        assert not peer.to(WITHDRAW)

    kit.run(scenario())


@pytest.mark.parametrize("hanging", [1, 4], ids=["repeated", "given up"])
def test_worker_withdraws_a_claim_that_a_frozen_node_may_still_read(kit, hanging):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then(CLAIMS, *[hang] * hanging)
            async with Worker(client, "default", print):
                await asyncio.sleep(60)
                assert withdrawn_ids(peer.to(WITHDRAW)) == {claimed_ids(peer)[0]}

    kit.run(scenario())


def test_blocking_claim_returns_before_its_withdrawal_has_ended(kit):
    has_returned, is_withdrawn = threading.Event(), threading.Event()

    async def withdraw(_):
        if not has_returned.is_set():
            return kit.Answer(503, kit.problem("no-leader", 503))
        is_withdrawn.set()
        return kit.Answer(200, {"results": []})

    with kit.serving() as peer, SyncClient(peer.url) as client:
        peer.usual |= {CLAIMS: hang, WITHDRAW: withdraw}
        with pytest.raises(OutcomeUnknown):
            client.claim(worker="w", timeout_ms=300)
        has_returned.set()
        assert is_withdrawn.wait(30)
