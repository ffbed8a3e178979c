"""A node that has restarted does not present its old snapshot as the cluster's state."""

import asyncio

import pytest

from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client.errors import Unavailable


@virtual
async def test_a_restarted_node_serves_no_reads_until_it_has_caught_up(history_nodes):
    nodes = history_nodes("abc")
    job = await (await nodes.ready()).create(queue="mail", payload=1)
    await nodes.settled()
    for name in "abc":
        nodes.kill(name)
    await nodes.start("a")
    alone = nodes.client("a", timeout_ms=300)
    for listed in (alone.jobs(), alone.schedules(), alone.dead()):
        with pytest.raises(Unavailable, match=r"not caught up since it started.*no leader"):
            await anext(listed, None)
    for path in ("queues", "queues/mail", "history/executions", "events?follow=false"):
        assert (await nodes.ask(ADMIN, "GET", f"/v1/{path}", node="a")).status == 503
    assert (await alone.cluster()).leader is None

    await nodes.start("b")
    await nodes.settled()
    nodes.kill("b")
    await asyncio.sleep(5)
    assert [one.job_id async for one in alone.jobs()] == [job.job_id], "stale reads need no quorum"
