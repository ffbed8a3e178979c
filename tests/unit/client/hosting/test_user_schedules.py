"""Reading, listing, pausing and triggering a task's schedules by the names that their puts gave."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Conflict, Cron, Every, use_client
from timeball.client.testing import RecordingCluster
from timeball.cluster.api.endpoints import task_schedules

NINE = Cron("0 9 * * *", "Europe/Berlin")
FIRST = datetime(2026, 1, 1, 8, tzinfo=UTC)


@dataclass
class Plan:
    since: date


def define(ran=None, **options):
    app = App("shop")

    @app.task(name="remind", **options)
    def remind(user: str, plan: Plan | None = None, token: int = 0) -> None:
        ran.append(user)

    return remind


@pytest.fixture
def cluster():
    with RecordingCluster(start="2026-01-01T00:00Z") as cluster:
        yield cluster


@pytest.mark.parametrize("name", ["ann", "ann@example.com", "ü" * 100])
def test_schedule_is_read_paused_resumed_and_triggered_by_its_name(cluster, name):
    remind = define(ran := [])
    assert remind.get_schedule(name) is None
    remind.put_schedule(name, NINE, "ann", Plan(date(2025, 5, 1)))
    schedule = remind.get_schedule(name)
    assert (schedule.name, schedule.next_at, schedule.paused) == (name, FIRST, False)
    assert schedule.args == {"user": "ann", "plan": Plan(date(2025, 5, 1))}
    assert schedule.schedule.expression == "0 9 * * *"

    schedule.pause()
    cluster.advance(days=2)
    (listed,) = remind.list_schedules()
    assert (listed.name, listed.paused, listed.next_at, ran) == (name, True, None, [])
    assert (schedule.paused, schedule.next_at) == (True, None)
    assert schedule.trigger().status == "created"
    schedule.resume()
    assert (schedule.paused, schedule.next_at) == (False, FIRST.replace(day=3))
    cluster.advance(days=1)
    assert ran == ["ann", "ann"]

    assert remind.delete_schedule(name)
    assert (remind.get_schedule(name), remind.list_schedules()) == (None, [])
    with pytest.raises(Conflict):
        schedule.pause()


def test_listed_schedule_can_be_put_again(cluster):
    remind, monthly = define(), Every(months=1, start=FIRST, time_zone="Europe/Berlin")
    remind.put_schedule("ann", monthly, "ann")
    (listed,) = remind.list_schedules()
    assert remind.put_schedule(listed.name, listed.schedule, **listed.args).status == "unchanged"


def test_schedules_of_other_tasks_and_apps_are_not_found(cluster):
    remind = define()
    other = remind.app.task(name="other")(remind.function)
    foreign = App("blog", queue="blog").task(name="remind")(remind.function)
    other.put_schedule("ann", NINE, "ann")
    foreign.put_schedule("bob", NINE, "bob")
    assert [remind.get_schedule("ann"), remind.get_schedule("bob")] == [None, None]
    assert remind.list_schedules() == []


def test_schedule_that_was_put_in_a_queue_is_found_but_changed_only_there(cluster):
    remind = define()
    in_eu = remind.with_options(queue="eu")
    in_eu.put_schedule("ann", NINE, "eu")
    assert remind.get_schedule("ann").queue == "eu"
    assert remind.with_options(queue="us").get_schedule("ann") is None
    with pytest.raises(Conflict, match=r"with_options\(queue='eu'\)"):
        remind.delete_schedule("ann")
    assert remind.put_schedule("ann", NINE, "default").status == "created"
    assert remind.get_schedule("ann").args == {"user": "default"}
    assert [len(remind.list_schedules()), len(in_eu.list_schedules())] == [2, 1]


def test_sensitive_arguments_are_masked_only_in_a_list(cluster):
    remind = define(sensitive=["token"])
    remind.put_schedule("ann", NINE, "ann", token=12345678)
    assert remind.get_schedule("ann").args == {"user": "ann", "token": 12345678}
    assert remind.list_schedules()[0].args == {"user": "ann", "token": "***"}


@pytest.mark.usefixtures("with_store")
def test_large_argument_is_loaded_from_the_store(cluster):
    remind = define()
    remind.put_schedule("ann", NINE, user := "a" * 100_000)
    assert remind.get_schedule("ann").args == remind.list_schedules()[0].args == {"user": user}


def test_task_manages_its_schedules_while_it_runs(cluster):
    @App("shop").task
    def remind(user: str) -> None:
        remind.get_schedule(user).pause()

    remind.put_schedule("ann", NINE, "ann")
    cluster.advance(days=1)
    assert remind.get_schedule("ann").paused


@virtual
async def test_async_methods_need_only_the_role_submit_in_the_tasks_queue(monkeypatch):
    monkeypatch.setattr(task_schedules, "MAX_SCANNED", 2)
    nodes, remind = AuthNodes(), define(queue="mail")
    await nodes.start()
    key = await nodes.create_key("web", "submit", queues=["mail"])
    with use_client(nodes.client()):
        await remind.with_options(queue="hidden").aput_schedule("zoe", NINE, "zoe")
    with use_client(nodes.client(key)):
        await asyncio.gather(*(remind.aput_schedule(name, NINE, name) for name in "edcba"))
        schedule = await remind.aget_schedule("c")
        await schedule.pause()
        listed = await remind.alist_schedules()
        assert [(x.name, x.paused) for x in listed] == [(x, x == "c") for x in "abcde"]
        await schedule.resume()
        assert (await schedule.trigger()).status == "created"
        assert await remind.aget_schedule("zoe") is None
