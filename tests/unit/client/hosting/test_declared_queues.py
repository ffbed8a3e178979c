"""`App.queue` across deploys, and the warnings about queues, with real workers in virtual time."""

import asyncio
import logging
import sys
from datetime import timedelta
from types import ModuleType

import pytest
from msgspec.structs import replace

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Every, NewJob, Overloaded, RateLimit, Worker, task
from timeball.client.api import queues as queue_calls
from timeball.client.errors import InvalidRequest, PermissionDenied, Unavailable
from timeball.client.messages import DeclaredQueue, NewStep, QueueDeclarations, QueueSettings
from timeball.client.tasks.queues import queue_declarations
from timeball.client.testing import ImmediateCluster, RecordingCluster, VirtualCluster
from timeball.cluster.state.features import declarations
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget


@pytest.fixture(autouse=True)
def _nothing_was_warned_of(monkeypatch):
    monkeypatch.setattr(queue_calls, "_warned", set())


def release(name="shop", **limits):
    """One version of an app. `app.peaks` has the number of runs at the start of each."""
    app = App(name, queue="imports")
    if limits:
        app.queue("imports", **limits)
    app.peaks, running = [], []

    @app.task(name="ingest")
    async def ingest() -> None:
        running.append(None)
        app.peaks.append(len(running))
        await asyncio.sleep(0.2)
        running.pop()

    app.ingest = ingest
    return app


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        cluster.api = cluster.client()
        yield cluster


async def run_briefly(client, app, seconds=1):
    async with Worker(client, tasks=app):
        await asyncio.sleep(seconds)


async def limits(client):
    queue = await client.queue("imports")
    return queue.max_concurrency, queue.max_concurrency_per_key


async def declare(client, app, **flags):
    request = replace(queue_declarations(list(app.tasks.values())), **flags)
    return [result.status for result in await client.declare_queues(request)]


async def titles(client):
    return [one.title for one in (await client.findings()).findings if one.subject != "cluster"]


