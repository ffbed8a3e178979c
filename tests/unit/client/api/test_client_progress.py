"""Handler progress: which values are accepted, and that heartbeats carry them."""

import asyncio
import itertools

import msgspec
import pytest

from support.handler_kinds import report_and_wait
from timeball.client import Client, Worker
from timeball.client.handlers.attempt_output import pack_progress

BEAT, CLAIMS, COMPLETE = "/v1/executions/heartbeat", "/v1/claims", "/v1/executions/complete"


def extending(kit, lease_ms):
    """Respond to heartbeats as a cluster that grants leases of this length."""

    async def answer(seen):
        return kit.beats(seen, "extended", lease_ms=lease_ms)

    return answer


def progress_sent(peer):
    return [item.get("progress") for seen in peer.to(BEAT) for item in seen.body["items"]]


@pytest.mark.parametrize("value", [40, 0.5, "half", {"rows": 12_000, "of": [1, None]}, True, []])
def test_json_compatible_progress_values_are_encoded(value) -> None:
    assert msgspec.msgpack.decode(pack_progress(value)) == value


@pytest.mark.parametrize(
    ("value", "error", "said"),
    [
        (object(), TypeError, "invalid progress"),
        ({1: 2}, TypeError, "keys"),
        (msgspec.msgpack.Ext(1, b"x"), TypeError, "contains a Ext"),
        (2**64, TypeError, "invalid progress"),
        (float("nan"), ValueError, "not a finite number"),
        ({"a": [float("inf")]}, ValueError, "not a finite number"),
        ("x" * 1_023, ValueError, "1026 bytes as MessagePack; the limit is 1024"),
        ([[[[[[[[[[[[[[[[[[]]]]]]]]]]]]]]]]]], ValueError, "deep"),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, str) else value[:12],
)
def test_invalid_progress_value_raises_in_the_handler(value, error, said) -> None:
    with pytest.raises(error, match=said):
        pack_progress(value)


def test_progress_is_sent_at_most_once_a_second_and_with_every_later_heartbeat(kit) -> None:
    async def scenario() -> None:
        async def handler(context):
            for number in range(40):
                context.progress(number)
                await asyncio.sleep(0.1)
            await asyncio.Event().wait()

        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then(CLAIMS, kit.granted(kit.delivery(1, lease_ms=60_000)))
            peer.usual[BEAT] = extending(kit, 60_000)
            async with Worker(client, "default", handler, concurrency=1) as worker:
                # With a 60 s lease, the first regular heartbeat would come after 20 s.
                await peer.until(lambda: len(peer.to(BEAT)) == 5)
                assert progress_sent(peer)[0] == 0
                assert progress_sent(peer)[1:4] == sorted(progress_sent(peer)[1:4])
                assert progress_sent(peer)[4] == 39
                times = [seen.at for seen in peer.to(BEAT)]
                gaps = [after - before for before, after in itertools.pairwise(times)]
                assert all(gap >= 0.99 for gap in gaps)
                await peer.until(lambda: len(peer.to(BEAT)) == 6)
                assert progress_sent(peer)[5] == 39
                assert peer.to(BEAT)[5].at - peer.to(BEAT)[4].at > 10
                await worker.stop(0)

    kit.run(scenario())


def test_progress_of_a_failed_heartbeat_is_resent(kit) -> None:
    async def scenario() -> None:
        async def handler(context):
            context.progress({"done": 7})
            await asyncio.Event().wait()

        async with kit.peers(1) as [peer], Client(peer.url, attempt_timeout_ms=500) as client:
            peer.then(CLAIMS, kit.granted(kit.delivery(1, lease_ms=3_000)))

            async def silent(seen):
                await asyncio.sleep(3_600)

            peer.then(BEAT, silent)
            async with Worker(client, "default", handler, concurrency=1) as worker:
                await peer.until(lambda: len(peer.to(BEAT)) >= 3)
                assert progress_sent(peer)[:3] == [{"done": 7}] * 3
                await worker.stop(0)

    kit.run(scenario())


@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_thread_and_process_handlers_can_report_progress(kit, run_in) -> None:
    async with kit.peers(1) as [peer], Client(peer.url) as client:
        peer.then(CLAIMS, kit.granted(kit.delivery(1, lease_ms=60_000)))
        peer.usual[BEAT] = extending(kit, 60_000)
        worker = Worker(client, "default", report_and_wait, concurrency=1, run_in=run_in)
        async with worker:
            await peer.until(lambda: "last" in progress_sent(peer))
            await worker.stop(0)
        assert not peer.to(COMPLETE)
