"""A slow or failing resolver delays a client's first connection, and nothing else."""

import asyncio
import inspect
import os
import socket
import subprocess
import sys
import threading
import uuid
import warnings
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import msgspec
import pytest

from timeball import _names
from timeball.client import Client, SyncClient, Unavailable
from timeball.client.testing.virtual_time import VirtualTime

BODY = msgspec.msgpack.encode({"node": "a", "nodes": []})
_getaddrinfo = socket.getaddrinfo


class Handler(BaseHTTPRequestHandler):
    """Speaks HTTP/1.0, so each request needs a new connection."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "application/msgpack")
        self.end_headers()
        self.wfile.write(BODY)

    def log_message(self, *_):
        pass


class Resolver:
    """Maps every name to this machine. It answers only while `answers` is set."""

    def __init__(self):
        self.answers = threading.Event()
        self.answers.set()
        self.error = None
        self.address = "127.0.0.1"
        self.asked = []

    def __call__(self, host, port, *arguments, **options):
        if host.endswith(".test"):
            self.asked.append(host)
            assert self.answers.wait(60)
            if self.error is not None:
                raise self.error
            host = self.address
        return _getaddrinfo(host, port, *arguments, **options)


@pytest.fixture
def resolver(monkeypatch):
    made = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", made)
    yield made
    made.answers.set()
    join_lookups()


@pytest.fixture
def port(monkeypatch):
    monkeypatch.setattr(socket, "getfqdn", str)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server.server_port
        server.shutdown()


@pytest.fixture
def host():
    return f"{uuid.uuid4().hex}.test"


@pytest.fixture
def url(host, port):
    return f"http://{host}:{port}"


@pytest.fixture(params=[Client, SyncClient])
def call(request):
    """Calls a method of a new client."""

    async def result(value):
        return await value if inspect.isawaitable(value) else value

    async def call(urls, method="node_statuses", **options):
        client = request.param(urls, **{"timeout_ms": 10_000} | options)
        try:
            return await result(getattr(client, method)())
        finally:
            await result(client.close())

    return call


def join_lookups():
    for thread in threading.enumerate():
        if thread.name == "timeball-lookup":
            thread.join()


async def test_lookup_needs_no_thread_of_the_default_pool(resolver, url):
    loop, done = asyncio.get_running_loop(), threading.Event()
    loop.set_default_executor(ThreadPoolExecutor(1))
    busy = loop.run_in_executor(None, done.wait)
    try:
        async with Client(url, timeout_ms=5_000) as client:
            assert (await client.node_statuses()).node == "a"
    finally:
        done.set()
        await busy


async def test_call_ends_at_its_deadline_unsent_and_names_the_lookup(resolver, host, url, call):
    resolver.answers.clear()
    with pytest.raises(Unavailable, match=f"the lookup of the name {host} is slow"):
        await call(url, "create", timeout_ms=300)
    assert resolver.asked == [host]


async def test_lookup_that_outlasts_an_attempt_serves_the_next_and_is_logged(
    resolver, host, url, call, caplog, monkeypatch
):
    monkeypatch.setattr(_names, "WARN_S", 0.1)
    resolver.answers.clear()
    threading.Timer(0.8, resolver.answers.set).start()
    assert (await call(url, attempt_timeout_ms=300)).node == "a"
    join_lookups()
    assert resolver.asked == [host]
    assert caplog.text.count(f"the lookup of the name {host} took") == 1


@pytest.mark.slow
async def test_long_poll_has_its_whole_time_after_a_slow_lookup(resolver, host, kit):
    resolver.answers.clear()
    threading.Timer(3, resolver.answers.set).start()
    async with (
        kit.peers(1) as [peer],
        Client(peer.url.replace("127.0.0.1", host), attempt_timeout_ms=2_500) as client,
    ):
        await client.claim(worker="w", wait_ms=3_000)
        assert len(peer.seen) == 1


async def test_clients_of_a_process_share_an_answer(resolver, host, url, call, monkeypatch):
    monkeypatch.setattr(_names, "FRESH_S", 600)
    for _ in range(3):
        await call(url)
    assert resolver.asked == [host]


@pytest.mark.parametrize(
    "error",
    [
        None,
        socket.gaierror(socket.EAI_AGAIN, "try again"),
        socket.gaierror(socket.EAI_NONAME, "Name or service not known"),
        OSError(24, "Too many open files"),
    ],
    ids=["silent", "failing", "unknown name", "no files"],
)
async def test_old_addresses_serve_while_the_resolver_does_not(
    resolver, host, port, url, call, error
):
    await call(url)
    _names.expire(host, port)
    resolver.error = error
    if error is None:
        resolver.answers.clear()
    else:
        _names._name(host, port).refresh().ended.result()
    assert (await call(url)).node == "a"


async def test_name_that_returns_with_a_new_address_is_followed(resolver, host, port, url, call):
    """A pod's name is unknown while it is being replaced."""
    resolver.address = "::1"  # nothing listens there
    await _names.resolve(host, port, limit_s=10)
    resolver.error = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    with pytest.raises(Unavailable):
        await call(url, timeout_ms=300)
    resolver.error = None
    resolver.address = "127.0.0.1"
    assert (await call(url)).node == "a"


