"""What a prune deletes or moves, and regions that share an app."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from timeball.client import App, Cron, task, use_client
from timeball.client.cli.declarations import Deploy
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import Discovered
from timeball.client.worker.hosting.hosted_worker import HostedWorker

YEARLY = Cron("@yearly")
DELETED_MODULE, UNIMPORTED_MODULE = "shop_billing", "tabnanny"


def code(*schedules, plain=(), app=None, module=__name__):
    """Return one release's tasks. Each is written `QUEUE.TASK`, or `QUEUE.TASK:LABEL`."""
    decorator = task if app is False else (app or App("shop")).task
    tasks = {}
    for each in (*schedules, *plain):
        place, _, label = each.partition(":")
        if place not in tasks:
            queue, name = place.split(".")

            def function():
                pass

            function.__module__ = module
            options = {} if label or each in plain else {"schedule": YEARLY}
            tasks[place] = decorator(name=name, queue=queue, **options)(function)
        if label:
            tasks[place].declare_schedule(label, YEARLY)
    return list(tasks.values())


class Site:
    """A cluster, and the ways to deploy to it."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.api = cluster.client()

    async def apply(self, tasks, *queues, prune=True):
        program = Discovered(tasks, modules=[__name__])
        return await Deploy(program, prune, queues=queues).send(self.api)

    async def paused(self, tasks):
        """Deploy, and pause every schedule, so that a moved one can be told from a new one."""
        await self.apply(tasks, prune=False)
        for each in [x async for x in self.api.schedules()]:
            await self.api.pause_job(each.job_id)

    @asynccontextmanager
    async def fleet(self, tasks, queue=None, prune=False):
        worker = HostedWorker(self.api).among(tasks)
        worker.serve_tasks([x for x in tasks if queue in (None, x.queue)])
        worker.declarer.prunes = prune
        async with worker:
            await worker.declarer.wait_until_settled()
            yield

    async def start(self, tasks, queue=None, prune=False):
        async with self.fleet(tasks, queue, prune):
            pass

    async def regions(self, one, other):
        """Let two fleets run for longer than any deploy."""
        async with self.fleet(one), self.fleet(other):
            await asyncio.sleep(11 * 60)

    async def states(self):
        return {each.name: each.state async for each in self.api.schedules()}

    async def fate(self, old="a.bill", new="b.bill"):
        """Return what has happened to a paused schedule."""
        states = await self.states()
        if states.get(old) == "paused":
            return "Keeps both" if states.get(new) == "active" else "Keeps"
        assert old not in states
        return "Moves" if states.get(new) == "paused" else "Deletes"


@pytest.fixture
async def site():
    async with VirtualCluster() as cluster:
        with use_client(cluster.client()):
            yield Site(cluster)


def deploys(old, new):
    async def case(site):
        await site.paused(old())
        await site.apply(new())
        return await site.fate()

    return case


def workers_first(**options):
    async def case(site):
        await site.paused(code("a.bill"))
        await site.start(new := code("b.bill", **options))
        await site.apply(new)
        return await site.fate()

    return case


async def worker_of_the_old_queue(site):
    await site.paused(code("a.bill"))
    await site.start(code("b.bill", plain=["a.mail"]), "a", prune=True)
    return await site.fate()


async def put_schedule(site):
    [mail] = tasks = code(plain=["a.mail"])
    await mail.aput_schedule("bill", YEARLY)
    await site.paused(tasks)
    await site.apply(tasks)
    return await site.fate()


async def drop_limits(site):
    app = App("shop")
    app.queue("a", max_concurrency=1)
    app.limit("api", max_concurrency=1)
    await site.apply(code(plain=["a.bill", "a.mail"], app=app))
    assert (await site.api.queue("a")).max_concurrency == 1
    await site.apply(code(plain=["a.mail"]))


async def task_and_queue_limits(site):
    await drop_limits(site)
    has_task = "bill" in [each.name async for each in site.api.tasks()]
    has_limit = (await site.api.queue("a")).max_concurrency
    return "Keeps" if has_task or has_limit else "Deletes"


async def named_limit(site):
    await drop_limits(site)
    return "Keeps" if (await site.api.limit("api")).max_concurrency else "Deletes"


CASES = {
    "left a covered queue": (
        deploys(lambda: code("a.bill"), lambda: code(plain=["a.mail"])),
        "Deletes",
    ),
    "was its queue's last task": (
        deploys(lambda: code("a.bill", plain=["b.mail"]), lambda: code(plain=["b.mail"])),
        "Deletes",
    ),
    "its program had none of these queues": (
        deploys(lambda: code("a.bill"), lambda: code(plain=["b.mail"])),
        "Keeps",
    ),
    "is in another queue, without an app": (
        deploys(lambda: code("a.bill", app=False), lambda: code(plain=["b.mail"], app=False)),
        "Keeps",
    ),
    "no task is left": (deploys(lambda: code("a.bill", app=False), code), "Deletes"),
    "its module cannot be found": (
        deploys(lambda: code("a.bill", module=DELETED_MODULE), lambda: code(plain=["a.mail"])),
        "Keeps",
    ),
    "its module is left out": (
        deploys(lambda: code("a.bill", module=UNIMPORTED_MODULE), lambda: code(plain=["a.mail"])),
        "Keeps",
    ),
    "new workers were first, in a covered queue": (workers_first(plain=["a.mail"]), "Moves"),
    "new workers were first": (workers_first(), "Moves"),
    "the pruning worker serves only the old queue": (worker_of_the_old_queue, "Keeps"),
    "its task has another queue": (
        deploys(lambda: code("a.bill"), lambda: code("b.bill")),
        "Moves",
    ),
    "the app has another queue": (
        deploys(lambda: code("a.bill"), lambda: code("b.bill", app=App("shop", queue="b"))),
        "Keeps both",
    ),
    "it was put": (put_schedule, "Keeps"),
    "a task and a queue's limits": (task_and_queue_limits, "Deletes"),
    "a named limit": (named_limit, "Keeps"),
}


@pytest.mark.parametrize(("case", "fate"), CASES.values(), ids=CASES)
async def test_prune_deletes_only_what_has_left_the_code(site, case, fate):
    assert await case(site) == fate


@pytest.mark.parametrize("idle_s", [0, 11 * 60])
async def test_regions_keep_their_schedules_whichever_prunes(site, idle_s):
    regions = code("a.bill"), code("b.bill")
    await site.regions(*regions)
    await asyncio.sleep(idle_s)
    for region in regions:
        await site.apply(region)
        await site.start(region, prune=True)
        assert await site.states() == {"a.bill": "active", "b.bill": "active"}


async def test_first_deploy_of_a_second_region_takes_nothing_from_one_that_runs(site):
    async with site.fleet(code("a.bill")):
        await site.apply(code("b.bill"))
        await site.start(code("b.bill"), prune=True)
        assert await site.states() == {"a.bill": "active"}


async def test_region_takes_no_further_schedule_of_a_task_that_has_one_there(site):
    await site.regions(code("a.bill:early"), code("b.bill:early"))
    await site.apply(code("a.bill:early", "a.bill:late"), prune=False)
    await site.apply(code("b.bill:early", "b.bill:late"))
    assert list(await site.states()) == ["a.early", "a.late", "b.early", "b.late"]


@pytest.mark.parametrize("order", ["ab", "ba"])
async def test_new_periodic_task_runs_in_both_regions_that_deploy_in_turn(site, order):
    async with site.fleet(code("a.bill")), site.fleet(code("b.bill")):
        await asyncio.sleep(11 * 60)
        for queue in order:
            await site.apply(code(f"{queue}.bill", f"{queue}.report"))
            await asyncio.sleep(3 * 60)
    assert list(await site.states()) == ["a.bill", "a.report", "b.bill", "b.report"]


async def test_task_moves_with_all_its_pauses(site):
    await site.paused(code("a.bill:early", "a.bill:late"))
    await site.apply(code("b.bill:early", "b.bill:late"))
    assert await site.states() == {"b.early": "paused", "b.late": "paused"}


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("schedule", ["bill", "bill:eu", "bill:ann@example.com", "long" * 20])
async def test_pruning_workers_move_a_schedule_in_any_order_and_delete_another(
    site, order, schedule
):
    await site.paused(code(f"a.{schedule}", "a.gone"))
    for queue in order:
        await site.start(code(f"b.{schedule}", plain=["a.mail"]), queue, prune=True)
    assert [(name[0], state) for name, state in (await site.states()).items()] == [("b", "paused")]


async def test_pruning_worker_of_a_rollback_moves_the_schedule_back(site):
    others = ["a.mail", "b.ship"]
    await site.paused(code("a.bill", plain=others))
    for queue in "ba":
        await site.start(code(f"{queue}.bill", plain=others), prune=True)
        assert await site.states() == {f"{queue}.bill": "paused"}


async def test_deleted_schedule_goes_although_another_task_has_its_label(site):
    await site.apply(code("a.bill:daily", "b.ship:daily"))
    await site.start(code("b.ship:daily", plain=["a.bill"]), "a", prune=True)
    assert list(await site.states()) == ["b.daily"]


@pytest.mark.parametrize("by_worker", [True, False])
async def test_schedule_that_cannot_move_is_replaced(site, by_worker):
    await site.apply(code("a.bill", module=DELETED_MODULE))
    new = code("b.bill", plain=["a.mail"])
    await (site.start(new, prune=True) if by_worker else site.apply(new))
    assert list(await site.states()) == ["b.bill"]
