"""A declared schedule stops when it has left the code, and returns with it.

`tests/properties/test_deploy_model.py` has the sequences of deploys. These are single rules.
"""

import asyncio
import importlib
import sys
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from types import ModuleType, SimpleNamespace

import pytest

from support.sim.checks.sizes import check_sizes
from timeball import App, Cron, current_execution, task
from timeball.client import Conflict, messages, use_client
from timeball.client.cli.declarations import Deploy, changes_of
from timeball.client.deploy_check.check import check_jobs
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import Discovered
from timeball.client.worker.hosting.hosted_worker import HostedWorker
from timeball.cluster.state.machine import StateMachine

START = datetime(2030, 1, 1, 0, 0, 30, tzinfo=UTC)
MINUTE = timedelta(minutes=1)
EACH_MINUTE = Cron("* * * * *")
UNIMPORTED_MODULE = "tabnanny"
MISSING_MODULE = "shop_billing"
EVERY_TIME = Cron("* * * * *", overlap="buffer_all", catch_up="all")


class Shop:
    """`ran` has each run's queue and minute."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.api = cluster.client()
        self.ran = []
        self.takes_s = 0

    def release(self, queue="a", schedule=EACH_MINUTE, *, app=None, module=None, **options):
        """Return the task `mail` in queue "a", and unless `queue` is None, the task `bill`."""

        async def bill():
            run = current_execution()
            await asyncio.sleep(self.takes_s)
            self.ran.append((run.queue, run.scheduled_at.minute))

        async def mail(): ...

        bill.__module__ = module or __name__
        decorator = task if app is False else (app or App("shop")).task
        tasks = [decorator(name="mail", queue="a")(mail)]
        if queue is not None:
            options |= {"schedule": schedule} if schedule else {}
            tasks.append(decorator(**{"name": "bill", "queue": queue} | options)(bill))
        return tasks

    @asynccontextmanager
    async def fleet(self, tasks, queue=None, *, reloads=False):
        worker = HostedWorker(self.api).among(tasks)
        worker.declarer.force = reloads
        worker.serve_tasks([x for x in tasks if queue in (None, x.queue)])
        async with worker:
            await worker.declarer.wait_until_settled()
            yield

    async def work(self, tasks, minutes, queue=None):
        async with self.fleet(tasks, queue):
            await self.cluster.advance(minutes * MINUTE)

    async def states(self):
        return {
            x.name: "stopped" if x.job.timetable.stopped else x.state
            async for x in self.api.schedules()
        }

    async def job_id(self, name="a.bill"):
        return (await self.api.job_by_name(name)).job_id

    async def check(self, tasks, **options):
        """Return the schedules that would stop, and the errors."""
        program = Discovered(tasks)
        changes = await changes_of(Deploy(program, **options), self.api)
        report = await check_jobs(self.api, program, None, changes, options.get("queues", ()))
        stopping = [x.name for x in changes if x.status == "undeclared" and x.stopped]
        return stopping, [f"{x.severity}: {x.detail}" for x in report.findings]

    @property
    def minutes(self):
        return [minute for _, minute in self.ran]


@pytest.fixture
async def shop():
    async with VirtualCluster(start=START) as cluster:
        yield Shop(cluster)
        check_sizes(state := cluster._node.group.state)
        (twin := StateMachine()).load(state.dump())
        assert list(twin.dump()) == list(state.dump())


def version(name):
    return App("shop", version=name)


@pytest.mark.parametrize("app", [None, False], ids=["app", "no app"])
async def test_deleted_schedule_stops_after_the_hold_and_is_listed_with_the_reason(shop, app):
    await shop.work(shop.release(app=app), 1)
    await shop.work(shop.release(schedule=None, app=app), 10)
    assert shop.minutes == [1, 2, 3]
    [view] = [x async for x in shop.api.schedules()]
    assert (view.state, view.health.status, view.next_at) == ("paused", "paused", None)
    assert view.health.cause.endswith(f"{__name__} no longer declares it")


@pytest.mark.parametrize("queue", ["a", "b"], ids=["in a used queue", "as its queue's last"])
async def test_schedule_of_a_deleted_task_stops_and_its_due_runs_wait_for_its_return(shop, queue):
    await shop.work(old := shop.release(queue, Cron("* * * * *", overlap="buffer_all")), 1)
    await shop.work(shop.release(None), 5)
    assert await shop.states() == {f"{queue}.bill": "stopped"}
    waiting = [x async for x in shop.api.search_executions(state="unfinished")]
    assert len(waiting) == 2
    await shop.work(old, 1)
    assert shop.minutes == list(range(1, 8))


async def test_due_runs_of_a_stopped_schedule_run_where_its_task_is(shop):
    await shop.work(shop.release(schedule=EVERY_TIME), 0)
    await shop.cluster.advance(5 * MINUTE)
    await shop.work(shop.release(schedule=None), 5)
    assert (shop.minutes, await shop.states()) == ([1, 2, 3, 4, 5], {"a.bill": "stopped"})


@pytest.mark.parametrize("queue", ["a", "b"], ids=["in its queue", "in another queue"])
@pytest.mark.parametrize(
    ("catch_up", "later"),
    [("all", [4, 5, 6, 7]), ("one", [8, 9, 10, 11]), ("none", [9, 10, 11, 12])],
)
async def test_rollback_brings_it_back_with_its_record_and_catches_up_by_its_rule(
    shop, queue, catch_up, later
):
    times = Cron("* * * * *", max_runs=7, catch_up=catch_up)
    await shop.work(shop.release(schedule=times), 1)
    await shop.work(shop.release(schedule=None), 7)
    await shop.work(shop.release(queue, times), 6)
    assert shop.minutes == [1, 2, 3, *later]


@pytest.mark.parametrize("queue", ["a", "b"], ids=["in its queue", "in another queue"])
@pytest.mark.parametrize("how", ["one", "none", "with other times", "paused meanwhile"])
async def test_times_of_a_stop_are_explained_by_it_after_the_return(shop, queue, how):
    async def why(minute):
        at = START.replace(minute=minute, second=0)
        asked = (await shop.api.explain_job(await shop.job_id(f"{queue}.bill"), at=at)).at
        return asked.detail or asked.outcome.detail or asked.outcome.state

    times = Cron("* * * * *", catch_up="none" if how == "none" else "one")
    await shop.work(shop.release(schedule=times), 1)
    await shop.work(shop.release(schedule=None), 7)
    if how == "paused meanwhile":
        await shop.api.pause_job(await shop.job_id())
    if how == "with other times":
        times = Cron("30 * * * *")
    await shop.work(shop.release(queue, times), 4)
    if how == "paused meanwhile":
        await shop.api.resume_job(await shop.job_id(f"{queue}.bill"))
        await shop.cluster.advance(seconds=1)
        assert await why(12) == "The schedule was paused."
    for minute in range(4, 8):
        assert (await why(minute)).startswith("The schedule had left the code."), minute
    assert await why(1) == "succeeded"


async def test_times_of_a_later_pause_are_not_explained_by_an_earlier_stop(shop):
    times = Cron("* * * * *", catch_up="none")
    await shop.work(shop.release(schedule=times), 1)
    await shop.work(shop.release(schedule=None), 7)
    job_id = await shop.job_id()
    async with shop.fleet(shop.release(schedule=times)):
        await shop.cluster.advance(seconds=2)
        assert "had left the code" in (await shop.api.explain_job(job_id)).health.cause
        await shop.cluster.advance(2 * MINUTE)
    await shop.api.pause_job(job_id)
    await shop.cluster.advance(3 * MINUTE)
    await shop.api.resume_job(job_id, missed="catch_up")
    await shop.cluster.advance(seconds=1)
    past = (await shop.api.explain_job(job_id)).past
    missed = [(x.count, x.reason) for x in past if x.fate == "missed"]
    assert missed == [(3, "catch_up"), (5, "undeclared")]


def service(module, queue, name, ran, **options):
    """Return the only task of a service of the app "shop"."""

    async def function():
        ran.append(current_execution().scheduled_at.minute)

    function.__module__ = module
    return [App("shop").task(name=name, queue=queue, **options)(function)]


@pytest.mark.parametrize(
    ("module", "name"), [("mail", "send"), ("mail", "bill"), (MISSING_MODULE, "send")]
)
async def test_service_of_the_same_app_leaves_the_schedule_of_one_that_is_down(shop, module, name):
    billed = []
    billing = service(MISSING_MODULE, "billing", "bill", billed, schedule=EVERY_TIME)
    mail = service(module, "mail", name, [], schedule=EACH_MINUTE)
    await shop.work(billing, 1)
    await shop.work(mail, 10)
    stopping, findings = await shop.check(mail, prune=True)
    assert stopping == []
    if name == "send":
        assert [each.partition(":")[0] for each in findings] == ["warning"]
    await Deploy(Discovered(mail), prune=True).send(shop.api)
    assert await shop.states() == {"billing.bill": "active", f"mail.{name}": "active"}
    await shop.work(billing, 1)
    assert billed == list(range(1, 13))


async def test_schedule_stops_by_a_queue_that_its_program_has_got_since_it_was_declared(shop):
    await shop.work(service(__name__, "b", "bill", [], schedule=EACH_MINUTE), 0)
    await shop.work(shop.release("b"), 0)
    await shop.work(shop.release(None), 3)
    assert await shop.states() == {"b.bill": "stopped"}


@pytest.mark.parametrize(
    ("loaded", "state"), [(ModuleType(MISSING_MODULE), "stopped"), (None, "active")]
)
async def test_module_without_tasks_is_proof_only_if_it_is_loaded(shop, monkeypatch, loaded, state):
    await shop.work(shop.release(module=MISSING_MODULE), 0)
    monkeypatch.setitem(sys.modules, MISSING_MODULE, loaded)
    await shop.work(shop.release(None), 5)
    assert await shop.states() == {"a.bill": state}


async def test_failed_import_stops_nothing(shop, monkeypatch, tmp_path):
    await shop.work(shop.release(module=MISSING_MODULE), 0)
    await asyncio.to_thread((tmp_path / f"{MISSING_MODULE}.py").write_text, "import no_such_thing")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ImportError, match="no_such_thing"):
        importlib.import_module(MISSING_MODULE)
    await shop.work(shop.release(None), 5)
    assert await shop.states() == {"a.bill": "active"}


async def test_prune_names_the_schedule_that_outlives_its_task(shop):
    await shop.work(shop.release(module=MISSING_MODULE), 0)
    results = await Deploy(Discovered(shop.release(None)), prune=True).send(shop.api)
    [kept] = [x for x in results if x.status == "undeclared"]
    assert kept.detail.endswith("`timeball job cancel --name a.bill`")


@pytest.mark.parametrize(
    ("queue", "module", "severity"),
    [("b", MISSING_MODULE, "warning"), ("a", MISSING_MODULE, "error"), ("b", __name__, "error")],
)
async def test_check_fails_for_no_job_that_may_be_another_services(shop, queue, module, severity):
    await shop.work(old := shop.release(queue, None, name=f"{module}.bill"), 0)
    await old[1].submit(shop.api)
    _, [finding] = await shop.check(shop.release(None))
    assert finding.startswith(f"{severity}: the new code has no such task")


async def test_check_names_the_remedy_for_the_schedule_of_a_deleted_module(shop):
    await shop.work(shop.release(module=MISSING_MODULE), 0)
    stopping, [error] = await shop.check(new := shop.release(None))
    assert stopping == []
    assert error.startswith("error: ")
    assert error.endswith("`timeball job cancel --name a.bill`")
    await shop.api.cancel(await shop.job_id())
    assert await shop.check(new) == ([], [])


@pytest.mark.parametrize("queue", [None, "a"], ids=["its own worker", "one of another queue"])
async def test_reload_stops_no_schedule_that_a_live_worker_declares(shop, queue):
    with_flag, without = shop.release("b"), shop.release("b", None)
    await shop.work(with_flag, 0)
    async with shop.fleet(with_flag, queue), shop.fleet(without, reloads=True):
        assert await shop.states() == {"b.bill": "active"}
    async with shop.fleet(without, reloads=True):
        assert await shop.states() == {"b.bill": "stopped"}


async def test_reload_stops_a_schedule_at_once_beside_workers_that_lack_it_too(shop):
    await shop.work(shop.release(), 0)
    async with shop.fleet(shop.release(None)), shop.fleet(shop.release(None), reloads=True):
        assert await shop.states() == {"a.bill": "stopped"}


@pytest.mark.parametrize(("app", "state"), [("shop", "active"), ("blog", "stopped")])
async def test_reload_waits_for_a_worker_of_its_app_that_names_no_schedules(shop, app, state):
    """A worker of the previous release does not say that a declaration is its own."""
    await shop.work(shop.release(), 0)
    await shop.api.describe_worker("old", [messages.ServedQueue(queue="a", apps=(app,))])
    async with shop.fleet(shop.release(None), reloads=True):
        assert await shop.states() == {"a.bill": state}


@pytest.mark.parametrize(
    ("names", "is_paused", "fires"),
    [(("a.bill",), False, True), (("a.bill",), True, False), ((), False, False)],
    ids=["named", "paused by hand", "not named"],
)
async def test_rule_that_names_a_stopped_schedule_fires(shop, names, is_paused, fires):
    await shop.work(shop.release(), 1)
    when = messages.NotificationCondition("schedule_overdue", for_ms=600_000, schedules=names)
    await shop.api.put_notification_rule("bill", when, messages.NotificationJob("alarm"))
    if is_paused:
        await shop.api.pause_job(await shop.job_id())
    await shop.work(shop.release(schedule=None), 20)
    [rule] = await shop.api.notification_rules()
    assert (rule.state == "firing") == fires


async def test_moves_and_rollbacks_in_quick_succession_are_not_taken_for_regions(shop):
    releases = [shop.release("a"), shop.release("b")]
    running = shop.fleet(releases[0])
    await running.__aenter__()
    for turn in range(1, 8):
        before, running = running, shop.fleet(releases[turn % 2])
        await running.__aenter__()
        await shop.cluster.advance(MINUTE if turn % 2 == 0 else 4 * MINUTE)
        await before.__aexit__(None, None, None)
        await asyncio.sleep(3)
    await running.__aexit__(None, None, None)
    assert await shop.states() == {"b.bill": "active"}


async def test_pause_outlasts_a_stop_and_a_resume_does_not_end_the_stop(shop):
    await shop.work(shop.release(), 0)
    await shop.api.pause_job(job := await shop.job_id())
    await shop.work(shop.release(None), 3)
    await shop.work(shop.release(), 3)
    assert await shop.states() == {"a.bill": "paused"}
    await shop.work(shop.release(None), 3)
    await shop.api.resume_job(job)
    with pytest.raises(Conflict, match="no longer declares it"):
        await shop.api.resume_job(job)
    await shop.work(shop.release(schedule=None), 3)
    assert shop.ran == []


async def test_run_in_progress_finishes(shop):
    shop.takes_s = 600
    async with shop.fleet(shop.release(schedule=None)):
        await Deploy(Discovered(shop.release())).send(shop.api)
        await shop.cluster.advance(5 * MINUTE)
        assert await shop.states() == {"a.bill": "stopped"}
        await shop.cluster.advance(10 * MINUTE)
    assert shop.minutes == [1]


async def test_old_worker_that_restarts_does_not_stop_a_new_schedule(shop):
    async with shop.fleet(shop.release("b")):
        for _ in range(3):
            await shop.work(shop.release(None), 3)
    assert shop.minutes == list(range(1, 10))


@pytest.mark.parametrize("runs", ["nothing", "another queue", "another module", "another app"])
async def test_schedule_whose_workers_have_scaled_to_zero_goes_on(shop, runs):
    await shop.work(shop.release("b", module=UNIMPORTED_MODULE), 1)
    if runs == "another queue":
        await shop.work(shop.release("b", module=UNIMPORTED_MODULE), 10, queue="a")
    elif runs == "another module":
        await shop.work(shop.release(None), 10)
    elif runs == "another app":
        await shop.work(shop.release(schedule=None, app=App("blog"), module=UNIMPORTED_MODULE), 10)
    await shop.cluster.advance(10 * MINUTE)
    assert await shop.states() == {"b.bill": "active"}


async def test_worker_of_another_queue_keeps_it_from_an_old_worker_and_brings_it_back(shop):
    new, old = shop.release("b"), shop.release(None)
    await shop.work(new, 0)
    async with shop.fleet(new, "a"):
        await shop.work(old, 5)
        assert await shop.states() == {"b.bill": "active"}
    await shop.work(old, 5)
    assert await shop.states() == {"b.bill": "stopped"}
    await shop.work(new, 0, queue="a")
    assert await shop.states() == {"b.bill": "active"}


async def test_loaded_module_with_its_own_app_object_keeps_its_schedule(shop, monkeypatch):
    _, bill = tasks = shop.release(module="billing")
    monkeypatch.setitem(sys.modules, "billing", SimpleNamespace(bill=bill))
    await shop.work(tasks, 0)
    await shop.work(shop.release(None), 5)
    assert await shop.states() == {"a.bill": "active"}


async def test_app_with_another_default_queue_is_no_evidence(shop):
    await shop.work(shop.release("eu", app=App("shop", queue="eu")), 0)
    await shop.work(shop.release(None, app=App("shop", queue="us")), 5)
    assert await shop.states() == {"eu.bill": "active"}


async def test_draining_version_neither_stops_nor_keeps_a_schedule(shop):
    await shop.work(shop.release(None, app=version("1")), 0)
    await shop.work(shop.release(app=version("2")), 0)
    await shop.api.drain_version("shop@1")
    await shop.work(shop.release(None, app=version("1")), 5)
    assert await shop.states() == {"a.bill": "active"}
    async with shop.fleet(shop.release(None, app=version("3"))):
        await shop.api.drain_version("shop@2")
        await shop.work(shop.release(app=version("2")), 5)
    assert await shop.states() == {"a.bill": "stopped"}


@pytest.mark.parametrize("command", ["resume", "drain"])
@pytest.mark.parametrize("queue", [None, "b"], ids=["deleted", "moved"])
async def test_rollback_of_a_version_needs_no_worker_and_keeps_the_pause(shop, command, queue):
    await shop.work(shop.release(app=version("1")), 0)
    await shop.api.pause_job(await shop.job_id())
    await shop.work(shop.release(queue, app=version("2")), 3)
    if command == "resume":
        await shop.api.resume_version("shop@1")
    else:
        await shop.api.drain_version("shop@2")
    assert await shop.states() == {"a.bill": "paused"}


@pytest.mark.parametrize("queue", ["a", "b"])
async def test_prune_deletes_a_stopped_schedule(shop, queue):
    await shop.work(shop.release(queue), 0)
    await shop.work(new := shop.release(None), 3)
    await Deploy(Discovered(new), prune=True).send(shop.api)
    assert await shop.states() == {}


async def test_file_that_takes_over_a_stopped_schedule_runs_it(shop):
    await shop.work(shop.release(), 0)
    await shop.work(new := shop.release(schedule=None), 3)
    job = messages.JobPut(
        payload={"task": "bill"}, queue="a", schedule=EACH_MINUTE, tags=("managed-by:file",)
    )
    request = messages.ScheduleApply((messages.NamedJob("a.bill", job),), take_over=True)
    await shop.api.apply_schedules(request)
    await shop.work(new, 3)
    assert shop.minutes[-3:] == [4, 5, 6]


async def test_renamed_task_has_one_schedule_after_a_rollback_and_a_second_deploy(shop):
    new, old = shop.release("b", name="charge", aliases=["bill"]), shop.release("b")
    await shop.work(new, 0)
    await shop.work(old, 3)
    async with shop.fleet(new), shop.fleet(new, "a"):
        await shop.cluster.advance(3 * MINUTE)
    assert await shop.states() == {"b.bill": "active", "b.charge": "stopped"}


@pytest.mark.parametrize("app", [None, False], ids=["app", "no app"])
async def test_moved_task_runs_each_time_once_through_a_deploy_and_its_rollback(shop, app):
    old, new = shop.release("a", app=app), shop.release("b", app=app)
    for first, second in ((old, new), (new, old)):
        before = shop.fleet(first)
        await before.__aenter__()
        async with shop.fleet(second):
            await shop.cluster.advance(2 * MINUTE)
            await before.__aexit__(None, None, None)
            await shop.cluster.advance(2 * MINUTE)
    assert shop.ran == list(zip("aabbbbaa", range(1, 9), strict=True))


async def test_task_that_gets_another_module_name_and_queue_at_once_runs_each_time_once(shop):
    new = shop.release("b", name="billing.bill", aliases=["bill"], module=UNIMPORTED_MODULE)
    async with shop.fleet(shop.release("a")):
        await shop.work(new, 2)
    await shop.work(new, 2)
    assert shop.ran == [("a", 1), ("a", 2), ("b", 3), ("b", 4)]


async def test_due_run_that_moves_keeps_its_arguments_if_the_times_change(shop):
    cards = []

    def release(queue, schedule, card):
        async def bill(card: int):
            cards.append(card)

        task = App("shop").task(name="bill", queue=queue)(bill)
        task.declare_schedule("bill", schedule, card)
        return [task]

    await shop.work(release("a", EACH_MINUTE, 1), 0.1)
    await shop.cluster.advance(MINUTE)
    await shop.work(release("b", Cron("0 0 1 6 *"), 2), 1)
    assert cards == [1]


async def test_schedule_moves_while_an_old_worker_still_drains(shop):
    shop.takes_s = 900
    old = HostedWorker(shop.api)
    old.serve_tasks(shop.release("a"))
    await old.__aenter__()
    await shop.cluster.advance(MINUTE)
    stopping = asyncio.create_task(old.stop(20 * MINUTE))
    await shop.work(shop.release("b"), 3)
    assert await shop.states() == {"b.bill": "active"}
    await shop.cluster.advance(15 * MINUTE)
    await stopping
    assert shop.ran == [("a", 1)]


async def test_two_versions_are_a_deploy_however_long_both_run(shop):
    async with shop.fleet(shop.release("a", app=version("1"))):
        await shop.work(shop.release("b", app=version("2")), 20)
    assert shop.ran == [("a", minute) for minute in range(1, 21)]


@pytest.mark.parametrize("name", [None, "1"])
async def test_second_region_takes_nothing_and_gets_its_own_after_ten_minutes(shop, name):
    async with shop.fleet(shop.release("eu", app=version(name))):
        await shop.work(shop.release("us", app=version(name)), 15)
        await shop.cluster.advance(15 * MINUTE)  # the second has scaled to zero
    assert [minute for queue, minute in shop.ran if queue == "eu"] == list(range(1, 31))
    assert [minute for queue, minute in shop.ran if queue == "us"] == list(range(11, 16))
    assert await shop.states() == {"eu.bill": "active", "us.bill": "active"}


@pytest.mark.parametrize("queue", ["a", "b"])
@pytest.mark.parametrize("idle_minutes", [0, 5])
async def test_check_passes_after_a_deletion_and_says_what_will_stop(shop, queue, idle_minutes):
    await shop.work(shop.release(queue), 1)
    await shop.cluster.advance(idle_minutes * MINUTE)  # a run is due then
    new = shop.release(None)
    stopping, findings = await shop.check(new)
    assert stopping == [f"{queue}.bill"]
    assert [each.startswith("warning: these runs") for each in findings] == [True] * bool(
        idle_minutes
    )
    assert await shop.states() == {f"{queue}.bill": "active"}
    await shop.work(new, 3)
    stopping, [finding] = await shop.check(new)
    assert (stopping, finding.startswith("warning: these runs")) == ([], True)
    await Deploy(Discovered(new), prune=True).send(shop.api)
    assert await shop.check(new) == ([], [])


@pytest.mark.parametrize("names", [(None, None), ("1", "2")])
async def test_check_passes_before_a_rename_is_rolled_back(shop, names):
    old = shop.release(app=version(names[0]))
    await shop.work(old, 0)
    new = shop.release(name="charge", app=version(names[1]))
    async with shop.fleet(new):
        await shop.cluster.advance(3 * MINUTE)
        assert await shop.check(old) == (["a.charge"], [])


async def test_check_passes_for_users_schedules_before_a_rename_is_rolled_back(shop):
    old = shop.release(schedule=None)
    new = shop.release(schedule=None, name="charge", aliases=["bill"])
    await shop.work(old, 0)
    with use_client(shop.api):
        await old[1].aput_schedule("ann", EACH_MINUTE)
    await shop.work(new, 1)
    assert await shop.check(old) == ([], [])
    await shop.work(old, 5)
    assert shop.minutes[-2:] == [5, 6]


@pytest.mark.parametrize("is_running", [True, False])
async def test_check_passes_for_a_task_that_moves(shop, is_running):
    await shop.work(shop.release("b"), 1)
    async with shop.fleet(shop.release("b" if is_running else None)):
        assert await shop.check(shop.release("c")) == ([], [])


async def test_check_names_the_option_for_a_schedule_that_does_not_move_by_itself(shop):
    await shop.work(shop.release("b"), 1)
    new = shop.release("c", app=App("shop", queue="c"))
    _, [error] = await shop.check(new)
    assert "`--prune --queue b`" in error
    assert await shop.check(new, prune=True, queues=("b",)) == ([], [])


@pytest.mark.parametrize("stranded", ["job", "triggered run"])
async def test_check_still_fails_for_a_job_that_is_stranded(shop, stranded):
    await shop.work(old := shop.release(), 1)
    if stranded == "job":
        with use_client(shop.api):
            await old[1].aenqueue()
    else:
        await shop.api.trigger_job(await shop.job_id())
    _, [error] = await shop.check(shop.release(None))
    assert error.startswith("error: the new code has no such task")
