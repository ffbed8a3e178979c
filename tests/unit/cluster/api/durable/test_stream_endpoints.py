"""Streams over HTTP: fencing, positions, failover, the archive and API keys."""

import asyncio
from functools import partial

import pytest

from support.archive.durable_runs import Run
from support.auth_nodes import ADMIN, AuthNodes, read_stream
from support.raft_harness import virtual
from timeball.client import NotFound
from timeball.client.messages import StreamAppend, StreamItem
from timeball.cluster.api.endpoints.durable import streams
from timeball.cluster.http.messages import StreamBroken
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

HALF_MB = "x" * 500_000


async def claim(nodes):
    body = {"queue": "q", "worker": "w", "lease_ms": 600_000, "wait_ms": 5_000}
    (delivery,) = (await nodes.admin("POST", "/v1/claims", body))["executions"]
    return {"execution_id": delivery["execution_id"], "token": delivery["token"]}


async def start(names="a"):
    nodes = await AuthNodes(names).start()
    await nodes.admin("POST", "/v1/jobs", {"queue": "q"})
    hold = await claim(nodes)
    return nodes, hold, f"/v1/executions/{hold['execution_id']}/streams/out"


async def append(nodes, hold, sequence, *values):
    batch = {"sequence": sequence, "items": [{"stream": "out", "value": one} for one in values]}
    body = {"items": [{**hold, "name": "$streams", "append": batch}]}
    return (await nodes.admin("POST", "/v1/executions/checkpoint", body))["results"][0]["verdict"]


async def report(nodes, hold, how):
    await nodes.admin("POST", f"/v1/executions/{how}", {"items": [hold]})


async def read(nodes, target, **options):
    return (await read_stream(await nodes.ask(ADMIN, "GET", target, **options))).decode()


@virtual
async def test_an_append_is_stored_once_in_order_and_only_under_the_open_lease():
    nodes, hold, path = await start()
    verdicts = [await append(nodes, hold, number, number) for number in (1, 1, 3, 2, 1)]
    assert verdicts == ["accepted", "duplicate", "refused", "accepted", "duplicate"]
    await report(nodes, hold, "release")
    assert await append(nodes, hold, 3, "late") == "stale"
    assert await read(nodes, f"{path}?follow=false") == "id: 1-1\ndata: 1\n\nid: 2-2\ndata: 2\n\n"


@virtual
async def test_a_reader_that_was_away_learns_of_a_discard_from_another_node():
    nodes, hold, path = await start("abc")
    await append(nodes, hold, 1, "x", "y")
    await report(nodes, hold, "release")
    hold = await claim(nodes)
    await append(nodes, hold, 1, "a")
    nodes.kill((await nodes.serving()).group.services.me.name)
    await append(nodes, hold, 2, {"b": 1})
    await report(nodes, hold, "complete")
    assert await read(nodes, f"{path}?after=1-1", last_event_id="2-2") == (
        'id: 3-0\nevent: discard\ndata: {"keep":0}\n\n'
        'id: 4-1\ndata: "a"\n\nid: 5-2\ndata: {"b":1}\n\n'
        'id: end\nevent: end\ndata: {"state":"succeeded"}\n\n'
    )


@virtual
async def test_a_browser_gets_each_item_on_one_line_and_is_stopped_after_the_end():
    nodes, hold, path = await start()
    await append(nodes, hold, 1, "a\r\n\nb", None)
    await report(nodes, hold, "complete")
    reply = await nodes.ask(ADMIN, "GET", path, accept="text/event-stream")
    assert reply.response.headers["X-Accel-Buffering"] == "no"
    assert (await read_stream(reply)).decode().split("\n\n")[:-1] == [
        'id: 1-1\ndata: "a\\r\\n\\nb"',
        "id: 2-2\ndata: null",
        'id: end\nevent: end\ndata: {"state":"succeeded"}',
    ]
    assert (await nodes.ask(ADMIN, "GET", path, last_event_id="end")).status == 204


@virtual
async def test_an_append_without_items_may_be_part_of_a_large_request():
    nodes, hold, _ = await start()
    discard = {**hold, "name": "$streams", "append": {"sequence": 1, "discard": ["a"]}}
    body = {"items": [discard, {**hold, "name": "large", "value": "x" * 300_000}]}
    results = (await nodes.admin("POST", "/v1/executions/checkpoint", body))["results"]
    assert [each["verdict"] for each in results] == ["accepted"] * 2


@virtual
async def test_a_key_for_another_queue_reads_nothing():
    nodes, hold, path = await start()
    await append(nodes, hold, 1, "secret")
    for queue, statuses in (("q", [200]), ("other", [403, 404])):
        key = await nodes.create_key(queue, "read", queues=[queue])
        assert (await nodes.ask(key, "GET", f"{path}?follow=false")).status in statuses


