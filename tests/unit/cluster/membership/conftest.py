"""Whole nodes that are added and removed, in virtual time, and forward requests to each other."""

import asyncio
import copy
import random
from contextlib import asynccontextmanager
from types import SimpleNamespace

import aiohttp
import pytest

from support.archive.history_nodes import HistoryNodes
from support.auth_nodes import ADMIN
from support.raft_harness import Member
from timeball.client import Client
from timeball.client.testing.transport import DirectTransport, VirtualNetwork
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply
from timeball.cluster.http.messages import Request
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL


class Web:
    """Stands in for the sockets of clients and of forwarders. No host name is ever resolved."""

    max_wait_s = VirtualNetwork(None).max_wait_s

    def __init__(self, nodes):
        self._nodes = nodes
        self._source = None
        self.routes = {}
        """The node that responds in place of an address's own; None if nothing does."""
        self.cut = set()
        """Pairs of nodes of which the first cannot connect to the second."""
        self.given_a_key = set()
        """The hosts in `routes` to which a node has sent an API key."""

    def of(self, name):
        """Return the same network, as a node's forwarder uses it."""
        own = copy.copy(self)
        own._source = name
        return own

    def _node_at(self, url):
        running = [node for node in self._nodes.nodes.values() if not node.http.draining]
        address = str(url).split("/")[2]
        own = next((node.me.name for node in running if str(node.me.http) == address), None)
        name = None if (self._source, own) in self.cut else self.routes.get(address, own)
        return next((node for node in running if node.me.name == name), None)

    async def send(self, send):
        if (node := self._node_at(send.url)) is None:
            return NoReply(FailureKind.UNREACHABLE, "connection refused")
        return await VirtualNetwork(node.application.handle).send(send)

    async def open(self, send, run):
        return await VirtualNetwork(self._node_at(send.url).application.handle).open(send, run)

    def get(self, url, **options):
        return self.request("GET", url, **options)

    @asynccontextmanager
    async def request(self, method, url, *, headers, data=None, **_):
        if "authorization" in headers and url.raw_authority in self.routes:
            self.given_a_key.add(url.host)
        if (node := self._node_at(url)) is None:
            raise aiohttp.ConnectionTimeoutError
        sent = {"host": url.host, **{name.lower(): value for name, value in headers.items()}}
        body = b"" if data is None else data.read()
        request = Request(method, url.raw_path, url.raw_query_string, sent, body)
        response = await node.application.handle(request)
        yield SimpleNamespace(
            status=response.status,
            content_length=len(response.body),
            headers={**response.headers, "Content-Type": response.content_type},
            read=lambda: asyncio.sleep(0, response.body),
        )

    async def close(self):
        pass


class GrowingNodes(HistoryNodes):
    """A node's file lists the members of the time when it was added, and is never updated."""

    def __init__(self, directory, names="abc"):
        super().__init__(directory, names)
        self._tables = self._config[self._config.index("[limits]") :].replace(
            "[process]\n", "[process]\nallowed_hosts = []\n"
        )
        self._files = dict.fromkeys(names, self._file(names))
        self.web = Web(self)
        self.exits = {}
        """The task that gives each node's exit code."""

    @staticmethod
    def addresses(name):
        return {"raft": f"{name}.test:7101", "http": f"{name}.test:7001"}

    def _file(self, names, head=""):
        table = "[[nodes]]\nname = '{}'\nraft = '{raft}'\nhttp = '{http}'\n"
        nodes = "".join(table.format(name, **self.addresses(name)) for name in names)
        return f"name = 'growing'\nsecret = '0123456789abcdef'\n{head}{nodes}{self._tables}"

    async def __aenter__(self):
        await self.start()
        await self.wait(
            lambda: all(n.group.state.level == SUPPORTED_LEVEL for n in self.nodes.values())
        )
        return self

    async def start(self, *names):
        for name in names or self.members:
            self._config = self._files[name]
            await super().start(name)
            self.nodes[name].forwarder._session = self.web.of(name)
            self.exits[name] = asyncio.create_task(self._run(name))
        return self

    def kill(self, name, power_lost=False):
        self.exits[name].cancel()
        super().kill(name, power_lost)

    async def _run(self, name):
        code = await self.nodes[name].run()
        del self.nodes[name]
        self.members[name].up = False
        return code

    def client(self, names="abcdefgh", key=ADMIN):
        """A client with default options, and the URLs of these nodes."""
        urls = [f"https://{self.addresses(name)['http']}" for name in names]
        rng = random.Random(self.rng.random())
        return Client(urls, api_key=key, transport=DirectTransport(self.web), rng=rng)

    async def admit(self, name, archive=""):
        """Add a node without starting it."""
        added = await self.client().add_member(name, **self.addresses(name))
        head = f"join = true\ncluster_id = '{added.cluster_id}'\n"
        self._files[name] = self._file([one.name for one in added.members], head)
        self.members[name], self.skews[name], self.archive_settings[name] = Member(name), 0, archive
        return added

    async def grow(self, name, archive=""):
        await self.admit(name, archive)
        await self.start(name)
        await self.wait(lambda: self.nodes[name].group.ready)

    async def member(self, name):
        return next(one for one in (await self.client().members()).members if one.name == name)


@pytest.fixture
def growing(tmp_path):
    return lambda names="abc": GrowingNodes(tmp_path, names)
