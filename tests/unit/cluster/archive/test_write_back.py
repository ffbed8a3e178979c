"""Failures that 0.24 has deleted from its archive by age return there from memory."""

import asyncio
import random
from contextlib import contextmanager

import pytest

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual
from timeball.client import Retry
from timeball.client.messages import NewStep
from timeball.cluster.archive import write_back
from timeball.cluster.archive.storage import writer
from timeball.cluster.archive.storage.retention import Retention
from timeball.cluster.state.schema.operations import PurgeDead, Replay
from timeball.cluster.wire.ids import encode_workflow_id


@contextmanager
def as_in_0_24():
    """Failures expire like all other records, and nothing is written back."""
    save = writer.save_progress

    def keep_ms(self, queue, _kind):
        return self._own_keep_ms(queue) or self._policy.keep_ms

    def save_without_field(db, progress):
        progress.has_all_failures = False
        save(db, progress)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Retention, "_keep_ms", keep_ms)
        patch.setattr(Retention, "_is_lasting_failure", lambda *_: False)
        patch.setattr(writer, "save_progress", save_without_field)
        patch.setattr(write_back.FailureWriter, "has_work", False)
        yield


def state_of(nodes):
    return nodes.nodes["a"].group.state


@pytest.mark.parametrize("seed", range(3))
@virtual
async def test_expired_dead_letters_return_in_order_and_outlast_memory(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(write_back, "STEP_RECORDS", 7)
    rng = random.Random(seed)
    async with ArchiveNodes(tmp_path, limits="keep_dead = 300\nkeep_finished = 5") as nodes:
        ended, dead = [], []
        with as_in_0_24():
            await nodes.configure("long", archive_keep_ms=90 * DAY_MS)
            job = await nodes.recurring()
            for days in (5, 4):
                for _ in range(20):
                    await asyncio.sleep(0.01)
                    queue = rng.choice(["long", "q", "other", "nightly"])
                    error = rng.choice([None, "Boom"]) if queue == "long" else "Boom"
                    if queue == "nightly":
                        holds = [await nodes.trigger(job, error)]
                    else:
                        holds = await nodes.run(rng.randint(1, 6), error, queue=queue)
                    ended += holds
                    dead += holds if error else []
                await nodes.pass_ms(days * DAY_MS)
            assert set(await nodes.found()) < set(ended)
            counted = (await nodes.total()).dead
        times = {one: state_of(nodes).execution(*one).finished_ms for one in dead}

        await nodes.restart()
        await nodes.archive().caught_up()
        newer = await nodes.run(400, "Boom")
        await nodes.run()
        await nodes.pass_ms(9 * DAY_MS)

        assert not any(state_of(nodes).execution(*one) for one in dead)
        assert await nodes.found(page=9) == ended + newer
        for at_ms in rng.sample(sorted(times.values()), 8):
            before = await nodes.found(error_type="Boom", before_ms=at_ms)
            assert before == [one for one in dead if times[one] < at_ms]
            since = await nodes.found(error_type="Boom", from_ms=at_ms)
            assert before + since == dead + newer
        assert (await nodes.total()).dead == counted + len(newer)


@virtual
async def test_a_leader_keeps_dead_letters_in_memory_until_they_are_written_back(
    tmp_path, monkeypatch
):
    async with ArchiveNodes(tmp_path, limits="keep_dead = 5") as nodes:
        with as_in_0_24():
            dead = await nodes.run(5, "Boom")
            await nodes.pass_ms(9 * DAY_MS)
            assert await nodes.found() == []
        with monkeypatch.context() as slow:
            slow.setattr(write_back.FailureWriter, "has_work", False)
            await nodes.restart()
            dead += await nodes.run(20, "Boom")
        await nodes.restart()
        assert await nodes.found() == dead
        await nodes.run(2)
        await nodes.run(2)
        assert len(state_of(nodes).dead) == 5


@virtual
async def test_an_expired_letter_can_be_replayed_and_an_expired_workflow_read(history_nodes):
    nodes = history_nodes(keep=3)
    client = await nodes.ready()
    steps = {"a": NewStep(queue="mail", retry=Retry(1)), "b": NewStep(queue="next", after=["a"])}
    with as_in_0_24():
        await client.create_workflow(steps)
        await nodes.finish(error="Boom")
        (letter,) = await nodes.run(error="Boom")
        (number,) = state_of(nodes).workflows.failed.by_id
        await nodes.pass_ms(9 * DAY_MS)
        assert await nodes.archive().workflow(number, with_steps=True) is None

    await nodes.restart()
    await nodes.archive().caught_up()
    client = nodes.client()
    for _ in range(5):
        await client.create_workflow(steps)
        await nodes.finish(error="Boom")
    await nodes.pass_ms(9 * DAY_MS)

    assert not nodes.in_memory(letter)
    assert state_of(nodes).workflows.get(number) is None
    assert (await nodes.archive().workflow(number, with_steps=True)).step_count == 2
    assert (await nodes.client().workflow(encode_workflow_id(number))).state == "failed"
    assert [one.status for one in await nodes.client().replay([letter])] == ["replayed"]


@virtual
async def test_what_a_limit_or_a_purge_has_removed_stays_removed(tmp_path):
    async with ArchiveNodes(tmp_path) as nodes:
        with as_in_0_24():
            await nodes.configure("small", archive_max_bytes=1 << 18)
            purged, again, kept = await nodes.run(3, "Boom")
            await nodes.apply(PurgeDead([(*purged, 0)]))
            await nodes.apply(Replay([(*again, 0)]))
            await asyncio.sleep(0.01)
            await nodes.finish([again], "Boom")
            await nodes.pass_ms(9 * DAY_MS)
            aged = await nodes.run(3, "Boom", queue="short")
            for _ in range(10):
                await nodes.run(1, "Boom", queue="small", noise=70_000)
            await asyncio.sleep(2)
            await nodes.configure("short", archive_keep_ms=1_000)
            left = await nodes.found()
            assert 0 < len(left) < 10
            await nodes.archive().caught_up()  # or the next start reports the deletions again
        await nodes.restart()
        assert await nodes.found() == [kept, again, *left]
        assert state_of(nodes).execution(*aged[0])
        assert not any(nodes.archive().storage.dropped.values())


@virtual
async def test_a_letter_that_is_purged_or_erased_between_two_steps_stays_removed(
    history_nodes, monkeypatch
):
    monkeypatch.setattr(write_back, "STEP_RECORDS", 1)
    nodes = history_nodes(keep=100)
    await nodes.ready()
    with as_in_0_24():
        dead = await nodes.run(4, error="Boom")
        await nodes.pass_ms(9 * DAY_MS)
        await nodes.archive().caught_up()
    with monkeypatch.context() as paused:
        archive = nodes.archive()
        paused.setattr(archive, "_may_write_back", lambda: False)
        await archive._failures.step()
        await nodes.client().purge([dead[1]])
        await nodes.client().erase_jobs(dead[2].split("-")[0])
    assert {f"{job}-{ms}" for job, ms in await nodes.found()} == {dead[0], dead[3]}


@virtual
async def test_a_new_archive_that_is_filled_by_0_24_gets_what_its_peers_lack(tmp_path):
    async with ArchiveNodes(tmp_path, "abc", settings="keep_ms = 60000") as nodes:
        with as_in_0_24():
            dead = await nodes.run(5, "Boom")
            await asyncio.sleep(90)
            await nodes.compact()
            assert [await nodes.found(name) for name in "abc"] == [[], [], []]
            nodes.wipe("c")
            await nodes.start("c")
            await nodes.complete()
        assert [await nodes.found(name) for name in "cab"] == [dead] * 3


@virtual
async def test_an_archive_of_this_release_is_never_checked(tmp_path, monkeypatch):
    monkeypatch.setattr(writer.ArchiveWriter, "_write_back", None)
    async with ArchiveNodes(tmp_path, limits="keep_dead = 5") as nodes:
        dead = await nodes.run(9, "Boom")
        await nodes.pass_ms(9 * DAY_MS)
        assert await nodes.found() == dead
        assert state_of(nodes).settings.keep_dead == 5
