"""Whatever ends at once reaches the archive; if the archive is down, history says so."""

import asyncio
import warnings

import pytest

from support.archive.durable_runs import Run
from support.archive.nodes import ArchiveNodes
from support.raft_harness import virtual
from timeball.client import Failure, Retry, Success
from timeball.cluster.archive import capture, commands, feed, service
from timeball.cluster.state.schema.operations import CancelJobs

BUFFER_BYTES = 100_000
NO_MEMORY = "keep_finished = 0\nkeep_dead = 0"


@pytest.fixture(autouse=True)
def small_buffer(monkeypatch):
    monkeypatch.setattr(feed, "MAX_BUFFER_BYTES", BUFFER_BYTES)


def delay_writes(link, seconds):
    execute = link.change

    async def change(command):
        await asyncio.sleep(seconds)
        return await execute(command)

    link.change = change


async def assert_nothing_is_lost(cluster, holds):
    await cluster.complete()
    for name in cluster.nodes:
        assert sorted(await cluster.found(name)) == sorted(holds)
        assert cluster.archive(name).status().detail == ""


@pytest.mark.parametrize("state", ["dead", "succeeded"])
@virtual
async def test_large_executions_that_end_in_one_report_are_all_readable(history_nodes, state):
    nodes = history_nodes("abc", keep=2)
    client = await nodes.ready()
    runs = [await Run.start(client, retry=Retry(1)) for _ in range(6)]
    for run in runs:
        await run.write("page", value="x" * 30_000)
    if state == "dead":
        await client.fail([Failure(*run.hold, "Boom", "it broke") for run in runs])
    else:
        await client.complete([Success(*run.hold) for run in runs])
    await client.create(queue="mail")
    await nodes.complete()
    for name in "abc":
        assert [(await nodes.client(name).execution(run.id)).state for run in runs] == [state] * 6


@virtual
async def test_a_node_waits_for_a_slow_archive_within_its_buffer(tmp_path):
    async with ArchiveNodes(tmp_path, limits=NO_MEMORY) as cluster:
        delay_writes(cluster.links["a"], 1)
        holds = []
        for _ in range(12):
            holds += await cluster.run(3, noise=10_000)
            assert cluster.archive().feed.bytes < BUFFER_BYTES + 35_000
        await assert_nothing_is_lost(cluster, holds)


@virtual
async def test_statistics_are_copied_although_the_buffer_fills_meanwhile(tmp_path):
    async with ArchiveNodes(tmp_path, "abc", limits=NO_MEMORY) as cluster:
        holds, pages = await cluster.run(3), []
        cluster.wipe("c")
        await cluster.compact()
        for archive in map(cluster.archive, "ab"):

            async def answer_after_a_burst(question, export=archive.export):
                if isinstance(question, commands.ExportStatistics):
                    pages.append(question)
                    for _ in range(3):
                        holds.extend(await cluster.run(1, noise=BUFFER_BYTES))
                return await export(question)

            archive._peers._answer = answer_after_a_burst
        await cluster.start("c")
        await asyncio.sleep(5)
        assert (cluster.archive("c").status().state, len(pages)) == ("complete", 1)
        assert await cluster.total("c") == await cluster.total("a")
        await assert_nothing_is_lost(cluster, holds)


@virtual
async def test_a_burst_within_the_memory_budget_does_not_delay_the_node(tmp_path):
    limits = f"{NO_MEMORY}\nmax_state_bytes = {16 * 2**20}"
    async with ArchiveNodes(tmp_path, limits=limits) as cluster:
        holds = await cluster.submit(30, noise=10_000)
        await cluster.archive().caught_up()
        cluster.links["a"].gate.clear()
        began = cluster.loop.time()
        await cluster.apply(CancelJobs([job for job, _ in holds]))
        holds += await cluster.run(1)
        assert cluster.loop.time() - began < 1
        cluster.links["a"].gate.set()
        await assert_nothing_is_lost(cluster, holds)


@virtual
async def test_a_restart_replays_more_than_the_buffer_holds(tmp_path):
    async with ArchiveNodes(tmp_path, settings="enabled = false", limits=NO_MEMORY) as cluster:
        holds = [hold for _ in range(8) for hold in await cluster.run(3, noise=10_000)]
        cluster.archive_settings["a"] = ""
        await cluster.restart()
        await assert_nothing_is_lost(cluster, holds)


