"""Values of 1 MiB and tables of 16 MiB, through the log, snapshots, the archive and replays."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import TooLarge
from timeball.client.messages import MAX_PAYLOAD_BYTES, SMALL_VALUE_BYTES, NewJob, NewStep, Success
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.feature_levels import LARGE_VALUES
from timeball.cluster.state.snapshot.writer import BYTES_PER_PIECE, CHUNK_HEAD

LARGEST = "x" * (MAX_PAYLOAD_BYTES - 5)
"""Its length takes five bytes in MessagePack."""


async def _fill_table(run: Run) -> int:
    """Write the largest checkpoints until one is refused, and return how many are stored."""
    count = 0
    while (written := await run.write(f"c{count}", value=LARGEST)).verdict == "accepted":
        count += 1
    assert written.status == 413
    return count


@virtual
async def test_one_completion_carries_the_largest_result_job_and_step(history_nodes):
    client = await history_nodes("a").ready()
    run = await Run.start(client, payload=LARGEST)
    assert run.delivery.payload == LARGEST
    jobs, steps = [NewJob("job", LARGEST)], {"s": NewStep("step", LARGEST)}
    [report] = await client.complete([Success(*run.hold, LARGEST, jobs=jobs, steps=steps)])
    assert report.verdict == "accepted"
    assert (await client.execution(run.id)).result == LARGEST
    for queue in ("job", "step"):
        assert (await Run.claim(client, queue)).delivery.payload == LARGEST


@virtual
async def test_one_more_byte_is_refused(history_nodes):
    client = await history_nodes("a").ready()
    run, value = await Run.start(client), LARGEST + "x"
    for request in (
        client.create(queue="mail", payload=value),
        client.send_message(run.id, "m", value),
        run.complete(value),
    ):
        with pytest.raises(TooLarge, match=f"{MAX_PAYLOAD_BYTES + 1} bytes"):
            await request
    assert (await run.write("c", value=value)).status == 413


@virtual
async def test_cluster_at_a_lower_level_keeps_its_limits_and_asks_for_an_upgrade(history_nodes):
    nodes = history_nodes("a")
    client = await nodes.ready()
    state = nodes.nodes["a"].group.state
    state.supported_level = state._store.level = LARGE_VALUES - 1
    fits, value = bytes(SMALL_VALUE_BYTES - 3), bytes(SMALL_VALUE_BYTES)
    run = await Run.start(client, payload=fits)
    waiting = await client.create(queue="other")
    for request in (
        client.create(queue="mail", payload=value),
        client.create_workflow({"s": NewStep("step", value)}),
        client.update_job(waiting.job_id, payload=value),
        client.send_message(run.id, "m", value),
        run.complete(value),
    ):
        with pytest.raises(TooLarge, match="level 12: upgrade every node"):
            await request
    assert "upgrade every node" in (await run.write("c", value=value)).problem.detail
    assert "upgrade every node" in (await run.suspend(restart=True, value=value)).refusal
    written = [await run.write(f"c{number}", value=fits) for number in range(64)]
    assert [one.verdict for one in written] == ["accepted"] * 63 + ["refused"]
    assert "4 MiB" in written[-1].problem.detail


@virtual
async def test_full_table_is_written_to_a_snapshot_in_pieces_and_loaded(history_nodes):
    nodes = history_nodes("a")
    client = await nodes.ready()
    assert await _fill_table(await Run.start(client, payload=LARGEST)) == 15
    state, loaded = nodes.nodes["a"].group.state, StateMachine()
    chunks = list(state.dump())
    assert max(map(len, chunks)) == CHUNK_HEAD.size + BYTES_PER_PIECE
    loaded.load(chunks)
    assert loaded.digest() == state.digest()
    piece = chunks.index(max(chunks, key=len))
    for damaged in (chunks[:piece] + chunks[piece + 1 :], [*chunks, chunks[piece]]):
        with pytest.raises(ValueError, match="invalid snapshot"):
            StateMachine().load(damaged)


@virtual
async def test_execution_fills_its_table_and_gets_a_message_under_the_smallest_quota(history_nodes):
    client = await history_nodes("a").ready()
    run = await Run.start(client)
    await client.update_queue("mail", max_bytes=1)
    await run.wait_for("m", "receive")
    await client.send_message(run.id, "m", LARGEST)
    run = await Run.claim(client)
    assert run.stored["m"].value == LARGEST
    assert await _fill_table(run) == 14


@virtual
async def test_dead_letter_with_a_full_table_and_mailbox_is_replayed_from_the_archive(
    history_nodes,
):
    nodes = history_nodes("a", keep=0)
    client = await nodes.ready()
    run = await Run.start(client, payload=LARGEST)
    await _fill_table(run)
    for _ in range(3):
        await client.send_message(run.id, "m", LARGEST)
    await run.fail(non_retryable=True)
    await asyncio.sleep(2)
    assert not nodes.nodes["a"].group.state.dead
    await client.replay([run.id])
    replayed = await Run.claim(client)
    assert [one.value for one in replayed.stored.values()] == [LARGEST] * 15


@virtual
async def test_large_job_is_found_by_a_small_argument_and_listed_by_its_size(history_nodes):
    client = await history_nodes("a").ready()
    created = await client.create(queue="mail", payload={"order": 7, "text": "x" * 1_000_000})
    [found] = [one async for one in client.search_executions(args={"order": 7})]
    assert (found.job_id, found.summary) == (created.job_id, "<1000018 bytes>")
