"""Which worker takes a job, and that the slots, "drained" and `--until-empty` agree with it."""

import asyncio
import logging
from datetime import timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import (
    App,
    Conflict,
    Debounce,
    Every,
    KeyReused,
    Retry,
    Worker,
    Workflow,
    current_execution,
    messages,
)
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.hosted_worker import HostedWorker

SECOND, MINUTE = timedelta(seconds=1), timedelta(minutes=1)


@pytest.fixture
async def cluster():
    async with VirtualCluster() as cluster:
        yield cluster


def worker(cluster, task, **options):
    return Worker(cluster.client(), tasks=task.app, **options)


async def run_briefly(cluster, *tasks, **options):
    for task in tasks:
        async with worker(cluster, task, **options):
            await cluster.advance(SECOND)


async def slots(cluster, version=None):
    return (await cluster.client().queue_slots("default", version=version)).usable_slots


async def results(jobs):
    return {await job.result(wait_ms=MINUTE) for job in jobs}


def sender(app, version=None, name="send", **options):
    @App(app, version=version).task(name=name, **options)
    async def send(seconds: int = 0) -> str:
        await asyncio.sleep(seconds)
        return version or app

    return send


def sender_without_arguments(version):
    @App("shop", version=version).task(name="send", pinned=True)
    async def send() -> str:
        return version

    return send


@pytest.mark.parametrize(
    "options", [{}, {"delay": SECOND}, {"debounce": Debounce(delay=SECOND, key="all")}]
)
async def test_two_apps_with_one_task_name_run_only_their_own_jobs(cluster, options):
    blog, crm = (sender(app).with_options(**options) for app in ("blog", "crm"))
    async with worker(cluster, blog), worker(cluster, crm):
        await cluster.advance(SECOND)
        of_blog = [await blog.aenqueue() for _ in range(6)]
        of_crm = [await crm.aenqueue() for _ in range(6)]
        assert (await results(of_blog), await results(of_crm)) == ({"blog"}, {"crm"})


async def test_all_kinds_of_jobs_wait_for_their_app_while_it_has_no_worker(cluster):
    blog, crm, client = sender("blog"), sender("crm"), cluster.client()
    blog.declare_schedule("declared", Every(MINUTE))
    first = await blog.aenqueue()
    await run_briefly(cluster, blog)
    await blog.submit_many(client, [()] * 3)
    await Workflow(blog.step()).submit(client)
    await blog.aput_schedule("put", Every(MINUTE))
    await client.enqueue_task("send")
    await client.rerun(first.job_id)
    async with worker(cluster, crm) as other:
        await cluster.advance(MINUTE + SECOND)
        assert other.counts["claimed"] == 0
        assert (await client.queue("default")).waiting_for_worker == {"send": 8}
    async with worker(cluster, crm, tags=["of-app:blog"]) as renamed:
        await cluster.advance(SECOND)
        assert renamed.counts["completed"] == 8


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"delay": SECOND},
        {"concurrency_key": "ann"},
        {"debounce": Debounce(delay=SECOND, key="all")},
    ],
)
async def test_job_waits_for_an_app_that_has_never_had_a_worker(cluster, options, is_first):
    blog, shop = (sender(app).with_options(**options) for app in ("blog", "shop"))
    jobs = [await blog.aenqueue() for _ in range(3)] if is_first else []
    async with worker(cluster, shop):
        await cluster.advance(5 * SECOND)
        jobs.append(await blog.aenqueue())
        await cluster.advance(5 * SECOND)
        assert {await job.state() for job in jobs} == {"scheduled"}
        async with worker(cluster, blog):
            assert await results(jobs) == {"blog"}
        assert await results([await shop.aenqueue()]) == {"shop"}