@virtual
async def test_a_snapshot_waits_for_as_long_as_the_archive_works(tmp_path, monkeypatch):
    monkeypatch.setattr(feed, "MAX_BUFFER_BYTES", 10 * BUFFER_BYTES)
    monkeypatch.setattr(feed, "WRITE_BYTES", 1)
    async with ArchiveNodes(tmp_path, limits=NO_MEMORY) as cluster:
        delay_writes(cluster.links["a"], 3)
        holds = [hold for _ in range(6) for hold in await cluster.run(1)]
        await cluster.nodes["a"].group.consensus.before_snapshot()
        assert cluster.archive().storage.summary.executions == len(holds)


@pytest.mark.parametrize("names", ["a", "abc"])
@pytest.mark.parametrize("kind", ["rejected", "corrupt"])
@virtual
async def test_losing_a_part_of_a_large_entry_leaves_a_gap(tmp_path, monkeypatch, kind, names):
    monkeypatch.setattr(feed, "WRITE_BYTES", capture.PART_BYTES)
    async with ArchiveNodes(tmp_path, names, limits=NO_MEMORY) as cluster:
        holds = [(await cluster.submit(1, noise=capture.PART_BYTES))[0] for _ in range(3)]
        link, execute, writes = cluster.links["a"], cluster.links["a"].change, []

        async def fail_the_second(command):
            writes.extend(getattr(command, "chunks", ()))
            if len(writes) != 2:
                return await execute(command)
            link.change = execute
            return commands.Failure(kind, "a fault")

        link.change = fail_the_second
        await cluster.finish(holds)
        await asyncio.sleep(2)
        if names == "abc":
            await assert_nothing_is_lost(cluster, holds)
        else:
            assert cluster.archive().status().complete_since_ms


@virtual
async def test_every_list_admits_what_an_archive_that_was_down_has_lost(history_nodes):
    nodes = history_nodes(keep=0)
    client = await nodes.ready()
    await nodes.archive().caught_up()
    nodes.links["a"].gate.clear()
    with warnings.catch_warnings(action="ignore"):
        await client.statistics()
    for _ in range(6):
        await nodes.run(3, error="Boom", payload="x" * 10_000)
    nodes.links["a"].gate.set()
    await nodes.complete()
    await nodes.run(1)

    for path in ("history/executions", "dead", "dead/groups", "workflows"):
        history = (await nodes.admin("GET", f"/v1/{path}"))["history"]
        assert (history["state"], "not archived" in history["detail"]) == ("incomplete", True), path
    await nodes.pass_ms(40 * 86_400_000)
    await nodes.run(1)
    assert (await nodes.admin("GET", "/v1/workflows"))["history"]["state"] == "complete"


@virtual
async def test_a_read_that_a_gap_has_affected_is_repeated_once_it_is_filled(tmp_path):
    async with ArchiveNodes(tmp_path, "abc", limits=NO_MEMORY) as cluster:
        name = cluster.others(await cluster.serving())[0]
        cluster.kill(name)
        holds = await cluster.run(3)
        await cluster.compact()
        for peer in cluster.nodes:
            cluster.links[peer].gate.clear()
        await cluster.start(name)
        link, execute = cluster.links[name], cluster.links[name].read

        async def reply_late(command):
            reply = await execute(command)
            for other in cluster.links.values():
                other.gate.set()
            await asyncio.sleep(4)
            return reply

        link.read = reply_late
        await cluster.wait(lambda: cluster.archive(name).status().partial)
        assert await cluster.found(name) == holds
        assert cluster.archive(name).status().state == "complete"


@virtual
async def test_a_bug_in_the_feed_leaves_a_gap_that_a_peer_fills(tmp_path, view_failures):
    async with ArchiveNodes(tmp_path, "abc", limits=NO_MEMORY) as cluster:
        holds, broken = await cluster.run(3), cluster.archive("a").feed
        cluster.links["a"].gate.clear()
        broken._append = None
        holds += await cluster.run(3)
        await cluster.settled()
        del broken._append
        assert cluster.archive("a").status().state == "incomplete"
        assert "archive" in view_failures.pop()
        cluster.links["a"].gate.set()
        await assert_nothing_is_lost(cluster, holds + await cluster.run(3))


@pytest.mark.parametrize("method", ["_wait_for", "_is_down"])
@virtual
async def test_a_bug_in_the_archive_stops_no_snapshot_or_entry(
    tmp_path, monkeypatch, view_failures, method
):
    async with ArchiveNodes(tmp_path, limits=NO_MEMORY) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(service.ArchiveService, method, None)
            await cluster.run(15, noise=10_000)
            await cluster.snapshot("a")
        assert "archive" in view_failures.pop()
        holds = await cluster.run(3)
        await cluster.complete()
        assert (await cluster.found())[-3:] == holds
