"""Conformance with RFC 9110, RFC 9112 and the Idempotency-Key draft, on leader and follower."""

import asyncio
import json
import re
import uuid
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import pytest
import pytest_asyncio

from support.api_keys import ADMIN, DEVELOPER, READER, TESTER
from support.certificates import trusting_context
from support.real_clusters import RealCluster

pytestmark = pytest.mark.asyncio(loop_scope="session")
LIMIT_S = 30


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    raw: bytes

    @property
    def body(self):
        return json.loads(self.raw)


class Wire:
    """One connection, on which requests are sent exactly as written."""

    def __init__(self, url, reader, writer):
        self.url, self.reader, self.writer = url, reader, writer
        self.queue = f"conformance-{uuid.uuid4().hex}"

    def send(self, line, *headers, body=None, key=TESTER):
        raw = b"" if body is None else json.dumps(body).encode()
        if raw:
            headers += ("Content-Type: application/json", f"Content-Length: {len(raw)}")
        head = "\r\n".join(
            [f"{line} HTTP/1.1", "Host: localhost", key.header_line.strip(), *headers, "", ""]
        )
        self.writer.write(head.encode() + raw)

    async def read(self):
        async with asyncio.timeout(LIMIT_S):
            first, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().strip().splitlines()
            headers = dict(line.split(": ", 1) for line in lines)
            raw = await self.reader.readexactly(int(headers["Content-Length"]))
        return Reply(int(first.split()[1]), headers, raw)

    async def ask(self, line, *headers, **options):
        self.send(line, *headers, **options)
        return await self.read()

    async def create(self, *headers, **fields):
        return await self.ask("POST /v1/jobs", *headers, body={"queue": self.queue, **fields})


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def open_cluster(tmp_path_factory):
    """A client can half-close only a connection without TLS."""
    async with RealCluster.in_directory(tmp_path_factory.mktemp("open"), secure=False) as cluster:
        yield cluster


@pytest.fixture
def cluster(request):
    is_plain = "open_cluster" in request.fixturenames
    return request.getfixturevalue("open_cluster" if is_plain else "shared_cluster")


@pytest_asyncio.fixture(loop_scope="session", params=["leader", "follower"])
async def connect(request, cluster):
    leader = await cluster.leader()
    followers = [name for name in cluster.names if name != leader]
    url = cluster.url(leader if request.param == "leader" else followers[0])
    context = cluster.ca_file and trusting_context()
    wires = []

    async def open_wire():
        address = urlsplit(url)
        streams = await asyncio.open_connection(address.hostname, address.port, ssl=context)
        wires.append(Wire(url, *streams))
        return wires[-1]

    yield open_wire
    for wire in wires:
        wire.writer.close()


async def test_repeated_header_lines_are_combined_into_a_list(connect):
    wire = await connect()
    job = (await wire.create()).body["job_id"]
    patch = f"PATCH /v1/jobs/{job}"
    first = await wire.ask(patch, 'If-Match: "1"', 'If-Match: "9"', body={"priority": 1})
    assert first.status == 200
    second = await wire.ask(patch, 'If-Match: "1"', 'If-Match: "9"', body={"priority": 2})
    assert second.status == 412
    accept = ("Accept: application/msgpack", "Accept: text/html")
    reply = await wire.ask(f"GET /v1/jobs/{job}?consistency=strong", *accept)
    assert reply.headers["Content-Type"] == "application/msgpack"


async def test_a_quoted_idempotency_key_is_the_same_as_a_bare_one(connect):
    wire = await connect()
    key = f'{wire.queue} "a\\b"'
    job = (await wire.create(f"Idempotency-Key: {key}")).body["job_id"]
    quoted = f"Idempotency-Key: {json.dumps(key)}"
    assert (await wire.create(quoted)).body["job_id"] == job
    assert (await wire.create(f"{quoted};version=1")).body["job_id"] == job
    assert (await wire.create(quoted, idempotency_key=key)).body["job_id"] == job
    assert (await wire.create(f'Idempotency-Key: "{wire.queue:-<255}"')).status == 201
    assert (await wire.create('Idempotency-Key: ""')).status == 400


