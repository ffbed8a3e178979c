"""A client logs that no node responds when that is so, and not when a call is only slow."""

import asyncio
from random import Random

import pytest

from support.clock_nodes import Nodes
from support.raft_harness import virtual
from timeball.client import Client, OutcomeUnknown, Unavailable
from timeball.client.testing.transport import VirtualNetwork
from timeball.client.transport.http import drive
from timeball.cluster.http.messages import Response


class BusyHost(Nodes):
    """One whole node in virtual time. It is its client's transport."""

    def __init__(self, slow_for_s, *, hangs=False):
        super().__init__("a")
        self.checks = 0
        self.network = VirtualNetwork(self._handle)
        self._slow_for_s = slow_for_s
        self._hangs = hangs

    async def client(self, **options):
        await self.start()
        await self.serving()
        self._slow_until_s = self.loop.time() + self._slow_for_s
        return Client("http://node", transport=self, rng=Random(1), **options)

    async def drive(self, steps):
        return await drive(steps, self.network.send)

    async def _handle(self, request):
        is_check = request.method == "GET"
        self.checks += is_check
        if self.loop.time() < self._slow_until_s:
            await asyncio.sleep(0.5 if is_check and not self._hangs else 60)
        return await self.nodes["a"].application.handle(request)


@pytest.mark.parametrize("calls", [1, 50])
@virtual
async def test_calls_that_outlast_their_attempts_log_no_outage(calls, caplog):
    host = BusyHost(slow_for_s=8)
    client = await host.client()
    await asyncio.gather(*(client.create() for _ in range(calls)))
    assert "responds" not in caplog.text
    assert 1 <= host.checks <= 3


@virtual
async def test_slow_call_with_a_failover_wait_spends_no_time_on_a_check(caplog):
    host = BusyHost(slow_for_s=1.5)
    await (await host.client(failover_wait_ms=3_000)).create()
    assert (host.checks, "responds" in caplog.text) == (0, False)


@virtual
async def test_node_that_hangs_is_logged_two_seconds_after_the_first_timeout(caplog):
    client = await BusyHost(slow_for_s=100, hangs=True).client()
    creating = asyncio.create_task(client.create())
    await asyncio.sleep(7.1)
    assert caplog.text.count("No Timeball node responds at http://node") == 1
    with pytest.raises(OutcomeUnknown):
        await creating
    assert caplog.text.count("responds") == 1


@virtual
async def test_node_that_ends_during_a_slow_call_is_logged(caplog):
    host = BusyHost(slow_for_s=100)
    creating = asyncio.create_task((await host.client()).create())
    await asyncio.sleep(6)
    assert "responds" not in caplog.text
    host.network.cut()
    await asyncio.sleep(2)
    assert "No Timeball node responds" in caplog.text
    creating.cancel()


class Ingress:
    """A proxy without a route to the nodes. Like many, it has a health check of its own."""

    async def drive(self, steps):
        return await drive(steps, VirtualNetwork(self._handle).send)

    async def _handle(self, request):
        return Response(200 if request.path == "/healthz" else 404, b"ok", "text/plain")


@virtual
async def test_health_check_of_a_proxy_does_not_hide_its_missing_route(caplog):
    with pytest.raises(Unavailable, match="another server responds 404"):
        await Client("http://proxy", transport=Ingress(), rng=Random(1)).create()
    assert caplog.text.count("another server responds 404") == 1
