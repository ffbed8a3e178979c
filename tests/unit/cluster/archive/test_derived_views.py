"""A bug in anything that is only derived from the state halts no node and loses no job."""

import asyncio
from types import SimpleNamespace

import pytest

from support.raft_harness import virtual
from timeball.client import After, Cron, Success
from timeball.cluster.api.calls.consistency import CatchUp
from timeball.cluster.derived import failures as derived
from timeball.cluster.derived.event_log import EventLog
from timeball.cluster.health.probes import INTERVAL_S, AddressProbe
from timeball.cluster.health.schedule_health import ScheduleJudge
from timeball.cluster.monitoring import node_metrics
from timeball.cluster.monitoring.activity import QueueActivity
from timeball.cluster.monitoring.metrics import DispatchInstruments
from timeball.cluster.monitoring.queue_metrics import QueueMetrics
from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.raft.observer import Observer
from timeball.cluster.search import pending
from timeball.cluster.services.completion_waiters import CompletionWaiters
from timeball.cluster.state.schema.operations import CancelJobs


@pytest.fixture
def bug(monkeypatch, view_failures):
    """Make a function raise at its next calls. The failures that this causes are expected."""

    def plant(owner, name, times=1):
        working, left = getattr(owner, name), [times]

        def broken(*arguments):
            if left[0]:
                left[0] -= 1
                raise ZeroDivisionError("secret of another queue")
            return working(*arguments)

        monkeypatch.setattr(owner, name, broken)

    yield plant
    assert "ZeroDivisionError: secret of another queue" in view_failures[0]
    view_failures.clear()


class Proposer:
    def done(self):
        return False

    def set_result(self, result):
        pass


async def failures(node):
    lines = (await node.metrics.scrape()).decode().splitlines()
    samples = [line.split('"') for line in lines if line.startswith("timeball_derived_view_fail")]
    return {view: float(rest[1:]) for _, view, rest in samples if float(rest[1:])}


async def unfinished(client, query):
    return [one.execution_id async for one in client.search_executions(query, state="unfinished")]


@pytest.mark.parametrize(
    ("view", "owner", "method"),
    [
        (derived.SEARCH, pending.PendingIndex, "on_applied"),
        (derived.SEARCH, pending, "content_of"),
        (derived.EVENTS, EventLog, "on_applied"),
        (derived.WAITERS, CompletionWaiters, "on_applied"),
        (derived.METRICS, QueueActivity, "observe_transitions"),
        (derived.METRICS, QueueActivity, "observe_lag"),
        # Dispatch calls these from its timer, and after an entry.
        (derived.DISPATCH, DispatchInstruments, "observe_wheel"),
        (derived.DISPATCH, DispatchInstruments, "observe_transitions"),
    ],
)
@virtual
async def test_view_that_fails_is_rebuilt_and_reported(history_nodes, bug, view, owner, method):
    nodes = history_nodes()
    client = await nodes.ready()
    edited = await client.create(
        queue="later", payload={"order": 1}, schedule=After(delay_ms=10**9)
    )
    assert await unfinished(client, "order=1") == [edited.execution_id]
    bug(owner, method)
    await client.update_job(edited.job_id, payload={"order": 2})
    job = await client.create(queue="mail", schedule=After(delay_ms=100))
    await asyncio.sleep(0.2)
    for _ in range(10):
        claim = await client.claim(worker="w", queue="mail", wait_ms=500, lease_ms=1_000)
        for lease in claim.executions:
            await client.complete([Success(lease.execution_id, lease.token)])
    assert (await client.execution(job.execution_id)).state == "succeeded"
    assert await unfinished(client, "order=2") == [edited.execution_id]
    [node] = nodes.nodes.values()
    assert (node.group.halt_reason, node.group.ready) == (None, True)
    assert await failures(node) == {view: 1}
    [problem] = node.views.problems()
    assert f"(ZeroDivisionError) made it drop and rebuild its {view} once" in problem
    assert "secret" not in problem


@virtual
async def test_view_that_always_fails_logs_once_a_minute(history_nodes, bug, view_failures):
    nodes = history_nodes("abc")
    await nodes.ready()
    bug(EventLog, "on_applied", times=10**6)
    await nodes.run(20, batch=1)
    assert [node.group.halt_reason for node in nodes.nodes.values()] == [None] * 3
    assert len(view_failures) == 3
    assert (await failures(nodes.nodes["a"]))[derived.EVENTS] >= 60


