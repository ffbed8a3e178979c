"""A job gets its tenant from one declaration, and passes it on with its priority and its key."""

import asyncio
import enum
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

from timeball.client import (
    App,
    Debounce,
    Ending,
    Every,
    Idempotency,
    Retry,
    Workflow,
    current_execution,
)
from timeball.client.errors import InvalidRequest, KeyReused
from timeball.client.messages import NewJob, NewStep, Success, tenant_text
from timeball.client.testing import VirtualCluster

ORG = UUID("8f14e45f-ceea-467f-a8cb-3e1b7f6c2d90")
HOUR = timedelta(hours=1)


class Plan(enum.Enum):
    ACME = 42


@dataclass
class Lead:
    org_id: int
    email: str = ""


async def found(client, **filters):
    return [one async for one in client.search_executions(state="any", **filters)]


async def placing(client, task):
    """Return the tenant, priority and partition key of each job of a task, oldest first."""
    jobs = [job async for job in client.jobs(task=task)]
    return [(job.tenant, job.priority, job.partition_key) for job in reversed(jobs)]


@pytest.mark.parametrize(
    "spellings", [(ORG, str(ORG), str(ORG).upper()), (42, "42", Plan.ACME), ("aB3",)]
)
async def test_every_spelling_of_a_tenant_finds_the_jobs_of_all_and_no_others(spellings):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        for tenant in (*spellings, "Ab3", "420", None):
            await client.create(payload={"org": 42}, tenant=tenant, tags=["42"])
        for tenant in spellings:
            assert len(await found(client, tenant=tenant)) == len(spellings)
            assert (await client.preview_bulk("cancel", tenant=tenant)).matched == len(spellings)
        typed = str(spellings[0]).upper() if spellings[0] is ORG else spellings[0]
        assert len(await found(client, query=f"tenant:{typed}")) == len(spellings)
        with pytest.raises(InvalidRequest, match="tenant"):
            await client.preview_bulk("cancel", tenant="", queue="default")


@pytest.mark.parametrize("value", [True, 1.5, b"x", [1], Lead(1)])
def test_value_that_is_no_id_is_refused(value):
    with pytest.raises(TypeError, match="a tenant is a str, an int"):
        tenant_text(value)


async def test_tenant_is_the_call_s_or_else_the_argument_that_the_task_or_its_app_names():
    app = App("crm", tenant="org_id")
    seen = []

    def define(name, function, **options):
        return app.task(name=name, **options)(function)

    def note():
        seen.append(current_execution().tenant)

    async def plain(org_id: UUID | None = ORG):
        note()

    async def other(org_id: int, company_id: int):
        note()

    async def nested(lead: Lead):
        note()

    async def sweep():
        note()

    plain = define("plain", plain)
    calls = [
        (plain, (), str(ORG)),
        (plain, (None,), None),
        (plain.with_options(tenant=7), (), "7"),
        (plain.with_options(tenant=None), (), None),
        (define("other", other, tenant="company_id"), (1, 2), "2"),
        (define("shared", other, tenant=None), (1, 2), None),
        (define("nested", nested, tenant="lead.org_id"), (Lead(3),), "3"),
        (define("sweep", sweep), (), None),
    ]
    async with VirtualCluster() as cluster, app.running():
        for task, args, tenant in calls:
            await task.aenqueue(*args)
            await task.aenqueue_many([args, task.prepare(*args)])
            await cluster.run_until_idle()
            assert seen == [tenant] * 3, task
            seen.clear()


async def child_of(route, run, task):
    match route:
        case "follow_up":
            run.follow_up(task.step())
        case "add_steps":
            run.add_steps(task.step())
        case "call":
            await run.call("child", task.step())
        case "enqueue":
            await task.aenqueue()
        case "enqueue_many":
            await task.aenqueue_many([()])
        case "prepare":
            await task.aenqueue_many([task.prepare()])
        case "send_or_start":
            await task.asend_or_start(f"key-{task.options.get('priority')}", "topic")
        case "workflow":
            await Workflow(task.step()).submit(run.client)
        case "by_name":
            await run.client.enqueue_task(task.name)


ROUTES = "follow_up add_steps call enqueue enqueue_many prepare send_or_start workflow by_name"


