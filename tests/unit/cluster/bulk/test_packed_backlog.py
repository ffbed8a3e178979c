"""What an operator does to a packed backlog, on whole nodes in virtual time."""

import asyncio
import io
import random
from contextlib import suppress
from datetime import UTC, datetime
from itertools import batched, cycle

import pytest
from msgspec.structs import force_setattr, replace

from support.raft_harness import virtual
from timeball.client import NewJob
from timeball.client.messages import After
from timeball.cluster.api.endpoints import bulk as bulk_endpoints
from timeball.cluster.backup.restore import load_backup
from timeball.cluster.dispatch.config import PACKING
from timeball.cluster.history import memory
from timeball.cluster.history.erasing import matches
from timeball.cluster.raft.core.follower import Follower
from timeball.cluster.search import pending
from timeball.cluster.state.indexes import packed_jobs
from timeball.cluster.state.indexes.pages import NO_PAGE, PageReader, Pages


@pytest.fixture(autouse=True)
def _small_windows(forced_packing):
    force_setattr(PACKING, "window", 16)


def reminder(user):
    return NewJob(
        queue="mail",
        payload={"task": "remind", "args": {"user": user}},
        tenant="ann",
        schedule=After(delay_ms=3_600_000),
        idempotency_key=f"remind-{user}",
    )


async def act(client, action, **arguments):
    started = await client.start_bulk(action, **arguments)
    return (await client.wait_for_bulk(started.bulk_id)).changed


async def packed_on_all(nodes):
    await asyncio.sleep(3)
    states = [node.group.state for node in nodes.nodes.values()]
    assert len({state.digest() for state in states}) == 1
    return states[0].packed.count


@virtual
async def test_a_packed_backlog_is_searched_edited_moved_saved_cancelled_and_erased(history_nodes):
    nodes = history_nodes("abc", keep=1_000)
    client = await nodes.ready()
    await asyncio.sleep(5)  # until the feature level has risen
    created = await client.create_many([reminder(user) for user in range(300)])
    assert await packed_on_all(nodes) == 300

    async def found(user):
        return await nodes.listed(client.search_executions(args={"user": user}, state="unfinished"))

    assert await found(7) == [created[7].execution_id]
    await client.update_job(created[7].job_id, payload=reminder(1_007).payload)
    assert (await found(7), await found(1_007)) == ([], [created[7].execution_id])

    leader = await nodes.serving()
    nodes.kill(leader.me.name)
    await nodes.serving()
    await nodes.start(leader.me.name)
    assert await act(client, "move", queue="mail", to_queue="slow") == 300
    assert await act(client, "run_now", queue="slow") == 300
    assert await packed_on_all(nodes) > 0
    assert [(one.tenant, one.waiting) for one in await client.tenants()] == [("ann", 300)]
    assert (await client.queue("slow")).ready == 300
    assert (await client.backup(io.BytesIO(), values=False)).jobs == 300

    await nodes.finish(10, queue="slow")
    assert await act(client, "cancel", queue="slow") == 290
    assert await packed_on_all(nodes) == 0
    assert len((await client.erase_jobs(tenant="ann")).erased) == 300
    again = await client.create_many([reminder(user) for user in range(300)])
    assert {one.status for one in again} == {"duplicate"}


@pytest.fixture
def copies(monkeypatch):
    """The packed jobs that reads have built. The compiled core does not let a test see them."""
    built = []
    detach = packed_jobs.detach
    monkeypatch.setattr(packed_jobs, "detach", lambda one: built.append(one) or detach(one))
    return built


@virtual
async def test_work_on_other_jobs_builds_none_of_a_packed_backlog(history_nodes, copies):
    nodes = history_nodes("a", keep=1_000)
    client = await nodes.ready()
    await asyncio.sleep(5)
    typo = replace(reminder(0), queue="typo", idempotency_key=None)
    (first,) = await client.create_many([typo])
    await client.create_many([reminder(user) for user in range(600)])
    (last,) = await client.create_many([typo])
    assert await packed_on_all(nodes) == 602

    assert (await client.preview_bulk("cancel", queue="typo")).matched == 2
    assert await act(client, "cancel", queue="typo") == 2
    assert await act(client, "cancel", state="retry") == 0
    assert (
        await act(client, "cancel", queue="mail", due_before=datetime(2020, 1, 1, tzinfo=UTC)) == 0
    )
    # With millions of jobs, the search for readers of this one would outlast its request.
    assert (await client.erase_jobs(first.job_id)).erased == [first.execution_id]
    assert (await client.erase_jobs(queue="typo")).erased == [last.execution_id]
    assert [one for one in copies if one.job.queue == "mail"] == []


