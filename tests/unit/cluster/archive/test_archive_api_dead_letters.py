"""Dead letters that have left memory are listed, grouped, replayed once and purged everywhere."""

import asyncio

import pytest

from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client import IncompleteHistoryWarning, NotFound, Overloaded, Unavailable
from timeball.client.messages import Debounce, Failure, NewStep, Retry, Success
from timeball.cluster.api.writes import dead_letters
from timeball.cluster.archive.interface import ArchiveUnavailable, Status


@pytest.mark.parametrize(("batch", "evicted"), [(1, 1), (4, 1), (5, 10), (50, 1)])
@virtual
async def test_dead_letter_list_has_no_duplicates_while_letters_move_to_the_archive(
    history_nodes, batch, evicted
):
    nodes = history_nodes(keep=10)
    client = await nodes.ready()
    expected = await nodes.run(22, error="E", batch=batch)
    listed = await nodes.listed(client.dead())
    assert sorted(listed) == sorted(expected)
    expected = listed  # the order within one millisecond is not specified
    for page_size in (1, 10, 100):
        assert await nodes.listed(client.dead(page_size=page_size)) == expected
    found = []
    async for letter in client.dead(page_size=3):
        found.append(letter.execution_id)
        await nodes.run(evicted, error="E")
    assert sorted(found) == sorted(expected)


