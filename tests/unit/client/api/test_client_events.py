"""Following the event stream: what a client does when nodes fail, lag, forget or fall silent."""

import asyncio
from contextlib import aclosing

import msgspec
import pytest

from timeball.client import Client, EventsGone, InternalError, InvalidRequest, SyncClient
from timeball.client.errors import PROBLEM_PREFIX, TimeballError, Unavailable
from timeball.client.transport.sse import MAX_FRAME_BYTES, FrameParser

STREAM = "text/event-stream"


def event(event_id: str, kind: str = "execution.created") -> bytes:
    data = {"id": event_id, "type": kind, "at": "", "queue": "q", "job_id": "1"}
    return b"id: " + event_id.encode() + b"\ndata: " + msgspec.json.encode(data) + b"\n\n"


def stream_of(kit, *frames: bytes):
    return kit.Answer(200, b"".join(frames), content_type=STREAM)


def gone(kit, oldest: int):
    body = msgspec.json.encode(kit.problem("events-gone", 410, oldest_index=oldest))
    return kit.Answer(410, body, content_type="application/problem+json")


def behind(kit):
    body = msgspec.json.encode(kit.problem("not-caught-up", 503))
    return kit.Answer(503, body, content_type="application/problem+json")


def test_event_frames_are_parsed_wherever_the_stream_is_split() -> None:
    whole = event("7-0") + b": a comment\n\n" + b"id: 9\n\n" + event("9-1")
    for size in range(1, len(whole)):
        frames, ids, lasts = FrameParser(), [], []
        for start in range(0, len(whole), size):
            ids += [one.id for one in frames.feed(whole[start : start + size])]
            lasts.append(frames.last_id)
        assert ids == ["7-0", "9-1"]
        assert lasts[-1] == "9-1"


def test_malformed_event_frame_is_rejected() -> None:
    with pytest.raises(InternalError, match="not an event"):
        list(FrameParser().feed(b"data: {}\n\n"))
    with pytest.raises(InternalError, match="frame exceeds"):
        list(FrameParser().feed(b"data: " + b"x" * MAX_FRAME_BYTES))


def test_broken_event_stream_resumes_on_another_node(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(2) as (one, two), Client([one.url, two.url]) as client:
            one.then("/v1/events", stream_of(kit, event("5-0"), event("5-1")))
            two.then("/v1/events", behind(kit))
            one.then("/v1/events", stream_of(kit, event("6-0"), b"id: 9\n\n"))
            two.then("/v1/events", stream_of(kit, event("10-0")))
            async with aclosing(client.events(after=4, queue="q", types=["job"])) as events:
                ids = [(await anext(events)).id for _ in range(4)]
            assert ids == ["5-0", "5-1", "6-0", "10-0"]
            asked = [(s.peer, s.query["after"]) for s in one.seen + two.seen]
            assert asked == [("n1", "4"), ("n1", "5-1"), ("n2", "5-1"), ("n2", "9")]
            assert all((s.query["queue"], s.query["type"]) == ("q", "job") for s in one.seen)

    kit.run(scenario())


def test_event_stream_reconnects_with_backoff_when_every_stream_breaks(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as (one,), Client([one.url]) as client:
            one.usual["/v1/events"] = lambda _: answered()

            async def answered():
                if len(one.seen) > 12:
                    return stream_of(kit, event("5-0"))
                return stream_of(kit, b"id: 4\n\n")

            async with aclosing(client.events()) as events:
                assert (await anext(events)).id == "5-0"
            spans = [b.at - a.at for a, b in zip(one.seen, one.seen[1:], strict=False)]
            assert sum(spans) > 1.0

    kit.run(scenario())


def test_events_gone_is_raised_when_no_node_retains_them(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(2) as (one, two), Client([one.url, two.url]) as client:
            one.then("/v1/events", gone(kit, 90), gone(kit, 90))
            two.then("/v1/events", stream_of(kit, event("8-0")), gone(kit, 80))
            events = client.events(after=7)
            assert (await anext(events)).id == "8-0"
            with pytest.raises(EventsGone) as raised:
                await anext(events)
            assert raised.value.oldest_index == 80

    kit.run(scenario())


def test_event_stream_without_follow_ends_only_after_the_last_event(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as (one,), Client([one.url]) as client:
            one.then("/v1/events", None, stream_of(kit, event("5-0"), b"id: 6\n\n"))
            ids = [e.id async for e in client.events(after="oldest", follow=False)]
            assert ids == ["5-0"]
            assert [s.query for s in one.seen] == [{"after": "oldest", "follow": "false"}] * 2

    kit.run(scenario())


def test_event_stream_raises_rejections_and_unavailable_for_an_unreachable_cluster(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as (one,), Client([one.url], timeout_ms=500) as client:
            problem = msgspec.json.encode(kit.problem("invalid-request", 400, detail="queue"))
            refusal = kit.Answer(400, problem, content_type="application/problem+json")
            one.then("/v1/events", refusal)
            with pytest.raises(InvalidRequest, match="queue"):
                await anext(client.events(queue="?"))
            with pytest.raises(InvalidRequest, match="after"):
                await anext(client.events(after=-1))
            await one.stop()
            with pytest.raises(Unavailable):
                await anext(client.events())

    kit.run(scenario())


def test_event_stream_abandons_a_silent_node(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(2) as (one, two), Client([one.url, two.url]) as client:

            async def silent(_):
                await asyncio.Event().wait()

            one.then("/v1/events", silent)
            two.then("/v1/events", stream_of(kit, event("5-0")))
            assert (await anext(client.events())).id == "5-0"

    kit.run(scenario())


def test_sync_client_follows_and_resumes_the_event_stream(kit) -> None:
    with kit.serving() as peer, SyncClient(peer.url) as client:
        peer.then(
            "/v1/events", stream_of(kit, event("5-0"), event("5-1")), stream_of(kit, event("6-0"))
        )
        ids = []
        for each in client.events(after=4):
            ids.append(each.id)
            if len(ids) == 3:
                break
        assert ids == ["5-0", "5-1", "6-0"]
        assert [seen.query["after"] for seen in peer.seen] == ["4", "5-1"]
        peer.then("/v1/events", gone(kit, 90))
        with pytest.raises(EventsGone):
            list(client.events(after=1))


def test_events_gone_error_carries_the_oldest_position() -> None:
    error = EventsGone.before(12, 40)
    problem = error.problem()
    assert (problem.status, problem.oldest_index) == (410, 12)
    assert problem.type == PROBLEM_PREFIX + "events-gone"
    assert isinstance(error, TimeballError)
    assert "12" in problem.detail


def test_events_count_as_seen_and_start_no_earlier_than_what_was_seen(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as (one,), Client([one.url]) as client:
            one.then("/v1/events", stream_of(kit, event("7-0")))
            assert len([each async for each in client.events(follow=False)]) == 1
            assert client.seen_index == 7
            one.then("/v1/events", behind(kit))  # such as the node of a new cluster
            one.then("/v1/events", stream_of(kit))
            assert [each async for each in client.events(follow=False)] == []
            asked = [(s.query.get("min_index"), s.query.get("consistency")) for s in one.seen]
            assert asked == [(None, None), ("7", None), (None, "strong")]

    kit.run(scenario())
