"""The quiet and terminate instructions, in the worker, the client and the command line."""

import asyncio
import json
from itertools import pairwise

import pytest
from click.testing import CliRunner

from timeball.client import Client, SyncClient, Worker
from timeball.client.cli import main
from timeball.client.testing import VirtualCluster

CLAIMS = "/v1/claims"
BEAT = "/v1/executions/heartbeat"
COMPLETE = "/v1/executions/complete"
RELEASE = "/v1/executions/release"
INSTRUCTED = {
    "name": "w 1", "instruction": "quiet", "instructed_at": "2025-11-30T00:00:00.000Z",
    "applied_index": 3,
}  # fmt: skip


def telling(kit, instruction):
    """An empty claim response that carries an instruction."""

    async def play(seen):
        body = {"request_id": seen.body["request_id"], "executions": []}
        return kit.Answer(200, {**body, "instruction": instruction})

    return play


def beating(kit, instruction):
    async def play(seen):
        answer = kit.beats(seen, "extended")
        for result in answer.body["results"]:
            result["instruction"] = instruction
        return answer

    return play


async def nothing(context) -> None:
    """Succeed."""


def test_quiet_worker_polls_rarely_and_claims_again_when_resumed(kit, caplog) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then(CLAIMS, *[telling(kit, "quiet")] * 3, kit.granted(kit.delivery(1)))
            async with Worker(client, "default", nothing, name="w"):
                await peer.until(lambda: peer.to(COMPLETE))
            at = [seen.at for seen in peer.to(CLAIMS)]
            assert [round(after - before) for before, after in pairwise(at[:4])] == [2, 2, 2]

    caplog.set_level("INFO", "timeball.worker")
    kit.run(scenario())
    said = [(each.levelname, each.message) for each in caplog.records if "instruction" in each.msg]
    assert said == [
        ("INFO", "worker w received instruction: quiet"),
        ("INFO", "worker w received instruction: resume"),
    ]


def test_quiet_worker_finishes_its_running_jobs(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            go_on = asyncio.Event()

            async def handler(context):
                await go_on.wait()

            peer.then(CLAIMS, kit.granted(kit.delivery(1), kit.delivery(2)))
            peer.usual[CLAIMS] = telling(kit, "quiet")
            peer.usual[BEAT] = beating(kit, "quiet")
            async with Worker(
                client, "default", handler, concurrency=1, prefetch=1, lease_ms=3_000
            ) as worker:
                await peer.until(lambda: len(peer.to(BEAT)) == 3)
                go_on.set()
                await peer.until(lambda: len(peer.to(CLAIMS)) == 3)
                assert worker.counts == {"claimed": 2, "completed": 2}

    kit.run(scenario())


@pytest.mark.parametrize("by", ["claim", "heartbeat"])
def test_terminate_instruction_drains_the_worker_and_returns(kit, by) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            go_on = asyncio.Event()

            async def handler(context):
                await go_on.wait()

            slots = 2 if by == "claim" else 1
            peer.then(CLAIMS, kit.granted(kit.delivery(1), kit.delivery(2)))
            peer.usual[CLAIMS] = telling(kit, "terminate")
            if by == "heartbeat":
                peer.usual[BEAT] = beating(kit, "terminate")
            worker = Worker(
                client, "default", handler, concurrency=slots, prefetch=1, lease_ms=3_000
            )
            running = asyncio.create_task(worker.run(grace_ms=20_000))
            if by == "heartbeat":  # and prefetched jobs are released
                await peer.until(lambda: peer.to(RELEASE))
            else:
                await peer.until(lambda: len(peer.to(BEAT)) == 2)
            assert not running.done()
            go_on.set()
            await running
            expected = {"claimed": 2, "completed": 2}
            if by == "heartbeat":
                expected = {"claimed": 2, "completed": 1, "released": 1}
            assert worker.counts == expected

    kit.run(asyncio.wait_for(scenario(), 60))


def test_terminate_instruction_cancels_a_handler_that_outlasts_the_grace(kit, caplog) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url) as client:

            async def handler(context):
                await asyncio.Event().wait()

            peer.then(CLAIMS, kit.granted(kit.delivery(1)))
            peer.usual[CLAIMS] = telling(kit, "terminate")
            worker = Worker(client, "default", handler, lease_ms=3_000)
            began = asyncio.get_running_loop().time()
            await worker.run(grace_ms=4_000)
            assert 4 <= asyncio.get_running_loop().time() - began < 5
            assert worker.counts == {"claimed": 1, "released": 1}

    kit.run(scenario())
    assert caplog.text.count("until you run `timeball workers resume ") == 1


def test_instruction_calls_send_the_worker_name_and_the_instruction(kit) -> None:
    with kit.serving() as peer:
        path = "/v1/workers/w%201"
        peer.then(path, kit.Answer(200, {**INSTRUCTED, "instruction": None, "instructed_at": None}))
        for verb in ("quiet", "terminate", "resume"):
            peer.then(f"{path}/{verb}", kit.Answer(200, {**INSTRUCTED, "instruction": None}))
        with SyncClient(peer.url) as client:
            assert client.worker("w 1", min_index=2).instruction is None
            for call in (client.quiet_worker, client.terminate_worker, client.resume_worker):
                assert call("w 1").name == "w 1"
        asked = [(seen.method, seen.path, seen.query, seen.body) for seen in peer.seen]
    assert asked == [
        ("GET", path, {"min_index": "2"}, None),
        *(("POST", f"{path}/{verb}", {}, None) for verb in ("quiet", "terminate", "resume")),
    ]


@pytest.mark.parametrize("verb", ["show", "quiet", "terminate", "resume"])
def test_cli_sends_worker_instructions_and_shows_them(kit, verb) -> None:
    with kit.serving() as peer:
        path = "/v1/workers/w%201" + ("" if verb == "show" else f"/{verb}")
        peer.then(path, *[kit.Answer(200, INSTRUCTED)] * 2)
        env = {"TIMEBALL_URLS": peer.url}
        shown = CliRunner().invoke(main, ["workers", verb, "w 1"], env=env)
        assert shown.exit_code == 0, shown.output
        assert "quiet" in shown.output
        result = CliRunner().invoke(main, ["workers", verb, "w 1", "--json"], env=env)
        assert json.loads(result.output) == {**INSTRUCTED, "warnings": []}


async def test_terminated_worker_is_listed_as_stopping_and_its_name_as_blocked_afterwards() -> None:
    async def slow(context) -> None:
        await asyncio.sleep(50)

    async with VirtualCluster(temporary_store=False) as cluster:
        client = cluster.client()
        await client.create(payload=None)
        async with Worker(cluster.client(), "default", slow, name="w"):
            await cluster.advance(seconds=1)
            await client.terminate_worker("w")
            await cluster.advance(seconds=5)
            assert [one async for one in client.blocked_workers()] == []
            (warning,) = (await client.resume_worker("w")).warnings
            assert "has begun to exit" in warning
            assert [(x.instruction, x.stopping) async for x in client.workers()] == [(None, True)]
            await client.terminate_worker("w")
            await cluster.advance(seconds=20)
        await client.quiet_worker("x")
        assert [one async for one in client.workers()] == []
        blocked = [(x.name, x.instruction) async for x in client.blocked_workers(page_size=1)]
        assert blocked == [("w", "terminate"), ("x", "quiet")]
        await client.resume_worker("w")
        assert [one.name async for one in client.blocked_workers()] == ["x"]
