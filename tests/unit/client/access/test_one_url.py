"""A client with one DNS name or load balancer keeps working while the nodes behind it change."""

import contextlib
import inspect
import socket
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import msgspec
import pytest

from timeball.client import Client, SyncClient
from timeball.client.transport.failover import Backoff

NAME = "timeball.test"
NO_LEADER = {"type": "urn:timeball:problem:no-leader", "title": "No leader", "status": 503}
OVERLOADED = {"type": "urn:timeball:problem:overloaded", "title": "Overloaded", "status": 503}


class Machine(ThreadingHTTPServer):
    """Responds with its address, or with the problem that `fault` gives for the connection."""

    def __init__(self, address, port):
        super().__init__((address, port), Handler)
        self.connections = []
        self.fault = lambda _number: None
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()

    def stop(self):
        self.shutdown()
        for connection in self.connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self.server_close()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def setup(self):
        super().setup()
        self.number = len(self.server.connections)
        self.server.connections.append(self.connection)

    def do_GET(self):
        problem = self.server.fault(self.number)
        body = msgspec.msgpack.encode(problem or {"node": self.server.server_name, "nodes": []})
        self.send_response(503 if problem else 200)
        self.send_header("Content-Type", f"application/{'problem+' if problem else ''}msgpack")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Site:
    """Machines on loopback addresses, and the DNS records of their common name."""

    def __init__(self):
        self.machines, self.records, self.port = [], [], 0

    def start(self):
        address = f"127.0.0.{len(self.machines) + 1}"
        machine = Machine(address, self.port)
        machine.server_name, self.port = address, machine.server_port
        self.machines.append(machine)
        self.records.append(address)
        return machine

    def resolve(self, host, port, *_, **__):
        assert host == NAME
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (one, port)) for one in self.records]


@pytest.fixture
def site(monkeypatch):
    made = Site()
    monkeypatch.setattr(socket, "getaddrinfo", made.resolve)
    monkeypatch.setattr(socket, "getfqdn", str)
    made.start()
    yield made
    for machine in made.machines:
        machine.stop()


@pytest.fixture(params=[Client, SyncClient])
async def ask(request, site):
    """Makes a call, and returns the address that served it. Its retries never pause."""
    client = request.param(f"http://{NAME}:{site.port}", backoff=Backoff(0, 0))

    async def result(value):
        return await value if inspect.isawaitable(value) else value

    async def call():
        return (await result(client.node_statuses())).node

    yield call
    await result(client.close())


async def test_name_is_resolved_again_as_each_machine_is_replaced(site, ask):
    assert await ask() == "127.0.0.1"
    for _ in range(2):
        old, new = site.machines[-1], site.start()
        site.records.remove(old.server_name)
        old.stop()
        assert await ask() == new.server_name


async def test_client_leaves_an_address_whose_node_has_no_leader(site, ask):
    assert await ask() == "127.0.0.1"
    site.start()
    site.machines[0].fault = lambda _: NO_LEADER
    assert [await ask(), await ask()] == ["127.0.0.2"] * 2
    assert len(site.machines[0].connections) == 1


async def test_client_reconnects_to_a_load_balancer_whose_node_has_no_leader(site, ask):
    site.machines[0].fault = lambda number: NO_LEADER if number == 0 else None
    assert await ask() == "127.0.0.1"


async def test_client_keeps_its_connection_to_an_overloaded_node(site, ask):
    problems = [None, OVERLOADED]
    site.machines[0].fault = lambda _: problems.pop()
    assert await ask() == "127.0.0.1"
    assert len(site.machines[0].connections) == 1
