"""What the archive stores, and how it is found."""

import asyncio
import random

import pytest

from support.archive.nodes import DAY_MS, ArchiveNodes
from support.raft_harness import virtual
from timeball.cluster.archive import rows
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.archive.queries import OTHER, Filter, StatisticsQuery
from timeball.cluster.archive.storage import blocks, reader, statistics
from timeball.cluster.state.model.records import ExecutionState, JobState, Origin
from timeball.cluster.state.model.run_facts import origin_of
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import (
    CancelJobs,
    Claim,
    Fail,
    Failure,
    PauseJob,
    PurgeDead,
    Replay,
)
from timeball.cluster.state.snapshot.writer import job_fields

DEAD = (int(ExecutionState.DEAD),)


def test_archive_storage_and_state_machine_agree_on_the_finished_states():
    names = [ExecutionState(state).name for state in rows.FINISHED]
    assert names == ["SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED"]


@virtual
async def test_an_archived_execution_equals_the_one_in_memory(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        options = Options(tags=("é",), task="send")
        holds = await cluster.submit(noise=99, options=options, idempotency_key="k", priority=2)
        await cluster.finish(holds, "Timeout", "first", final=False)
        await cluster.finish(holds, worker="second")
        state = cluster.nodes["a"].group.state
        original = state.execution(*holds[0])
        expected = (original.stored(), job_fields(original.job, state.keys)[:14])
        await cluster.run(20)
        assert state.execution(*holds[0]) is None

        found = (await cluster.archive().execution(*holds[0])).execution
        assert (found.stored(), job_fields(found.job, state.keys)[:14]) == expected
        assert (await cluster.archive().job(holds[0][0])).state is JobState.COMPLETED
        assert await cluster.archive().execution(holds[0][0], 1) is None
        assert await cluster.archive().job(holds[0][0] + 1) is None
        assert await cluster.found(worker="first") == await cluster.found(worker="second") == holds


@virtual
async def test_records_that_are_evicted_from_memory_at_once_are_still_archived(tmp_path):
    async with ArchiveNodes(tmp_path, limits="keep_finished = 0\nkeep_dead = 0") as cluster:
        holds = await cluster.run(3) + await cluster.run(2, "Boom")
        assert await cluster.found() == holds


@virtual
async def test_every_archive_filter_combination_agrees_with_a_full_scan(tmp_path, monkeypatch):
    monkeypatch.setattr(blocks, "ERA_POSTINGS", 40)
    monkeypatch.setattr(reader, "MAX_DECODED", 2)
    rng, facts = random.Random(1), []
    async with ArchiveNodes(tmp_path) as cluster:
        for number in range(60):
            queue, task, tag = rng.choice(["a", "ab", "c"]), rng.choice("tu"), rng.choice("xyz")
            worker, error = rng.choice("vw"), rng.choice([None, None, "E", "F"])
            key = f"key{number}" if number % 7 == 0 else ""
            holds = await cluster.run(
                *(1 if key else rng.choice([1, 5, 90]), error, worker),
                queue=queue,
                options=Options(tags=(tag,), task=task),
                idempotency_key=key,
            )
            fact = {"queue": queue, "task": task, "tag": tag, "worker": worker}
            fact |= {"error_type": error or "", "states": DEAD if error else (rows.SUCCEEDED,)}
            fact |= {"idempotency_key": key or "none", "reason": "non_retryable" if error else ""}
            time_ms = cluster.nodes["a"].group.state.log_time_ms
            facts += [(hold, fact | {"job": hold[0]}, time_ms) for hold in holds]
            await cluster.archive().caught_up()

        for _ in range(80):
            _, sample, from_ms = rng.choice(facts)
            wanted = dict(rng.sample(sorted(sample.items()), rng.randint(0, 3)))
            if wanted.get("idempotency_key") == "none":
                del wanted["idempotency_key"]
            from_ms, before_ms = rng.choice([(0, 2**62), (from_ms, from_ms + rng.randint(1, 300))])
            scope = rng.choice([None, ("a*",), ("a", "c")])
            visible = {None: ("a", "ab", "c"), ("a*",): ("a", "ab")}.get(scope, scope)
            expected = [
                hold
                for hold, fact, time_ms in facts
                if wanted.items() <= fact.items()
                and from_ms <= time_ms < before_ms
                and fact["queue"] in visible
            ]
            wanted |= {"from_ms": from_ms, "before_ms": before_ms, "scope": scope}
            assert await cluster.found(page=rng.choice([37, 500]), **wanted) == expected, wanted
            groups = await cluster.archive().dead_groups(Filter(**wanted | {"states": None}), 99)
            if "states" not in wanted and not groups.truncated:
                dead = {hold for hold, fact, _ in facts if fact["error_type"]}
                assert groups.total == len(dead.intersection(expected)), wanted


@virtual
async def test_archive_page_decodes_a_bounded_number_of_blocks(tmp_path, monkeypatch):
    monkeypatch.setattr(reader, "MAX_DECODED", 3)
    async with ArchiveNodes(tmp_path) as cluster:
        rare = await cluster.run(options=Options(tags=("rare",)))
        for _ in range(8):
            await cluster.run(130)
            await cluster.archive().caught_up()
        items, after, *_ = await cluster.archive().search(Filter(scope=("hidden",)), None, 10)
        assert (items, after is None) == ([], False)
        items, after, *_ = await cluster.archive().search(Filter(queue="q", tag="rare"), None, 10)
        assert ([one.execution.job.id for one in items], after) == ([rare[0][0]], None)


@virtual
async def test_large_archived_records_are_stored_in_parts_and_returned_in_short_pages(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = [(await cluster.submit(noise=400_000))[0] for _ in range(8)]
        await cluster.finish(holds)
        assert len((await cluster.archive().search(Filter(), None, 100)).items) == 3
        assert await cluster.found() == holds
        assert (await cluster.total()).succeeded == 8


@virtual
async def test_executions_archived_one_at_a_time_share_blocks(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = []
        for _ in range(150):
            holds += await cluster.run()
            assert await cluster.archive().execution(*holds[-1])
        assert await cluster.found(page=7) == holds
        db = cluster.links["a"].engine.writer._db
        assert db.execute("SELECT count(*) FROM blocks").fetchone() == (2,)


@virtual
async def test_archived_dead_letters_can_be_counted_by_group(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        await cluster.run(600, "Timeout", options=Options(task="send"))
        await cluster.run(5)
        await cluster.run(2, "KeyError", queue="other")
        (latest,) = await cluster.run(1, "Timeout", options=Options(task="send"))
        answer = await cluster.archive().dead_groups(Filter(), 1)
        (group,) = answer.groups
        assert (answer.total, group.task, group.error_type) == (603, "send", "Timeout")
        assert (group.count, group.latest_job, group.latest_message) == (601, latest[0], "it broke")
        assert group.first_ms < group.last_ms


@virtual
async def test_replayed_dead_letter_has_one_archive_record_and_correct_statistics(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = await cluster.run(2, "Boom")
        assert await cluster.found(states=DEAD) == holds
        await cluster.apply(Replay([(*holds[0], 0)]))
        assert await cluster.found() == holds[1:]
        await cluster.finish(holds[:1])
        assert await cluster.found() == holds[::-1]
        assert len((await cluster.archive().execution(*holds[0])).execution.attempts) == 2
        total = await cluster.total()
        assert (total.succeeded, total.dead, total.replayed, total.failed_attempts) == (1, 2, 1, 2)
        assert (await cluster.archive().dead_groups(Filter(), 9)).total == 1


@pytest.mark.parametrize("operation", [Replay, PurgeDead])
@virtual
async def test_dead_letter_replayed_or_purged_in_the_same_entry_is_not_archived(
    tmp_path, operation
):
    async with ArchiveNodes(tmp_path) as cluster:
        (hold,) = await cluster.submit()
        (token,) = await cluster.apply(Claim("w", "", 10_000, [hold]))
        group = cluster.nodes["a"].group
        index = group.state.applied_index
        failure = Fail([Failure(*hold, token, non_retryable=True)])
        await asyncio.gather(*map(group.commit.propose, (failure, operation([(*hold, 0)]))))
        assert group.state.applied_index == index + 1
        assert await cluster.found() == []
        total = await cluster.total()
        assert total.dead == total.replayed == 0


@virtual
async def test_purged_record_leaves_no_bytes_in_the_archive_files(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = await cluster.run(1, "Boom", noise=20_000)
        secret = cluster.nodes["a"].group.state.job(holds[0][0]).payload
        for _ in range(3):  # each write leaves a copy of the newest block behind
            kept = await cluster.run(1, "Boom")
            await cluster.archive().caught_up()

        def pieces_on_disk():
            stored = b"".join(path.read_bytes() for path in (tmp_path / "a").iterdir())
            return sum(secret[at : at + 32] in stored for at in range(0, len(secret), 1_000))

        assert pieces_on_disk() > 10
        await cluster.apply(PurgeDead([(*holds[0], 0)]))
        assert await cluster.archive().execution(*holds[0]) is None
        assert await cluster.archive().execution(*kept[0])
        assert pieces_on_disk() == 0


@virtual
async def test_archive_keeps_the_runs_and_the_end_of_a_recurring_job(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        job, archive = await cluster.recurring(), cluster.archive()
        runs = [await cluster.trigger(job, error) for error in (None, "Boom", None)]
        items, after, *_ = await archive.executions_of(job, None, 2)
        rest, end, *_ = await archive.executions_of(job, after, 2)
        assert [(job, one.execution.nominal_ms) for one in items + rest] == runs[::-1]
        assert (end, origin_of(items[0].execution)) == (None, Origin.TRIGGER)
        assert (await archive.job(job)).state is JobState.ACTIVE
        await cluster.apply(PauseJob(job, ""))
        await cluster.apply(CancelJobs([job]))
        assert (await archive.job(job)).state is JobState.CANCELLED
        assert await cluster.found(job=job) == runs


@virtual
async def test_archive_statistics_are_grouped_by_queue_task_and_time(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        await cluster.serving()
        start_ms = cluster.true_ms()
        await cluster.run(90, options=Options(task="fast"))
        late = await cluster.submit(10, queue="r", options=Options(task="slow"))
        await cluster.submit(4, queue="r", delay_ms=DAY_MS)
        await asyncio.sleep(3)
        await cluster.finish(late, "Boom")
        await cluster.restart()

        async def series(**query):
            query = StatisticsQuery(from_ms=start_ms, before_ms=start_ms + 9_000, **query)
            return (await cluster.archive().statistics(query)).series

        (seconds,) = await series(step_ms=1_000)
        assert [(b.succeeded, b.dead) for b in seconds.buckets if b.fire_lag_ms] == [
            (90, 0),
            (0, 10),
        ]
        assert seconds.total.fire_lag_ms.p50 < 50
        assert seconds.total.fire_lag_ms.p95 == pytest.approx(3_000, rel=0.05)
        assert seconds.total.duration_ms.max < 50
        by_task = await series(step_ms=60_000, group_by="task")
        assert [(s.name, s.total.failed_attempts) for s in by_task] == [("fast", 0), ("slow", 10)]
        (visible,) = await series(step_ms=DAY_MS, group_by="queue", scope=("r",))
        assert (visible.name, visible.total.dead, visible.total.scheduled) == ("r", 10, 4)
        assert (await cluster.total(scope=("r",))).succeeded == 0


@pytest.mark.parametrize("value", [0, 1, 31, 32, 33, 1_000, 65_535, 65_536, 10**10])
def test_archive_percentiles_are_accurate_within_four_percent(value):
    histogram = statistics.Histogram()
    histogram.record(value, 999)
    histogram.record(10**12, 1)
    assert histogram.percentiles().p99 == pytest.approx(value, rel=0.04)


@virtual
async def test_archive_statistics_track_a_bounded_number_of_series_and_still_add_up(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(statistics, "MAX_SERIES", 2)
    async with ArchiveNodes(tmp_path) as cluster:
        for queue in "abcdef":
            await cluster.run(queue=queue, options=Options(task="t"))
        span = {"from_ms": cluster.true_ms() - DAY_MS, "before_ms": cluster.true_ms() + 1}
        query = StatisticsQuery(**span, step_ms=DAY_MS, group_by="queue")
        series = (await cluster.archive().statistics(query)).series
        counts = {one.name: one.total.succeeded for one in series}
        assert counts == {OTHER: 2, "a": 1, "b": 1, "c": 1, "d": 1}
        assert (await cluster.total(task=OTHER)).succeeded == 4


@virtual
async def test_time_repair_moves_archived_records_and_statistics_to_the_present(tmp_path):
    async with ArchiveNodes(tmp_path) as cluster:
        holds = await cluster.run(2)
        cluster.set_all(2 * DAY_MS)
        holds += await cluster.run(200, "Boom")
        await cluster.archive().caught_up()
        cluster.set_all(0)
        group, now_ms = cluster.nodes["a"].group, cluster.true_ms()
        await group.log_time.repair()
        holds += await cluster.run(2)
        soon_ms = cluster.true_ms() + 1
        assert await cluster.found(before_ms=soon_ms) == holds
        assert (await cluster.archive().execution(*holds[5])).execution.latest.claimed_ms < soon_ms
        assert (await cluster.archive().dead_groups(Filter(before_ms=soon_ms), 1)).total == 200
        query = StatisticsQuery(from_ms=now_ms - 9_000, before_ms=soon_ms, step_ms=1_000)
        assert (await cluster.archive().statistics(query)).series[0].total.dead == 200


@virtual
async def test_disabled_archive_reports_so_and_writes_nothing(tmp_path):
    async with ArchiveNodes(tmp_path, settings="enabled = false") as cluster:
        holds = await cluster.run()
        assert cluster.archive().status().state == "off"
        assert await cluster.archive().execution(*holds[0]) is None
        with pytest.raises(ArchiveUnavailable, match=r"archive\.enabled"):
            await cluster.found()
    assert not (tmp_path / "a").exists()