async def test_request_target_in_absolute_form_is_routed(connect):
    wire = await connect()
    reply = await wire.ask(f"POST {wire.url}/v1/jobs", body={"queue": wire.queue})
    assert reply.status == 201


@pytest.mark.parametrize("headers", [(), ("Connection: close",)])
@pytest.mark.usefixtures("open_cluster")
async def test_a_post_followed_by_a_half_close_is_answered(connect, headers):
    wire = await connect()
    wire.send("POST /v1/jobs", *headers, body={"queue": wire.queue})
    wire.writer.write_eof()
    assert (await wire.read()).status == 201
    assert await asyncio.wait_for(wire.reader.read(), LIMIT_S) == b""


@pytest.mark.usefixtures("open_cluster")
async def test_a_claim_followed_by_a_half_close_is_refused_and_leaves_no_lease(connect):
    gone, wire = await connect(), await connect()
    claim = {"queue": wire.queue, "worker": "w", "wait_ms": 20_000, "lease_ms": 600_000}
    gone.send("POST /v1/claims", body=claim)
    gone.writer.write_eof()
    refused = await gone.read()
    assert refused.status == 400
    assert "keep the connection open" in refused.body["detail"]
    await wire.create()
    (execution,) = (await wire.ask("POST /v1/claims", body=claim)).body["executions"]
    assert execution["attempt"] == 1


async def test_h2c_upgrade_offer_leaves_the_connection_open(connect):
    wire = await connect()
    offer = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAEAAEAA")
    for _ in range(3):
        reply = await wire.create(*offer)
        assert reply.status == 201
        assert "Connection" not in reply.headers


@pytest.mark.parametrize("resource", ["job", "queue"])
async def test_etags_differ_with_the_representation_and_each_matches_its_version(connect, resource):
    wire = await connect()
    job = (await wire.create(schedule={"type": "cron", "expression": "@yearly"})).body["job_id"]
    path, change = f"/v1/jobs/{job}", {"body": {"priority": 1}}
    if resource == "queue":
        path, change = f"/v1/queues/{wire.queue}", {"body": {"max_concurrency": 3}, "key": ADMIN}
    get = f"GET {path}?consistency=strong"
    replies = [await wire.ask(get), await wire.ask(get, "Accept: application/msgpack")]
    await wire.ask(f"POST /v1/jobs/{job}/trigger")
    replies.append(await wire.ask(get))
    tags = [reply.headers["ETag"] for reply in replies]
    assert len(set(tags)) == 3
    assert (await wire.ask(f"PATCH {path}", f"If-Match: {tags[1]}", **change)).status == 200
    stale = await wire.ask(f"PATCH {path}", f"If-Match: {', '.join(tags)}", **change)
    assert stale.status == 412
    for reply in [*replies, stale]:
        assert "Accept" in reply.headers["Vary"].split(", ")


async def test_event_source_resumes_after_a_quorum_outage(tmp_path: Path):
    async with RealCluster.in_directory(tmp_path) as cluster, DEVELOPER.session() as session:
        url = cluster.url("a")

        async def create():
            async with session.post(f"{url}/v1/jobs", json={}) as response:
                return (await response.json())["job_id"], response.headers["Timeball-Applied-Index"]

        _, last_id = await create()
        missed, _ = await create()
        for name in cluster.names:
            await cluster.kill(name)
        await cluster.start_node("a")
        for _ in range(LIMIT_S * 20):
            if await cluster.view("a") is not None:
                break
            await asyncio.sleep(0.05)
        headers = {"Accept": "text/event-stream", "Last-Event-ID": last_id, **READER.headers}
        async with session.get(f"{url}/v1/events", headers=headers) as response:
            assert (response.status, response.content_type) == (200, "text/event-stream")
            assert re.findall(r"^id: (.*)$", await response.text(), re.MULTILINE) == [last_id]
        await cluster.start_node("b")
        await cluster.wait_ready(["a", "b"])
        async with session.get(f"{url}/v1/events", headers=headers) as response:
            frames = (await response.content.readuntil(b"}\n\n")).decode()
        assert json.loads(frames.partition("data: ")[2])["job_id"] == missed