async def test_name_that_was_never_known_is_reported(resolver, url, call):
    resolver.error = socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    with pytest.raises(Unavailable, match="Name or service not known"):
        await call(url, timeout_ms=300)
    resolver.error = None
    assert (await call(url)).node == "a"


async def test_answer_is_not_fresh_once_a_test_replaces_the_resolver(
    resolver, host, url, call, monkeypatch
):
    await call(url)
    replacement = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", replacement)
    await call(url)
    join_lookups()
    assert replacement.asked == [host]


async def test_other_nodes_are_looked_up_before_a_failover_needs_them(resolver, url, port, call):
    other = f"http://{uuid.uuid4().hex}.test:{port}"
    await call([url, other])
    join_lookups()
    resolver.answers.clear()
    assert (await call(other)).node == "a"


async def test_node_with_a_silent_name_is_passed_over(resolver, url, port, call):
    resolver.answers.clear()
    assert (await call([url, f"http://127.0.0.1:{port}"], attempt_timeout_ms=300)).node == "a"


async def test_virtual_time_stands_still_during_a_lookup(resolver, host):
    resolver.answers.clear()
    threading.Timer(0.2, resolver.answers.set).start()
    time = VirtualTime(start_ms=0, max_freeze_s=30)
    try:
        await _names.resolve(host, 7001, limit_s=5)
        assert time.now_ms == 0
    finally:
        time.release()


def test_forked_child_does_not_wait_for_the_lookup_of_its_parent(resolver, url):
    resolver.answers.clear()
    with SyncClient(url, timeout_ms=200) as client, pytest.raises(Unavailable):
        client.node_statuses()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        child = os.fork()
    if child == 0:
        try:
            socket.getaddrinfo = Resolver()
            SyncClient(url, timeout_ms=10_000).node_statuses()
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


AT_EXIT = """\
import atexit, sys
from timeball.client import SyncClient
client = SyncClient(sys.argv[1])
atexit.register(lambda: print(client.node_statuses().node))
"""
GREENLETS = """\
from gevent import monkey; monkey.patch_all(thread=sys.argv[2] == "green")
import gevent
from timeball.client import SyncClient
client = SyncClient(sys.argv[1], attempt_timeout_ms=600_000, timeout_ms=600_000)
calls = [gevent.spawn(client.node_statuses) for _ in range(10)]
print(*{each.get().node for each in calls})
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "threads"),
    [(AT_EXIT, ""), (GREENLETS, "green"), (GREENLETS, "real")],
    ids=["at exit", "gevent", "gevent without threads"],
)
def test_first_lookup_works_in_unusual_programs(port, program, threads):
    command = [sys.executable, "-c", f"import sys\n{program}", f"http://localhost:{port}", threads]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.stdout == "a\n", done.stderr
