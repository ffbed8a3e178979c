"""A crowded leader and its workers save requests, but delay nothing that something waits for."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from statistics import median

import pytest
from msgspec.structs import replace

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.client import NewJob, Worker
from timeball.client.worker.gathering import HOLD_S
from timeball.cluster.health.awaited_tasks import REMEMBERED_S

THRESHOLD = 100
NEVER = 10**9


async def start(names="a", **settings):
    nodes = AuthNodes(names)
    nodes.dispatch = replace(nodes.dispatch, **{"crowded_leases_per_s": THRESHOLD, **settings})
    return await nodes.start()


async def claim(nodes, queue, **fields):
    body = {"queue": queue, "worker": "w", "max_executions": 1_000, "lease_ms": 600_000, **fields}
    return await nodes.admin("POST", "/v1/claims", body, prefer="share=1")


@asynccontextmanager
async def crowded(nodes, per_s=2 * THRESHOLD):
    """Lease jobs of another queue at a steady rate."""

    async def load():
        async with asyncio.TaskGroup() as group:
            while True:
                group.create_task(nodes.admin("POST", "/v1/jobs", {"queue": "bulk"}))
                group.create_task(claim(nodes, "bulk", wait_ms=100))
                await asyncio.sleep(1 / per_s)

    await nodes.serving()
    task = asyncio.create_task(load())
    await asyncio.sleep(0.5)
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def says_crowded(nodes, queue="q", **job):
    await nodes.admin("POST", "/v1/jobs", {"queue": queue, **job})
    claimed = await claim(nodes, queue, wait_ms=3_000)
    assert claimed["executions"]
    return claimed.get("crowded", False)


@virtual
async def test_leader_is_crowded_only_while_the_rate_lasts():
    nodes = await start()
    await nodes.admin("POST", "/v1/jobs/batch", {"jobs": [{"queue": "burst"}] * 400})
    await claim(nodes, "burst")
    for _ in range(5):
        assert not await says_crowded(nodes)
        await asyncio.sleep(0.06)
    async with crowded(nodes, THRESHOLD // 2):
        assert not await says_crowded(nodes)
    async with crowded(nodes):
        assert await says_crowded(nodes)
    await asyncio.sleep(1)
    assert not await says_crowded(nodes)


@pytest.mark.parametrize(
    ("threshold", "limits", "sizes"),
    [
        (THRESHOLD, {}, [0, 0, 4, 16]),
        (NEVER, {}, [5, 5, 5, 5]),
        (THRESHOLD, {"max_concurrency": 100}, [5, 5, 5, 5]),
    ],
)
@virtual
async def test_crowded_leader_fills_the_claims_of_queues_without_limits(threshold, limits, sizes):
    nodes = await start(crowded_leases_per_s=threshold)
    await nodes.admin("PATCH", "/v1/queues/q", {"state": "active", **limits})
    async with crowded(nodes):
        claims = asyncio.gather(*(claim(nodes, "q", worker=x, wait_ms=200) for x in "abcd"))
        await asyncio.sleep(0.05)
        await nodes.admin("POST", "/v1/jobs/batch", {"jobs": [{"queue": "q"}] * 20})
        assert sorted(len(one["executions"]) for one in await claims) == sizes


@virtual
async def test_job_that_something_waits_for_is_never_called_crowded():
    nodes = await start()
    await nodes.admin("PATCH", "/v1/queues/limited", {"max_concurrency": 100})
    async with nodes.client() as client:
        await client.set_limit("api", max_concurrency=100)
    call = {"task": "t", "args": {}}
    jobs = {
        "limited": {},
        "named-limit": {"limits": [{"name": "api"}]},
        "key": {"concurrency_key": "k"},
        "deadline": {"deadline_ms": 60_000},
        "reaction": {"payload": call, "on_end": {"task": "u", "queue": "other"}},
        "debounce": {"payload": call, "debounce": {"delay_ms": 10}},
        "unique": {"idempotency_key": "k", "idempotency": {"until": "job_ends"}},
        "schedule": {"schedule": {"type": "every", "interval_ms": 1_000}},
    }
    async with crowded(nodes):
        assert await says_crowded(nodes, idempotency_key="plain", tags=["a"], payload=call)
        assert [
            queue for queue, job in jobs.items() if await says_crowded(nodes, queue, **job)
        ] == []
        await nodes.admin("POST", "/v1/workflows", {"steps": {"a": {"queue": "step"}}})
        created = await nodes.admin("POST", "/v1/jobs", {"queue": "durable"})
        async with nodes.client() as client:
            await client.send_message(created["execution_id"], "topic", 1)
        for queue in ("step", "durable"):
            claimed = await claim(nodes, queue)
            assert (len(claimed["executions"]), "crowded" in claimed) == (1, False)


async def share_health(node):
    async def ask(_url, _request):
        await asyncio.Event().wait()

    await node.group.member_list.health.run(ask, node.group.services.views, node.group.pacer)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("at_follower", [False, True])
@virtual
async def test_task_that_was_awaited_at_any_node_is_not_called_crowded(at_follower, is_shared):
    nodes = await start("abc")
    leader = await nodes.serving()
    node = nodes.others(leader)[0] if at_follower else leader.me.name
    checks = [asyncio.create_task(share_health(one)) for one in nodes.nodes.values()]
    execution = (await nodes.admin("POST", "/v1/jobs", {"task": "awaited"}))["execution_id"]
    await asyncio.sleep(0.5)
    if is_shared:
        await nodes.admin(
            "POST", "/v1/waits/check", {"waits": [{"execution_id": execution}]}, node=node
        )
    else:
        await nodes.admin("GET", f"/v1/executions/{execution}", prefer="wait=1", node=node)
    async with crowded(nodes):
        await asyncio.sleep(0.1)
        assert not await says_crowded(nodes, task="awaited")
        assert await says_crowded(nodes, task="other")
    for task in checks:
        task.cancel()


@virtual
async def test_wait_is_forgotten_after_an_hour():
    nodes = await start()
    created = await nodes.admin("POST", "/v1/jobs", {"task": "t"})
    await nodes.admin("GET", f"/v1/executions/{created['execution_id']}", prefer="wait=1")
    awaited = (await nodes.serving()).group.services.awaited_tasks
    assert len(awaited.own()) == 1
    await asyncio.sleep(REMEMBERED_S)
    assert awaited.own() == ()


class Fleet(AsyncExitStack):
    """Real workers of ten slots. A job's payload is its seconds and its result."""

    def __init__(self, nodes):
        super().__init__()
        self.nodes, self.client = nodes, nodes.client()
        self.began_s, self.ended_s, self.reported_s = {}, {}, {}
        self.requests = Counter()
        self.workers = []

    async def add(self, queue="q", **options):
        client, now_s = await self.enter_async_context(self.nodes.client()), self.nodes.loop.time
        claim, complete = client.claim, client.complete

        async def counted_claim(**fields):
            self.requests["claims"] += 1
            return await claim(**fields)

        async def counted_complete(items, **fields):
            self.requests["reports"] += 1
            self.reported_s.update({one.execution_id: now_s() for one in items})
            return await complete(items, **fields)

        async def handle(context):
            assert context.execution_id not in self.began_s
            self.began_s[context.execution_id] = now_s()
            await asyncio.sleep(context.payload["seconds"])
            self.ended_s[context.execution_id] = now_s()
            return context.payload.get("result")

        client.claim, client.complete = counted_claim, counted_complete
        worker = Worker(client, queue, handle, concurrency=10, **options)
        self.workers.append(await self.enter_async_context(worker))

    async def enqueue(self, count, per_s, together=1):
        """Return the times of the enqueues, by execution, once the jobs have ended."""

        async def one(number):
            await asyncio.sleep(number // together * together / per_s)
            sent_s, seconds = self.nodes.loop.time(), 0.05 + number * 37 % 100 / 1_000
            job = await self.client.create(queue="q", payload={"seconds": seconds})
            return job.execution_id, sent_s

        sent_s = dict(await asyncio.gather(*map(one, range(count))))
        await asyncio.sleep(0.5)
        return sent_s

    def held_s(self, executions):
        return [self.reported_s[one] - self.ended_s[one] for one in executions]


async def run_fleet(threshold):
    nodes = await start(crowded_leases_per_s=threshold)
    async with Fleet(nodes) as fleet:
        for _ in range(15):
            await fleet.add()
        await asyncio.sleep(3)
        sent_s = await fleet.enqueue(1_000, 500, together=10)  # real entries have as many
    nodes.kill("a")
    lag_s = median(fleet.began_s[one] - at_s for one, at_s in sent_s.items())
    return fleet.requests, max(fleet.held_s(sent_s)), lag_s


@pytest.mark.slow
@virtual
async def test_crowded_fleet_needs_fewer_requests_and_starts_jobs_as_soon():
    plain_requests, plain_held_s, plain_lag_s = await run_fleet(NEVER)
    requests, held_s, lag_s = await run_fleet(THRESHOLD)
    assert requests["claims"] < 0.6 * plain_requests["claims"]
    assert requests["reports"] < 0.6 * plain_requests["reports"]
    assert plain_held_s < 0.03 < held_s <= HOLD_S + 0.002
    assert lag_s <= 1.2 * plain_lag_s


@pytest.mark.parametrize("case", ["result", "limited queue", "no gathering", "short timeout"])
@virtual
async def test_success_is_reported_at_once_if_holding_it_could_matter(case):
    nodes = await start()
    if case == "limited queue":
        await nodes.admin("PATCH", "/v1/queues/q", {"max_concurrency": 100})
    async with crowded(nodes), Fleet(nodes) as fleet:
        await fleet.add(gather_ms=0 if case == "no gathering" else None)
        payload = {"seconds": 0.1, "result": 7 if case == "result" else None}
        job = NewJob(
            queue="q", payload=payload, timeout_ms=120 if case == "short timeout" else None
        )
        _, created = await fleet.client.create_many(
            [NewJob(queue="q", payload={"seconds": 1}), job]
        )
        await asyncio.sleep(0.3)
        assert fleet.held_s([created.execution_id])[0] < 0.01


@virtual
async def test_only_worker_of_a_quiet_queue_does_not_pause_its_claims():
    nodes = await start()
    async with crowded(nodes), Fleet(nodes) as fleet:
        await fleet.add()
        await asyncio.sleep(0.1)
        sent_s = await fleet.enqueue(20, 15)
    assert max(fleet.began_s[one] - at_s for one, at_s in sent_s.items()) < 0.02


@virtual
async def test_drain_reports_the_held_successes():
    nodes = await start()
    async with crowded(nodes):
        async with Fleet(nodes) as fleet:
            await fleet.add()
            jobs = [NewJob(queue="q", payload={"seconds": x}) for x in (0.1, 0.1, 0.13)]
            await fleet.client.create_many(jobs)
            await asyncio.sleep(0.125)
            assert (len(fleet.ended_s), fleet.reported_s) == (2, {})
        queue = await nodes.admin("GET", "/v1/queues/q")
    assert (len(fleet.reported_s), queue["leased"], queue["scheduled"]) == (3, 0, 0)


async def flood(nodes, per_iteration, seconds):
    """Return how many enqueues of each burst were refused. A burst arrives in one iteration."""
    bursts = []
    for _ in range(round(seconds / 0.05)):
        asked = [nodes.ask(ADMIN, "POST", "/v1/jobs", {}) for _ in range(per_iteration)]
        bursts.append(asyncio.gather(*asked))
        await asyncio.sleep(0.05)
    replies = await asyncio.gather(*bursts)
    for reply in (one for burst in replies for one in burst if one.status != 201):
        assert (reply.status, reply.body["outcome"]) == (503, "not_applied")
        assert "overloaded" in reply.body["detail"]
    return [sum(one.status == 503 for one in burst) for burst in replies]


@virtual
async def test_saturated_leader_is_crowded_from_a_third_of_the_rate_until_that_falls():
    nodes = await start(crowded_leases_per_s=4 * THRESHOLD)
    async with crowded(nodes, THRESHOLD):
        await flood(nodes, 80, 0.4)
        assert not await says_crowded(nodes)
    async with crowded(nodes, 2 * THRESHOLD):
        assert not await says_crowded(nodes)
        await flood(nodes, 120, 0.3)
        await asyncio.sleep(0.5)
        assert await says_crowded(nodes)
    await asyncio.sleep(2)
    async with crowded(nodes, 2 * THRESHOLD):
        assert not await says_crowded(nodes)


@virtual
async def test_overrun_leader_refuses_the_excess_of_new_work_but_no_claim():
    nodes = await start(admitted_per_iteration=10)
    assert set(await flood(nodes, 15, 1)) == {0}  # nothing is being finished
    await nodes.admin("POST", "/v1/jobs/batch", {"jobs": [{"queue": "q"}] * 1_000})

    async def work():
        while True:
            await asyncio.gather(*(claim(nodes, "q", max_executions=1) for _ in range(12)))
            await asyncio.sleep(0.05)

    working = asyncio.create_task(work())
    await asyncio.sleep(0.5)
    assert set(await flood(nodes, 10, 0.8)) == {0}
    refused = await flood(nodes, 15, 1)
    assert (refused[:8], refused[-8:]) == ([0] * 8, [5] * 8)
    assert set(await flood(nodes, 10, 1)) == {0}
    assert set(await flood(nodes, 15, 0.2)) == {0}
    assert not working.done()
    working.cancel()
