"""What a server holds for its clients is bounded in total, in virtual time."""

import asyncio

import msgspec
import pytest

from support.fixtures import make_services
from support.raft_harness import virtual
from timeball.cluster.api.auth.permissions import PUBLIC, WORK
from timeball.cluster.api.calls.call import DECODED_BODY_BYTES, BoundHandler
from timeball.cluster.api.encoding.handler_results import (
    HandlerResult,
    asks_for_sensitive,
    preferred_wait_s,
)
from timeball.cluster.api.pipeline.app import ApiApplication, GroupAccess
from timeball.cluster.api.pipeline.forwarder import Forwarder
from timeball.cluster.api.pipeline.router import Route
from timeball.cluster.http.buffers import STALL_S, BufferPool
from timeball.cluster.http.connection import HEADER_DEADLINE_S, PART_BYTES, Connection
from timeball.cluster.http.messages import Request
from timeball.cluster.http.server import CONNECTION_BYTES, MAX_EXCESS, HttpServer

MB = 1_000_000
PAGE = b"GET /page HTTP/1.1\r\n\r\n"
CLAIM = b"POST /claim HTTP/1.1\r\n\r\n"
PROBE = b"GET /probe HTTP/1.1\r\n\r\n"
HEAD = b"POST /echo HTTP/1.1\r\nContent-Length: %d\r\n\r\n"


class Client(asyncio.Transport):
    """The transport of one connection. A slow client takes one write and reads no more."""

    def __init__(self, server, request, *, slow=False, peer="192.0.2.1"):
        super().__init__({"peername": (peer, 1)})
        self.slow, self.received, self.aborted, self.paused = slow, bytearray(), False, False
        self.connection = Connection(server)
        self.connection.connection_made(self)
        self.connection.data_received(request)

    @property
    def status(self):
        return int(self.received[9:12] or 0)

    def write(self, data):
        self.received += data
        if self.slow:
            self.connection.pause_writing()

    def abort(self):
        if not self.aborted:
            self.aborted = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    close = abort

    def is_closing(self):
        return self.aborted

    def get_write_buffer_size(self):
        return PART_BYTES if self.slow else 0

    def pause_reading(self):
        self.paused = True

    def resume_reading(self):
        self.paused = False

    def write_eof(self):
        pass

    def set_write_buffer_limits(self, high=None, low=None):
        pass


class Site:
    """A server with pools of 5 MB, which admit three responses of 1 MB."""

    def __init__(self, **options):
        self.claims = self.released = 0
        self.preferences = []
        self.requests, self.responses = BufferPool(5 * MB), BufferPool(5 * MB)
        routes = [
            Route(method="GET", pattern="/page", handler=self._page),
            Route(method="POST", pattern="/claim", handler=self._claim, write=True),
            Route(method="POST", pattern="/echo", handler=self._echo, plain=True, write=True),
            Route(method="GET", pattern="/probe", handler=self._echo, permission=PUBLIC),
            Route(method="POST", pattern="/report", handler=self._echo, permission=WORK),
            Route(
                method="POST", pattern="/poll", handler=self._echo, permission=WORK, long_poll=True
            ),
        ]
        group = GroupAccess(
            serving=lambda: True,
            has_space=lambda: True,
            applied_index=lambda: 1,
            forwarder=Forwarder(lambda: None, "http://here"),
        )
        application = ApiApplication(routes, group, responses=self.responses)
        self.server = HttpServer(
            application, "", 0, requests=self.requests, responses=self.responses, **options
        )

    async def _page(self, request):
        if prefer := request.headers.get("prefer"):
            self.preferences.append((preferred_wait_s(prefer), asks_for_sensitive(request)))
        return HandlerResult("x" * int(request.query or MB))

    async def _claim(self, _request):
        self.claims += 1
        return HandlerResult("x" * MB, undelivered=self._release)

    def _release(self):
        self.released += 1

    async def _echo(self, request):
        return HandlerResult(len(request.body))

    async def stop(self):
        await self.server.stop()
        assert self.requests.held == self.responses.held == 0


@virtual
async def test_large_reads_wait_for_slow_readers_to_be_dropped_and_small_ones_do_not():
    site = Site()
    slow = [Client(site.server, PAGE, slow=True) for _ in range(30)]
    assert sum(one.status == 200 for one in slow) == 3
    assert Client(site.server, b"GET /page?100000 HTTP/1.1\r\n\r\n").status == 200
    normal = Client(site.server, PAGE)
    assert not normal.status
    await asyncio.sleep(2 * STALL_S)
    assert msgspec.json.decode(normal.received.partition(b"\r\n\r\n")[2]) == "x" * MB
    assert 27 <= sum(one.aborted for one in slow) == site.responses.dropped < 30
    await site.stop()


@virtual
async def test_repeated_read_does_not_wait_again_but_is_still_masked():
    site = Site()
    for _ in range(3):
        Client(site.server, PAGE, slow=True)
    reader = Client(site.server, b"GET /page HTTP/1.1\r\nPrefer: wait=5, sensitive=shown\r\n\r\n")
    await asyncio.sleep(2 * STALL_S)
    assert reader.status == 200
    assert site.preferences == [(5, True), (0, True)]
    await site.stop()


