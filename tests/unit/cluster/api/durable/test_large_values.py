"""Values of 1 MiB and tables of 16 MiB, through the log, snapshots, the archive and replays."""

import asyncio
import base64
import contextlib

import msgspec
import pytest

from support.archive.durable_runs import Run
from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from support.workflows.durable_driver import DurableDriver
from timeball.client import Every, Overloaded, TooLarge
from timeball.client.messages import (
    MAX_PAYLOAD_BYTES,
    SMALL_VALUE_BYTES,
    CheckpointWrite,
    NewJob,
    NewStep,
    Success,
)
from timeball.cluster.search.arguments import arguments_of, masked_payload
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.durable import WriteStatus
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


DJANGO = {"args": [], "backend": "default", "enqueued_at": ""}


@pytest.mark.parametrize(
    "payload_with",
    [
        lambda args: args,
        lambda args: {"task": "t", "args": args},
        lambda args: {"task": "t", "args": {"call": {**DJANGO, "kwargs": args}}},
    ],
    ids=["plain", "task", "django"],
)
def test_large_arguments_stay_undecoded_and_sensitive_ones_are_masked(payload_with):
    def packed(card):
        args = {"rows": rows, "order": [7], "card": card}
        return msgspec.msgpack.encode({**payload_with(args), "sensitive": ["card"]})

    rows = [[]] * 100_000
    arguments = arguments_of(packed("4242"))
    assert (arguments["order"], arguments["rows"]) == ([7], msgspec.msgpack.encode(rows))
    assert "4242" not in repr(arguments["card"])
    assert masked_payload(packed("4242")) == packed("***")


@virtual
async def test_rerun_keeps_large_arguments_and_replaces_them_as_given(history_nodes):
    client = await history_nodes("a").ready()
    rows = [b"a"] * 100_000
    hints = [["tuple", "rows", 0]]
    payload = {"task": "t", "args": {"rows": rows, "n": 1}, "types": hints}
    first = await Run.start(client, payload=payload)
    await first.complete()
    for args, kept in (({"n": 2}, hints), ({"rows": ["YQ=="]}, [])):
        await client.rerun(first.delivery.job_id, args=args)
        expected = {"task": "t", "args": payload["args"] | args, "types": kept}
        assert (await Run.claim(client)).delivery.payload == expected


@virtual
async def test_client_splits_batches_of_the_largest_values_and_pages_through_them(history_nodes):
    nodes = history_nodes("a", keep=3)
    client = await nodes.ready()
    await client.create_many([NewJob("mail", LARGEST)] * 5)
    await asyncio.gather(*(client.create(queue="mail", payload=LARGEST) for _ in range(5)))
    assert [job.payload async for job in client.jobs()] == [LARGEST] * 10
    runs = [await Run.claim(client) for _ in range(10)]
    writes = [CheckpointWrite(*run.hold, "c", value=LARGEST) for run in runs]
    assert [one.verdict for one in await client.write_checkpoints(writes)] == ["accepted"] * 10
    await client.complete([Success(*run.hold, LARGEST) for run in runs])
    await asyncio.sleep(2)
    found = [(one.payload, one.result) async for one in client.search_executions(queue="mail")]
    assert found == [(LARGEST, LARGEST)] * 10


@virtual
async def test_largest_bytes_are_read_and_sent_again_in_json(history_nodes):
    nodes = history_nodes("a")
    client, data = await nodes.ready(), bytes(MAX_PAYLOAD_BYTES - 5)
    created = await client.create(queue="other", payload=data)
    read = await nodes.ask(ADMIN, "GET", f"/v1/jobs/{created.job_id}")
    assert base64.b64decode(read.body["payload"]) == data
    escaped = "\x01" * 600_000  # six bytes each
    sent = await nodes.ask(ADMIN, "POST", "/v1/jobs", {"queue": "mail", "payload": escaped})
    assert (sent.status, (await Run.claim(client)).delivery.payload) == (201, escaped)


@virtual
async def test_recurring_job_runs_with_the_largest_payload(history_nodes):
    client = await history_nodes("a", keep=1).ready()
    await client.create(queue="mail", payload=LARGEST, schedule=Every(interval_ms=1_000))
    for _ in range(3):
        await (run := await Run.claim(client)).complete()
        assert run.delivery.payload == LARGEST


@virtual
async def test_step_reads_many_of_the_largest_results_of_its_parents(history_nodes):
    client = await history_nodes("a").ready()
    steps = {f"s{number}": NewStep("mail") for number in range(20)}
    await client.create_workflow({**steps, "last": NewStep("last", after=list(steps))})
    for _ in steps:
        await (await Run.claim(client)).complete(LARGEST)
    last = await Run.claim(client, "last")
    assert [one.result async for one in client.parent_results(last.id)] == [LARGEST] * 20


@virtual
async def test_new_follower_gets_full_tables_in_a_snapshot_and_from_an_archive(history_nodes):
    nodes = history_nodes("abc", keep=0)
    client = await nodes.ready()
    follower = nodes.others(await nodes.serving())[0]
    nodes.kill(follower)
    ended, running = [await Run.start(client, payload=LARGEST) for _ in range(2)]
    for run in (ended, running):
        await _fill_table(run)
    await ended.fail(non_retryable=True)
    await nodes.compact()
    await nodes.start(follower)
    await nodes.complete()
    for run in (ended, running):
        read = nodes.client(follower).checkpoints(run.id)
        assert [one.value async for one in read] == [LARGEST] * 15


@virtual
async def test_cluster_that_is_full_of_the_largest_jobs_drains(history_nodes):
    client = await history_nodes("a", limits=f"max_state_bytes = {8 << 20}\n").ready()
    count = 0
    with contextlib.suppress(Overloaded):
        while await client.create(queue="mail", payload=LARGEST):
            count += 1
    assert 0 < count < 8
    for _ in range(count):
        run = await Run.claim(client)
        assert await _fill_table(run) == 15
        await run.complete(LARGEST)
        assert (await client.execution(run.id)).result == LARGEST
    await client.create(queue="mail", payload=LARGEST)


def test_journal_of_a_lower_level_replays_with_the_table_limit_of_its_time():
    driver = DurableDriver(level=LARGE_VALUES - 1)
    run, value = driver.submit(), bytes(SMALL_VALUE_BYTES)
    written = [driver.write(run, f"c{number}", value=value) for number in range(64)]
    assert [one.status is WriteStatus.STORED for one in written] == [True] * 63 + [False]
