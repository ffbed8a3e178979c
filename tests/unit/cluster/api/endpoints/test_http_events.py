"""The event stream without sockets: its start position, its content and its end."""

import asyncio
import gc
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from support.fixtures import make_services
from timeball.client.messages import EventType
from timeball.cluster.api.endpoints.events import TYPES
from timeball.cluster.api.pipeline.app import ApiApplication, GroupAccess
from timeball.cluster.api.pipeline.forwarder import Forwarder
from timeball.cluster.api.routes import all_routes
from timeball.cluster.derived.event_log import EventLog
from timeball.cluster.http.messages import Request, Response, StreamBroken
from timeball.cluster.raft.errors import NotCaughtUp
from timeball.cluster.state.schema.operations import NewJob


class Replica:
    """A replica that has applied the whole log; a wait for a later index times out."""

    def __init__(self, log: Any) -> None:
        self.log = log

    @property
    def applied_index(self) -> int:
        return self.log.index

    async def read(self, index: int, *, strong: bool) -> None:
        raise NotCaughtUp(index, self.log.index)


class StreamHarness:
    """A log, the event log that follows it, and the stream's handler."""

    def __init__(self, log: Any, *, events: int = 1_000, streams: int = 4) -> None:
        self.log = log
        self.event_log = EventLog(log.machine, events, 10**9)
        apply = log.machine.apply

        def applying(index: int, entry: bytes) -> Any:
            applied = apply(index, entry)
            self.event_log.on_applied(index, 1, entry, applied)
            return applied

        log.machine.apply = applying
        services = make_services(
            replica=Replica(log),
            event_log=self.event_log,
            settings=SimpleNamespace(process=SimpleNamespace(event_streams=streams)),
        )
        self.application = ApiApplication(
            all_routes(services),
            GroupAccess(
                serving=lambda: False,
                has_space=lambda: True,
                applied_index=lambda: log.index,
                forwarder=Forwarder(lambda: None, "http://here"),
            ),
        )

    async def open(self, query: str = "", **headers: str) -> Response:
        sent = {name.replace("_", "-"): value for name, value in headers.items()}
        return await self.application.handle(
            Request("GET", "/v1/events", query=query, headers=sent)
        )

    async def streamed(self, query: str = "", **headers: str) -> list[dict[str, Any]]:
        """Return all events of a stream that does not follow."""
        response = await self.open(f"follow=false&{query}".rstrip("&"), **headers)
        assert response.status == 200, response.body
        return [event async for event in events(response)]

    async def rejection(self, query: str = "", **headers: str) -> dict[str, Any]:
        response = await self.open(query, **headers)
        assert response.stream is None
        problem = msgspec.json.decode(response.body)
        assert problem["status"] == response.status
        return problem


async def events(response: Response) -> AsyncIterator[dict[str, Any]]:
    assert response.stream is not None
    async for part in response.stream.parts:
        for frame in part.decode().split("\n\n"):
            if "data: " in frame:
                head, data = frame.split("\ndata: ")
                event = msgspec.json.decode(data)
                assert head == f"id: {event['id']}"
                yield event


@pytest.fixture
def harness(log) -> StreamHarness:
    return StreamHarness(log)


async def test_job_lifecycle_events_are_streamed_with_increasing_ids(harness):
    log = harness.log
    begun = log.index
    hold, token = log.claimed()
    log.succeed(hold, token)
    streamed = await harness.streamed(f"after={begun}")
    assert [event["type"] for event in streamed] == [
        *("execution.created", "execution.leased"),
        "execution.succeeded",
    ]
    assert [event["id"] for event in streamed] == [f"{begun + n}-0" for n in (1, 2, 3)]
    assert streamed[1] == {
        **{"id": f"{begun + 2}-0", "type": "execution.leased", "queue": "mail"},
        **{"at": "2025-11-30T05:20:00.000Z", "job_id": str(hold[0]), "state": "leased"},
        **{"execution_id": f"{hold[0]}-{hold[1]}", "due_at": "2025-11-30T05:20:00.000Z"},
        **{"attempt": 1, "token": token, "worker": "w1"},
    }