async def test_debounced_calls_of_two_apps_stay_apart_before_any_worker(cluster):
    debounce = Debounce(delay=SECOND, key="all")
    blog, shop = (sender(app, debounce=debounce) for app in ("blog", "shop"))
    jobs = [await each.aenqueue() for each in (blog, shop, blog, shop)]
    assert [job.merged for job in jobs] == [False, False, True, True]
    async with worker(cluster, shop):
        assert await results(jobs[1::2]) == {"shop"}
    async with worker(cluster, blog):
        assert await results(jobs[::2]) == {"blog"}


async def use_names(send):
    await send.aput_schedule("user-7", Every(10 * MINUTE))
    keyed = await send.with_options(idempotency_key="welcome-7").aenqueue()
    return keyed.id, (await send.asend_or_start("chat-7", "topic", args=(600,))).id


async def test_app_gets_neither_the_schedule_nor_the_keys_of_another(cluster):
    blog, shop = sender("blog"), sender("shop")
    own = await use_names(shop)
    await run_briefly(cluster, blog)
    with pytest.raises(Conflict, match="of-app:"):
        await blog.aput_schedule("user-7", Every(MINUTE))
    with pytest.raises(Conflict, match="of-app:"):
        await blog.adelete_schedule("user-7")
    assert await blog.alist_schedules() == []
    with pytest.raises(KeyReused):
        await blog.with_options(idempotency_key="welcome-7").aenqueue()
    with pytest.raises(KeyReused):
        await blog.asend_or_start("chat-7", "topic")
    assert await use_names(shop) == own


async def test_key_is_its_apps_also_after_the_job_has_left_memory(cluster):
    blog, shop = (sender(app).with_options(idempotency_key="7") for app in ("blog", "shop"))
    job = await shop.aenqueue()
    await run_briefly(cluster, shop)
    await cluster.client().erase_jobs(job.id)
    with pytest.raises(KeyReused):
        await blog.aenqueue()
    assert (await shop.aenqueue()).status == "duplicate"


async def test_renamed_app_keeps_its_schedules_and_keys(cluster):
    old, new = sender("store"), sender("shop")
    await run_briefly(cluster, old)
    ids = await use_names(old)
    await run_briefly(cluster, new, tags=["of-app:store"])
    for code in (new, old, new):  # both run during the deploy
        assert await use_names(code) == ids
        assert [each.name for each in await code.alist_schedules()] == ["user-7"]


async def test_own_jobs_pass_a_backlog_of_another_app(cluster):
    blog, shop = sender("blog"), sender("shop")
    await blog.aenqueue_many([()] * 1_500)
    own = await shop.aenqueue()
    async with worker(cluster, shop) as running:
        assert await results([own]) == {"shop"}
        assert running.counts["claimed"] == 1


async def test_tag_says_that_another_apps_jobs_are_meant(cluster):
    async with worker(cluster, sender("crm"), tags=["of-app:web"]):
        assert await results([await sender("web").aenqueue()]) == {"crm"}


async def test_app_sends_jobs_to_another_by_a_tag_that_its_own_workers_lack(cluster):
    web, models = sender("web", requires=["gpu"]), sender("models")
    async with worker(cluster, web), worker(cluster, models, tags=["gpu", "of-app:web"]):
        assert await results([await web.aenqueue()]) == {"models"}


async def test_worker_without_an_app_takes_the_jobs_of_any(cluster):
    await sender("web").aenqueue()
    claimed = await cluster.client().claim(worker="node", tasks=["send"], wait_ms=1_000)
    assert len(claimed.executions) == 1


async def test_schedule_file_keeps_the_app_of_a_job_that_it_adopts(cluster):
    client, every = cluster.client(), Every(interval_ms=60_000)
    await client.put_job("sync", schedule=every, payload=sender("blog").envelope())
    job = messages.JobPut(schedule=every, payload={"task": "send"}, tags=("managed-by:file",))
    for changes in (["tags"], []):
        request = messages.ScheduleApply((messages.NamedJob("sync", job),))
        assert (await client.apply_schedules(request)).results[0].changes == changes
    await cluster.advance(MINUTE)
    assert {x.app async for x in client.search_executions(state="unfinished")} == {"blog"}