@virtual
async def test_slow_reader_is_not_dropped_while_no_other_needs_its_memory():
    site = Site()
    slow = Client(site.server, PAGE, slow=True)
    await asyncio.sleep(4 * STALL_S)
    slow.slow = False
    slow.connection.resume_writing()
    await asyncio.sleep(0.01)
    assert len(slow.received) > MB
    await site.stop()


@virtual
async def test_other_addresses_and_readers_that_have_kept_up_pass_a_crowd():
    site = Site()
    proven = Client(site.server, PAGE)
    crowd = [Client(site.server, PAGE, slow=True) for _ in range(60)]
    proven.connection.data_received(PAGE)
    other = Client(site.server, PAGE, peer="192.0.2.2")
    await asyncio.sleep(0.2)
    assert len(proven.received) > 2 * MB
    assert len(other.received) > MB
    assert sum(one.status == 200 for one in crowd) < 10
    await site.stop()


@virtual
async def test_write_is_never_repeated_and_its_dropped_response_is_reported_undelivered():
    site = Site()
    slow = [Client(site.server, CLAIM, slow=True) for _ in range(20)]
    assert site.responses.held <= site.responses.limit
    assert site.released == sum(one.aborted for one in slow) == 16
    assert len(Client(site.server, CLAIM).received) > MB
    await asyncio.sleep(STALL_S)
    assert (site.claims, site.released) == (21, 16)
    await site.stop()


@virtual
async def test_incomplete_requests_are_refused_with_503_beyond_the_limit():
    site = Site()
    for sent in (60_000, 300_000):
        slow = [Client(site.server, HEAD % (3 * MB) + b"x" * sent) for _ in range(100)]
        assert sum(not one.status for one in slow) * sent <= site.requests.limit
        assert {one.status for one in slow} == {0, 503}
        assert Client(site.server, HEAD % 50_000 + b"x" * 50_000).status == 200
    normal = Client(site.server, HEAD % MB + b"x" * 300_000)
    assert normal.paused
    await asyncio.sleep(2 * STALL_S)
    assert not normal.paused
    normal.connection.data_received(b"x" * 700_000)
    assert normal.status == 200
    await site.stop()


@virtual
async def test_pipelined_requests_behind_an_unread_response_count():
    site = Site()
    small = b"GET /page?1 HTTP/1.1\r\n\r\n"
    slow = [Client(site.server, small * 10_000, slow=True) for _ in range(30)]
    assert sum(not one.aborted for one in slow) * len(small) * 10_000 <= site.requests.limit
    await site.stop()


@virtual
async def test_memory_limits_the_number_of_connections():
    site = Site(connection_bytes=3 * CONNECTION_BYTES)
    clients = [Client(site.server, HEAD % 0) for _ in range(4)]
    assert [one.status for one in clients] == [200, 200, 200, 503]
    for _ in range(MAX_EXCESS + 5):
        Client(site.server, b"")
    await asyncio.sleep(0.01)
    assert site.server.open_connections == 3 + MAX_EXCESS
    await asyncio.sleep(HEADER_DEADLINE_S)
    assert site.server.open_connections == 3
    assert not any(one.aborted for one in clients[:3])
    await site.stop()


@virtual
@pytest.mark.parametrize(
    "limit", [{"connection_bytes": CONNECTION_BYTES}, {"connections_per_peer": 1}], ids=str
)
async def test_connection_above_a_limit_carries_one_probe_or_report_and_nothing_else(limit):
    site = Site(**limit)
    Client(site.server, b"")
    for _ in range(2 * MAX_EXCESS):
        Client(site.server, b"")  # these never send a request
    statuses = {
        b"GET /probe": 200,
        b"POST /report": 200,
        b"POST /poll": 503,
        b"GET /page": 503,
        b"GET /unknown": 503,
    }
    for line, status in statuses.items():
        client = Client(site.server, line + b" HTTP/1.1\r\n\r\n" + PROBE)
        await asyncio.sleep(0.01)
        assert client.status == status
        assert client.received.count(b"HTTP/1.1 ") == 1
        assert b"Connection: close" in client.received
    await site.stop()


@virtual
async def test_connections_above_the_limit_take_no_place_that_becomes_free():
    site = Site(connection_bytes=CONNECTION_BYTES)
    first, _excess = (Client(site.server, b"") for _ in range(2))
    first.abort()
    await asyncio.sleep(0.01)
    assert Client(site.server, HEAD % 0).status == 200
    await site.stop()


@virtual
async def test_endpoint_handles_a_limited_size_of_bodies_at_a_time():
    begun = []

    async def handler(call):
        begun.append(len(call.request.body))
        await asyncio.sleep(1)
        return HandlerResult(None)

    bound, size = BoundHandler(make_services(), handler, None, None), DECODED_BODY_BYTES // 8
    requests = [Request("POST", "/", body=bytes(each)) for each in [size] * 20 + [100]]
    handled = asyncio.gather(*map(bound.handle, requests))
    await asyncio.sleep(0.5)
    assert begun == [size] * 8 + [100]
    await handled
    assert len(begun) == len(requests)