def warnings(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


async def test_limit_holds_from_the_first_job_even_if_the_declaration_is_delayed(cluster):
    app, client = release(max_concurrency_per_key=1), cluster.client()
    for _ in range(3):
        await app.ingest.with_options(concurrency_key="tenant").aenqueue()
    send, failures = client.declare_queues, [Unavailable("no leader")]

    async def delayed(request):
        if failures:
            raise failures.pop()
        return await send(request)

    client.declare_queues = delayed
    await run_briefly(client, app, seconds=3)
    assert app.peaks == [1, 1, 1]


async def test_every_limit_reaches_the_cluster():
    numbers = {"max_concurrency": 3, "max_concurrency_per_key": 2, "max_pending": 9}
    numbers |= {"max_bytes": 10**6, "archive_max_bytes": 10**7}
    rate = RateLimit(executions=5, per=timedelta(minutes=1))
    app = release(**numbers, rate_limit=rate, archive_keep=timedelta(days=1))
    async with VirtualCluster(tasks=app) as cluster:
        await cluster.advance()
        queue = await cluster.client().queue("imports")
    assert {name: getattr(queue, name) for name in numbers} == numbers
    assert queue.rate_limit == RateLimit(executions=5, per_ms=60_000)
    assert (queue.archive_keep_ms, queue.declared_by, queue.overridden) == (86_400_000, "shop", ())


async def test_operators_changes_stay_until_they_are_cleared(cluster, caplog):
    api = cluster.api
    await run_briefly(api, release(max_concurrency=5, max_concurrency_per_key=1))
    await api.update_queue("imports", state="paused", max_concurrency=2, max_pending=7)
    await run_briefly(api, release(max_concurrency=5, max_concurrency_per_key=1), seconds=60)
    (warning,) = warnings(caplog)
    assert "an operator has changed max_concurrency;" in warning
    await run_briefly(api, release(max_concurrency=5, max_concurrency_per_key=3))
    assert await limits(api) == (2, 3)
    assert (await api.queue("imports")).overridden == ("max_concurrency",)
    await run_briefly(api, release(max_concurrency=6))
    queue = await api.queue("imports")
    assert (await limits(api), queue.state, queue.max_pending) == ((2, None), "paused", 7)
    assert "The limits of queue imports are overridden" in await titles(api)
    queue = await api.clear_queue_limits("imports")
    assert (await limits(api), queue.state, queue.max_pending) == ((6, None), "paused", 7)
    assert await titles(api) == ["Queue imports is paused"]


@pytest.mark.parametrize("is_declared_first", [True, False])
async def test_override_stays_while_deploys_pass_through_its_value(cluster, is_declared_first):
    api = cluster.api
    if is_declared_first:
        await declare(api, release(max_concurrency=2))
    await api.update_queue("imports", max_concurrency=2)
    for declared in (2, 50, 2, 9):
        await declare(api, release(max_concurrency=declared), force=True)
        assert await limits(api) == (2, None)
    await declare(api, release(), force=True, prune=True)
    assert await limits(api) == (2, None)
    assert (await api.clear_queue_limits("imports")).max_concurrency is None


async def test_repeating_a_declaration_writes_nothing_to_the_log(cluster):
    await run_briefly(cluster.api, release(max_concurrency=2))
    state = cluster._node.group.state
    before = state.applied_index
    await run_briefly(cluster.api, release(max_concurrency=2), seconds=300)
    assert state.applied_index == before


async def test_forced_declaration_undoes_neither_an_override_nor_a_pause(cluster):
    api, app = cluster.api, release(max_concurrency=5)
    assert await declare(api, app, dry_run=True) == await declare(api, app) == ["created"]
    await api.put_queue("imports", QueueSettings(state="paused"))
    assert await declare(api, app, force=True) == ["unchanged"]
    assert (await limits(api), (await api.queue("imports")).state) == ((None, None), "paused")


async def test_old_worker_does_not_undo_new_limits_but_a_rollback_does(cluster, caplog):
    api = cluster.api
    async with Worker(api, tasks=release(max_concurrency=1)):
        await asyncio.sleep(1)
        await run_briefly(api, release(max_concurrency=2), seconds=150)
        assert await limits(api) == (2, None)
        await asyncio.sleep(140)
        assert await limits(api) == (1, None)
    assert ["a later deploy" in each for each in warnings(caplog)] == [True]


async def test_removed_declaration_stays_until_it_is_pruned(cluster, caplog):
    api, old, new = cluster.api, release(max_concurrency=1), release()
    await declare(api, old)
    async with Worker(api, tasks=new):
        await asyncio.sleep(1)
        assert await limits(api) == (1, None)
        assert await declare(api, release("other"), prune=True) == []
        assert await declare(api, new, force=True, prune=True) == ["removed"]
        await asyncio.sleep(150)
        assert await declare(api, old) == ["superseded"]
    queue = await api.queue("imports")
    assert (queue.version, queue.declared_by) == (0, None)
    assert ["--prune" in each for each in warnings(caplog)] == [True]


async def test_second_app_cannot_change_limits_that_the_first_holds(cluster):
    api = cluster.api
    await declare(api, release("shop", max_concurrency=1))
    assert await declare(api, release("blog", max_concurrency=1)) == ["unchanged"]
    assert await declare(api, release("blog", max_concurrency=2)) == ["refused"]
    await asyncio.sleep(121)
    assert await declare(api, release("blog", max_concurrency=2)) == ["changed"]


async def test_full_table_forgets_only_removed_declarations(cluster, monkeypatch):
    monkeypatch.setattr(declarations, "MAX_DECLARATIONS", 1)
    api, one = cluster.api, QueueSettings(max_concurrency=1)
    second = QueueDeclarations((DeclaredQueue("mail", "shop", one),))
    await declare(api, release(max_concurrency=1))
    assert (await api.declare_queues(second))[0].status == "refused"
    await declare(api, release(), force=True, prune=True)
    assert (await api.declare_queues(second))[0].status == "created"


async def test_declaration_cannot_pause_a_queue(cluster):
    paused = DeclaredQueue("mail", "shop", QueueSettings(state="paused"))
    with pytest.raises(InvalidRequest, match="only limits"):
        await cluster.api.declare_queues(QueueDeclarations((paused,)))


@virtual
async def test_limit_holds_with_a_workers_key_and_an_operators_override_stays(caplog):
    nodes, app = await AuthNodes().start(), release(max_concurrency=1)
    client = nodes.client(await nodes.create_key("worker", "work", "submit"))
    for _ in range(5):
        await app.ingest.submit(client)
    await run_briefly(client, app, seconds=40)
    assert (app.peaks, warnings(caplog)) == ([1] * 5, [])
    await nodes.client().update_queue("imports", max_concurrency=2)
    await run_briefly(client, release(max_concurrency=9))
    assert await limits(nodes.client()) == (2, None)


@virtual
async def test_key_that_only_submits_changes_no_limit():
    nodes = await AuthNodes().start()
    web = nodes.client(await nodes.create_key("web", "submit"))
    assert await declare(web, release(max_concurrency=1)) == ["refused"]
    assert await limits(nodes.client()) == (None, None)


@pytest.mark.parametrize(
    "setting", [{"archive_keep": timedelta(hours=1)}, {"max_pending": 10**9}, {"max_bytes": 10**12}]
)
@virtual
async def test_workers_key_declares_all_but_what_takes_from_others(caplog, setting):
    nodes, app = await AuthNodes().start(), release(max_concurrency=1, **setting)
    client = nodes.client(await nodes.create_key("worker", "work", "submit"))
    await run_briefly(client, app, seconds=40)
    assert await limits(nodes.client()) == (1, None)
    assert sum("needs the role `admin`" in each for each in warnings(caplog)) == 1
    assert await titles(nodes.client()) == ["The declaration of queue imports is not in effect"]
    assert await titles(nodes.client(await nodes.create_key("other", "read", queues=["x"]))) == []
    with pytest.raises(PermissionDenied):
        await declare(nodes.client(await nodes.create_key("far", "admin", queues=["x"])), app)
    assert await declare(nodes.client(), app) == ["changed"]
    assert await declare(client, app) == ["unchanged"]
    assert await titles(nodes.client()) == []


async def test_attention_list_has_each_kind_of_declaration_while_workers_repeat_it(cluster):
    def version(number):
        app = App("shop")
        app.queue("default", max_concurrency=number)
        app.limit("api", max_concurrency=number)

        @app.task(name="report", schedule=Every(timedelta(hours=number)), priority=number)
        async def report() -> None: ...

        return app

    api = cluster.api
    async with Worker(api, tasks=version(1)):
        await asyncio.sleep(1)
        await run_briefly(api, version(2), seconds=20)
        subjects = sorted(title.split()[3] for title in await titles(api))
        assert subjects == ["limit", "queue", "schedule", "task"]
    await asyncio.sleep(121)
    assert not [title for title in await titles(api) if "declaration" in title]


@virtual
async def test_declarations_and_served_queues_survive_a_failover():
    nodes = await AuthNodes("abc").start()
    api = nodes.client()
    await run_briefly(api, release(max_concurrency=1))
    await run_briefly(api, release(max_concurrency=2))
    nodes.kill(next(name for name, node in nodes.nodes.items() if node.group.serving))
    await asyncio.sleep(3)
    assert await declare(api, release(max_concurrency=1)) == ["superseded"]
    assert (await api.create(queue="imports")).queue_lacks == ()
    assert (await api.create(queue="improts")).queue_lacks == ("worker",)


@virtual
async def test_limits_are_applied_while_the_budget_is_full():
    nodes = await AuthNodes().start()
    await (await nodes.serving()).group.commit.propose(SetBudget(Budget(1)))
    assert await declare(nodes.client(), release(max_concurrency=1)) == ["created"]


@pytest.mark.parametrize("kind", [RecordingCluster, ImmediateCluster])
def test_inline_clusters_apply_limits_before_the_first_job(kind):
    app = release(rate_limit=RateLimit(executions=1, per=timedelta(hours=1)))
    with kind() as cluster:
        app.ingest.enqueue_many([(), ()])
        cluster.run_due()
        assert len(app.peaks) == 1
        cluster.run_until_idle()
        assert len(app.peaks) == 2


def test_enqueue_many_raises_at_a_declared_quota():
    app = release(max_pending=2)
    with RecordingCluster():
        app.ingest.enqueue_many([()])
        with pytest.raises(Overloaded, match="1 of the 3 jobs exist") as caught:
            app.ingest.enqueue_many([()] * 3)
    assert [job.status for job in caught.value.jobs] == ["created", "refused", "refused"]


async def test_app_without_tasks_limits_the_other_tasks_of_its_module(cluster, monkeypatch):
    async def plain() -> None: ...

    module = ModuleType("shop_tasks")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    module.app, plain.__module__ = App("shop"), module.__name__
    module.app.queue("imports", max_concurrency=4)
    await run_briefly(cluster.api, [task(queue="imports")(plain)])
    assert await limits(cluster.api) == (4, None)


@pytest.mark.parametrize(
    ("name", "given", "error", "text"),
    [
        ("a b", {}, ValueError, "queue 'a b'"),
        ("q", {"max_concurrency": 0}, ValueError, "max_concurrency: "),
        ("q", {"max_pending": "3"}, ValueError, "max_pending: "),
        ("q", {"rate_limit": 5}, ValueError, "rate_limit: "),
        ("q", {"archive_keep": 60}, TypeError, "timedelta"),
        ("q", {"archive_keep": timedelta()}, ValueError, "archive_keep"),
        ("imports", {"max_concurrency": 2}, ValueError, "twice"),
    ],
)
def test_bad_declaration_raises_at_the_call(name, given, error, text):
    with pytest.raises(error, match=text):
        release(max_concurrency=1).queue(name, **given)


def test_hold_without_a_key_is_logged_once_with_the_callers_line(caplog):
    keyed = release().ingest.with_options(hold_key=True)
    with RecordingCluster():
        line = sys._getframe().f_lineno + 1
        keyed.enqueue()
        keyed.enqueue_many([(), ()])
    (warning,) = warnings(caplog)
    assert warning.startswith(f"{__file__}:{line}: this job of queue")
    assert caplog.records[-1].lineno == line


def test_job_that_is_to_hold_a_key_but_has_none_is_logged(caplog):
    ingest = release(max_concurrency_per_key=1).ingest
    with RecordingCluster():
        ingest.with_options(hold_key=False).enqueue()
        ingest.with_options(hold_key=True, concurrency_key="tenant").enqueue()
        assert warnings(caplog) == []
        ingest.with_options(hold_key=True).enqueue()
    (warning,) = warnings(caplog)
    assert "has hold_key but no concurrency_key" in warning


async def test_key_without_a_stated_limit_is_not_warned_of(cluster, caplog):
    await cluster.api.create(queue="mail", concurrency_key="tenant")
    assert warnings(caplog) == []


@virtual
async def test_queue_of_a_worker_that_has_not_reached_the_cluster_yet_is_not_warned_of(caplog):
    client, app = (await AuthNodes().start()).client(), release()
    client._warn_of = queue_calls.warn_of_queue  # as with a real cluster
    worker = Worker(client, tasks=app)
    job = await app.ingest.submit(client)
    await client.create(queue="improts")
    async with worker:
        await job.result()
    (warning,) = warnings(caplog)
    assert "no worker has ever served queue 'improts'" in warning


async def test_unserved_queue_is_reported_but_not_logged_in_a_test_cluster(cluster, caplog):
    await run_briefly(cluster.api, release())
    await cluster.api.claim(worker="by-http", queue="raw")
    jobs = [NewJob(queue=name) for name in ("imports", "raw", "improts")]
    created = await cluster.client().create_many(jobs)
    assert [each.queue_lacks for each in created] == [(), (), ("worker",)]
    assert warnings(caplog) == []


@virtual
async def test_schedule_in_a_queue_that_no_worker_has_served_is_warned_of(caplog):
    client, hourly = (await AuthNodes().start()).client(), Every(timedelta(hours=1))
    client._warn_of = queue_calls.warn_of_queue  # as with a real cluster
    await run_briefly(client, release())
    await client.put_job("served", schedule=hourly, queue="imports")
    await client.put_job("steps", schedule=hourly, steps={"only": NewStep(queue="imports")})
    assert warnings(caplog) == []
    await client.put_job("misspelt", schedule=hourly, queue="improts")
    (warning,) = warnings(caplog)
    assert "no worker has ever served queue 'improts'" in warning
