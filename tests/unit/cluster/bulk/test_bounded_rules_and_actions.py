"""Notification rules and bulk actions, which retention cannot remove, leave room for jobs."""

import pytest

from support.raft_harness import virtual
from timeball.client import NotificationJob, Overloaded
from timeball.cluster.background.bulk_runner import BulkRunner
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.settings import Budget

BUDGET = 600_000
LIMITS = f"max_state_bytes = {BUDGET}\n"


async def put_rules(client, count):
    for number in range(count):
        await client.put_notification_rule(f"r{number}", "job_died", NotificationJob("tell"))


@virtual
async def test_rule_beyond_an_eighth_of_the_budget_is_refused(history_nodes):
    client = await history_nodes(limits=LIMITS).ready()
    with pytest.raises(Overloaded, match=r"1/8 of the memory budget.*delete some"):
        await put_rules(client, 20)
    assert len(await client.notification_rules()) == 2
    changed = await client.put_notification_rule("r0", "workflow_failed", NotificationJob("tell"))
    assert changed.status == "changed"
    await client.create(queue="mail")


@virtual
async def test_ended_bulk_actions_make_room_for_new_ones(history_nodes):
    client = await history_nodes(limits=LIMITS).ready()
    for _ in range(30):
        last = await client.start_bulk("empty", queue="mail")
        assert (await client.wait_for_bulk(last.bulk_id)).state == "finished"
    kept = await client.bulk_actions()
    assert (len(kept), kept[0].bulk_id) == (12, last.bulk_id)


@pytest.mark.parametrize(("budget", "most"), [(BUDGET, 12), (20_000, 1)])
@virtual
async def test_running_bulk_actions_are_bounded_but_one_may_always_run(
    history_nodes, monkeypatch, budget, most
):
    monkeypatch.setattr(BulkRunner, "check", lambda *_: None)
    client = await history_nodes(limits=f"max_state_bytes = {budget}\n").ready()
    started = [await client.start_bulk("empty", queue="mail") for _ in range(most)]
    with pytest.raises(Overloaded, match=r"1/16 of the memory budget.*stop one"):
        await client.start_bulk("empty", queue="mail")
    await client.stop_bulk(started[0].bulk_id)
    await client.start_bulk("empty", queue="mail")


@virtual
async def test_rules_and_actions_from_before_the_budget_shrank_leave_room_for_jobs(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await put_rules(client, 20)
    for _ in range(50):
        await client.wait_for_bulk((await client.start_bulk("empty", queue="mail")).bulk_id)
    state = nodes.nodes["a"].group.state
    await nodes.apply(operations.SetBudget(Budget(BUDGET // 4, 100)))
    assert state.memory.limit == BUDGET // 4
    await client.create(queue="mail", payload="x" * 30_000)
    assert len(await client.notification_rules()) == 20
