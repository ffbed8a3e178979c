"""A local cluster in which all peer and client traffic passes through proxies.

Each node has its own configuration, with its real addresses for itself and proxy addresses for its
peers, for both Raft and forwarded HTTP. The harness (`LocalCluster.url`) connects directly, so it
can observe nodes that clients cannot reach.
"""

import itertools
import os
import random
from collections.abc import Callable
from pathlib import Path

from timeball.bench.chaos.haproxy import HaProxy
from timeball.bench.chaos.proxy import Links
from timeball.bench.harness.refusals import BenchCluster
from timeball.cluster.dev.local_cluster import LOOPBACK, free_ports

CLIENTS = "clients"
"""The name that represents all clients and workers in proxy rules."""


class ProxiedCluster(BenchCluster):
    """Nodes as processes, with `links` between them that can be broken."""

    def __init__(self, config: Path) -> None:
        super().__init__(config)
        self.links = Links(random.SystemRandom())
        nodes = self.settings.nodes
        # The nodes do not listen yet, so `free_ports` may return their ports.
        taken = {address.port for node in nodes for address in (node.raft, node.http)}
        # Each node has a proxy for clients, and two for each peer: Raft and forwarded HTTP.
        needed = len(nodes) + 2 * len(nodes) * (len(nodes) - 1)
        ports = (port for port in free_ports(needed + len(taken)) if port not in taken)
        self.haproxy: HaProxy | None = None
        """Set it before `start`, to put all clients behind it."""
        self.client_urls_by_name: dict[str, str] = {}
        """Where clients reach each node."""
        for node in nodes:
            port = next(ports)
            self.links.add(CLIENTS, node.name, port, node.http.port)
            self.client_urls_by_name[node.name] = f"{node.http_url.rpartition(':')[0]}:{port}"
        text = config.read_text("utf-8")
        shown = {node.name: text for node in nodes}
        for one, other in itertools.permutations(nodes, 2):
            for address in (other.raft, other.http):
                port = next(ports)
                self.links.add(one.name, other.name, port, address.port)
                shown[one.name] = shown[one.name].replace(f'"{address}"', f'"{LOOPBACK}:{port}"')
        for name, own in shown.items():
            # The configuration contains the cluster's secret.
            descriptor = os.open(self.config_of(name), os.O_WRONLY | os.O_CREAT, 0o600)
            with os.fdopen(descriptor, "w", encoding="utf-8") as file:
                file.write(own)

    @property
    def client_urls(self) -> list[str]:
        """The URLs for a client that may use any node."""
        if self.haproxy is not None:
            return [self.haproxy.url]
        return list(self.client_urls_by_name.values())

    def bypass_proxies(self) -> None:
        """Connect everything directly. Call it before `start`, if no link will be broken."""
        self.client_urls_by_name = {name: self.url(name) for name in self.names}
        for name in self.names:
            self.config_of(name).write_bytes(self.config.read_bytes())

    def config_of(self, name: str) -> Path:
        return self.config.with_name(f"{self.config.stem}-{name}.toml")

    async def start(self, on_delay: Callable[[str], None] | None = None) -> None:
        """Start the proxies, then the nodes; see `LocalCluster.start`."""
        await self.links.start()
        await super().start(on_delay)
        if self.haproxy is not None:
            try:
                # HAProxy connects to our proxies, so that network faults still affect the clients.
                await self.haproxy.start(self.settings, self.client_urls_by_name)
            except BaseException:
                # A failed `__aenter__` gets no `__aexit__`, and the nodes already run.
                await self.close()
                raise
            self.client_urls_by_name = self.haproxy.urls_by_node

    async def close(self) -> None:
        """Stop every node, then the proxies."""
        try:
            await super().close()
        finally:
            if self.haproxy is not None:
                await self.haproxy.close()
            await self.links.close()