@pytest.mark.parametrize("route", ROUTES.split())
@pytest.mark.parametrize("has_middleware", [False, True])
async def test_started_work_inherits_what_it_does_not_state(route, has_middleware):
    async def passing(job, call_next):
        return await call_next(job)

    app = App("crm", tenant="org_id", create_middleware=[passing] * has_middleware)

    @app.task(name="child")
    async def child() -> None: ...

    @app.task(name="own", priority=5, partition_key="bulk", tenant=None)
    async def own() -> None: ...

    @app.task(name="parent", priority=9)
    async def parent(org_id: int, states: bool) -> None:
        await child_of(route, current_execution(), own if states else child)

    async with VirtualCluster() as cluster, app.running():
        for states in (False, True):
            await parent.with_options(partition_key="import").aenqueue(7, states)
        await cluster.run_until_idle()
        assert await placing(cluster.client(), "child") == [("7", 9, "import")]
        assert await placing(cluster.client(), "own") == [(None, 5, "bulk")]


def function_for(route, job_ids):
    async def plain() -> None:
        job_ids.append(int(current_execution().job_id))

    async def reacting(ending: Ending) -> None:
        await plain()

    return reacting if route == "on_end" else plain


@pytest.mark.parametrize("route", ["enqueue", "follow_up", "by_name", "on_end"])
async def test_stated_defaults_hold(route):
    app = App("crm")
    own = app.task(name="own", priority=5, partition_key="")(function_for(route, []))

    @app.task(priority=9, partition_key="import", on_end=own if route == "on_end" else None)
    async def parent() -> None:
        await child_of(route, current_execution(), own)

    async with VirtualCluster() as cluster, app.running():
        job = await parent.aenqueue()
        await job.result()
        await cluster.client().rerun(job.job_id)
        await cluster.run_until_idle()
        assert await placing(cluster.client(), "own") == [(None, 5, "")] * 2


@pytest.mark.parametrize("route", ["enqueue", "follow_up", "by_name", "on_end", "plain"])
async def test_inherited_priority_does_not_break_the_order_of_a_key(route):
    app = App("bank")
    app.queue("ledger", max_concurrency_per_key=1)
    ordered = {"queue": "ledger", "concurrency_key": "account-7", "hold_key": True}
    booked = []
    book = app.task(name="book", **ordered)(function_for(route, booked))

    @app.task(on_end=book if route == "on_end" else None)
    async def parent() -> None:
        if route == "plain":
            current_execution().follow_up(NewJob(payload=book.envelope(), **ordered))
        await child_of(route, current_execution(), book)

    async with VirtualCluster() as cluster, app.running():
        await cluster.client().pause_queue("ledger")
        for priority in (2, 5, 9):
            await (await parent.with_options(priority=priority).aenqueue()).result()
        await cluster.client().resume_queue("ledger")
        await cluster.run_until_idle()
    assert len(booked) == 3
    assert booked == sorted(booked)


@pytest.mark.parametrize("route", ["follow_up", "by_name"])
async def test_work_for_another_tenant_takes_that_tenant_s_turn(route):
    app = App("crm", tenant="org_id")

    @app.task(name="bill")
    async def bill(org_id: int) -> None: ...

    @app.task(partition_key="nightly")
    async def sweep() -> None:
        run = current_execution()
        for org in (1, 2):
            if route == "by_name":
                await run.client.enqueue_task("bill", {"org_id": org})
            else:
                run.follow_up(bill.step(org))

    async with VirtualCluster() as cluster, app.running():
        for tenant in (None, 1):
            await (await sweep.with_options(tenant=tenant).aenqueue()).result()
        keys = [(tenant, key) for tenant, _, key in await placing(cluster.client(), "bill")]
        assert keys == [("1", ""), ("2", ""), ("1", "nightly"), ("2", "")]


async def test_plain_jobs_and_those_of_a_thread_pool_inherit_too():
    app = App("crm", tenant="org_id")

    @app.task(name="child")
    def child() -> None: ...

    @app.task(name="parent", priority=9)
    def parent(org_id: int) -> None:
        run = current_execution()
        run.sync_client.create(queue="raw", task="raw")
        run.sync_client.create_many([NewJob("raw", task="raw")])
        run.follow_up(NewJob("raw", task="raw"))
        with ThreadPoolExecutor() as pool:
            run.follow_up(pool.submit(child.step).result())

    async with VirtualCluster() as cluster, app.running():
        await parent.aenqueue(7)
        await cluster.advance(seconds=5)
        assert await placing(cluster.client(), "raw") == [("7", 9, "")] * 3
        assert await placing(cluster.client(), "child") == [("7", 9, "")]


