"""Only the user ends the life of dead letters, and of the history that a queue was promised."""

import asyncio
import random

import pytest

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual
from timeball._system import files
from timeball.client import Retry, Success
from timeball.client.errors import Overloaded
from timeball.client.messages import NewStep
from timeball.cluster.archive.commands import Failure
from timeball.cluster.archive.storage.database import DEAD_LETTERS, file_bytes

MIB = 1024 * 1024
SMALL = f"max_bytes = {MIB}"


@virtual
async def test_12000_dead_letters_outlast_nine_days_unless_their_queue_sets_a_limit(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        await cluster.configure("short", archive_keep_ms=8 * DAY_MS)
        await cluster.run(3, "Boom", queue="short")
        await cluster.run(3)
        dead = await cluster.run(12_000, "Boom")
        await cluster.pass_ms(9 * DAY_MS)
        assert await cluster.found() == dead
        await cluster.configure("q", archive_keep_ms=8 * DAY_MS)
        assert await cluster.found() == []


@virtual
async def test_dead_letters_stay_although_an_earlier_release_has_planned_their_expiry(tmp_path):
    async with ArchiveNodes(tmp_path, limits="keep_dead = 0") as cluster:
        dead = await cluster.run(20, "Boom")
        await cluster.archive().caught_up()
        sql = f"UPDATE blocks SET check_ms = last_ms + {7 * DAY_MS} WHERE kind = {DEAD_LETTERS}"
        assert cluster.links["a"].engine.writer._db.execute(sql).rowcount
        await cluster.pass_ms(9 * DAY_MS)
        assert await cluster.found() == dead


@virtual
async def test_a_failed_workflow_stays_until_it_succeeds_or_a_queue_limits_it(history_nodes):
    nodes = history_nodes(keep=100)
    client = await nodes.ready()
    await client.update_queue("short", archive_keep_ms=DAY_MS)
    ids = {}
    for name, other in {"failed": "next", "retried": "mail", "limited": "short"}.items():
        steps = {"a": NewStep(queue="mail", retry=Retry(1)), "b": NewStep(queue=other, after=["a"])}
        ids[name] = (await client.create_workflow(steps, name=name)).workflow_id
        await nodes.finish(error="Boom")

    async def archived_after(days):
        await nodes.pass_ms(days * DAY_MS)
        await nodes.archive().caught_up()
        db = nodes.links["a"].engine.writer._db
        return {name for (name,) in db.execute("SELECT name FROM workflows")}

    assert await archived_after(9) == {"failed", "retried"}
    await nodes.client().retry_workflow(ids["retried"])
    await nodes.finish()
    await nodes.finish()
    assert await archived_after(9) == {"failed"}
    assert await archived_after(400) == {"failed"}


@virtual
async def test_a_flood_takes_nothing_from_a_queue_that_keeps_90_days(tmp_path):
    async with ArchiveNodes(tmp_path, settings=SMALL) as cluster:
        await cluster.configure("billing", archive_keep_ms=90 * DAY_MS)
        billing = await cluster.run(200, queue="billing", noise=1_000)
        flood = await cluster.run(4_000, noise=1_000)
        assert await cluster.found(queue="billing") == billing
        assert await cluster.archive().execution(*flood[-1])
        assert cluster.archive().status().bytes <= 1.05 * MIB


@virtual
async def test_a_promise_covers_records_that_still_share_their_blocks(tmp_path, monkeypatch):
    async with ArchiveNodes(tmp_path, settings=SMALL) as cluster:
        billing = await cluster.run(20, queue="billing", noise=1_000)
        await cluster.archive().caught_up()
        # Nothing is regrouped by age while a node replays its log.
        monkeypatch.setattr(cluster.archive(), "_expiry_time", lambda: 0)
        await cluster.configure("billing", archive_keep_ms=90 * DAY_MS)
        await cluster.run(2_000, noise=1_000)
        assert await cluster.found(queue="billing") == billing


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_a_full_archive_of_many_queues_follows_the_model(tmp_path, seed):
    """Promised records all stay. Of the others, each lane keeps its latest, the small ones all."""
    rng = random.Random(seed)
    limit = 4 * MIB
    keep_days = {f"q{n}": rng.choice([None, 1, 3, 7, 90]) for n in range(16)}
    floods = [queue for queue, days in keep_days.items() if (days or 0) < 7][:3]
    promised, lanes = set(), {}
    async with ArchiveNodes(tmp_path, settings=f"max_bytes = {limit}") as cluster:
        for queue, days in keep_days.items():
            if days:
                await cluster.configure(queue, archive_keep_ms=days * DAY_MS)
        for _ in range(80):
            queue = rng.choice(list(keep_days))
            error = rng.choice([None, None, "Boom"])
            holds = await cluster.run(rng.randint(1, 8), error, queue=queue, noise=2_000)
            if error or (keep_days[queue] or 0) >= 7:
                promised.update(holds)
            else:
                lanes.setdefault(keep_days[queue] and queue, []).extend(holds)
            queue = rng.choice(floods)
            holds = await cluster.run(rng.randint(20, 100), queue=queue, noise=2_000)
            lanes.setdefault(keep_days[queue] and queue, []).extend(holds)
            await cluster.archive().caught_up()
            assert cluster.archive().status().bytes <= 1.05 * limit

        found = set(await cluster.found())
        assert promised <= found
        kept = {lane: [one for one in holds if one in found] for lane, holds in lanes.items()}
        shortened = [lane for lane in lanes if kept[lane] != lanes[lane]]
        assert shortened
        largest = max(map(len, kept.values()))
        for lane in shortened:
            assert kept[lane] == lanes[lane][-len(kept[lane]) :]
            assert len(kept[lane]) >= largest - 256, "only the largest lane loses history"
        assert cluster.archive().fullness_pct < 60


async def fill(nodes, error, queue):
    """Run jobs until the cluster refuses one. Return their ids, the findings and the refusal."""
    client = nodes.client(timeout_ms=500)
    ids, severities = [], []
    for number in range(100):
        payload = random.Random(number).randbytes(30_000)
        try:
            await client.create(queue=queue, payload=payload, retry=Retry(1))
        except Overloaded as refusal:
            return ids, severities, refusal
        ids += await nodes.finish(queue=queue, error=error)
        if nodes.archive().is_on:
            await nodes.archive().caught_up()
        problems = nodes.nodes["a"].group.member_list.health.problems()
        severities += [one.severity for one in problems if one.kind == "archive_full"]
    return ids, severities, None


@pytest.mark.parametrize("error", ["Boom", None], ids=["dead letters", "history"])
@virtual
async def test_new_jobs_are_refused_before_promised_records_fill_the_archive(history_nodes, error):
    nodes = history_nodes(keep=0, archive=SMALL)
    client = await nodes.ready()
    await client.update_queue("mail", archive_keep_ms=None if error else 90 * DAY_MS)
    await client.create(queue="accepted")

    ids, severities, refusal = await fill(nodes, error, "mail")

    assert "queue 'mail' has reached its share of the archive" in str(refusal)
    assert "retry or purge that queue's dead letters" in str(refusal)
    assert (severities[0], severities[-1]) == ("warning", "critical")
    assert [f"{job}-{nominal_ms}" for job, nominal_ms in await nodes.found()] == ids
    assert 0.7 * MIB < nodes.archive().status().bytes <= MIB
    assert await nodes.finish(queue="accepted")
    if error:
        await client.replay(ids[:5])
        await client.purge(ids[5:10])
    else:
        await client.update_queue("mail", archive_max_bytes=MIB // 4)
    await nodes.archive().caught_up()
    await client.create(queue="mail")


@pytest.mark.parametrize("error", ["Boom", None], ids=["dead letters", "successes"])
@virtual
async def test_new_jobs_are_refused_before_promised_records_fill_a_small_disk(
    history_nodes, monkeypatch, error
):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    db = nodes.links["a"].engine.writer._db
    leading = 256 * MIB  # with less free space, a node takes no write, and so no purge
    monkeypatch.setattr(files, "free_bytes", lambda _: leading + 2 * MIB - file_bytes(db))
    await nodes.run(error="Boom")

    ids, _, refusal = await fill(nodes, error, "mail")

    if error is None:
        assert refusal is None
        return
    assert "enlarge a disk" in str(refusal)
    assert MIB < file_bytes(db) < 2 * MIB
    await client.purge(ids[:20])
    await nodes.archive().caught_up()
    await client.create(queue="mail")


@virtual
async def test_a_full_archive_takes_many_steps_from_an_accepted_job_but_no_workflow(history_nodes):
    nodes = history_nodes(keep=0, archive=SMALL)
    await (await nodes.ready()).create(queue="accepted")
    await fill(nodes, "Boom", "mail")
    client = nodes.client(timeout_ms=500)
    # They exceed one entry, so they are uploaded as a draft.
    steps = {f"s{n}": NewStep(queue="mail", payload="x" * 1_000) for n in range(500)}
    with pytest.raises(Overloaded, match="'mail' has reached its share of the archive"):
        await client.create_workflow(steps)

    (lease,) = (await client.claim(worker="w", queue="accepted", wait_ms=1_000)).executions
    await client.complete([Success(lease.execution_id, lease.token, steps=steps)])
    assert await nodes.finish(queue="mail")


@pytest.mark.parametrize(
    ("error", "limits"),
    [
        (None, {"archive_keep_ms": None}),
        (None, {"archive_keep_ms": DAY_MS}),
        ("Boom", {"archive_keep_ms": 90 * DAY_MS, "archive_max_bytes": MIB // 4}),
    ],
    ids=["no limit", "a short age limit", "its own size limit"],
)
@virtual
async def test_a_busy_queue_without_a_promise_is_never_refused(history_nodes, error, limits):
    nodes = history_nodes(keep=0, archive=SMALL)
    await (await nodes.ready()).update_queue("mail", **limits)
    _, severities, refusal = await fill(nodes, error, "mail")
    assert (severities, refusal) == ([], None)
    assert nodes.archive().status().bytes <= 1.05 * MIB


@virtual
async def test_without_an_archive_memory_keeps_dead_letters_until_it_refuses_jobs(history_nodes):
    limits = f"max_state_bytes = {2 * MIB}\n"
    nodes = history_nodes(keep=2, archive="enabled = false", limits=limits)
    client = await nodes.ready()
    for _ in range(4):
        await client.create_workflow({"a": NewStep(queue="mail", retry=Retry(1))})
    steps = await nodes.finish(4, error="Boom")

    ids, _, refusal = await fill(nodes, "Boom", "mail")

    assert "purge dead letters" in str(refusal)
    assert all(map(nodes.in_memory, steps + ids))
    assert len(nodes.nodes["a"].group.state.workflows.failed.by_id) == 4
    await client.purge(ids[:20])
    await client.create(queue="mail")


@virtual
async def test_a_refusal_names_the_remedy_for_failed_workflows_that_fill_memory(history_nodes):
    nodes = history_nodes(archive="enabled = false", limits=f"max_state_bytes = {2 * MIB}\n")
    await nodes.ready()
    client = nodes.client(timeout_ms=500)
    steps = {
        "a": NewStep(queue="mail", retry=Retry(1)),
        "b": NewStep(queue="mail", payload="x" * 50_000, after=["a"]),
    }

    async def fail_many():
        for _ in range(100):
            await client.create_workflow(steps)
            await nodes.finish(error="Boom")

    with pytest.raises(Overloaded, match="erase failed workflows"):
        await fail_many()
    await client.erase_jobs(queue="mail")
    await client.create_workflow(steps)


@virtual
async def test_dead_letters_stay_in_memory_while_the_archive_fails(history_nodes, monkeypatch):
    async def fail(_command):
        return Failure("error", "I/O error")

    nodes = history_nodes(keep=2)
    await nodes.ready()
    archive = nodes.archive()
    dead = await nodes.run(error="Boom")
    with monkeypatch.context() as patch:
        patch.setattr(nodes.links["a"], "change", fail)
        await archive.try_to_catch_up()
        for _ in range(10):
            dead += await nodes.run(error="Boom")
        archive.feed.drop()  # as when its buffer is full
    await asyncio.sleep(10)
    await archive.caught_up()
    await nodes.complete()
    await nodes.run()

    assert {f"{job}-{ms}" for job, ms in await nodes.found(error_type="Boom")} == set(dead)
    assert len(nodes.nodes["a"].group.state.dead) == 2
