"""A worker's requests go to the leader directly, and leave a silent one within an election."""

import asyncio
from random import Random

import pytest

from timeball.client import Client, Success
from timeball.client.transport.failover import (
    AVOID_LEADER_MS,
    SKIP_SILENT_MS,
    Attempts,
    Backoff,
    FailureKind,
    Nodes,
)
from timeball.client.transport.flow import DIRECT_WAIT_MS

COMPLETE = "/v1/executions/complete"
DONE = [Success("7-1", 1)]


async def silent(_seen):
    await asyncio.sleep(3_600)


def forwards_to(kit, follower, leader):
    async def respond(seen):
        body = {"results": []} if seen.path == COMPLETE else {"request_id": "r", "executions": []}
        return kit.Answer(200, body, {"Timeball-Leader": leader.url})

    follower.usual[COMPLETE] = follower.usual["/v1/claims"] = respond


def test_reports_and_short_polls_go_to_the_leader_and_long_polls_do_not(kit):
    async def scenario():
        async with kit.peers(2) as [follower, leader], Client([follower.url, leader.url]) as client:
            forwards_to(kit, follower, leader)
            await client.complete(DONE)
            await client.complete(DONE)
            await client.claim(worker="w", wait_ms=DIRECT_WAIT_MS)
            await client.claim(worker="w", wait_ms=5_000)
            assert [seen.body.get("wait_ms") for seen in follower.seen] == [None, 5_000]
            assert [seen.body.get("wait_ms") for seen in leader.seen] == [None, DIRECT_WAIT_MS]

    kit.run(scenario())


@pytest.mark.parametrize("leader_is_first_url", [False, True])
def test_claim_abandons_a_silent_leader_within_half_a_second(kit, leader_is_first_url):
    async def scenario():
        async with kit.peers(2) as [follower, leader]:
            urls = [follower.url, leader.url]
            async with Client(urls[::-1] if leader_is_first_url else urls) as client:
                forwards_to(kit, follower, leader)
                await client.complete(DONE)
                leader.usual["/v1/claims"] = silent
                await client.claim(worker="w", wait_ms=DIRECT_WAIT_MS)
            [first], [second] = leader.to("/v1/claims"), follower.to("/v1/claims")
            assert second.at - first.at < 0.5
            assert second.body == first.body

    kit.run(scenario())


def test_slow_leader_gets_a_longer_timeout_than_a_fast_one(kit):
    async def slow(_seen):
        await asyncio.sleep(0.4)
        return kit.Answer(200, {"results": []})

    async def scenario():
        async with kit.peers(2) as [leader, follower], Client([leader.url, follower.url]) as client:
            leader.usual[COMPLETE] = slow
            for _ in range(5):
                await client.complete(DONE)
            assert (len(leader.seen), len(follower.seen)) == (5, 0)

    kit.run(scenario())


def test_a_leader_that_stays_silent_is_avoided_for_longer_each_time():
    nodes, now_ms, pauses_ms = Nodes(["follower", "leader"]), 0, []
    nodes.forwarded_to("leader", now_ms)
    for _ in range(7):
        attempts = Attempts(nodes, Backoff(), Random(1), 10**9, direct=True, fails_fast=True)
        assert attempts.after(FailureKind.TIMED_OUT, now_ms) == ("follower", 0)
        failed_ms = now_ms
        while not nodes.leader:
            now_ms += 500
            nodes.forwarded_to("leader", now_ms)
        pauses_ms.append(now_ms - failed_ms)
    assert pauses_ms == [1_000, 2_000, 4_000, 8_000, 16_000, AVOID_LEADER_MS, AVOID_LEADER_MS]


@pytest.mark.parametrize("named_leader", ["", "b"])
def test_retries_skip_a_silent_leader_until_an_election_has_had_time_to_finish(named_leader):
    nodes = Nodes(["a", "b", "c"])
    nodes.forwarded_to("b", 0)
    attempts = Attempts(nodes, Backoff(), Random(1), 10**9, direct=True, fails_fast=True)
    attempts.after(FailureKind.TIMED_OUT, 0)

    def tried(now_ms):
        failure = FailureKind.OUTCOME_UNKNOWN
        return {attempts.after(failure, now_ms, leader=named_leader).url for _ in range(6)}

    assert tried(1_000) == {"a", "c"}
    assert "b" in tried(SKIP_SILENT_MS)
