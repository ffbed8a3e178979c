"""What operators see of suspended executions, and how they end sleeps and replay."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.auth_nodes import ADMIN, read_stream
from support.raft_harness import virtual
from timeball.client import Conflict, Every, Retry
from timeball.client.messages import NewStep

DAY_MS = 86_400_000


@virtual
async def test_suspended_executions_are_shown_filtered_and_counted(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await (await Run.start(client)).fail()
    run = await Run.claim(client)
    await run.write("approval", "receive")
    await run.write("pause", "sleep", delay_ms=DAY_MS)
    await run.suspend("approval", "pause")
    await client.create(queue="mail")

    view = await client.execution(run.id)
    # The checkpoints have renewed the attempts, and a suspension uses none.
    assert (view.state, view.attempts_used, view.checkpoints) == ("scheduled", 0, 2)
    waits = [(one.kind, one.until_at) for one in view.waiting_for]
    assert waits == [("sleep", view.due_at), ("receive", None)]
    attempts = [(one.outcome, one.suspended) for one in view.attempts]
    assert attempts == [("failed", False), ("released", True)]
    assert await nodes.listed(client.executions(state="suspended")) == [run.id]
    assert await nodes.listed(client.search_executions("state:suspended")) == [run.id]
    assert await nodes.listed(client.search_executions(state="retry")) == []
    queue = await client.queue("mail")
    assert (queue.scheduled, queue.suspended) == (2, 1)
    metrics = await nodes.admin("GET", "/metrics")
    assert b'timeball_suspended_executions{queue="mail"} 1.0' in metrics
    assert b'timeball_scheduled_executions{queue="mail"} 2.0' in metrics


@virtual
async def test_statistics_do_not_count_suspended_executions_as_a_backlog(history_nodes):
    client = await history_nodes().ready()
    for _ in range(2):
        await (await Run.start(client)).suspend(delay_ms=DAY_MS)
    await client.create(queue="mail")
    await asyncio.sleep(3)
    for queue in (None, "mail"):
        [series] = (await client.statistics(queue=queue)).series
        assert (series.total.scheduled, series.total.suspended, series.total.backlog) == (3, 2, 1)


@virtual
async def test_a_graph_names_its_suspended_steps(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    steps = {name: NewStep(queue=name) for name in "abc"}
    workflow_id = (await client.create_workflow(steps)).workflow_id
    await (await Run.claim(client, "b")).suspend(delay_ms=DAY_MS)
    await Run.claim(client, "c")
    graph = await nodes.admin("GET", f"/v1/workflows/{workflow_id}/graph")
    assert (graph["states"], graph["suspended"]) == ("112", [1])


@virtual
async def test_a_suspended_occurrence_is_explained_as_fired(history_nodes):
    client = await history_nodes().ready()
    run = await Run.start(client, schedule=Every(interval_ms=30_000))
    await run.suspend(delay_ms=DAY_MS)
    past = (await client.explain_job(run.delivery.job_id)).past
    [outcome] = [one for one in past if one.execution_id == run.id]
    assert (outcome.fate, outcome.waiting_for[0].kind) == ("fired", "snooze")


@virtual
async def test_an_operator_ends_a_sleep_once_and_is_audited(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    run = await Run.start(client)
    await run.wait_for("pause", "sleep", delay_ms=DAY_MS)
    with pytest.raises(Conflict, match="no sleep 'other'"):
        await client.end_sleep(run.id, "other")
    for _ in range(2):
        await nodes.admin("POST", f"/v1/executions/{run.id}/end-sleep", timeball_request_id="r")
    run = await Run.claim(client, wait_ms=1_000)
    assert run.stored["pause"].status == "done"
    with pytest.raises(Conflict, match="not sleeping"):
        await client.end_sleep(run.id)
    await client.send_message(run.id, "go", "private")
    events = await read_stream(
        await nodes.ask(ADMIN, "GET", "/v1/events?after=oldest&follow=false")
    )
    for action in ("endSleep", "sendMessage"):
        assert f'"key_name":"root","action":"{action}","target":"{run.id}"'.encode() in events
    assert b"private" not in events


@pytest.mark.parametrize("archived", [False, True])
@virtual
async def test_a_replay_from_a_checkpoint_discards_it_and_later_ones(history_nodes, archived):
    nodes = history_nodes()
    client = await nodes.ready()
    run = await Run.start(client, retry=Retry(1))
    for name in "abc":
        await run.write(name, value=name)
    await run.fail()
    await nodes.run(10 * archived, error="Other")
    assert nodes.in_memory(run.id) is not archived
    assert "no checkpoint" in (await client.replay([run.id], from_checkpoint="z"))[0].refusal
    assert (await client.replay([run.id], from_checkpoint="b"))[0].status == "replayed"
    run = await Run.claim(client)
    assert (list(run.stored), run.delivery.durable.generation) == (["a"], 1)


@virtual
async def test_a_message_that_a_replay_returns_is_listed_before_later_ones(history_nodes):
    client = await history_nodes().ready()
    run = await Run.start(client, retry=Retry(1))
    for value in ("first", "second"):
        await client.send_message(run.id, "go", value)
    await asyncio.sleep(1)
    await run.write("go", "receive")
    await run.fail()
    await client.replay([run.id], from_checkpoint="go")
    assert [one.value async for one in client.unread_messages(run.id)] == ["first", "second"]


@virtual
async def test_checkpoints_are_paged_newest_first_and_filtered_by_name(history_nodes):
    nodes = history_nodes()
    run = await Run.start(await nodes.ready())
    for name in ("Item 1", "other", "item 2", "item 3"):
        await run.write(name)
    target = f"/v1/executions/{run.id}/checkpoints?order=newest&contains=ITEM&limit=2"
    first = await nodes.admin("GET", f"{target}&consistency=strong")
    await run.write("item 4")
    second = await nodes.admin("GET", f"{target}&cursor={first['cursor']}")
    names = [one["name"] for one in first["checkpoints"] + second["checkpoints"]]
    assert (names, first["total"], second["cursor"]) == (["item 3", "item 2", "Item 1"], 4, None)
