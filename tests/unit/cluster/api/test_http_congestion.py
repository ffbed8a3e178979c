"""A congested node rejects new jobs before it does any work on them."""

import asyncio
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from support.clock_nodes import Nodes
from support.fixtures import call_handler
from support.raft_harness import virtual
from timeball.client import Client
from timeball.client.errors import InvalidRequest
from timeball.client.testing.transport import VirtualNetwork
from timeball.client.transport.http import drive
from timeball.cluster.api.errors.problems import as_timeball_error, problem_response
from timeball.cluster.http.messages import Request
from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.state.schema.operations import CreateJobs, NewJob


@pytest.mark.parametrize("path", ["/v1/jobs", "/v1/jobs/batch"])
async def test_congested_node_rejects_creates_unparsed_with_retry_after(
    path: str, services_with: Any
) -> None:
    request = Request(method="POST", path=path, body=b"no JSON", body_format="json")
    with pytest.raises(Overloaded) as refused:
        await call_handler(services_with(congested=lambda: True), request)
    answer = problem_response(as_timeball_error(refused.value), "json")
    assert (answer.status, answer.headers["Retry-After"]) == (503, "1")
    with pytest.raises(InvalidRequest):
        await call_handler(services_with(congested=lambda: False), request)


async def test_queued_batches_are_rejected_if_the_node_becomes_congested_meanwhile(services_with):
    congested = False
    services = services_with(congested=lambda: congested)
    for _ in range(2):
        await services.admit_batch()
    waiting = [asyncio.create_task(services.admit_batch()) for _ in range(3)]
    await asyncio.sleep(0)
    services.batch_slots.release()
    await waiting[0]
    assert not waiting[1].done()
    congested = True
    services.batch_slots.release()
    refusals = await asyncio.gather(*waiting[1:], return_exceptions=True)
    assert [type(refusal) for refusal in refusals] == [Overloaded, Overloaded]
    assert not services.batch_slots.locked()


async def test_batch_that_waited_too_long_for_admission_is_rejected(services_with, monkeypatch):
    services, loop = services_with(congested=lambda: False), asyncio.get_running_loop()
    now_s = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now_s)
    for _ in range(2):
        await services.admit_batch()
    waiting = asyncio.create_task(services.admit_batch())
    await asyncio.sleep(0)
    now_s += 1.1
    services.batch_slots.release()
    with pytest.raises(Overloaded):
        await waiting


@virtual
async def test_create_that_meets_a_short_congestion_is_retried_soon_and_counted(monkeypatch):
    nodes = await Nodes("a").start()
    leader = await nodes.serving()
    network = VirtualNetwork(leader.application.handle)
    transport = SimpleNamespace(drive=partial(drive, send=network.send))
    client = Client("http://node", transport=transport, rng=Random(1))
    began_s = nodes.loop.time()
    # A write has waited for just too long, and is about to commit.
    stalled = leader.group.commit.propose(CreateJobs("", [NewJob("q", b"")]))
    monkeypatch.setattr(leader.group.commit, "_clock", lambda: nodes.loop.time() + 0.52)
    await client.create()
    assert stalled.done()
    assert 0.02 <= nodes.loop.time() - began_s < 0.1
    assert b"timeball_overload_refusals_total 1" in await leader.metrics.scrape()
