"""Children and their parents pass the backlog of their own task, and nothing else."""

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from timeball import App, current_execution
from timeball.client import NewJob, Overloaded, Worker
from timeball.client.messages import CheckpointWrite

SLOTS = 4


class Documents:
    """A durable task that calls three children in turn, each of which takes a second."""

    def __init__(self, page_queue="default", **options):
        self.app = app = App("library", version="1")
        self.begun, self.ended, self.pages, self.most = [], [], [], 0

        @app.task(queue=page_queue)
        async def page(number: int) -> None:
            self.pages.append(number)
            await asyncio.sleep(1)

        @app.task(**options)
        async def document(number: int) -> None:
            if number not in self.begun:
                self.begun.append(number)
            self.most = max(self.most, len(self.begun) - len(self.ended))
            for name in "abc":
                await current_execution().call(name, page.step(number))
            self.ended.append(number)

        @app.task
        async def shelf(count: int) -> None:
            run = current_execution()
            await asyncio.gather(*[run.call(f"{n}", document.step(n)) for n in range(count)])

        self.document, self.shelf, self.tasks = document, shelf, [page, document, shelf]

    async def enqueue(self, numbers, **options):
        task = self.document.with_options(**options)
        await task.aenqueue_many([task.prepare(number) for number in numbers])

    async def run(self, cluster, *others, seconds=300, **options):
        tasks = [*self.tasks, *others]
        async with Worker(cluster.client(), tasks=tasks, concurrency=SLOTS, **options):
            await cluster.advance(seconds=seconds)


@pytest.mark.parametrize("kind", ["enqueued", "pinned", "of a tenant", "called by one parent"])
async def test_a_backlog_has_few_runs_in_progress(timeball_cluster, kind):
    documents = Documents(pinned=kind == "pinned")
    if kind == "called by one parent":
        await documents.shelf.aenqueue(60)
    else:
        await documents.enqueue(range(60), tenant="acme" if kind == "of a tenant" else None)
    await documents.run(timeball_cluster)
    assert documents.begun == sorted(documents.ended) == list(range(60))
    assert documents.most <= 4 * SLOTS


async def test_started_work_raises_the_age_of_no_queue(timeball_cluster):
    cluster, documents = timeball_cluster, Documents()
    await documents.enqueue(range(SLOTS))
    await cluster.advance(hours=1)
    await documents.enqueue(range(SLOTS, 40))
    async with Worker(cluster.client(), tasks=documents.tasks, concurrency=SLOTS):
        for _ in range(10):
            await cluster.advance(milliseconds=700)
            ready = cluster._parts()[1].group.dispatcher._scheduler.ready
            assert cluster.now_ms - ready.oldest_due_ms("default") < 10_000