async def test_small_customer_does_not_wait_for_another_s_follow_ups():
    app = App("crm")
    order = []

    @app.task(name="row")
    async def row(customer: str) -> None:
        order.append(customer)
        await asyncio.sleep(1)

    @app.task(name="fan_out")
    async def fan_out(customer: str, rows: int) -> None:
        current_execution().follow_up(row.step(customer) for _ in range(rows))

    async with VirtualCluster() as cluster, app.running(concurrency=1):
        await fan_out.with_options(partition_key="big").aenqueue("big", 60)
        await fan_out.with_options(partition_key="small").aenqueue("small", 1)
        await cluster.run_until_idle()
    assert order.index("small") <= 2


async def test_tenants_take_turns_unless_a_job_has_a_partition_key():
    async with VirtualCluster() as cluster:
        client = cluster.client()
        for queue, key in (("turns", ""), ("one", "all")):
            tenants = [f"t{number}" for number in range(50)]
            jobs = [NewJob(queue, x, partition_key=key, tenant=x) for x in tenants for _ in "abc"]
            await client.create_many(jobs)
            claimed = await client.claim(queue=queue, worker="w", max_executions=150)
            order = [one.tenant for one in claimed.executions]
            assert order == (sorted(tenants * 3, key=tenants.index) if key else tenants * 3)


@pytest.mark.parametrize("queue", ["default", "chosen"])
async def test_edit_gives_the_tenant_of_a_new_job_with_those_arguments(queue):
    app = App("crm", tenant="org_id")

    @app.task(name="work")
    async def work(org_id: Any = None, size: int = 0) -> None: ...

    async with VirtualCluster() as cluster, app.running():
        client = cluster.client()

        async def tenant_of(job):
            return (await client.job(job.job_id)).tenant

        later = work.with_options(queue=queue, delay=HOUR)
        job = await later.aenqueue(7)
        shared = await later.with_options(tenant=None).aenqueue(7)
        for one in (job, shared):
            await client.cancel(one.job_id)
        for value, tenant in ((None, None), ("", None), (8, "8")):
            assert await tenant_of(await client.rerun(job.job_id, {"org_id": value})) == tenant
        assert await tenant_of(await client.rerun(job.job_id, remove=["org_id"])) is None
        assert await tenant_of(await client.rerun(job.job_id, {"size": 1})) == "7"
        assert await tenant_of(await client.rerun(shared.job_id, {"size": 1})) is None
        with pytest.raises(InvalidRequest, match="a tenant is a str"):
            await client.rerun(job.job_id, {"org_id": [7]})
        waiting = await later.aenqueue(7)
        await client.update_job(waiting.job_id, payload=work.envelope(None))
        assert await tenant_of(waiting) is None


async def test_rerun_of_a_run_has_the_tenant_of_that_runs_arguments():
    app = App("crm", tenant="org_id")

    @app.task(name="work")
    async def work(org_id: int) -> None: ...

    async with VirtualCluster() as cluster, app.running():
        client = cluster.client()
        hourly = Every(interval_ms=3_600_000)
        job = await client.put_job("s", schedule=hourly, payload=work.envelope(7), tenant=7)
        run = await client.trigger_job(job.job_id)
        await client.wait(run.execution_id)
        await client.update_job(job.job_id, payload=work.envelope(8))
        copy = await client.rerun(run.execution_id)
        assert (await client.job(copy.job_id)).tenant == "7"


async def test_reaction_rerun_and_continuation_keep_the_tenant():
    app = App("crm", tenant="org_id")

    @app.task(name="ended")
    async def ended(ending: Ending) -> None: ...

    @app.task(name="urgent_end", priority=8, partition_key="ends")
    async def urgent_end(ending: Ending) -> None: ...

    @app.task(name="work", on_end=ended, priority=2, retry=Retry(max_attempts=1))
    async def work(org_id: int) -> None:
        await current_execution().checkpoint("first", lambda: 1)

    async with VirtualCluster() as cluster, app.running():
        client = cluster.client()
        job = await work.with_options(partition_key="k").aenqueue(7)
        stated = await work.with_options(on_end=urgent_end, tenant="own").aenqueue(7)
        await cluster.run_until_idle()
        assert await placing(client, "ended") == [("7", 2, "k")]
        assert await placing(client, "urgent_end") == [("own", 8, "ends")]
        copies = [
            await client.rerun(job.job_id),
            await client.continue_execution(job.id),
            await client.rerun(job.job_id, args={"org_id": 8}),
            await client.rerun(stated.job_id, args={"org_id": 8}),
        ]
        tenants = [(await client.job(copy.job_id)).tenant for copy in copies]
        assert tenants == ["7", "7", "8", "own"]
        later = await work.with_options(delay=HOUR).aenqueue(7)
        await client.update_job(later.job_id, payload=work.envelope(9))
        assert (await client.job(later.job_id)).tenant == "9"


