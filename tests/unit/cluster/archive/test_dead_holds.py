"""A dead letter holds its concurrency key, wherever its record is, and across an upgrade."""

import asyncio
import random
from collections import Counter, deque

import pytest

from support.raft_harness import virtual
from timeball.client import App, Conflict, Failure, Retry, Success, Worker
from timeball.client.messages import NewStep
from timeball.cluster.backup.restore import load_backup
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.feature_levels import DEAD_HOLDS

QUEUE = "mail"
HELD = {"queue": QUEUE, "concurrency_key": "ann", "hold_key": True}
RETRY = Retry(max_attempts=1_000, backoff="fixed", initial_ms=50, jitter_pct=0)


async def claim_all(client):
    await asyncio.sleep(0.1)
    claimed = await client.claim(
        worker="w", queue=QUEUE, max_executions=100, lease_ms=600_000, wait_ms=100
    )
    return claimed.executions


async def die(client, lease):
    await client.fail([Failure(lease.execution_id, lease.token, "E", non_retryable=True)])


async def held_by(client):
    """Return the details of the attention list's findings about held keys."""
    findings = (await client.findings()).findings
    return [one.detail for one in findings if one.cause == "key_held_by_dead"]


class Ledger:
    """Random operations, and the model: a line for each key, which a dead first job stops."""

    def __init__(self, nodes, client, seed):
        self.nodes, self.client, self.rng = nodes, client, random.Random(seed)
        self.lines = {f"key{number}": deque() for number in range(12)}
        self.holds = {}
        self.dead = {}
        """The key of each dead letter."""
        self.counts = Counter()

    async def submit(self):
        for key in self.rng.choices(list(self.lines), k=6):
            holds = self.rng.random() < 0.8
            job = await self.client.create(
                queue=QUEUE, concurrency_key=key, hold_key=holds or "until_dead", retry=RETRY
            )
            self.lines[key].append(job.execution_id)
            self.holds[job.execution_id] = holds

    async def work(self):
        firsts = {line[0]: key for key, line in self.lines.items() if line}
        leases = await claim_all(self.client)
        assert {one.execution_id for one in leases} == firsts.keys() - self.dead.keys()
        for lease in leases:
            name = lease.execution_id
            outcome = self.rng.choice(["succeed", "succeed", "fail", "die"])
            if outcome == "succeed":
                await self.client.complete([Success(name, lease.token)])
            elif outcome == "fail":
                await self.client.fail([Failure(name, lease.token, "E")])
            else:
                await die(self.client, lease)
                self.dead[name] = firsts[name]
            if outcome == "succeed" or (outcome == "die" and not self.holds[name]):
                self.lines[firsts[name]].popleft()

    async def decide(self):
        """Replay, purge or erase a dead letter."""
        if not self.dead:
            return
        name = self.rng.choice(sorted(self.dead))
        line = self.lines[self.dead.pop(name)]
        job_id = name.partition("-")[0]
        action = self.rng.choice(["replay", "bulk retry", "purge", "purge matching", "erase"])
        self.counts[action, self.nodes.in_memory(name)] += 1
        if action == "replay":
            await self.client.replay([name])
        elif action == "bulk retry":
            started = await self.client.start_bulk("retry", query=f"job:{job_id}")
            await self.client.wait_for_bulk(started.bulk_id)
        elif action == "purge":
            await self.client.purge([name])
        elif action == "purge matching":
            await self.client.purge_matching(job=job_id)
        else:
            await self.client.erase_jobs(job_id)
        is_retried = action in ("replay", "bulk retry")
        if is_retried and not self.holds[name]:
            line.append(name)
        elif self.holds[name] and not is_retried:
            line.popleft()
        await asyncio.sleep(0.01)  # or a later job could be due in the same millisecond

    async def fail_over(self):
        leader = (await self.nodes.serving()).me.name
        if self.rng.random() < 0.5:
            await self.nodes.snapshot(leader)
        self.nodes.kill(leader)
        await self.nodes.serving()
        await self.nodes.start(leader)
        await self.nodes.complete()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_held_keys_agree_with_their_model(history_nodes, seed):
    nodes = history_nodes("abc", keep=3)
    ledger = Ledger(nodes, await nodes.ready(), seed)
    for number in range(1, 41):
        await ledger.submit()
        await ledger.work()
        await ledger.decide()
        await ledger.decide()
        if number % 8 == 0:
            await ledger.fail_over()
    assert {is_in_memory for _, is_in_memory in ledger.counts} == {True, False}
    state = (await nodes.serving()).group.state
    (twin := StateMachine()).load(state.dump())
    assert (twin.digest(), twin.memory.used) == (state.digest(), state.memory.used)
    while ledger.dead or any(ledger.lines.values()):
        await ledger.decide()
        await ledger.work()
    assert state.durable.keys.dead_size == 0


