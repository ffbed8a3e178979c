"""Two fleets of one app that differ in a task's queue: a move, or staging beside production."""

import pytest

from timeball.client import App, Cron, Worker, use_client
from timeball.client.testing import VirtualCluster

ADVICE = "give each App its own name"


def fleet(queue, app):
    return app.task(name="remind", queue=queue)(lambda: None)


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        with use_client(cluster.client()):
            yield cluster


async def advice(cluster, caplog):
    """Return the severities of the findings, and the levels of the log lines, that give it."""
    found = (await cluster.client().findings()).findings
    logged = [one.levelname for one in caplog.records if ADVICE in one.getMessage()]
    return [one.severity for one in found if ADVICE in one.detail], logged


@pytest.mark.parametrize("version", [None, "1"])
@pytest.mark.parametrize("stays", [True, False])
async def test_schedules_move_and_a_fleet_that_stays_is_reported(cluster, caplog, stays, version):
    old, new = (fleet(queue, App("shop", version=version)) for queue in ("live", "staging"))
    await old.aput_schedule("ann", Cron("@yearly"))
    async with Worker(cluster.client(), tasks=[old]) as first:
        await cluster.advance(minutes=5)
        async with Worker(cluster.client(), tasks=[new]):
            await cluster.advance(minutes=9)
            assert await advice(cluster, caplog) == ([], [])
            if not stays:
                await first.__aexit__(None, None, None)
            await cluster.advance(minutes=2)
            for _ in range(2):  # each fleet repeats its declarations
                await cluster.advance(seconds=16)
            assert await advice(cluster, caplog) == (["warning"] * stays, ["WARNING"] * 2 * stays)
            assert (await old.aget_schedule("ann")).queue == "staging"


@pytest.mark.parametrize("other", [{"name": "shop-staging"}, {"name": "shop", "queue": "staging"}])
async def test_apps_of_their_own_keep_their_schedules_and_get_no_warning(cluster, caplog, other):
    live, staging = fleet("live", App("shop")), fleet("staging", App(**other))
    await live.aput_schedule("ann", Cron("@yearly"))
    async with Worker(cluster.client(), tasks=[live]), Worker(cluster.client(), tasks=[staging]):
        await cluster.advance(minutes=12)
        assert await advice(cluster, caplog) == ([], [])
        assert (await live.aget_schedule("ann")).queue == "live"