@virtual
async def test_a_client_goes_on_after_its_node_has_stopped():
    nodes, hold, _ = await start("abc")
    entries = nodes.client().stream(hold["execution_id"], "out")
    await append(nodes, hold, 1, "a")
    assert (await anext(entries)).value == "a"
    leader = await nodes.serving()
    leader.group.completion_waiters.close()
    nodes.kill(leader.group.services.me.name)
    await append(nodes, hold, 2, "b")
    await report(nodes, hold, "complete")
    assert [entry.value async for entry in entries] == ["b"]


@virtual
async def test_a_reader_is_woken_by_an_item_and_by_the_end():
    nodes, hold, _ = await start()
    entries, clock = nodes.client().stream(hold["execution_id"], "out"), asyncio.get_running_loop()
    for change in (append(nodes, hold, 1, "a"), report(nodes, hold, "complete")):
        waiting = asyncio.ensure_future(anext(entries, None))
        await asyncio.sleep(0.1)
        await change
        changed_s = clock.time()
        await waiting
        assert clock.time() - changed_s < 0.01


@virtual
async def test_a_snapshot_keeps_the_streams_and_their_size():
    nodes, hold, _ = await start()
    await append(nodes, hold, 1, "a", "b")
    await append(nodes, hold, 2, "c")
    state, copy = (await nodes.serving()).group.state, StateMachine()
    copy.load(list(state.dump()))
    tables = [one.leased[hold["token"]].table for one in (state, copy)]
    assert tables[0].stored() == tables[1].stored()
    assert tables[0].stream_bytes == tables[1].stream_bytes > 0


@pytest.mark.parametrize(
    ("rest", "status"),
    [
        ("?after=soon", 400),
        ("?after=9-1", 404),
        ("?after=1-0", 404),
        ("?after=1-1-2", 404),
        ("%20x", 404),
    ],
)
@virtual
async def test_a_bad_position_or_name_is_rejected(rest, status):
    nodes, hold, path = await start()
    await append(nodes, hold, 1, "a")
    assert (await nodes.ask(ADMIN, "GET", path + rest)).status == status


@virtual
async def test_a_node_limits_its_readers_and_cuts_off_a_revoked_key(monkeypatch):
    monkeypatch.setattr(streams, "MAX_READERS", 1)
    nodes, _, path = await start()
    key = await nodes.create_key("reader", "submit")
    reading = asyncio.ensure_future(read_stream(await nodes.ask(key, "GET", path)))
    await asyncio.sleep(0.1)
    assert "1 stream readers" in (await nodes.ask(ADMIN, "GET", path)).body["detail"]
    await nodes.revoke("reader")
    with pytest.raises(StreamBroken):
        await asyncio.wait_for(reading, 10)
    assert (await nodes.ask(ADMIN, "GET", f"{path}?follow=false")).status == 200


@virtual
async def test_without_an_archive_a_slow_reader_is_told_that_its_job_is_gone():
    nodes, hold, _ = await start()
    for sequence in range(1, 5):
        await append(nodes, hold, sequence, "x" * 1_000_000)
    await report(nodes, hold, "complete")
    slow = nodes.client().stream(hold["execution_id"], "out")
    await anext(slow)
    await (await nodes.serving()).group.commit.propose(SetBudget(Budget(1_000_000)))
    with pytest.raises(NotFound):
        _ = [entry async for entry in slow]


@virtual
async def test_a_stream_is_read_from_the_archive(history_nodes):
    nodes = history_nodes("a")
    client = await nodes.ready()
    run, values = await Run.start(client), [f"{number:0200}" for number in range(8_000)]
    for sequence, start in enumerate(range(0, len(values), 1_000), 1):
        items = [StreamItem("out", value) for value in values[start : start + 1_000]]
        await run.write("$streams", append=StreamAppend(sequence, items))
    slow = client.stream(run.id, "out")
    assert (await anext(slow)).value == values[0]
    await run.complete(None)
    await nodes.run(20)
    assert (await nodes.serving()).group.state.job(int(run.id.partition("-")[0])) is None
    assert [entry.value async for entry in slow] == values[1:]
    assert [entry.value async for entry in client.stream(run.id, "out")] == values
    assert len([entry async for entry in client.stream(run.id, "out", after="7990-7990")]) == 10


@virtual
async def test_a_reader_that_starts_at_the_end_counts_its_items_from_there_on_any_node():
    nodes, hold, path = await start("abc")
    await append(nodes, hold, 1, "old")
    await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [{**hold, "name": "keep"}]})
    begun = await read(nodes, f"{path}?after=now&follow=false")
    assert begun == 'id: 1-1-1\nevent: discard\ndata: {"keep":0}\n\n'
    await append(nodes, hold, 2, "a")
    await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [{**hold, "name": "too"}]})
    await append(nodes, hold, 3, "x")
    target = f"{path}?after=now&follow=false"
    resumed = await read(nodes, target, last_event_id="1-1-1")
    assert resumed == 'id: 2-2-1\ndata: "a"\n\nid: 3-3-1\ndata: "x"\n\n'
    nodes.kill((await nodes.serving()).group.services.me.name)
    await report(nodes, hold, "release")
    await claim(nodes)
    discarded = await read(nodes, target, last_event_id="3-3-1")
    assert discarded == 'id: 4-2-1\nevent: discard\ndata: {"keep":1}\n\n'