@virtual
async def test_dead_letter_group_is_counted_and_replayed_as_a_whole(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    timeouts = await nodes.run(230, error="Timeout", task="send")
    others = await nodes.run(2, error="Timeout") + await nodes.run(7, error="KeyError", queue="b")
    counted = await client.dead_groups(limit=2)
    assert [(g.queue, g.task, g.error_type, g.count) for g in counted.groups] == [
        ("mail", "send", "Timeout", 230),
        ("b", "", "KeyError", 7),
    ]
    latest = counted.groups[0]
    assert (counted.total, latest.latest_execution_id) == (239, timeouts[0])
    assert latest.latest_message == "boom"
    assert await client.replay_matching(queue="mail", task="send", error_type="Timeout") == 230
    assert sorted(await nodes.finish(230)) == sorted(timeouts)
    assert sorted(await nodes.listed(client.dead())) == sorted(others)
    assert [one.outcome for one in (await client.execution(timeouts[-1])).attempts] == [
        "failed",
        "succeeded",
    ]
    assert len(await nodes.listed(client.search_executions())) == 239
    total = (await client.statistics()).series[0].total
    assert total.succeeded + total.dead - total.replayed == 239


@virtual
async def test_dead_letters_in_memory_are_kept_when_the_archive_has_dropped_them(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await client.update_queue("mail", archive_keep_ms=1_000)
    kept = (await nodes.run(8, error="E"))[:5]
    await client.statistics()
    await asyncio.sleep(10)
    assert sorted(await nodes.listed(client.search_executions())) == sorted(kept)
    assert sorted(await nodes.listed(client.dead(page_size=2))) == sorted(kept)
    assert (await client.dead_groups()).total == 5
    assert await client.replay_matching() == 5


@virtual
async def test_concurrent_requests_replay_an_archived_dead_letter_once(history_nodes):
    nodes = history_nodes("abc", keep=0)
    client = await nodes.ready()
    [letter] = await nodes.run(error="E")
    results = await asyncio.gather(*(nodes.client().replay([letter]) for _ in range(4)))
    assert sorted(one.status for [one] in results) == ["not_dead"] * 3 + ["replayed"]
    assert await nodes.finish() == [letter]
    assert (await client.replay([letter]))[0].status == "not_dead"
    assert (await client.purge([letter]))[0].status == "not_dead"
    assert (await nodes.serving()).group.state.counters.replayed == 1


@virtual
async def test_replay_request_repeated_at_a_new_leader_replays_once(history_nodes):
    nodes = history_nodes("abc", keep=0)
    await nodes.ready()
    letters = await nodes.run(120, error="E")  # more than one operation takes

    async def replay():
        body = {"execution_ids": letters}
        reply = await nodes.ask(ADMIN, "POST", "/v1/dead/replay", body, timeball_request_id="r1")
        return [one["status"] for one in reply.body["results"]]

    assert await replay() == ["replayed"] * 120
    await nodes.finish(120, error="E")
    nodes.kill((await nodes.serving()).me.name)
    assert await replay() == ["replayed"] * 120
    assert (await nodes.serving()).group.state.counters.replayed == 120


@virtual
async def test_dead_letter_that_is_archived_during_a_replay_request_is_replayed(
    history_nodes, monkeypatch
):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    [letter] = await nodes.run(error="E")
    build = dead_letters.operation_for

    async def after_another_death(*arguments):
        if nodes.in_memory(letter):
            await asyncio.create_task(nodes.run(error="E"))  # a handler does not run in a task
        return await build(*arguments)

    monkeypatch.setattr(dead_letters, "operation_for", after_another_death)
    assert (await client.replay([letter]))[0].status == "replayed"
    assert (await client.dead_groups()).total == 1


@virtual
async def test_dead_letter_purge_reaches_a_node_that_was_down(history_nodes):
    nodes = history_nodes("abc", keep=0)
    client = await nodes.ready()
    kept, *purged = await nodes.run(4, error="E")
    down = nodes.others(await nodes.serving())[0]
    assert (await nodes.client(down).dead_groups(consistency="strong")).total == 4
    nodes.kill(down)
    assert [one.status for one in await client.purge(purged)] == ["purged"] * 3
    await nodes.start(down)
    await asyncio.sleep(5)
    for name in "abc":
        reader = nodes.client(name)
        assert await nodes.listed(reader.search_executions(consistency="strong")) == [kept]
        for read in (reader.execution(purged[0]), reader.job(purged[0].partition("-")[0])):
            with pytest.raises(NotFound):
                await read
    assert (await client.replay(purged))[0].status == "unknown"


@virtual
async def test_an_archive_with_a_gap_is_not_trusted_for_a_replay(history_nodes, monkeypatch):
    nodes = history_nodes()
    await nodes.ready()
    client = nodes.client(timeout_ms=500)
    letters = await nodes.run(8, error="E")
    archive = nodes.nodes["a"].group.archive
    monkeypatch.setattr(archive, "status", lambda: Status(state="incomplete", detail="a gap"))
    with pytest.raises(Unavailable, match="a gap"):
        await client.replay(letters[-1:])
    assert (await client.replay(letters[:1]))[0].status == "replayed"
    with pytest.warns(IncompleteHistoryWarning, match="a gap"):
        assert await client.replay_matching() == 4
    monkeypatch.undo()
    assert await client.replay_matching() == 3


@virtual
async def test_full_cluster_rejects_a_replay_of_archived_dead_letters_and_keeps_them(history_nodes):
    nodes = history_nodes(keep=0, limits="max_pending = 1\n")
    client = await nodes.ready()
    letters = await nodes.run(error="E")
    await client.create()
    with pytest.raises(Overloaded, match="max_pending"):
        await nodes.client(timeout_ms=500).replay(letters)
    assert await nodes.listed(client.dead()) == letters


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "first"), [(None, 0), (12, 2)])
@virtual
async def test_replay_by_filter_runs_the_newest_debounced_payload_last(
    history_nodes, monkeypatch, limit, first
):
    monkeypatch.setattr(dead_letters, "MAX_ARCHIVED", 2)
    nodes = history_nodes()
    client = await nodes.ready()
    for payload in range(8):
        await client.create(
            queue="mail", payload=payload, debounce=Debounce("k", delay_ms=1), retry=Retry(1)
        )
        await nodes.finish(error="E")
        await nodes.run(error="E", payload="plain")
    replaying = asyncio.create_task(client.replay_matching(queue="mail", limit=limit))
    ran = []
    while len(ran) < (limit or 16):
        [lease] = (await client.claim(worker="w", queue="mail", wait_ms=9_000)).executions
        await client.complete([Success(lease.execution_id, lease.token)])
        ran.append(lease.payload)
    assert [payload for payload in ran if payload != "plain"] == list(range(first, 8))
    assert await replaying == len(ran)


