"""`deploy check` names the upgrade steps that a program and its cluster show."""

from datetime import UTC, datetime, timedelta
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from support.deploy_checks import release, started
from timeball import App, Cron, Every, Retry, current_execution
from timeball.client import messages, use_client
from timeball.client.cli.declarations import Deploy, changes_of
from timeball.client.definitions import cron_dialects
from timeball.client.deploy_check.upgrade import upgrade_steps
from timeball.client.runtime import django_project
from timeball.client.runtime.release import VERSION
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import Discovered
from timeball.cluster.api.parsing import schedules

START = datetime(2040, 1, 1, 8, tzinfo=UTC)
WEEK = timedelta(weeks=1)
NIGHTS = [messages.WindowExcluded("* 0-5 * * *")]


async def steps(client, *tasks, forced=True):
    return await upgrade_steps(client, Discovered(list(tasks)), [], forced=forced)


async def subjects(client, expected, *tasks):
    """Return what the only step concerns, whose text must contain `expected`."""
    ((text, names),) = (await steps(client, *tasks)).items()
    assert expected in text
    return names


async def order(number: int): ...


@pytest.fixture
def bill():
    @App("shop").task(name="bill")
    async def bill(): ...

    return bill


@pytest.mark.parametrize(
    "schedule",
    [
        Cron("0 9 * * *"),
        Cron("0 9 * * *", "Asia/Tokyo"),
        messages.Union([Cron("0 9 * * *", "Asia/Tokyo"), Cron("0 9 * * *")]),
        Every(months=1, start=START),
        Every(WEEK, start=START),
        Every(WEEK, start=START + timedelta(seconds=1)),
        Every(WEEK, start=START, after_end=True),
        Every(timedelta(hours=1), start=START),
        Every(timedelta(hours=1), exclude=NIGHTS),
    ],
)
@pytest.mark.parametrize("zone", ["Europe/Berlin", "UTC", None])
async def test_check_names_exactly_the_schedules_that_the_same_put_changes(
    bill, monkeypatch, schedule, zone
):
    async with VirtualCluster(start=START - timedelta(seconds=90)) as cluster:
        with use_client(client := cluster.client()):
            await bill.aput_schedule("ann", schedule)
            monkeypatch.setattr(django_project, "time_zone", lambda: zone)
            found = await steps(client, bill)
            has_moved = (await bill.aput_schedule("ann", schedule)).status == "changed"
            named = [(names, zone in text) for text, names in found.items()]
            assert named == ([(["bill"], True)] if has_moved else [])
            assert await steps(client, bill) == {}


@pytest.mark.parametrize(("stated", "expected"), [({}, [["order"]]), ({"time_zone": "UTC"}, [])])
async def test_declared_schedule_that_gets_djangos_zone_is_named(
    client, monkeypatch, stated, expected
):
    async def nightly(): ...

    def program():
        return Discovered([release(nightly, schedule=Cron("0 3 * * *", **stated))])

    await Deploy(program()).send(client)
    monkeypatch.setattr(django_project, "time_zone", lambda: "Europe/Berlin")
    changes = await changes_of(Deploy(program()), client)
    named = await upgrade_steps(client, program(), changes, forced=True)
    assert [names for text, names in named.items() if "Europe/Berlin" in text] == expected


@pytest.mark.parametrize(
    ("version", "is_listed"), [("0.24.0", True), (VERSION, False), ("", False)]
)
async def test_steps_are_listed_unasked_only_beside_the_previous_release(
    client, version, is_listed
):
    task = release(order, priority=9)
    await client.describe_worker("w", [messages.ServedQueue(queue="default")], version=version)
    assert bool(await steps(client, task, forced=False)) == is_listed


async def test_program_with_default_options_has_no_step(client):
    task = release(order, priority=5, retry_on=KeyError)
    await started(client, task, 1)
    await task.submit(client, 2)
    assert await steps(client, task) == {}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"soft_timeout": timedelta(minutes=1)}, "SoftTimeout"),
        ({"retry": Retry(max_attempts=1)}, "--drain"),
        ({"priority": 0}, "inherits"),
        ({"partition_key": "eu"}, "inherits"),
    ],
)
async def test_options_whose_effect_has_changed_are_named(client, options, expected):
    assert await subjects(client, expected, release(order, **options)) == ["order"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [({"retry": Retry(max_attempts=1)}, "--drain"), ({"priority": 9}, "inherits")],
)
async def test_options_of_a_call_are_found_in_its_job(client, options, expected):
    await (task := release(order)).with_options(**options).submit(client, 1)
    assert await subjects(client, expected, task) == ["order"]


async def test_finished_jobs_show_refused_arguments_and_warnings(client):
    async def before(number: int, note: str):
        current_execution().warn(f"step {number} has left uncommitted writes")

    for number in (1, 2):
        await started(client, release(before), number, "x")
    refused, warned = await steps(client, release(order))
    assert "order.note: unknown field" in refused
    assert "has left uncommitted writes" in warned


async def test_jobs_that_another_app_enqueues_need_its_tag(client):
    await release(order, App("web")).submit(client, 1)
    assert await subjects(client, "`--tag of-app:web`", release(order)) == ["order"]


async def test_worker_that_names_no_task_may_be_a_runner(client):
    await client.describe_worker("w", [messages.ServedQueue(queue="default")])
    await client.create(payload={"file": "a.png"})
    assert await steps(client) == {}
    await release(order).submit(client, 1)
    assert await subjects(client, "needs --task") == ["order"]


async def test_commands_need_an_admin(client):
    await client.create(payload={"task": messages.COMMAND_TASK, "args": {"command": "true"}})
    assert await subjects(client, "role admin") == [messages.COMMAND_TASK]


async def test_stored_quartz_days_are_named(client, monkeypatch):
    with monkeypatch.context() as previous_release:
        for module in (cron_dialects, schedules):
            previous_release.setattr(module, "refuse_quartz_days", lambda *_: None)
        await client.put_job("noon", schedule=Cron("0 0 12 ? * 2"))
    await client.put_job("night", schedule=Cron("0 0 * * 2"))
    assert await subjects(client, "'0 0 12 ? * mon'") == ["noon"]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"totals": {"keys_forgotten": 3}}, "idempotency_window_ms"),
        ({"archive": messages.ArchiveView(state="complete", bytes=9, max_bytes=10)}, "max_bytes"),
    ],
)
async def test_limits_that_now_refuse_jobs_are_named(client, monkeypatch, changes, expected):
    view = replace(await client.cluster(), **changes)
    monkeypatch.setattr(type(client), "cluster", AsyncMock(return_value=view))
    assert await subjects(client, expected) == [view.cluster]