async def test_tenants_keep_their_turns(timeball_cluster):
    documents = Documents()
    await documents.enqueue(range(1_000, 1_060), tenant="flood")
    for tenant in range(1, 6):
        await documents.enqueue(range(100 * tenant, 100 * tenant + 8), tenant=f"t{tenant}")
    await documents.run(timeball_cluster, seconds=20)
    shares = Counter(number // 100 for number in documents.pages)
    assert len(shares) == 6
    assert max(shares.values()) - min(shares.values()) <= 3


async def test_started_work_gives_its_tenant_no_further_turn(timeball_cluster):
    client = timeball_cluster.client()
    for tenant in ("ann", "ann", "bob", "bob"):
        await client.create(payload={"task": "document"}, tenant=tenant)

    async def claim():
        (lease,) = (await client.claim(worker="w", queue="default", max_executions=1)).executions
        return lease

    first, page = await claim(), NewJob(payload={"task": "page"})
    await client.write_checkpoints(
        [CheckpointWrite(first.execution_id, first.token, "a", kind="call", job=page)]
    )
    order = [f"{one.tenant}'s {one.task}" for one in [await claim() for _ in range(4)]]
    assert order == ["bob's document", "ann's page", "bob's document", "ann's document"]


async def test_a_higher_priority_passes_started_work(timeball_cluster):
    cluster, documents = timeball_cluster, Documents()
    await documents.enqueue(range(40))
    await documents.enqueue(range(100, 120), priority=9, delay=timedelta(seconds=2.5))
    await documents.run(cluster, seconds=30)
    urgent = [at for at, number in enumerate(documents.pages) if number >= 100]
    assert len(urgent) == 60
    assert urgent[-1] - urgent[0] < 60 + 2 * SLOTS  # ordinary pages get only the slots left over


async def test_started_work_passes_no_backlog_of_another_priority_or_task(timeball_cluster):
    cluster, documents = timeball_cluster, Documents()
    await documents.enqueue(range(10, 20), priority=0)
    await documents.enqueue([1])

    @documents.app.task
    async def mail() -> None:
        documents.pages.append("mail")
        await asyncio.sleep(1)

    await mail.aenqueue_many([mail.prepare() for _ in range(40)])
    await documents.run(cluster, mail, seconds=30)
    assert documents.pages[:40] == ["mail"] * 40


@pytest.mark.parametrize("loop", ["restarts", "sleeps"])
async def test_endless_loops_let_their_backlog_and_later_jobs_start(timeball_cluster, loop):
    cluster, documents, begun = timeball_cluster, Documents(), set()

    @documents.app.task
    async def watch(number: int) -> None:
        begun.add(number)
        run = current_execution()
        for turn in range(1_000):
            await run.call(f"check {turn}", documents.tasks[0].step(number))
            if loop == "restarts":
                run.restart()
            await run.sleep(f"pause {turn}", timedelta(seconds=2))

    await watch.aenqueue_many([watch.prepare(number) for number in range(24)])
    await documents.enqueue([100])
    await documents.run(cluster, watch, seconds=45)
    assert (len(begun), documents.ended) == (24, [100])


@pytest.mark.timeball(raise_errors=False)
async def test_a_full_queue_names_what_bounds_the_runs_in_progress(timeball_cluster):
    cluster, documents = timeball_cluster, Documents(page_queue="pages")
    client = cluster.client()
    documents.app.queue("default", max_pending=30, max_concurrency_per_key=5)
    await documents.enqueue(range(30), concurrency_key="reindex", hold_key="until_dead")
    async with Worker(client, tasks=documents.tasks[1:]):
        await cluster.advance(seconds=5)
        with pytest.raises(Overloaded, match='`hold_key="until_dead"`'):
            await documents.document.aenqueue(30)
        async with Worker(client, tasks=documents.tasks[:1], concurrency=1):
            await cluster.advance(seconds=100)
    assert (documents.most, len(documents.ended)) == (5, 30)


@pytest.mark.parametrize("tenant", [None, "acme"])
async def test_runs_that_poll_let_the_job_start_that_they_wait_for(timeball_cluster, tenant):
    cluster, app, published, ended = timeball_cluster, App("shop"), [], []

    @app.task
    async def check() -> bool:
        await asyncio.sleep(5)
        return bool(published)

    @app.task
    async def watch() -> None:
        turn = 0
        while not await current_execution().call(f"check {turn}", check.step()):
            turn += 1
        ended.append(turn)

    @app.task
    async def publish() -> None:
        published.append(cluster.now)

    for _ in range(24):
        await watch.with_options(tenant=tenant).aenqueue()
    async with Worker(cluster.client(), tasks=[check, watch, publish], concurrency=SLOTS):
        await cluster.advance(seconds=1)
        await publish.with_options(tenant=tenant).aenqueue()
        await cluster.advance(seconds=60)
    assert len(ended) == 24


async def test_later_jobs_of_other_tasks_do_not_wait_for_the_backlog(timeball_cluster):
    cluster, documents, sent = timeball_cluster, Documents(), []

    @documents.app.task
    async def mail(number: int) -> None:
        sent.append(number)

    await documents.enqueue(range(60))
    await mail.aenqueue_many([mail.prepare(number) for number in range(50)])
    await documents.tasks[0].aenqueue(100)  # the children's task
    await documents.run(cluster, mail, seconds=8)
    assert sent == list(range(50))
    assert 100 in documents.pages
    assert documents.most <= 4 * SLOTS


async def test_two_backlogs_each_have_few_runs_in_progress(timeball_cluster):
    cluster, documents, active, most = timeball_cluster, Documents(), set(), 0

    @documents.app.task
    async def letter(number: int) -> None:
        nonlocal most
        active.add(number)
        most = max(most, len(active))
        for name in "abc":
            await current_execution().call(name, documents.tasks[0].step(number))
        active.remove(number)

    for number in range(60):
        await documents.enqueue([number])
        await letter.aenqueue(number)
    await documents.run(cluster, letter, seconds=20)
    assert 0 < most <= 8 * SLOTS
    assert documents.most <= 8 * SLOTS


async def test_a_job_passes_no_backlog_that_has_its_concurrency_key(timeball_cluster):
    cluster, documents, begun_before = timeball_cluster, Documents(), []

    @documents.app.task
    async def mail() -> None:
        begun_before.extend(documents.begun)

    await documents.enqueue(range(20), tenant="acme")
    await documents.enqueue([20], tenant="acme", concurrency_key="last", hold_key=True)
    await mail.with_options(tenant="acme", concurrency_key="last").aenqueue()
    await documents.run(cluster, mail, seconds=30)
    assert 20 in begun_before