async def test_schedule_that_a_job_puts_has_its_tenant_but_not_its_priority():
    app = App("crm", tenant="org_id")

    @app.task(name="remind")
    async def remind() -> None: ...

    @app.task(priority=9)
    async def sign_up(org_id: int) -> None:
        await remind.aput_schedule("ann", Every(HOUR))

    async with VirtualCluster() as cluster, app.running():
        await (await sign_up.aenqueue(7)).result()
        assert await placing(cluster.client(), "remind") == [("7", 5, "")]


async def test_node_passes_the_tenant_on_for_a_worker_that_does_not():
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.create(tenant="acme")
        (one,) = (await client.claim(worker="w")).executions
        jobs = [NewJob("next", task="job"), NewJob("next", task="job", tenant="")]
        steps = {"a": NewStep("next", task="step")}
        await client.complete([Success(one.execution_id, one.token, jobs=jobs, steps=steps)])
        assert [x[0] for x in await placing(client, "job")] == ["acme", None]
        assert [x[0] for x in await placing(client, "step")] == ["acme"]


async def test_step_has_the_tenant_of_its_parents_if_they_have_just_one():
    app = App("crm", tenant="org_id")

    @app.task(name="load")
    async def load(org_id: int) -> int:
        return org_id

    @app.task(name="report")
    async def report(rows: list[int]) -> None: ...

    async with VirtualCluster() as cluster, app.running():
        for orgs in ([1, 1], [1, 2]):
            await Workflow(report.step([load.step(org).output for org in orgs])).submit(
                cluster.client()
            )
            await cluster.run_until_idle()
        assert [x[0] for x in await placing(cluster.client(), "report")] == ["1", None]
    with pytest.raises(TypeError, match="another step's output"):
        load.step(load.step(1).output)


async def test_schedules_get_their_tenant_with_the_deploy_that_names_it():
    def deployed(**settings):
        app = App("crm", **settings)

        @app.task(name="digest")
        async def digest(org_id: int) -> None:
            seen.append(current_execution().tenant)

        return app, digest

    seen = []
    old, old_digest = deployed()
    new, digest = deployed(tenant="org_id")
    async with VirtualCluster() as cluster:
        async with old.running():
            await old_digest.aput_schedule("one", Every(HOUR), 1)
        async with new.running():
            await digest.aput_schedule("two", Every(HOUR), 2)
            await digest.with_options(tenant="own").aput_schedule("three", Every(HOUR), 3)
            await old_digest.aput_schedule("two", Every(HOUR), 2)
            await cluster.advance(minutes=61)
        assert sorted(seen) == ["1", "2", "own"]
        assert [x.job.tenant async for x in cluster.client().schedules(tenant=2)] == ["2"]


async def test_call_by_name_gets_the_tenant_of_its_argument():
    app = App("crm", tenant="org_id")

    @app.task(name="load")
    async def load(org_id: UUID = ORG) -> None: ...

    async with VirtualCluster() as cluster, app.running():
        client = cluster.client()
        first = await load.with_options(idempotency_key="k").aenqueue(ORG)
        again = await client.enqueue_task("load", {"org_id": str(ORG)}, idempotency_key="k")
        assert again.job_id == first.job_id
        await client.enqueue_task("load", {"org_id": str(ORG).upper()})
        await client.enqueue_task("load")
        await client.enqueue_task("load", tenant=5)
        assert [x[0] for x in await placing(client, "load")] == [str(ORG)] * 3 + ["5"]