@virtual
async def test_repeated_replay_by_filter_lists_the_same_deferred_letters(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    created = await client.create(queue="mail", debounce=Debounce("k", delay_ms=1), retry=Retry(1))
    await nodes.finish(error="E")
    await nodes.run(error="E")
    headers = {"timeball_request_id": "r", "prefer": "debounced=deferred"}
    for _ in range(2):
        page = await nodes.admin("POST", "/v1/dead/replay-matching", {}, **headers)
        assert (page["matched"], page["moved"], page["cursor"]) == (2, 1, None)
        assert page["deferred"] == [created.execution_id]


LONG_ERROR = "the index is damaged; " * 20 + "repair it with `shop reindex --only-damaged`"


async def die(client, queue, message):
    await client.create(queue=queue, retry=Retry(1))
    (lease,) = (await client.claim(worker="w", queue=queue, wait_ms=1_000)).executions
    await client.fail([Failure(lease.execution_id, lease.token, "Damaged", message)])


@virtual
async def test_dead_groups_have_whole_messages_from_memory_and_from_the_archive(history_nodes):
    client = await history_nodes(keep=2).ready()
    sent = {f"q{number}": f"{number}: {LONG_ERROR}" for number in range(5)} | {"exact": "x" * 300}
    for queue, message in sent.items():
        await die(client, queue, message)
    await asyncio.sleep(1)
    assert {one.queue: one.latest_message for one in (await client.dead_groups()).groups} == sent


@virtual
async def test_dead_groups_mark_a_message_whose_rest_cannot_be_read(history_nodes, monkeypatch):
    nodes = history_nodes(keep=1)
    client = await nodes.ready()
    await die(client, "old", LONG_ERROR)
    await nodes.run(2, error="E")
    await asyncio.sleep(1)

    async def fail(_):
        raise ArchiveUnavailable("the archive is busy")

    monkeypatch.setattr(nodes.nodes["a"].group.archive, "executions", fail)
    (group,) = (await client.dead_groups(queue="old")).groups
    assert group.latest_message == LONG_ERROR[:300] + "…"


@virtual
async def test_other_views_mark_the_errors_that_they_cut(history_nodes):
    client = await history_nodes().ready()
    step = NewStep(queue="steps", retry=Retry(1))
    created = await client.create_workflow({"a": step})
    (lease,) = (await client.claim(worker="w", queue="steps", wait_ms=1_000)).executions
    await client.fail([Failure(lease.execution_id, lease.token, "Damaged", LONG_ERROR)])
    error = (await client.workflow(created.workflow_id)).steps["a"].error
    assert error == f"Damaged: {LONG_ERROR}"[:199] + "…"


@virtual
async def test_a_queue_whose_last_job_dies_during_the_listing_is_found(history_nodes, monkeypatch):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    await nodes.run(error="E", queue="other")
    await client.create(queue="mail", retry=Retry(1))
    archive = nodes.nodes["a"].group.archive
    search = archive.search

    async def before_a_death(*arguments):
        monkeypatch.undo()
        page = await search(*arguments)
        await asyncio.create_task(nodes.finish(1, error="E"))
        return page

    monkeypatch.setattr(archive, "search", before_a_death)
    assert await nodes.listed(client.dead(queue="mail")) == []
    assert len(await nodes.listed(client.dead(queue="mail"))) == 1
    with pytest.raises(NotFound):
        await nodes.listed(client.dead(queue="mial"))