async def test_app_changes_neither_the_payload_nor_what_an_idempotency_key_compares(cluster):
    client, payload = cluster.client(), {"task": "send", "args": {"seconds": 1}}
    job = await sender("blog").with_options(idempotency_key="k").aenqueue(1)
    assert (await client.create(payload=payload, idempotency_key="k")).job_id == job.job_id
    assert (await client.claim(worker="w")).executions[0].payload == payload
    flow = await Workflow(sender("blog").step()).submit(client, idempotency_key="f")
    repeat = await Workflow(sender("web").step()).submit(client, idempotency_key="f")
    assert repeat.id == flow.id


@virtual
async def test_enqueue_without_an_app_may_be_repeated_with_its_app():
    nodes = AuthNodes()
    client = (await nodes.start()).client()
    for options in (
        {"request_id": "a"},
        {"request_id": "b", "idempotency_key": "b"},
        {"idempotency_key": "c", "idempotency": messages.Idempotency(ignore_headers=False)},
    ):
        first = await client.create(payload={"task": "send", "args": {"seconds": 1}}, **options)
        repeat = sender("blog").with_options(**options)
        assert (await repeat.submit(client, 1)).job_id == first.job_id
        with pytest.raises(KeyReused):
            await repeat.submit(client, 2)


NEW_CODE = {
    "arguments": lambda: sender_without_arguments("2"),
    "task": lambda: sender("shop", "2", name="other"),
    "queue": lambda: sender("shop", "2", queue="other"),
    "tags": lambda: sender("shop", "2"),
}


@pytest.mark.parametrize("change", NEW_CODE)
async def test_job_that_only_a_draining_version_takes_runs_and_counts_until_then(cluster, change):
    old, client = sender("shop", "1"), cluster.client()
    later = old.with_options(delay=MINUTE, requires=["gpu"] if change == "tags" else [])
    await run_briefly(cluster, old, tags=["gpu"])
    job = await later.aenqueue(1)
    async with worker(cluster, NEW_CODE[change]()):
        await client.drain_version("shop@1")
        for wanted in (0, 1):
            await cluster.advance(40 * SECOND)
            assert {x.name: x.runs for x in await client.versions()} == {"shop@1": 1, "shop@2": 0}
            assert [await slots(cluster, x) for x in ("shop@1", "shop@2")] == [wanted, 0]
        async with worker(cluster, old, tags=["gpu"]):
            assert await results([job]) == {"1"}
            assert [x.runs for x in await client.versions()] == [0, 0]


@pytest.mark.parametrize("change", ["arguments", "task"])
@pytest.mark.parametrize("is_scheduled", [False, True])
async def test_step_without_a_job_keeps_its_version_from_being_drained(
    cluster, change, is_scheduled
):
    old, client = sender("shop", "1"), cluster.client()
    parent = sender("other", queue="parents")
    flow = Workflow(old.step(1).after(parent.step()))
    if is_scheduled:
        await client.put_job("once", schedule=Every(MINUTE, max_runs=1), steps=flow.steps)
    else:
        await flow.submit(client)
    async with worker(cluster, old), worker(cluster, NEW_CODE[change]()):
        await cluster.advance(SECOND)
        await client.drain_version("shop@1")
        for _ in range(2):
            assert [x.runs for x in await client.versions()] == [1, 0]
            await cluster.advance(MINUTE)
        await run_briefly(cluster, parent)
        await cluster.advance(5 * SECOND)
        assert [x.runs for x in await client.versions()] == [0, 0]


async def test_due_job_goes_to_a_draining_version_once_its_successor_lacks_the_task(cluster):
    async with worker(cluster, old := sender("shop", "1")):
        await cluster.client().drain_version("shop@1")
        job = await old.aenqueue()
        await run_briefly(cluster, sender("shop", "2", name="other"))
        assert await results([job]) == {"1"}