async def test_batch_mixes_tenants_and_passes_on_only_one_that_all_its_items_have():
    app = App("crm", tenant="org_id")
    calls = []

    @app.task(name="child")
    async def child() -> None: ...

    @app.batch(name="index", size=10)
    async def index(leads: list[Lead]) -> None:
        run = current_execution()
        calls.append((run.tenant, [job.tenant for job in run.batch]))
        await child.aenqueue()
        run.batch[-1].follow_up(child.step())

    @app.batch(name="count", size=10)
    async def count(numbers: list[int]) -> None: ...

    async with VirtualCluster() as cluster, app.running():
        for orgs in ([1, 2], [3, 3]):
            await index.aenqueue_many([(Lead(org),) for org in orgs])
            await cluster.run_until_idle()
        await count.aenqueue(5)
        assert calls == [(None, ["1", "2"]), ("3", ["3", "3"])]
        assert [x[0] for x in await placing(cluster.client(), "child")] == [None, "2", "3", "3"]
        assert await placing(cluster.client(), "count") == [(None, 5, "")]


async def test_idempotency_key_ignores_what_is_inherited_but_not_a_stated_tenant():
    app = App("crm", tenant="org_id")

    @app.task(name="export", idempotency_key="daily")
    async def export() -> None: ...

    @app.task(name="refresh", idempotency_key="rates", tenant=None)
    async def refresh() -> None: ...

    @app.task(name="parent", retry=Retry(max_attempts=1))
    async def parent(org_id: int) -> None:
        await refresh.aenqueue()
        if org_id == 1:
            await export.aenqueue()

    async with VirtualCluster() as cluster, app.running():
        for n, org in enumerate((1, 2, 1)):
            job = await parent.with_options(priority=n, partition_key=f"k{n}").aenqueue(org)
            await job.result()
        assert (await refresh.aenqueue()).status == "duplicate"
        assert (await export.aenqueue()).status == "duplicate"
        await cluster.client().create(tenant=1, idempotency_key="k")
        with pytest.raises(KeyReused, match="tenant=None"):
            await cluster.client().create(tenant=2, idempotency_key="k")


@pytest.mark.parametrize("way", ["enqueue", "until_end", "follow_up", "message", "workflow"])
async def test_equal_keyed_calls_make_one_job_for_each_tenant(way):
    app = App("crm", tenant="org_id")
    orgs = [str(org) for org in range(12)]
    key = "k" * 255
    exported = []

    @app.task(name="export", queue="exports")
    async def export() -> str | None:
        run = current_execution()
        if way == "message":
            assert [await run.receive("org") for _ in range(3)] == 3 * [run.tenant]
        exported.append(run.tenant)
        return run.tenant

    @app.task(name="parent", retry=Retry(max_attempts=1))
    async def parent(org_id: str) -> None:
        rule = Idempotency(until="job_ends") if way == "until_end" else None
        keyed = export.with_options(idempotency_key=key, idempotency=rule, delay=HOUR)
        if way == "follow_up":
            current_execution().follow_up(keyed.step())
        elif way == "message":
            await export.asend_or_start(key, "org", org_id)
        elif way == "workflow":
            await Workflow(export.step()).aenqueue(idempotency_key=key)
        else:
            await keyed.aenqueue()

    async with VirtualCluster() as cluster, app.running():
        for job in await parent.aenqueue_many([(org,) for org in 3 * orgs]):
            await job.result()
        await cluster.advance(2 * HOUR)
        assert sorted(exported) == sorted(orgs)


async def test_tenants_own_job_keeps_its_key_after_that_of_the_first_tenant_is_free():
    app = App("crm", tenant="org_id")

    @app.task(name="export", idempotency_key="daily")
    async def export() -> str:
        return f"the leads of {current_execution().tenant}"

    @app.task(name="parent")
    async def parent(org_id: int) -> str:
        return await (await export.aenqueue()).result()

    async with VirtualCluster() as cluster, app.running():
        for org, hours in [(1, 12), (2, 13), (2, 0), (1, 0)]:
            assert await (await parent.aenqueue(org)).result() == f"the leads of {org}"
            await cluster.advance(hours * HOUR)
        assert [x[0] for x in await placing(cluster.client(), "export")] == ["1", "2", "1"]