@virtual
async def test_a_long_count_and_a_long_erase_say_how_far_they_are(history_nodes, monkeypatch):
    monkeypatch.setattr(bulk_endpoints, "PREVIEW_PAGES", 1)
    monkeypatch.setattr(matches, "_PAGES", 1)
    client = await history_nodes("a", keep=1_000).ready()
    for first in (0, 300):
        await asyncio.sleep(5)
        created = await client.create_many([reminder(first + user) for user in range(300)])
    late = (await client.job(created[0].job_id)).created_at

    notes = []
    assert (
        await client.preview_bulk("cancel", tenant="ann", on_progress=notes.append)
    ).matched == 600
    assert len(notes) == 2
    assert notes[1] == f"searched the jobs created until {late}; 500 matched so far"
    notes.clear()
    await client.erase_jobs(args={"user": 1_000}, on_progress=notes.append)
    assert notes[0] == f"searched the jobs created since {late}; 0 matched so far"
    assert "history" in notes[-1]


@virtual
async def test_a_count_of_due_jobs_adds_only_those_since_the_last(history_nodes, monkeypatch):
    nodes = history_nodes("a", keep=1_000)
    client = await nodes.ready()
    await asyncio.sleep(5)
    rng = random.Random(1)
    delays = [After(delay_ms=rng.randrange(3_600_000, 7_200_000)) for _ in range(1_000)]
    jobs = [replace(reminder(user), schedule=one) for user, one in enumerate(delays)]
    state = (await nodes.serving()).group.state
    packed = state.packed
    for some in batched(jobs, 100, strict=True):
        created = await client.create_many(some)
        await packed_on_all(nodes)
        for one in rng.sample(created, 5):
            await client.cancel(one.job_id)
        (line,) = packed.lines.values()
        until_ms = state.log_time_ms + rng.randrange(3_000_000, 8_000_000)
        assert packed.due_count(line, until_ms) == len(packed.first(line, until_ms, 1_000))

    # A count reads each page between its bounds.
    summed = []
    count_between = Pages.count_between
    with suppress(TypeError):  # the compiled class cannot be changed
        monkeypatch.setattr(
            Pages, "count_between", lambda *x: summed.append(count_between(*x)) or summed[-1]
        )
    assert packed.due_count(line, until_ms + 1) > 100
    assert sum(summed) <= 1


@virtual
async def test_a_slow_node_answers_a_search_and_a_count_in_time(history_nodes, monkeypatch):
    client = await history_nodes("a", keep=1_000).ready()
    created = await client.create_many([reminder(user) for user in range(1_000)])
    cost_of = pending.cost_of

    def slowly(content):
        asyncio.get_running_loop().virtual.now += 0.012  # all of them outlast the client's timeout
        return cost_of(content)

    monkeypatch.setattr(pending, "cost_of", slowly)
    monkeypatch.setattr(memory, "cost_of", slowly)
    assert (await client.preview_bulk("cancel", args={"user": 0})).matched == 1
    found = [one async for one in client.search_executions(args={"user": 0}, state="unfinished")]
    assert [one.execution_id for one in found] == [created[0].execution_id]


@virtual
async def test_a_snapshot_and_a_backup_leave_out_their_empty_steps(history_nodes, monkeypatch):
    read = PageReader.__next__
    turns = cycle([True, False])
    with suppress(TypeError):  # the compiled class cannot be changed
        monkeypatch.setattr(PageReader, "__next__", lambda x: NO_PAGE if next(turns) else read(x))
    nodes = history_nodes("a", keep=1_000)
    client = await nodes.ready()
    await asyncio.sleep(5)
    await client.create_many([reminder(user) for user in range(300)])
    assert await packed_on_all(nodes) == 300
    backup = io.BytesIO()
    await client.backup(backup, values=False)
    assert load_backup(io.BytesIO(backup.getvalue()))[1].packed.count == 300
    await client.take_snapshot()
    await asyncio.sleep(5)
    assert (await nodes.serving()).group.consensus.stats.snapshots_taken == 1


@virtual
async def test_a_wiped_member_shows_how_much_of_the_snapshot_it_has(history_nodes, monkeypatch):
    nodes = history_nodes("abc", keep=1_000)
    client = await nodes.ready()
    await nodes.run(20)
    leader = await nodes.serving()
    wiped = next(name for name in "abc" if name != leader.me.name)
    nodes.wipe(wiped)
    await nodes.compact()

    async def stages():
        await asyncio.sleep(5)
        return {
            one.name: one.progress.stage for one in (await client.members()).members if one.progress
        }

    with monkeypatch.context() as slow:
        slow.setattr(Follower, "_on_chunk", lambda *_: None)
        await nodes.start(wiped)
        assert await stages() == {wiped: "snapshot"}
    assert await stages() == {}