async def archived_stream(nodes, monkeypatch, end):
    """Archive a stream of 7 MB. Return its run, and a list of the later reads of the archive."""
    run, loads = await Run.start(await nodes.ready()), []
    for sequence in range(1, 15):
        await run.write("$streams", append=StreamAppend(sequence, [StreamItem("out", HALF_MB)]))
    await end(run)
    await nodes.run(20)
    group = (await nodes.serving()).group
    read_archive = group.archive.storage.read

    async def counted(command, expected):
        loads.append(command)
        await asyncio.sleep(0.1)
        return await read_archive(command, expected)

    monkeypatch.setattr(group.archive.storage, "read", counted)
    return run, loads


async def count_items(client, execution_id):
    return sum([entry.value == HALF_MB async for entry in client.stream(execution_id, "out")])


@virtual
async def test_an_archived_stream_is_loaded_once_beside_idle_readers(history_nodes, monkeypatch):
    run, loads = await archived_stream(history_nodes("a"), monkeypatch, Run.complete)
    other = await Run.start(run.client)
    idle = [asyncio.create_task(count_items(run.client, other.id)) for _ in range(100)]
    await asyncio.sleep(1)
    assert await count_items(run.client, run.id) == 14
    assert len(loads) == 1
    await other.complete()
    assert set(await asyncio.gather(*idle)) == {0}


@pytest.mark.parametrize(("given", "expected"), [("execution", 1), ("job", 3)])
@virtual
async def test_readers_of_one_archived_record_share_it(history_nodes, monkeypatch, given, expected):
    run, loads = await archived_stream(history_nodes("a"), monkeypatch, Run.complete)
    name = run.id if given == "execution" else run.delivery.job_id
    views = asyncio.gather(*(run.client.execution(run.id) for _ in range(5)))
    assert set(await asyncio.gather(*(count_items(run.client, name) for _ in range(5)))) == {14}
    assert {view.streams["out"] for view in await views} == {14}
    assert len(loads) <= expected


@virtual
async def test_a_shared_record_is_not_served_after_it_is_purged(history_nodes, monkeypatch):
    nodes = history_nodes("a")
    run, loads = await archived_stream(nodes, monkeypatch, partial(Run.fail, non_retryable=True))
    await (await nodes.serving()).group.commit.propose(SetBudget(Budget(1_000_000)))
    await nodes.run(2)
    assert await count_items(run.client, run.id) == 14
    assert loads
    await run.client.purge([run.id])
    with pytest.raises(NotFound):
        await count_items(run.client, run.id)


@virtual
async def test_a_child_in_another_queue_reaches_only_the_streams_that_its_parent_has_named():
    nodes, parent, path = await start("abc")
    call = {**parent, "name": "child", "kind": "call", "job": {"queue": "sub"}}
    call["streams"] = {"tokens": "out"}
    await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [call]})
    worker = await nodes.create_key("worker", "work", "read", queues=["sub"])
    body = {"queue": "sub", "worker": "w", "lease_ms": 600_000, "wait_ms": 5_000}
    (child,) = (await nodes.ask(worker, "POST", "/v1/claims", body)).body["executions"]
    hold = {"execution_id": child["execution_id"], "token": child["token"], "name": "$streams"}
    for sequence in (1, 2):
        items = [{"stream": name, "value": f"{name} {sequence}"} for name in ("tokens", "out")]
        body = {"items": [{**hold, "append": {"sequence": sequence, "items": items}}]}
        await nodes.serving()
        assert (await nodes.ask(worker, "POST", "/v1/executions/checkpoint", body)).status == 200
        if sequence == 1:
            nodes.kill((await nodes.serving()).group.services.me.name)
    expected = 'id: 1-1\ndata: "tokens 1"\n\nid: 2-2\ndata: "tokens 2"\n\n'
    assert await read(nodes, f"{path}?follow=false") == expected
    assert (await nodes.ask(worker, "GET", f"{path}?follow=false")).status == 404


@virtual
async def test_readers_of_many_archived_streams_leave_the_archive_to_others(
    history_nodes, monkeypatch
):
    nodes, runs = history_nodes("a"), []
    client = await nodes.ready()
    for _ in range(8):
        runs.append(run := await Run.start(client))
        await run.write("$streams", append=StreamAppend(1, [StreamItem("out", HALF_MB)]))
        await run.complete()
    await nodes.run(20)
    storage, busy, waits = (await nodes.serving()).group.archive.storage, asyncio.Lock(), []
    read_archive, clock = storage.read, asyncio.get_running_loop().time

    async def slow(command, expected):
        began_s = clock()
        async with busy:
            waits.append(clock() - began_s)
            await asyncio.sleep(1)
            return await read_archive(command, expected)

    monkeypatch.setattr(storage, "read", slow)
    assert await asyncio.gather(*(count_items(client, run.id) for run in runs)) == [1] * 8
    assert (len(waits), max(waits) < 2) == (8, True)