async def test_draining_version_leaves_jobs_to_a_successor_that_has_scaled_to_zero(cluster):
    async with worker(cluster, old := sender("shop", "1")):
        await run_briefly(cluster, sender_without_arguments("2"))
        await cluster.client().drain_version("shop@1")
        await old.aenqueue()
        await cluster.advance(MINUTE)
        assert [await slots(cluster, x) for x in (None, "shop@1", "shop@2")] == [1, 0, 1]


async def test_restarted_run_that_a_version_declines_goes_to_one_that_understands_it(cluster):
    def restarting(version):
        @App("shop", version=version).task(name="send", pinned=True)
        async def send(seconds: int) -> str:
            run = current_execution()
            if not run.restart_value(bool, False):
                await asyncio.sleep(seconds)
                run.restart(True)
            return version

        return send

    job = await restarting("1").aenqueue(3)
    await run_briefly(cluster, restarting("1"), sender_without_arguments("2"), restarting("3"))
    assert await results([job]) == {"3"}


async def test_slots_of_a_version_leave_out_what_other_versions_run(cluster):
    new = sender("shop", "2")
    await cluster.client().drain_version("shop@1")
    async with worker(cluster, sender("shop", "1"), name="old"), worker(cluster, new):
        await new.submit_many(cluster.client(), [(5,)] * 3)
        await cluster.advance(SECOND)
        assert [await slots(cluster, x) for x in (None, "shop@1", "shop@2")] == [3, 0, 3]
        assert (await cluster.client().queue_slots("default", worker="old")).is_empty


@pytest.mark.parametrize("options", [{"name": "removed"}, {"requires": ["gpu"]}])
async def test_jobs_that_no_worker_takes_ask_for_no_slots(cluster, options):
    stuck, kept = sender("shop", **options), sender("shop")
    await run_briefly(cluster, stuck)
    await stuck.submit_many(cluster.client(), [()] * 20)
    async with worker(cluster, kept):
        await cluster.advance(SECOND)
        assert await slots(cluster) == 0
    await cluster.advance(MINUTE)
    assert await slots(cluster) == 0
    await kept.submit_many(cluster.client(), [()] * 5)
    assert await slots(cluster) == 5


async def test_task_that_is_deployed_while_no_worker_runs_asks_for_one_slot(cluster):
    await run_briefly(cluster, sender("shop"))
    await cluster.advance(SECOND)
    await sender("shop", name="new").submit_many(cluster.client(), [()] * 5)
    assert await slots(cluster) == 1


async def test_app_without_a_worker_in_a_shared_queue_asks_for_one_slot_for_a_while(cluster):
    await run_briefly(cluster, blog := sender("blog"))
    async with worker(cluster, sender("crm", name="call")):
        await blog.submit_many(cluster.client(), [()] * 5)
        await cluster.advance(SECOND)
        assert await slots(cluster) == 1
        await cluster.advance(10 * MINUTE)
        assert await slots(cluster) == 0


async def test_until_empty_leaves_waiting_runs_and_retries_and_says_so(cluster, caplog):
    app = App("shop")
    caplog.set_level(logging.INFO, "timeball.worker")

    @app.task(name="wait")
    async def wait() -> None:
        # The plain sleep keeps the run inside its worker.
        await asyncio.gather(current_execution().receive("go"), asyncio.sleep(3_600))

    @app.task(name="fail", retry=Retry(backoff="fixed", initial_ms=50_000))
    async def fail() -> None:
        raise RuntimeError

    job = await wait.aenqueue()
    await fail.aenqueue()
    await sender("other").aenqueue()
    hosted = HostedWorker(cluster.client(), tasks=app)
    hosted.until_empty = True
    async with asyncio.timeout(20):
        await hosted.begin(1_000).task
    assert "queue 'default' has 1 suspended, 1 due later, 1 due but held back" in caplog.text
    assert (await cluster.client().execution(job.execution_id)).attempts_used == 0