@virtual
async def test_key_stays_held_when_its_letter_has_expired_and_a_purge_frees_it(
    history_nodes, tmp_path
):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    await client.update_queue(QUEUE, archive_keep_ms=1_000)
    deposit, withdrawal = [await client.create(**HELD) for _ in range(2)]
    await die(client, *await claim_all(client))
    await client.statistics()
    await asyncio.sleep(10)
    assert await nodes.listed(client.dead()) == []
    assert await claim_all(client) == []
    (detail,) = await held_by(client)
    assert f"dead letter holds the concurrency key of 1 job ({deposit.execution_id})" in detail

    await client.backup(tmp_path / "backup", archive=False)
    with (tmp_path / "backup").open("rb") as data:
        assert load_backup(data)[1].durable.keys.dead_holders_of(QUEUE, "ann")

    assert [one.status for one in await client.purge([deposit.execution_id])] == ["purged"]
    assert [one.job_id for one in await claim_all(client)] == [withdrawal.job_id]
    assert await held_by(client) == []


@pytest.mark.parametrize("keep", [1, 5])
@virtual
async def test_retried_step_goes_first_although_it_may_be_a_new_job(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    workflow = await client.create_workflow({"deposit": NewStep(payload="deposit", **HELD)})
    await die(client, *await claim_all(client))
    await nodes.run(2, error="E", queue="other")  # which may push the letter out of memory
    await client.create(payload="withdrawal", **HELD)
    assert await claim_all(client) == []
    await client.retry_workflow(workflow.workflow_id)
    for expected in ("deposit", "withdrawal"):
        (lease,) = await claim_all(client)
        assert lease.payload == expected
        await client.complete([Success(lease.execution_id, lease.token)])


@virtual
async def test_each_dead_letter_takes_one_place_of_a_stated_limit(history_nodes):
    client = await history_nodes().ready()
    await client.update_queue(QUEUE, max_concurrency_per_key=2)
    for _ in range(4):
        await client.create(**HELD)
    first, second = await claim_all(client)
    await die(client, first)
    await client.complete([Success(second.execution_id, second.token)])
    assert len(await claim_all(client)) == 1


async def at_previous_level(history_nodes):
    nodes = history_nodes()
    nodes.levels["a"] = DEAD_HOLDS - 1
    return nodes, await nodes.ready()


async def upgrade(nodes):
    del nodes.levels["a"]
    await nodes.restart()
    await nodes.wait(lambda: nodes.nodes["a"].group.state.level >= DEAD_HOLDS)


@virtual
async def test_rules_begin_with_the_upgrade_and_an_earlier_letter_holds_nothing(history_nodes):
    nodes, client = await at_previous_level(history_nodes)
    with pytest.raises(Conflict, match="until_dead"):
        await client.create(**HELD | {"hold_key": "until_dead"})
    for _ in range(2):
        await client.create(**HELD)
    for lease in await claim_all(client):
        await die(client, lease)
    assert len(await nodes.listed(client.dead())) == 2
    first, _ = [await client.create(**HELD) for _ in range(2)]
    await upgrade(nodes)
    assert [one.job_id for one in await claim_all(client)] == [first.job_id]


@virtual
async def test_worker_runs_no_ordered_job_before_the_upgrade(history_nodes, caplog):
    nodes, client = await at_previous_level(history_nodes)
    app, booked = App("bank"), []

    @app.task(name="book", retry=Retry(max_attempts=1), **HELD)
    async def book(number: int) -> None:
        await asyncio.sleep(0.1 / (number + 1))  # side by side, the first would end last
        booked.append(number)

    @app.task(queue=QUEUE)
    async def ping() -> None: ...

    for number in range(30):
        await book.submit(client, number)
    async with Worker(client, tasks=app):
        await (await ping.submit(client)).result(wait_ms=5_000)
        await asyncio.sleep(120)
        assert "No worker has the task book" in str((await client.findings()).findings)
    assert booked == []
    assert caplog.text.count("upgrade all nodes, then restart it") == 1
    await upgrade(nodes)
    async with Worker(client, tasks=app):
        await asyncio.sleep(10)
    assert booked == list(range(30))