async def test_event_stream_resumes_after_an_event_in_the_middle_of_a_log_entry(harness):
    harness.log.create_all(*[NewJob("mail", b"\xc0") for _ in range(3)])
    index = harness.log.index
    everything = await harness.streamed(f"after={index - 1}")
    assert [event["id"] for event in everything] == [f"{index}-{n}" for n in range(3)]
    assert await harness.streamed(f"after={index}-0") == everything[1:]
    assert await harness.streamed(f"after={index}-2") == []
    assert await harness.streamed(f"after={index}") == []
    # A browser repeats its first URL, and sends its position in the header.
    assert await harness.streamed("after=1", last_event_id=f"{index}-1") == everything[2:]


async def test_event_stream_without_a_position_sends_only_new_events(harness):
    harness.log.create()
    response = await harness.open()
    coming = events(response)
    first = asyncio.ensure_future(anext(coming))
    await asyncio.sleep(0)
    hold = harness.log.create()
    assert (await first)["job_id"] == str(hold[0])
    await response.stream.parts.aclose()
    assert harness.event_log.counts.open == 0


async def test_event_stream_sends_only_events_that_match_all_filters(harness):
    log = harness.log
    hold, token = log.claimed()
    log.fail(hold, token, non_retryable=True, error_type="Boom")
    other, _ = log.claimed(queue="other")
    log.cancel(other)

    async def types(query: str) -> list[str]:
        return [event["type"] for event in await harness.streamed(f"after=oldest&{query}")]

    assert await types("queue=other&type=execution.created") == ["execution.created"]
    assert await types(f"job={hold[0]}") == [
        *("execution.created", "execution.leased"),
        "execution.failed",
    ]
    assert await types("type=job") == ["job.cancelled"]
    assert await types("type=job,execution.failed") == ["execution.failed", "job.cancelled"]
    assert await types("state=dead,scheduled&queue=mail") == [
        *("execution.created", "execution.failed"),
    ]
    assert await types("queue=none") == []
    (failed,) = await harness.streamed("after=oldest&state=dead")
    assert (failed["error_type"], failed["reason"]) == ("Boom", "non_retryable")


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("after=x", "after"),
        ("after=-1", "after"),
        ("after=1-", "after"),
        ("after=1-2-3", "after"),
        (f"after={2**53}", "after"),
        ("type=execution.exploded", "type"),
        ("type=", "type"),
        ("state=due", "state"),
        ("queue=%20", "queue"),
        ("job=x", "job"),
        ("follow=1", "follow"),
        ("min_index=x", "min_index"),
    ],
)
async def test_invalid_event_stream_parameter_is_named_in_the_error(harness, query, field):
    problem = await harness.rejection(query)
    assert (problem["status"], problem["errors"][0]["field"]) == (400, field)


async def test_invalid_last_event_id_header_is_named_in_the_error(harness):
    problem = await harness.rejection(last_event_id="here")
    assert problem["errors"][0]["field"] == "last-event-id"


async def test_event_stream_responds_406_to_other_accept_types(harness):
    assert (await harness.rejection(accept="application/json"))["status"] == 406
    for accept in ("*/*", "text/event-stream", "application/json, text/*;q=0.5"):
        assert (await harness.open("follow=false", accept=accept)).status == 200


async def test_resuming_before_the_oldest_retained_event_gets_410(log):
    harness = StreamHarness(log, events=3)
    for _ in range(5):
        log.create()
    problem = await harness.rejection(f"after={log.index - 4}")
    assert (problem["status"], problem["oldest_index"]) == (410, log.index - 3)
    assert problem["type"] == "urn:timeball:problem:events-gone"
    assert len(await harness.streamed(f"after={problem['oldest_index']}")) == 3
    assert len(await harness.streamed("after=oldest")) == 3
    assert harness.event_log.events == 3


async def test_event_log_is_also_bounded_by_bytes(log):
    harness = StreamHarness(log)
    log.create()
    bytes_each = harness.event_log.bytes
    harness.event_log._max_bytes = 3 * bytes_each + 20
    for _ in range(9):
        log.create()
    assert harness.event_log.events == 3
    assert harness.event_log.bytes <= harness.event_log._max_bytes
    log.create(queue="q" * 60)
    assert harness.event_log.events == 2, "strings count toward the size"


async def test_event_log_batches_are_not_tracked_by_the_garbage_collector(log):
    harness = StreamHarness(log)
    log.create()
    batch = harness.event_log.batch(harness.event_log.next - 1)
    assert batch is not None
    assert not gc.is_tracked(batch)
    assert not gc.is_tracked(batch.packed)


async def test_event_stream_position_ahead_of_the_node_gets_not_caught_up(harness):
    problem = await harness.rejection(f"after={harness.log.index + 1}")
    assert problem["type"] == "urn:timeball:problem:not-caught-up"


