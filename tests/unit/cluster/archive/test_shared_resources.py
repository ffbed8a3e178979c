"""The queue that uses up a shared resource is the one refused, and the refusal's remedy works."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from support.archive.nodes import DAY_MS
from support.raft_harness import virtual
from support.tasks import enqueuing
from timeball.client import (
    After,
    Every,
    NewJob,
    NewStep,
    Overloaded,
    RateLimit,
    Retry,
    Worker,
    current_execution,
    task,
)
from timeball.client.api.base import BaseClient
from timeball.client.api.refused_jobs import with_refusals
from timeball.client.errors import QUEUE_LEFTOVERS, from_problem
from timeball.client.messages import Idempotency, LimitUse, OutboxRow
from timeball.client.testing import VirtualCluster
from timeball.cluster.archive import room
from timeball.cluster.archive.storage.retention import Retention
from timeball.cluster.state.schema.operations import Lead

MIB = 1024 * 1024
SECOND = timedelta(seconds=1)
DAY = timedelta(days=1)
HOUR_MS = 3_600_000
NUMBERS = itertools.count()


def unique(length=36):
    return f"{next(NUMBERS):0{length}}"


@task(queue="other", retry=Retry(1))
async def child(number: int) -> int:
    return number + 1


@task(queue="other", retry=Retry(1))
async def parent(number: int) -> int:
    run = current_execution()
    await run.sleep("nap", SECOND)
    run.write("out", number)
    return await run.call("child", child.step(number))


@task(queue="flood", retry=Retry(1))
async def speak() -> None:
    await asyncio.sleep(5)  # all are accepted and running before memory is short
    for _ in range(4):
        current_execution().write("out", "x" * 25_000)
        await asyncio.sleep(1)
    await asyncio.sleep(3_600)


@task(queue="caller", retry=Retry(1))
async def enqueue_into(queue: str) -> None:
    client = current_execution().client
    for _ in range(40 if queue == "flood" else 1):
        await client.create(queue=queue, idempotency_key=unique(255), payload="x" * 1_000)


class Flood:
    """Ways in which the queue "flood" uses more of a resource, or else raises `Overloaded`."""

    def __init__(self, nodes):
        self.nodes = nodes
        self.client = nodes.client(timeout_ms=500)
        self.ids = []

    async def waiting_job(self, **options):
        job = await self.client.create(queue="flood", payload="x" * 30_000, **options)
        self.ids.append(job.job_id)

    async def ended_job(self, error=None):
        payload = random.Random(unique()).randbytes(30_000)
        await self.client.create(queue="flood", payload=payload, retry=Retry(1))
        self.ids += await self.nodes.finish(queue="flood", error=error)
        if self.nodes.archive().is_on:
            await self.nodes.archive().caught_up()

    async def dead_letter(self):
        await self.ended_job("Boom")

    async def history(self):
        if not self.ids:
            await self.client.update_queue("flood", archive_keep_ms=90 * DAY_MS)
        await self.ended_job()

    async def keys(self, **options):
        jobs = [NewJob(queue="flood", idempotency_key=unique(255), **options) for _ in range(50)]
        results = await with_refusals(self.client.create_many(jobs))
        await self.nodes.finish(sum(x.status == "created" for x in results), queue="flood")
        await asyncio.sleep(1)
        # The batch's own jobs may have taken the room, so only a single one can tell.
        await self.client.create(queue="flood", idempotency_key=unique(255), **options)
        await self.nodes.finish(queue="flood")

    async def keys_with_window(self):
        await self.keys(idempotency=Idempotency(window_ms=self.window_ms))

    window_ms = 7 * DAY_MS

    async def held_key(self):
        held = Idempotency(until="job_ends")
        job = await self.client.create(queue="flood", idempotency_key=unique(), idempotency=held)
        self.ids.append(job.job_id)

    async def request_ids(self):
        def create():
            return self.client.create(queue="flood", request_id=unique(64))

        await asyncio.gather(*(create() for _ in range(50)))
        await self.nodes.finish(50, queue="flood")

    async def streams(self):
        if not self.ids:
            self.ids = [(await speak.submit(self.client)).job_id for _ in range(40)]
            await asyncio.sleep(30)
        await self.waiting_job()

    async def limit_key(self):
        if not self.ids:
            await self.client.set_limit("flood", rate_limit=RateLimit(executions=5, per_ms=600_000))
            self.ids.append("flood")
        await self.client.hold_limit("flood", timedelta(minutes=10), key=unique(255))

    async def outbox_row(self):
        """The rows of the two queues share each request, as those of one table do."""
        rows = [OutboxRow(unique(), NewJob(queue=x, payload="x" * 10_000)) for x in ("flood", "b")]
        own, other = (await self.client.send_outbox_rows(rows, seen_index=0)).results
        assert other.status == "accepted"
        await self.nodes.finish(queue="b")
        if own.problem is not None:
            raise from_problem(own.problem)
        self.ids.append(own.job.job_id)

    # The remedies.

    async def cancel(self):
        for job_id in self.ids[:30]:
            await self.client.cancel(job_id)

    async def purge(self):
        await self.client.purge(self.ids[:10])

    async def shorten_history(self):
        await self.client.update_queue("flood", archive_keep_ms=DAY_MS)

    async def configure(self, limits):
        self.nodes._config = self.nodes._config.replace("[limits]\n", f"[limits]\n{limits}\n")
        await self.nodes.compact()  # so that the keys pass through a snapshot
        await self.nodes.restart()
        await self.nodes.pass_ms(HOUR_MS)

    async def shorten_window(self):
        await self.configure(f"idempotency_window_ms = {HOUR_MS}")

    async def shorten_own_window(self):
        self.window_ms = HOUR_MS
        settings = ("idempotency_window_ms", "idempotency_max_window_ms")
        await self.configure("\n".join(f"{name} = {HOUR_MS}" for name in settings))

    async def wait(self):
        await asyncio.sleep(601)
        await self.nodes.run(queue="b")  # what has expired leaves with the next write


class Resource(NamedTuple):
    use: Callable[[Flood], Awaitable[None]]
    name: str
    """How the refusal names it."""
    advice: str
    remedy: Callable[[Flood], Awaitable[None]]
    archive: str = f"max_bytes = {64 * MIB}"
    limits: str = ""


SMALL = f"max_bytes = {MIB}"
MEMORY = "queue 'flood' has reached its share of the cluster's memory budget"
ARCHIVE = "queue 'flood' has reached its share of the archive"
KEYS = "queue 'flood' has no room for another idempotency key"
HELD = "queue 'flood' has reached its share of the idempotency keys"
RESOURCES = {
    "memory": Resource(Flood.waiting_job, MEMORY, "cancel some", Flood.cancel),
    "dead letters in memory": Resource(
        Flood.dead_letter, MEMORY, "purge dead letters", Flood.purge, archive="enabled = false"
    ),
    "dead letters in the archive": Resource(
        Flood.dead_letter, ARCHIVE, "purge that queue's dead letters", Flood.purge, archive=SMALL
    ),
    "history": Resource(
        Flood.history, ARCHIVE, "shorten its --archive-keep", Flood.shorten_history, archive=SMALL
    ),
    "keys": Resource(Flood.keys, KEYS, "Shorten `idempotency_window_ms`", Flood.shorten_window),
    "keys with a window": Resource(
        Flood.keys_with_window, KEYS, "`idempotency_max_window_ms`", Flood.shorten_own_window
    ),
    "held keys": Resource(
        Flood.held_key, HELD, "cancel some", Flood.cancel, limits="idempotency_keys_held = 200\n"
    ),
    "request ids": Resource(Flood.request_ids, MEMORY, "Enqueue more slowly", Flood.wait),
    "streams": Resource(Flood.streams, MEMORY, "cancel some", Flood.cancel),
    "named limits": Resource(
        Flood.limit_key,
        "limit 'flood' has no memory for this key",
        "until its keys' holds",
        Flood.wait,
    ),
    "outbox": Resource(Flood.outbox_row, MEMORY, "cancel some", Flood.cancel),
}


async def start(history_nodes, resource):
    limits = f"max_state_bytes = {2 * MIB}\n{resource.limits}"
    nodes = history_nodes(keep=5, archive=resource.archive, limits=limits)
    await nodes.ready()
    return nodes


async def settle(nodes):
    await asyncio.sleep(15)
    if nodes.archive().is_on:
        await nodes.archive().caught_up()  # in virtual time, it writes only when it is read


async def use_up(flood, resource):
    """Return the refusal."""
    for _ in range(2_000):
        try:
            await resource.use(flood)
        except Overloaded as refusal:
            return refusal
    raise AssertionError("nothing is refused")


async def work_in_other_queue(nodes):
    """Do all kinds of work, with a client that would not outwait a refusal."""
    client = nodes.client(timeout_ms=500)
    await client.set_limit("other", rate_limit=RateLimit(executions=5, per=SECOND))
    held = Idempotency(until="job_ends")
    for number in range(4):
        keyed = parent.with_options(idempotency_key=unique())
        job = await keyed.submit(client, number)
        assert (await keyed.submit(client, number)).status == "duplicate"
        assert await job.result(wait_ms=60_000) == number + 1

        jobs = [
            NewJob(queue="plain", payload="x" * 2_000),
            NewJob(queue="plain", idempotency_key=unique(), idempotency=held),
            NewJob(queue="plain", limits=(LimitUse("other", unique()),)),
        ]
        await client.create_many(jobs)
        await client.create_workflow({"a": NewStep(queue="plain")}, idempotency_key=unique())
        await nodes.finish(4, queue="plain", error="Boom" if number == 0 else None)

    schedule = await client.create(queue="nightly", schedule=Every(SECOND))
    for _ in range(2):
        await nodes.finish(queue="nightly")
    await client.cancel(schedule.job_id)


@pytest.mark.parametrize("resource", RESOURCES.values(), ids=RESOURCES)
@virtual
async def test_only_the_queue_that_uses_up_a_resource_is_refused(history_nodes, resource):
    nodes = await start(history_nodes, resource)
    flood = Flood(nodes)
    tasks = [parent, child, speak] if resource.use is Flood.streams else [parent, child]
    async with Worker(nodes.client(), tasks=tasks, concurrency=40):
        refusal = await use_up(flood, resource)
        assert resource.name in refusal.detail
        assert resource.advice in refusal.detail

        await work_in_other_queue(nodes)

        await use_up(flood, resource)
        await resource.remedy(flood)
        await settle(nodes)
        await resource.use(flood)
        if resource.use is Flood.streams:
            for job_id in flood.ids[30:]:  # or the worker would wait for them
                await flood.client.cancel(job_id)


@virtual
async def test_a_full_archive_refuses_only_its_own_jobs_of_a_batch_or_an_outbox(history_nodes):
    nodes = await start(history_nodes, RESOURCES["history"])
    flood = Flood(nodes)
    client = flood.client
    await client.create(queue="flood", idempotency_key="first", schedule=After(DAY))
    await use_up(flood, RESOURCES["dead letters in the archive"])

    with pytest.raises(Overloaded) as refusal:
        await client.create_many([NewJob(queue="flood"), NewJob(queue="other")])
    assert [job.status for job in refusal.value.jobs] == ["refused", "created"]
    with pytest.raises(Overloaded, match=ARCHIVE):
        await flood.outbox_row()
    with pytest.raises(Overloaded, match=ARCHIVE):
        await client.send_or_start(NewJob(queue="flood", idempotency_key="chat"), "note")
    repeat = await client.create(queue="flood", idempotency_key="first", schedule=After(DAY))
    assert repeat.status == "duplicate"
    await client.put_job("deployed", queue="flood", schedule=Every(DAY))
    (problem,) = [x for x in (await client.findings()).findings if "archive" in x.title]
    assert "refuses the new jobs of queue 'flood'" in problem.detail


@virtual
async def test_jobs_that_die_after_the_refusal_do_not_close_another_queue(history_nodes):
    nodes = await start(history_nodes, RESOURCES["history"])
    flood = Flood(nodes)
    await flood.client.update_queue("billing", archive_keep_ms=90 * DAY_MS)
    await nodes.run(queue="billing", payload=random.Random(-99).randbytes(110_000))
    noise = [random.Random(number).randbytes(30_000) for number in range(45)]
    await flood.client.create_many(
        [NewJob(queue="flood", payload=x, retry=Retry(1)) for x in noise]
    )
    await nodes.finish(45, queue="flood", error="Boom")
    await nodes.archive().caught_up()
    assert nodes.archive().fullness_pct > 120
    assert nodes.archive().full_queues == ["flood"]
    await nodes.run(queue="billing")


@pytest.mark.parametrize("seed", range(5))
def test_many_queues_that_keep_growing_hardly_exceed_the_archive(seed):
    rng = random.Random(seed)
    kept = Counter()
    queues = [f"q{number}" for number in range(rng.choice([2, 10, 50]))]
    rates = [rng.expovariate(1) ** 3 for _ in queues]
    while open_queues := set(queues) - set(full := room.full_queues(kept, 10_000)):
        # A refused queue has more than any queue that is not.
        assert all(kept[x] > kept[y] for x in full for y in open_queues)
        assert not full or kept.total() >= 8_000
        choices = sorted(open_queues)
        kept[rng.choices(choices, [rates[queues.index(x)] for x in choices])[0]] += 10
    assert kept.total() <= 12_500


@virtual
async def test_dead_letters_of_an_earlier_release_count_for_their_queue(history_nodes, monkeypatch):
    nodes = await start(history_nodes, RESOURCES["history"])
    flood = Flood(nodes)
    with monkeypatch.context() as patch:
        patch.setattr(Retention, "_lane_of", lambda *_: "")
        for _ in range(30):
            await flood.dead_letter()
    await nodes.compact()
    await nodes.restart()
    await nodes.run(queue="other")
    await nodes.pass_ms(HOUR_MS)
    await settle(nodes)
    assert nodes.archive().full_queues == ["flood"]
    assert len(await nodes.found(error_type="Boom")) == 30


@task(queue="caller", retry=Retry(1))
async def enqueue_all_kinds() -> None:
    client = current_execution().client
    await client.create(queue="flood")
    await client.create_many([NewJob(queue="flood")] * 2)
    await client.create_workflow({"a": NewStep(queue="flood")})


@virtual
async def test_a_running_job_enqueues_into_a_queue_that_has_filled_the_archive(history_nodes):
    nodes = await start(history_nodes, RESOURCES["history"])
    flood = Flood(nodes)
    await use_up(flood, RESOURCES["dead letters in the archive"])
    async with Worker(nodes.client(), tasks=[enqueue_all_kinds]):
        await (await enqueue_all_kinds.submit(flood.client)).result(wait_ms=5_000)
    await nodes.finish(4, queue="flood")


@pytest.mark.parametrize("name", ["memory", "keys", "dead letters in memory"])
@virtual
async def test_a_running_job_waits_for_room_in_another_queue(history_nodes, name):
    resource = RESOURCES[name]
    nodes = await start(history_nodes, resource)
    flood = Flood(nodes)
    await use_up(flood, resource)
    await asyncio.sleep(60)  # the request ids leave
    await use_up(flood, resource)
    async with Worker(nodes.client(), tasks=[enqueue_into]):
        job = await enqueue_into.submit(flood.client, "flood")
        await asyncio.sleep(300)
        assert (await flood.client.execution(job.execution_id)).state == "running"
        if name == "keys":  # a restart with other settings would take the lease
            settings = replace(nodes.nodes["a"].group.state.settings, idempotency_window_ms=1_000)
            await nodes.apply(Lead("a", settings))
        else:
            await resource.remedy(flood)
        await job.result(wait_ms=60_000)


@pytest.mark.parametrize("caller", [enqueuing.in_thread, enqueuing.in_process])
async def test_a_plain_task_waits_for_room_in_its_thread_or_process(caller, monkeypatch):
    """A refusal is injected, because virtual time does not pass while a plain task runs."""
    send, creates = BaseClient._call, []

    async def refuse_twice(client, call, timeout_ms=None):
        if call.path == "/v1/jobs":
            creates.append(call.prefer)
            if len(creates) in (2, 3):
                raise Overloaded(reason=QUEUE_LEFTOVERS)
        return await send(client, call, timeout_ms)

    monkeypatch.setattr(BaseClient, "_call", refuse_twice)
    async with VirtualCluster(patience_s=120) as cluster, Worker(cluster.client(), tasks=[caller]):
        await (await caller.submit(cluster.client())).result()
    assert creates == ["", *["caller=job"] * 3]


async def room_of_other_queue(nodes):
    """Return how many jobs of 2 KB another queue can still take."""
    jobs = [NewJob(queue="plain", payload="x" * 2_000)] * 100
    results = await with_refusals(nodes.client().create_many(jobs))
    return sum(job.status == "created" for job in results)


@virtual
async def test_failed_workflows_that_no_archive_takes_leave_room_for_others(history_nodes):
    nodes = await start(history_nodes, RESOURCES["dead letters in memory"])
    client = nodes.client(timeout_ms=500)
    later = NewStep(queue="flood", payload="x" * 30_000, after=["first"])
    steps = {"first": NewStep(queue="flood", retry=Retry(1)), "later": later}

    async def fail_workflows():
        for _ in range(100):
            await client.create_workflow(steps)
            await nodes.finish(queue="flood", error="Boom")

    with pytest.raises(Overloaded, match=f"{MEMORY}.*erase failed workflows"):
        await fail_workflows()
    assert await room_of_other_queue(nodes) > 30


@virtual
async def test_a_failing_schedule_without_an_archive_leaves_room_for_others(history_nodes):
    nodes = await start(history_nodes, RESOURCES["dead letters in memory"])
    client = nodes.client()
    died = []

    @task(queue="flood", retry=Retry(1))
    async def fail(text: str) -> None:
        died.append(current_execution().execution_id)
        raise ValueError("x" * 2_000)

    await fail.with_options(schedule=Every(SECOND)).submit(client, "x" * 15_000)
    async with Worker(client, tasks=[fail]):
        await asyncio.sleep(150)
    await nodes.compact()
    await nodes.restart()
    assert await room_of_other_queue(nodes) > 10
    async with Worker(client, tasks=[fail]):
        await client.purge(died)
        died.clear()
        await asyncio.sleep(5)
    assert died