async def test_inherited_values_do_not_set_a_debounced_job_back():
    app = App("crm")

    @app.task(name="reindex", debounce=Debounce(delay=HOUR, per="product"))
    async def reindex(product: int) -> None: ...

    @app.task(name="load")
    async def load() -> None:
        await reindex.aenqueue_many([(1,), (2,), (3,)])
        await reindex.with_options(priority=1, partition_key="stated").aenqueue(4)
        current_execution().follow_up(reindex.step(5))

    async with VirtualCluster() as cluster, app.running():
        for product, priority in [(1, 9), (2, 0), (4, 9), (5, 9)]:
            await reindex.with_options(priority=priority).aenqueue(product)
        await (await load.with_options(priority=2, partition_key="import").aenqueue()).result()
        assert [x[1:] for x in await placing(cluster.client(), "reindex")] == [
            (9, ""),
            (2, ""),
            (1, "stated"),
            (9, ""),
            (2, "import"),
        ]


async def test_debounce_merges_only_within_a_tenant():
    async with VirtualCluster() as cluster:
        debounce = Debounce(key="all", delay=HOUR)
        made = [await cluster.client().create(tenant=x, debounce=debounce) for x in (1, 2, 1)]
        assert [one.merged for one in made] == [False, False, True]


@pytest.mark.parametrize("many", [False, True])
async def test_suspended_run_does_not_repeat_an_enqueue_after_a_deploy_names_the_tenant(many):
    def deployed(**settings):
        app = App("crm", **settings)

        @app.task(name="mail")
        async def mail(org_id: int) -> None: ...

        @app.task(name="onboard")
        async def onboard(org_id: int) -> None:
            await (mail.aenqueue_many([(org_id,)]) if many else mail.aenqueue(org_id))
            await current_execution().sleep("wait", HOUR)

        return app, onboard

    old, onboard = deployed()
    async with VirtualCluster() as cluster:
        async with old.running():
            job = await onboard.aenqueue(7)
            await cluster.advance(minutes=10)
        async with deployed(tenant="org_id")[0].running():
            await cluster.advance(hours=2)
        execution = await cluster.client().execution(job.id)
        assert (execution.state, execution.warnings) == ("succeeded", ())
        assert len(await placing(cluster.client(), "mail")) == 1


async def test_sensitive_argument_becomes_neither_a_tenant_nor_a_child_s_key():
    app = App("crm", tenant="org_id", sensitive=["email"])
    email = "ann@example.com"

    @app.task(name="child")
    async def child(org_id: str = "") -> None: ...

    async def greet(email: str, leaks: bool = False) -> None:
        await child.aenqueue(email if leaks else "")

    with pytest.raises(TypeError, match="sensitive argument 'email' cannot be the tenant"):
        app.task(name="refused", tenant="email")(greet)
    task = app.task(name="greet", retry=Retry(max_attempts=1))(greet)
    async with VirtualCluster() as cluster, app.running():
        with pytest.raises(TypeError, match="cannot be the tenant"):
            await task.with_options(tenant=email).aenqueue(email)
        with pytest.raises(InvalidRequest, match="cannot be the tenant"):
            await cluster.client().enqueue_task("greet", {"email": email}, tenant=email)
        await task.with_options(partition_key=email).aenqueue(email)
        leak = await task.aenqueue(email, leaks=True)
        await cluster.run_until_idle()
        ((tenant, _, key),) = await placing(cluster.client(), "child")
        assert (tenant, len(key)) == (None, 64)
        assert (
            "cannot be the tenant"
            in (await cluster.client().execution(leak.id)).attempts[0].message
        )


@pytest.mark.parametrize("option", ["partition_key", "concurrency_key", "idempotency_key"])
def test_fixed_key_that_names_an_argument_is_refused(option):
    def bill(customer: str) -> None: ...

    with pytest.raises(TypeError, match="all jobs would have the key 'customer'"):
        App("crm").task(**{option: "customer"})(bill)
    task = App("crm").task(**{option: "billing"})(bill)
    assert task.with_options(**{option: "customer"}).prepare("x") is not None


def test_mistakes_in_naming_the_argument_are_explained():
    def load(org_id: object) -> None: ...

    with pytest.raises(TypeError, match=r"no such parameter.*org_id"):
        App("crm").task(tenant="orgid")(load)
    with pytest.raises(TypeError, match="takes the name of an argument"):
        App("crm", tenant=42)
    with pytest.raises(TypeError, match=r"'org_id' cannot be the tenant.*got list"):
        App("crm", tenant="org_id").task(load).prepare([1, 2])
