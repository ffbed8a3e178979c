"""Three whole nodes in virtual time, which clients and peers reach by URL until one fails."""

import asyncio
from functools import partial
from random import Random

from support.auth_nodes import ADMIN, AuthNodes
from timeball.client import Client, Unavailable
from timeball.client.testing.transport import VirtualNetwork
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply
from timeball.client.transport.http import drive
from timeball.cluster.api.encoding.handler_results import HOPS

REFUSED = NoReply(FailureKind.UNREACHABLE, "connection refused")


class ReachableNodes(AuthNodes):
    """A killed node refuses connections, and a paused one hangs. It is the clients' transport."""

    def __init__(self):
        super().__init__("abc")
        self.urls = {name: f"http://h:{port}" for port, name in enumerate("abc", 7111)}
        self.requests = []
        """The method and path of each request of a client."""

    async def start(self, *names):
        await super().start(*names)
        for name in names or self.members:
            forwarder = self.nodes[name].forwarder
            forwarder._send, forwarder._ask = partial(self._forward, name), partial(self._ask, name)
        return self

    def connect(self, *names, **options) -> Client:
        """Return a client that knows these nodes, in this order, or else all."""
        urls = [self.urls[name] for name in names or self.urls]
        options = {"api_key": "", "rng": Random(1), **options}
        return Client(urls, transport=self, **options)

    async def drive(self, steps):
        return await drive(steps, partial(self._exchange, "send"))

    async def open(self, send):
        return await self._exchange("open", send)

    async def close(self):
        """There are no connections."""

    async def _exchange(self, kind, send):
        self.requests.append(f"{send.method} {send.path}")
        if self._name(send.url) not in self.nodes:
            return REFUSED
        send.headers["Authorization"] = f"Bearer {ADMIN}"
        return await getattr(VirtualNetwork(partial(self._handle, send.url)), kind)(send)

    def _name(self, url):
        return next(name for name, own in self.urls.items() if own == url)

    async def _handle(self, url, request):
        if self._name(url) in self.wire.paused:
            await asyncio.Future()
        return await self.nodes[self._name(url)].application.handle(request)

    async def _ask(self, source, url, request):
        target = self._name(url)
        if (
            target not in self.nodes
            or target in self.wire.paused
            or (source, target) in self.wire.cut
        ):
            raise Unavailable(f"{url}: no response", retry_after_ms=200)
        return await self._handle(url, request)

    async def _forward(self, source, url, request, *, write):
        return await self._ask(source, url, request.with_headers({**request.headers, HOPS: "1"}))