async def test_event_stream_client_that_falls_behind_is_disconnected(log):
    harness = StreamHarness(log, events=3)
    response = await harness.open()
    coming = events(response)
    first = asyncio.ensure_future(anext(coming))
    await asyncio.sleep(0)
    log.create()
    await first
    for _ in range(5):
        log.create()
    with pytest.raises(StreamBroken):
        await anext(coming)
    assert (harness.event_log.counts.cut_off, harness.event_log.counts.open) == (1, 0)


async def test_event_stream_beyond_the_stream_limit_gets_503(log):
    harness = StreamHarness(log, streams=1)
    response = await harness.open()
    await anext(response.stream.parts)
    problem = await harness.rejection()
    assert (problem["status"], problem["type"]) == (503, "urn:timeball:problem:overloaded")
    await response.stream.parts.aclose()
    assert (await harness.open()).status == 200


async def test_event_source_client_gets_a_reconnect_hint_instead_of_503(log):
    harness = StreamHarness(log, streams=0)
    behind = await harness.open(accept="text/event-stream", last_event_id="999-1")
    assert (behind.status, behind.content_type) == (200, "text/event-stream")
    assert behind.body.endswith(b"\nretry: 1000\nid: 999-1\n\n")
    full = await harness.open(accept="text/event-stream")
    assert full.status == 200
    assert full.body.endswith(b"`event_streams`\nretry: 1000\n\n")
    library = "text/event-stream, application/problem+json"
    assert (await harness.rejection(accept=library))["status"] == 503
    assert (await harness.rejection("follow=false", accept="text/event-stream"))["status"] == 503


async def test_stopping_node_ends_its_event_streams_with_an_error(harness):
    response = await harness.open()
    await anext(response.stream.parts)
    waiting = asyncio.ensure_future(anext(response.stream.parts))
    await asyncio.sleep(0)
    harness.event_log.close()
    with pytest.raises(StreamBroken):
        await waiting


async def test_event_stream_reports_its_position_when_the_filter_matches_nothing(harness):
    response = await harness.open("queue=none")
    harness.log.create()
    assert await anext(response.stream.parts) == f"id: {harness.log.index}\n\n".encode()
    await response.stream.parts.aclose()


async def test_long_event_backlog_is_streamed_in_bounded_chunks(log):
    harness = StreamHarness(log, events=10_000)
    for _ in range(3):
        log.create_all(*[NewJob("mail", b"\xc0") for _ in range(1_000)])
    response = await harness.open("after=oldest&follow=false")
    parts = [part async for part in response.stream.parts]
    assert len(parts) > 6
    assert max(map(len, parts)) < 40_000
    assert sum(part.count(b"data: ") for part in parts) == 3_000


async def test_installing_a_snapshot_breaks_event_streams_and_reports_the_gap(harness):
    """This includes a reader that was waiting at the end of the stream."""
    log = harness.log
    response = await harness.open()
    await anext(response.stream.parts)
    waiting = asyncio.ensure_future(anext(response.stream.parts))
    await asyncio.sleep(0)
    ahead = type(log)()
    ahead.index = log.index
    ahead.settings()
    ahead.create()
    log.machine.load(list(ahead.machine.dump()))
    harness.event_log.on_installed(ahead.index)
    with pytest.raises(StreamBroken):
        await waiting
    begun, log.index = log.index, ahead.index
    assert (await harness.rejection(f"after={begun}"))["oldest_index"] == ahead.index
    log.create()
    assert len(await harness.streamed(f"after={ahead.index}")) == 1


async def test_event_gap_after_a_snapshot_is_detected_even_without_an_open_stream(harness):
    log = harness.log
    log.create()
    begun = log.index
    ahead = type(log)()
    ahead.index = begun
    ahead.settings()
    ahead.create()
    log.machine.load(list(ahead.machine.dump()))
    log.index = ahead.index
    log.create()
    assert (await harness.rejection(f"after={begun}"))["oldest_index"] == ahead.index
    assert len(await harness.streamed("after=oldest")) == 1


def test_every_event_type_has_a_matching_wire_name():
    names = dict(TYPES)
    assert len(names) == len(EventType.__args__)
    for kind, name in names.items():
        noun, _, verb = name.partition(".")
        assert kind.name == (verb if noun == "execution" else f"{noun}_{verb}").upper()