@pytest.mark.parametrize("times", [1, 3])
@pytest.mark.parametrize("where", ["roster", "callback"])
@virtual
async def test_roster_that_fails_at_a_change_of_the_members_catches_up(
    history_nodes, bug, where, times
):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    roster, told = (await nodes.serving()).group.member_list, SimpleNamespace(names=[])
    told.tell = lambda members: setattr(told, "names", [one.name for one in members])
    roster.on_change.append(lambda members: told.tell(members))
    first, second = [name for name in "abc" if name != roster.name]
    bug(*((roster, "_as_node") if where == "roster" else (told, "tell")), times=2 * times)
    await client.remove_member(second)
    await asyncio.sleep(2 * times + 1)
    assert [one.name for one in roster.nodes] == told.names == sorted([roster.name, first])


@virtual
async def test_check_of_a_peers_address_that_fails_is_started_again(history_nodes, bug):
    nodes = history_nodes("ab")
    await nodes.ready()
    checking = [asyncio.create_task(one.check_health()) for one in nodes.nodes.values()]
    bug(AddressProbe, "_is_target")
    await asyncio.sleep(3 * INTERVAL_S)
    probes = [one.group.member_list.health._probes for one in nodes.nodes.values()]
    assert [probe._task.done() for each in probes for probe in each.values()] == [False] * 2
    for task in checking:
        task.cancel()


@virtual
async def test_every_observer_that_keeps_something_can_rebuild_it(history_nodes):
    nodes = history_nodes()
    await nodes.ready()
    observers = nodes.nodes["a"].group.consensus._observers
    kinds = {type(one._observer) for one in observers if isinstance(one, derived._Contained)}
    without = {
        kind
        for kind in kinds
        if kind.on_failed is Observer.on_failed and kind.on_installed is Observer.on_installed
    }
    assert without == {CatchUp}, "which asks the leader for the index that it lacks"


@virtual
async def test_proposer_that_raises_at_its_result_does_not_halt_the_node(history_nodes, bug):
    nodes = history_nodes()
    await nodes.ready()
    [node] = nodes.nodes.values()
    bug(Proposer, "set_result")
    node.group.commit.submit(CancelJobs([1]), Proposer(), weight=1, size=256, is_new_work=False)
    await asyncio.sleep(0.1)
    assert (node.group.halt_reason, await failures(node)) == (None, {derived.DISPATCH: 1})
    assert await nodes.run()


@virtual
async def test_dispatch_that_keeps_failing_is_rebuilt_once_a_second(history_nodes, bug):
    nodes = history_nodes()
    client = await nodes.ready()
    await client.create(queue="mail")
    [node] = nodes.nodes.values()
    bug(type(node.group.notifier), "start", times=5)
    node.group.on_failed(0)
    await asyncio.sleep(2.5)
    assert (await failures(node), node.group.ready) == ({derived.DISPATCH: 3}, False)
    await asyncio.sleep(3)
    assert await nodes.finish()


@pytest.mark.parametrize(
    ("view", "owner", "method"),
    [
        (derived.METRICS, QueueMetrics, "collect"),
        (derived.METRICS, node_metrics, "data_version"),
        (derived.HEALTH, ScheduleJudge, "health_of"),
    ],
)
@virtual
async def test_scrape_leaves_out_the_part_that_fails(history_nodes, bug, view, owner, method):
    nodes = history_nodes()
    client = await nodes.ready()
    await client.put_job("nightly", queue="q", schedule=Cron("0 0 1 1 *"))
    bug(owner, method)
    assert await failures(nodes.nodes["a"]) == {view: 1}


@virtual
async def test_schedule_that_cannot_be_judged_does_not_hide_the_others(history_nodes, bug):
    client = await history_nodes().ready()
    for name in ("first", "second"):
        await client.put_job(name, queue="q", schedule=Cron("0 0 1 1 *"))
    bug(ScheduleJudge, "health_of")
    first, second = [one.health async for one in client.schedules()]
    assert (first.status, second.status) == ("blocked", "healthy")
    assert first.cause == "Its health is unknown: see the log of node a"


@virtual
async def test_group_commit_is_the_only_observer_that_can_halt_a_node(history_nodes):
    nodes = history_nodes()
    await nodes.ready()
    kinds = {type(observer) for observer in nodes.nodes["a"].group.consensus._observers}
    assert kinds == {GroupCommit, derived._Contained}
