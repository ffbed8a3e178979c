"""What an operator does to a packed backlog, on whole nodes in virtual time."""

import asyncio
import io

import pytest
from msgspec.structs import force_setattr

from support.raft_harness import virtual
from timeball.client import NewJob
from timeball.client.messages import After
from timeball.cluster.dispatch.config import PACKING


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
