"""The warnings of a changed schedule, on each way to change it, with nodes in virtual time."""

import asyncio
import logging

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Cron, Worker, use_client
from timeball.client.api import queues as queue_calls
from timeball.client.messages import JobPut, NamedJob, ScheduleApply
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

BERLIN, NO_ZONE = Cron("0 9 * * *", "Europe/Berlin"), Cron("0 9 * * *")
MOVES = "moves the schedule from Europe/Berlin to UTC"


@pytest.fixture(autouse=True)
def _nothing_was_warned_of(monkeypatch):
    monkeypatch.setattr(queue_calls, "_warned", set())


def warnings(caplog):
    logged = [
        each for each in caplog.records if each.name in ("timeball.client", "timeball.worker")
    ]
    return [each.getMessage() for each in logged if each.levelno >= logging.WARNING]


@virtual
@pytest.mark.parametrize("dry_run", [True, False])
async def test_apply_warns_of_a_dropped_time_zone(dry_run):
    client = (await AuthNodes().start()).client()

    async def apply(schedule, dry_run=False):
        jobs = (NamedJob("report", JobPut(schedule=schedule)),)
        (result,) = (await client.apply_schedules(ScheduleApply(jobs, dry_run=dry_run))).results
        return result.warnings

    assert await apply(BERLIN) == []
    assert await apply(BERLIN) == []
    (warning,) = await apply(NO_ZONE, dry_run)
    assert MOVES in warning


@virtual
async def test_deploy_that_drops_a_time_zone_warns_once(caplog):
    client = (await AuthNodes().start()).client()
    for schedule in (BERLIN, NO_ZONE, NO_ZONE):
        app = App("shop")

        @app.task(name="report", schedule=schedule)
        async def report() -> None: ...

        async with Worker(client, tasks=app):
            await asyncio.sleep(1)
    (warning,) = warnings(caplog)
    assert MOVES in warning


@virtual
async def test_put_schedule_warns_with_a_limited_key(caplog):
    nodes = await AuthNodes().start()
    client = nodes.client(await nodes.create_key("shop", "submit", "read", queues=["shop"]))

    @App("shop", queue="shop").task(name="report")
    async def report() -> None: ...

    with use_client(client):
        await report.aput_schedule("shop.daily", BERLIN)
        await report.aput_schedule("shop.daily", NO_ZONE)
    (warning,) = warnings(caplog)
    assert MOVES in warning


@virtual
async def test_put_warns_while_the_budget_is_full(caplog):
    nodes = await AuthNodes().start()
    client = nodes.client()
    await client.put_job("report", schedule=BERLIN)
    await (await nodes.serving()).group.commit.propose(SetBudget(Budget(1)))
    await client.put_job("report", schedule=NO_ZONE)
    (warning,) = warnings(caplog)
    assert MOVES in warning


@virtual
async def test_put_that_is_repeated_after_a_failover_has_the_same_warning():
    nodes = await AuthNodes("abc").start()
    await nodes.client().put_job("report", schedule=BERLIN)
    put = (ADMIN, "PUT", "/v1/jobs/by-name/report", JobPut(schedule=NO_ZONE))
    first = await nodes.ask(*put, timeball_request_id="once")
    leader = await nodes.serving()
    nodes.kill(next(name for name, node in nodes.nodes.items() if node is leader))
    repeated = await nodes.ask(*put, timeball_request_id="once")
    (warning,) = repeated.body["warnings"]
    assert MOVES in warning
    assert first.body["warnings"] == [warning]


@virtual
async def test_put_warns_of_an_undeclared_limit(caplog):
    client = (await AuthNodes().start()).client()
    await client.put_job("report", schedule=BERLIN, limits=["tokns"])
    (warning,) = warnings(caplog)
    assert "nothing has declared limit 'tokns'" in warning
