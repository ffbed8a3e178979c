"""Group commit: many operations share an entry, and each gets a result or an error."""

import asyncio
import random
from itertools import pairwise
from typing import Any

import msgspec
import pytest

from support.raft_harness import Applied, Cluster, encode_entry, operations, virtual
from timeball.cluster.raft.config import CommitSettings
from timeball.cluster.raft.errors import (
    ConsensusError,
    EntryTooLarge,
    Expired,
    LevelTooLow,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from timeball.cluster.raft.group_commit import GroupCommit
from timeball.cluster.raft.observer import Observer


class FakeReplica:
    """A leader whose entries are committed when the test says so."""

    def __init__(self) -> None:
        self.role = "leader"
        self.term = 3
        self.leader = "a"
        self.log: list[bytes] = []
        self.times: list[float] = []
        self.observer: Observer
        self.applied = 0
        self.apply_s = 0.0
        self.refuse = False
        self.fault: Exception | None = None

    def add_observer(self, observer: Observer) -> None:
        self.observer = observer

    def append(self, entry: bytes) -> int:
        if self.refuse:
            raise NotLeader("b")
        if self.fault is not None:
            raise self.fault
        self.log.append(entry)
        self.times.append(asyncio.get_running_loop().time())
        return len(self.log)

    def announce_commit(self) -> None:
        self.announced = self.applied

    def commit(self) -> None:
        """Apply the oldest entry that is not applied yet."""
        entry = self.log[self.applied]
        self.applied += 1
        verdicts = [(self.applied, position) for position in range(len(operations(entry)))]
        self.observer.on_applied(self.applied, self.term, entry, Applied(verdicts))

    def step_down(self) -> None:
        self.role, self.leader = "follower", "b"
        self.observer.on_leadership(None)


class Bench:
    """A group commit on a fake replica."""

    def __init__(self, **settings: Any) -> None:
        self.replica = FakeReplica()
        self.wall_ms = 1000
        self.state_log_time = 0
        self.loop = asyncio.get_running_loop()
        self.stall_s = 0.0
        """The simulated duration of an event loop stall."""
        self.announced: list[Any] = []
        self.commit = GroupCommit(
            self.replica,
            encode_entry,
            lambda: self.wall_ms,
            CommitSettings(**settings),
            last_log_time=lambda: self.state_log_time,
            clock=lambda: self.loop.time() + self.stall_s,
            may_wait=lambda op: op == "can wait",
            blocks_proposer=lambda op: op == "blocking",
            announce=self.announced.append,
        )
        self.replica.observer.on_leadership(3)

    def entries(self) -> list[list[Any]]:
        return [operations(entry) for entry in self.replica.log]


async def run_loop() -> None:
    await asyncio.sleep(0)
    await asyncio.sleep(0)


@virtual
async def test_operations_of_one_loop_iteration_share_an_entry_and_get_their_own_results():
    bench = Bench()
    futures = [bench.commit.propose(n) for n in range(3)]
    assert bench.replica.log == []
    await run_loop()
    assert bench.entries() == [[0, 1, 2]]
    assert not any(future.done() for future in futures)
    bench.replica.commit()
    assert [future.result() for future in futures] == [(1, 0), (1, 1), (1, 2)]


# Defect F9 of decision 0002.
@virtual
async def test_idle_node_writes_an_entry_at_once_and_a_busy_one_spaces_entries_out():
    bench = Bench(spacing_s=0.002)
    for number in range(40):
        bench.commit.propose(number, weight=2)
        await asyncio.sleep(0.0005)
        while bench.replica.applied < len(bench.replica.log):
            bench.replica.commit()
    assert bench.replica.times[0] == 0
    # Of few items: hardly more than two fifths.
    gaps = [b - a for a, b in pairwise(bench.replica.times)]
    assert min(gaps) >= 0.4 * 0.002 - 1e-6
    assert max(gaps) < 0.0015


@virtual
@pytest.mark.parametrize(("items", "announced"), [(1, 3), (2, 0)])
async def test_steps_of_one_job_are_written_and_announced_without_a_wait(items, announced):
    bench = Bench()
    bench.replica.announced = 0
    for step in ("create", "claim", "complete"):
        bench.commit.propose(step, weight=items)
        await run_loop()
        while bench.replica.applied < len(bench.replica.log):
            bench.replica.commit()
    assert bench.replica.times == [0] * max(announced, 1)
    assert bench.replica.announced == announced


@virtual
async def test_an_operation_of_weight_zero_from_a_source_adds_no_wait():
    bench = Bench()
    bench.commit.add_source(lambda *_: [("early claim", 0, bench.loop.create_future())])
    for step in ("call", "complete"):
        bench.commit.propose(step)
        await run_loop()
        bench.replica.commit()
    assert bench.entries() == [["call", "early claim"], ["complete", "early claim"]]
    assert bench.replica.times == [0, 0]


@pytest.mark.parametrize(
    ("jobs", "has_claim", "announced"),
    [(1, True, True), (1, False, False), (5, False, False), (5, True, False)],
)
@virtual
async def test_a_job_gets_no_early_claim_while_earlier_ones_are_in_flight_without_one(
    jobs, has_claim, announced
):
    bench = Bench()
    claims = [("early claim", 0, bench.loop.create_future())] if has_claim else []
    bench.commit.add_source(lambda *_: claims)
    bench.commit.propose("earlier", weight=jobs, is_new_work=True)
    await run_loop()
    bench.commit.propose("later", is_new_work=True)
    assert ("later" in bench.announced) == announced
    bench.replica.commit()
    bench.commit.propose("last", is_new_work=True)
    assert "last" in bench.announced


@virtual
async def test_a_stream_of_single_items_is_batched():
    bench = Bench()
    for number in range(1_000):
        bench.commit.propose(number)
        await asyncio.sleep(0.0007)
        while bench.replica.applied < len(bench.replica.log):
            bench.replica.commit()
    assert len(bench.replica.log) < 250


async def submit_in_a_loop(bench: Bench, *, at_once: int = 1, beside: int = 0) -> float:
    """The longest time between entries, if each commits at once and the next submits follow."""
    for _ in range(10):
        verdicts = [bench.commit.propose("job", is_new_work=True) for _ in range(at_once)]
        if beside:
            bench.commit.propose("reports", weight=beside)
        for _ in range(1_000):
            await asyncio.sleep(0.0001)
            if bench.replica.applied < len(bench.replica.log):
                break
        bench.replica.commit()
        await asyncio.gather(*verdicts)
    return max(b - a for a, b in pairwise(bench.replica.times))


@virtual
@pytest.mark.parametrize("beside", [0, 2])
async def test_single_sequential_submitter_does_not_wait_for_the_entry_spacing(beside):
    assert await submit_in_a_loop(Bench(spacing_s=0.01), beside=beside) < 0.001


def commit_after(bench: Bench, delay_s: float) -> None:
    append = bench.replica.append

    def append_and_commit(entry: bytes) -> int:
        bench.loop.call_later(delay_s, bench.replica.commit)
        return append(entry)

    bench.replica.append = append_and_commit


async def call_in_loops(bench: Bench, callers: int, rounds: int) -> None:
    async def call(rng: random.Random) -> None:
        for _ in range(rounds):
            await bench.commit.propose("job", is_new_work=True)
            bench.commit.propose("claim and report", weight=2)
            await asyncio.sleep(rng.uniform(0.0001, 0.0005))

    await asyncio.gather(*(call(random.Random(seed)) for seed in range(callers)))


@virtual
@pytest.mark.parametrize("before", [0, 1, 8, 64])
@pytest.mark.parametrize("callers", [1, 2, 4, 16])
async def test_entry_is_written_as_soon_as_every_caller_waits(before, callers):
    bench = Bench()
    commit_after(bench, 0.0005)
    await call_in_loops(bench, before, rounds=10)
    await call_in_loops(bench, callers, rounds=40)
    settled = slice(-25, -5)
    assert {entry.count("job") for entry in bench.entries()[settled]} == {callers}
    assert max(b - a for a, b in pairwise(bench.replica.times[settled])) <= 0.001


@virtual
@pytest.mark.parametrize("callers", [4, 8])
async def test_callers_share_each_entry_although_a_commit_outlasts_the_short_spacing(callers):
    bench = Bench()
    commit_after(bench, 0.0045)
    calls = []
    for _ in range(callers):
        calls.append(asyncio.create_task(call_in_loops(bench, 1, rounds=40)))
        await asyncio.sleep(0.001)
    await asyncio.gather(*calls)
    assert {entry.count("job") for entry in bench.entries()[-25:-5]} == {callers}


@virtual
async def test_a_late_report_shares_the_entry_of_the_callers_next_job():
    bench = Bench()
    commit_after(bench, 0.002)
    for _ in range(20):
        await bench.commit.propose("job", is_new_work=True)
        bench.loop.call_later(0.001, bench.commit.propose, "report")
        await asyncio.sleep(0.0005)
    assert bench.entries()[-10:] == [["report", "job"]] * 10
    assert bench.loop.time() == pytest.approx(20 * 0.0025)
    await asyncio.sleep(CommitSettings().spacing_s)
    assert bench.entries()[-1] == ["report", "report"], "the caller has stopped"


@virtual
async def test_followers_learn_at_once_of_each_commit_of_a_single_caller():
    bench = Bench()
    commit_after(bench, 0.002)
    for number in range(1, 20):
        await bench.commit.propose("job", is_new_work=True)
        assert bench.replica.announced == number


@virtual
@pytest.mark.parametrize("commit_s", [0.0005, 0.002])
@pytest.mark.parametrize("callers", [1, 2, 3, 4, 8])
@pytest.mark.parametrize(("awaits_result", "pause_s"), [(True, 0.001), (False, 0.005)])
async def test_callers_that_wait_for_results_or_pause_are_not_held_up(
    awaits_result, pause_s, callers, commit_s
):
    async def call(bench, rng, is_new_work):
        for _ in range(200):
            await bench.commit.propose("job", is_new_work=is_new_work)
            await asyncio.sleep(rng.uniform(0.0003, 0.001))
            report = bench.commit.propose("report")
            if awaits_result:
                await report
            await asyncio.sleep(rng.expovariate(1 / pause_s))

    async def duration(is_new_work):
        bench = Bench()
        commit_after(bench, commit_s)
        began = bench.loop.time()
        await asyncio.gather(*(call(bench, random.Random(n), is_new_work) for n in range(callers)))
        return bench.loop.time() - began

    assert await duration(is_new_work=True) < 1.1 * await duration(is_new_work=False)


@virtual
@pytest.mark.parametrize("callers", [1, 4])
async def test_occasional_jobs_of_others_do_not_slow_callers_down(callers):
    bench, rng = Bench(), random.Random(1)
    commit_after(bench, 0.0005)
    calls = asyncio.create_task(call_in_loops(bench, callers, rounds=500))
    while not calls.done():
        bench.commit.propose("another job", is_new_work=True)
        await asyncio.sleep(rng.expovariate(100))
    assert bench.loop.time() < 500 * 0.0015


@virtual
@pytest.mark.parametrize("commit_s", [0.0003, 0.002])
@pytest.mark.parametrize("rate", [1_000, 3_000])
async def test_independent_arrivals_keep_the_spacing(rate, commit_s):
    async def count_entries(is_new_work: bool) -> int:
        bench, rng = Bench(), random.Random(1)
        commit_after(bench, commit_s)
        for _ in range(2_000):
            bench.commit.propose("job", is_new_work=is_new_work)
            bench.commit.propose("claim and report", weight=2)
            await asyncio.sleep(rng.expovariate(rate))
        return len(bench.replica.log)

    assert await count_entries(is_new_work=True) < 1.1 * await count_entries(is_new_work=False)


@virtual
@pytest.mark.parametrize("load", [{"at_once": 30}, {"beside": 30}])
async def test_entry_spacing_applies_with_many_submitters_or_a_busy_node(load):
    bench = Bench(spacing_s=0.01)
    await submit_in_a_loop(bench, **load)
    assert min(b - a for a, b in pairwise(bench.replica.times)) >= 0.004 - 1e-6


@virtual
@pytest.mark.parametrize(
    ("items", "spacing_s"), [(2, 0.0022), (15, 0.0035), (30, 0.005), (500, 0.005), (700, 0.002)]
)
async def test_entry_spacing_depends_on_the_size_of_the_previous_entry(items, spacing_s):
    """A busy entry gets the full spacing. A small or a full one gets less."""
    bench = Bench(spacing_s=0.005, entry_weight=700)
    for _ in range(5):
        bench.commit.propose("busy", weight=items)
        await run_loop()
        while bench.replica.applied < len(bench.replica.log):
            bench.replica.commit()
        await asyncio.sleep(spacing_s - 0.00005)
        bench.commit.propose("next")
        await run_loop()
        assert len(bench.replica.log) % 2 == 1, "not yet"
        await asyncio.sleep(0.0002)
        assert len(bench.replica.log) % 2 == 0
        bench.replica.commit()
        await asyncio.sleep(0.01)
    assert bench.entries() == [["busy"], ["next"]] * 5


@virtual
@pytest.mark.parametrize(("spacing_s", "gap_s"), [(0.005, 0.02), (0.02, 0.03), (0.0, 0.001)])
async def test_deferrable_operations_use_a_longer_entry_spacing(spacing_s, gap_s):
    bench = Bench(spacing_s=spacing_s)
    for _ in range(100):
        bench.commit.propose("can wait")
        await asyncio.sleep(0.001)
        while bench.replica.applied < len(bench.replica.log):
            bench.replica.commit()
    times = bench.replica.times
    assert times[0] == 0, "an idle node writes at once"
    assert [b - a for a, b in pairwise(times)] == pytest.approx([gap_s] * (len(times) - 1))
    assert times[-1] >= 0.099 - gap_s - 1e-6


@virtual
@pytest.mark.parametrize("cause", ["operation", "source"])
async def test_deferrable_operations_join_an_urgent_entry(cause):
    bench = Bench()
    bench.commit.propose("first")
    await asyncio.sleep(0.005)
    bench.commit.propose("can wait")
    await asyncio.sleep(0.005)
    assert bench.entries() == [["first"]]
    if cause == "source":
        bench.commit.add_source(lambda *_: [("urgent", 1, bench.loop.create_future())])
        bench.commit.wake()
    else:
        bench.commit.propose("urgent")
    await run_loop()
    assert bench.entries() == [["first"], ["can wait", "urgent"]]


@virtual
async def test_blocking_operation_skips_the_spacing_unless_an_entry_is_in_flight():
    bench = Bench()
    for _ in range(3):
        bench.commit.propose("blocking", weight=2)
        await run_loop()
        bench.replica.commit()
    for _ in range(2):
        bench.commit.propose("blocking", weight=2)
        await run_loop()
    assert bench.replica.times == [0] * 4


@virtual
async def test_blocking_operation_keeps_the_spacing_under_load():
    bench = Bench(entry_weight=100)
    for _ in range(5):
        await asyncio.sleep(0.01)
        bench.commit.propose("busy", weight=70)
        await run_loop()
        bench.replica.commit()
    bench.commit.propose("blocking")
    await run_loop()
    assert bench.entries() == [["busy"]] * 5


@virtual
async def test_operations_that_overflow_an_entry_are_written_without_the_full_spacing():
    bench = Bench(spacing_s=0.005, entry_weight=100)
    for number in range(4):
        bench.commit.propose(number, weight=60)
    while len(bench.replica.log) < 4:
        await asyncio.sleep(0.0001)
        while bench.replica.applied < len(bench.replica.log):
            bench.replica.commit()
    gaps = [b - a for a, b in pairwise(bench.replica.times)]
    assert max(gaps) <= 0.0022


@virtual
async def test_at_most_three_entries_are_in_flight_and_other_operations_queue_up():
    bench = Bench()
    for number in range(10):
        bench.commit.propose(number)
        await asyncio.sleep(0.01)
    assert bench.entries() == [[0], [1], [2]]
    bench.replica.commit()
    await run_loop()
    assert bench.entries() == [[0], [1], [2], [3, 4, 5, 6, 7, 8, 9]]


@virtual
async def test_log_entry_holds_at_most_4096_numbered_items():
    bench = Bench(max_in_flight=100)
    for weight in (4000, 96, 1, 4096, 4096):
        bench.commit.propose(weight, weight=weight)
    await asyncio.sleep(0.1)
    assert bench.entries() == [[4000, 96], [1], [4096], [4096]]
    for weight in (4097, -1):
        with pytest.raises(ValueError, match="0 to 4096 items"):
            bench.commit.propose("x", weight=weight)


@virtual
async def test_entry_respects_its_item_limit_but_takes_an_oversized_operation_alone():
    bench = Bench(max_in_flight=100, entry_weight=100)
    for weight in (60, 40, 1, 250, 30, 70):
        bench.commit.propose(weight, weight=weight)
    await asyncio.sleep(0.1)
    assert bench.entries() == [[60, 40], [1], [250], [30, 70]]


@virtual
async def test_zero_weight_operations_count_toward_the_entry_item_limit():
    bench = Bench(max_in_flight=100)
    for number in range(5000):
        bench.commit.propose(number, weight=0, size=1)
    await asyncio.sleep(0.1)
    assert [len(ops) for ops in bench.entries()] == [4096, 904]


@virtual
async def test_log_entry_is_bounded_in_bytes_and_keeps_operation_order():
    bench = Bench(max_entry_bytes=1000, max_in_flight=100)
    ops = [[n, "x" * 200] for n in range(12)]
    for op in ops:
        bench.commit.propose(op)
    await asyncio.sleep(0.1)
    assert all(len(entry) <= 1000 for entry in bench.replica.log)
    assert [op for entry in bench.entries() for op in entry] == ops


@virtual
async def test_group_commit_encodes_no_more_operations_than_fit_in_an_entry():
    bench = Bench(max_entry_bytes=1000, max_in_flight=100)
    encoded: list[int] = []

    def encode(log_time_ms: int, ops: Any) -> bytes:
        encoded.append(len(ops))
        return encode_entry(log_time_ms, ops)

    bench.commit._encode = encode
    for number in range(12):
        bench.commit.propose([number, "x" * 200], size=300)
    await asyncio.sleep(0.1)
    assert encoded == [3, 3, 3, 3], "nothing was encoded only to be cut off again"


@virtual
async def test_oversized_operation_is_rejected_without_affecting_the_others():
    bench = Bench(max_entry_bytes=1000, max_operation_bytes=1500, max_in_flight=100)
    before, large, behind = (bench.commit.propose(op) for op in ("a", "x" * 2000, "b"))
    await asyncio.sleep(0.1)
    with pytest.raises(EntryTooLarge):
        large.result()
    while bench.replica.applied < len(bench.replica.log):
        bench.replica.commit()
    assert before.done()
    assert behind.done()


@virtual
async def test_proposal_queue_is_bounded_by_count_and_by_bytes():
    bench = Bench(max_pending=3)
    futures = [bench.commit.propose(n) for n in range(4)]
    with pytest.raises(Overloaded):
        futures[3].result()
    bench = Bench(max_pending_bytes=1000)
    futures = [bench.commit.propose(n, size=400) for n in range(3)]
    with pytest.raises(Overloaded):
        futures[2].result()
    await run_loop()
    assert not bench.commit.propose(9, size=900).done(), "what was written waits no more"


@virtual
async def test_group_commit_is_congested_while_its_oldest_proposal_waits_too_long():
    bench = Bench(max_wait_s=0.5, max_in_flight=1)
    assert not bench.commit.congested
    bench.commit.propose("first")
    await asyncio.sleep(0.3)
    bench.commit.propose("second")
    assert not bench.commit.congested
    await asyncio.sleep(0.21)
    assert bench.commit.congested, "what is written counts until it is committed"
    bench.replica.commit()
    assert not bench.commit.congested, "the second has waited for 0.21 s"
    await run_loop()
    bench.commit.propose("third")
    await asyncio.sleep(0.3)
    assert bench.commit.congested
    bench.replica.commit()
    await run_loop()
    assert not bench.commit.congested
    bench.replica.commit()
    await asyncio.sleep(10)
    assert not bench.commit.congested, "an idle node is not"


@pytest.mark.parametrize(
    ("waited_s", "retry_after_ms"), [(0.4, 0), (0.501, 10), (0.62, 120), (3, 500)]
)
@virtual
async def test_refusal_asks_for_the_excess_of_the_oldest_wait(waited_s, retry_after_ms):
    bench = Bench(max_wait_s=0.5)
    bench.commit.propose("first")
    bench.stall_s = waited_s
    assert bench.commit.retry_after_ms == retry_after_ms


@pytest.mark.parametrize(("backlog", "retry_after_ms"), [(40, 0), (55, 50), (80, 300), (900, 500)])
@virtual
async def test_refusal_asks_for_the_time_in_which_the_excess_drains(backlog, retry_after_ms):
    bench = await bench_with_known_drain_rate()  # of 100 a second
    for _ in range(backlog):
        bench.commit.propose("create", is_new_work=True)
    assert bench.commit.retry_after_ms == retry_after_ms


@virtual
async def test_long_wait_in_the_proposal_queue_alone_signals_congestion():
    bench = Bench(max_wait_s=0.5)
    bench.commit.propose("first")
    assert not bench.commit.congested
    bench.stall_s = 0.51
    assert bench.commit.congested


@virtual
async def test_half_of_the_proposal_queue_is_reserved_for_work_in_progress():
    for settings, size in ({"max_pending": 6}, 1), ({"max_pending_bytes": 6000}, 1000):
        bench = Bench(**settings)
        for _ in range(3):
            bench.commit.propose("create", size=size)
        assert not bench.commit.congested
        bench.commit.propose("create", size=size)
        assert bench.commit.congested
        reports = [bench.commit.propose("report", size=size) for _ in range(2)]
        assert not any(report.done() for report in reports)


@virtual
async def test_backlog_is_admitted_only_as_far_as_it_can_drain_in_time():
    """A node whose entries hold 100 and take 0.1 s is offered 5,000 a second for 10 s."""
    bench = Bench(entry_weight=100, max_in_flight=1)
    loop, waits = bench.loop, []

    async def work():
        while True:
            await asyncio.sleep(0.1)
            if bench.replica.applied < len(bench.replica.log):
                bench.replica.commit()

    def observed(began):
        return lambda future: waits.append((began, loop.time() - began, future.exception()))

    working = loop.create_task(work())
    for _ in range(1_000):
        for _ in range(50):
            if not bench.commit.congested:
                bench.commit.propose("create", is_new_work=True).add_done_callback(
                    observed(loop.time())
                )
        await asyncio.sleep(0.01)
    offered_until = loop.time()
    while bench.commit.congested:  # noqa: ASYNC110 — a client that tries again
        await asyncio.sleep(0.01)
    assert loop.time() - offered_until < 1, "it recovers at once"
    await asyncio.sleep(5)
    working.cancel()
    assert {error for _, _, error in waits} == {None}
    assert len(waits) > 0.9 * 10_000, "the node is kept busy"
    assert max(wait for began, wait, _ in waits if began > waits[0][0] + 2) < 0.8
    assert max(wait for _, wait, _ in waits) < 2, "before the pace is known, too"


async def bench_with_known_drain_rate() -> Bench:
    """Return an idle bench whose entries were measured at 10 items and 0.1 s each."""
    bench = Bench(entry_weight=10, max_in_flight=1)
    for _ in range(30):
        bench.commit.propose("create", is_new_work=True)
    for _ in range(3):
        await asyncio.sleep(0.1)
        bench.replica.commit()
    return bench


@virtual
async def test_burst_is_admitted_according_to_the_previously_measured_drain_rate():
    bench = await bench_with_known_drain_rate()
    taken = 0
    while not bench.commit.congested:
        bench.commit.propose("create", is_new_work=True)
        taken += 1
    assert taken in (50, 51), "half a second's worth"
    await run_loop()
    assert bench.commit.pending < 45
    assert bench.commit.congested, "what is written counts until it is committed"


@virtual
async def test_stale_drain_rate_does_not_limit_a_burst():
    bench = await bench_with_known_drain_rate()
    await asyncio.sleep(bench.commit._settings.deadline_s)
    for _ in range(100):
        assert not bench.commit.congested
        bench.commit.propose("create", is_new_work=True)


@virtual
async def test_drain_rate_is_not_measured_from_entries_that_leave_no_backlog():
    bench = Bench(entry_weight=10, max_in_flight=1)
    for _ in range(5):
        bench.commit.propose("create", is_new_work=True)
        await asyncio.sleep(0.2)
        bench.replica.commit()
    for _ in range(100):
        assert not bench.commit.congested, "an idle node has done one in 0.2 s, and can do more"
        bench.commit.propose("create", is_new_work=True)


@virtual
async def test_drain_rate_is_not_measured_from_the_entry_that_ends_a_backlog():
    """That entry holds only the remainder, and could have held more."""
    bench = Bench(entry_weight=10, max_in_flight=1)
    for _ in range(13):
        bench.commit.propose("create", is_new_work=True)
    for _ in range(2):
        await asyncio.sleep(0.1)
        bench.replica.commit()
    assert [len(entry) for entry in bench.entries()] == [10, 3]
    for _ in range(100):
        assert not bench.commit.congested, "it did three in 0.1 s, and can do more"
        bench.commit.propose("create", is_new_work=True)


@virtual
async def test_entry_too_full_for_a_waiting_batch_does_not_set_the_drain_rate_to_zero():
    """Large batches of creates take turns with other work, and nothing waits for long."""
    bench = Bench(entry_weight=1_000, max_in_flight=1)
    for _ in range(2):
        bench.commit.propose("batch", weight=1_000, is_new_work=True)
    await run_loop()
    bench.commit.propose("grants", weight=500)
    for _ in range(3):
        await asyncio.sleep(0.01)
        bench.replica.commit()
        assert not bench.commit.congested
    assert bench.entries() == [["batch"], ["grants"], ["batch"]]


@virtual
async def test_burst_on_an_idle_node_is_admitted():
    bench = Bench()
    for _ in range(50):
        assert not bench.commit.congested
        bench.commit.propose("create of a hundred", weight=100)
        if len(bench.replica.log) > bench.replica.applied:
            bench.replica.commit()
        await asyncio.sleep(0.008)


@pytest.mark.parametrize("load", [0.8, 1.5, 3, 5])
def test_overload_is_rejected_up_front_and_admitted_work_finishes_in_time(load: float):
    """A node that commits 1,000 operations a second gets 200 reports; the rest are creates."""

    @virtual
    async def run() -> None:
        bench = Bench()
        loop = bench.loop
        waits: list[float] = []
        refused = 0

        async def work() -> None:
            while True:
                await asyncio.sleep(0.001)
                if bench.replica.applied < len(bench.replica.log):
                    entry = bench.replica.log[bench.replica.applied]
                    await asyncio.sleep(len(operations(entry)) / 1000)
                    bench.replica.commit()

        def propose(op: str, *, is_new_work: bool = False) -> asyncio.Future[object]:
            future, began = bench.commit.propose(op, is_new_work=is_new_work), loop.time()
            future.add_done_callback(lambda _: waits.append(loop.time() - began))
            return future

        working = loop.create_task(work())
        taken = []
        for step in range(1000):
            taken += [propose("report"), propose("report")]
            for _ in range(int(step * 8 * load) - int((step - 1) * 8 * load)):
                if bench.commit.congested:
                    refused += 1
                else:
                    taken.append(propose("create", is_new_work=True))
            await asyncio.sleep(0.01)
        within_deadline = sum(wait <= 2 for wait in waits)
        ended = loop.time()
        while bench.commit.congested:  # noqa: ASYNC110 — a client that tries again
            await asyncio.sleep(0.01)
        assert await propose("create after the load")
        assert loop.time() - ended < 10, "it recovers once the load has ended"
        await asyncio.sleep(5)
        working.cancel()
        assert all(future.exception() is None for future in taken), "nothing was given up"
        assert bool(refused) == (load > 1)
        assert max(waits) < 1.5 * max(1, load) * bench.commit._settings.max_wait_s
        assert len(taken) > 0.75 * min(1, load) * 10_000, "the node is kept busy"
        assert within_deadline > 0.7 * min(1, load) * 10_000, "for clients that still wait"

    run()


# Defect F12 of decision 0002.
@virtual
async def test_each_proposal_ends_by_its_deadline():
    bench = Bench(deadline_s=1, max_in_flight=1)
    written = bench.commit.propose("written")
    await run_loop()
    waiting = bench.commit.propose("waiting")
    await asyncio.sleep(1.1)
    with pytest.raises(OutcomeUnknown):
        written.result()
    with pytest.raises(Expired):
        waiting.result()
    bench.replica.commit()
    await asyncio.sleep(0.1)
    assert bench.entries() == [["written"]], "what had expired was never written"


# Defect F12 of decision 0002.
@virtual
async def test_leadership_loss_gives_outcome_unknown_only_for_written_proposals():
    bench = Bench(max_in_flight=1)
    written = bench.commit.propose("written")
    await run_loop()
    waiting = bench.commit.propose("waiting")
    bench.replica.step_down()
    with pytest.raises(OutcomeUnknown):
        written.result()
    with pytest.raises(NotLeader) as refused:
        waiting.result()
    assert refused.value.leader == "b"
    with pytest.raises(NotLeader):
        bench.commit.propose("later").result()
    await asyncio.sleep(10)
    assert bench.entries() == [["written"]]


@virtual
async def test_halt_fails_all_pending_proposals():
    bench = Bench(max_in_flight=1)
    written = bench.commit.propose("written")
    await run_loop()
    bench.replica.observer.on_halt("the disk is gone")
    with pytest.raises(OutcomeUnknown):
        written.result()


@virtual
async def test_an_entry_that_was_written_in_part_has_an_unknown_outcome():
    bench = Bench()
    bench.replica.fault = OutcomeUnknown("the node stopped itself")
    future = bench.commit.propose("x")
    await run_loop()
    with pytest.raises(OutcomeUnknown):
        future.result()


@virtual
async def test_exception_during_append_gives_outcome_unknown_and_reaches_the_loop_handler():
    bench = Bench()
    observed: list[dict[str, Any]] = []
    bench.loop.set_exception_handler(lambda _loop, context: observed.append(context))
    bench.replica.fault = ValueError("a defect")
    future = bench.commit.propose("x")
    await run_loop()
    with pytest.raises(OutcomeUnknown):
        future.result()
    assert [context["exception"] for context in observed] == [bench.replica.fault]


@virtual
async def test_nothing_is_proposed_before_the_barrier_or_while_the_log_rejects_appends():
    bench = Bench()
    bench.replica.refuse = True
    future = bench.commit.propose("x")
    await run_loop()
    with pytest.raises(NotLeader):
        future.result()
    bench.replica.observer.on_leadership(None)
    bench.replica.role = "leader"  # elected, but the barrier is not applied yet
    with pytest.raises(NotLeader) as refused:
        bench.commit.propose("y").result()
    assert refused.value.leader is None, "a node does not send others to itself"


@virtual
async def test_cancelled_proposal_futures_do_not_affect_other_proposals():
    bench = Bench()
    early, late, kept = (bench.commit.propose(op) for op in ("early", "late", "kept"))
    early.cancel()
    await run_loop()
    assert bench.entries() == [["late", "kept"]]
    late.cancel()
    bench.replica.commit()
    assert kept.result() == (1, 1)
    gone = bench.commit.propose("gone")
    await asyncio.sleep(0.1)
    gone.cancel()
    bench.replica.step_down()


@virtual
async def test_log_time_never_falls_behind_the_state_or_an_entry_in_flight():
    bench = Bench(max_in_flight=10)
    for wall_ms, state_ms in [(1000, 0), (900, 0), (950, 2000), (1000, 1500), (3000, 2000)]:
        bench.wall_ms, bench.state_log_time = wall_ms, state_ms
        bench.commit.propose("x")
        await asyncio.sleep(0.01)
    times = [msgspec.msgpack.decode(entry)[0] for entry in bench.replica.log]
    assert times == [1000, 1000, 2000, 2000, 3000]


@virtual
async def test_entry_log_time_is_never_earlier_than_the_time_an_operation_was_planned():
    bench = Bench()
    decided = bench.commit.propose("decided", as_of_ms=1000)
    bench.wall_ms = 400  # set back before the entry is put together
    await run_loop()
    bench.replica.commit()
    assert decided.done()
    bench.commit.propose("next")
    await asyncio.sleep(0.01)
    times = [msgspec.msgpack.decode(entry)[0] for entry in bench.replica.log]
    assert times == [1000, 1000]


class Source:
    def __init__(self, *items: tuple[Any, int]) -> None:
        self.items = list(items)
        self.futures: dict[Any, asyncio.Future[object]] = {}
        self.asked_at: list[int] = []

    def __call__(self, now_ms: int, _capacity: int):
        self.asked_at.append(now_ms)
        while self.items:
            op, weight = self.items.pop(0)
            self.futures[op] = asyncio.get_running_loop().create_future()
            yield op, weight, self.futures[op]


@virtual
async def test_operation_sources_are_polled_when_an_entry_is_assembled():
    bench = Bench()
    source = Source()
    bench.commit.add_source(source)
    bench.commit.propose("proposed")
    source.items.append(("claim", 1))  # after the proposal, before the entry
    await run_loop()
    assert bench.entries() == [["proposed", "claim"]]
    assert source.asked_at == [1000]
    bench.replica.commit()
    assert source.futures["claim"].result() == (1, 1)


@virtual
async def test_wake_polls_the_sources_and_writes_no_entry_if_they_are_empty():
    bench = Bench()
    source = Source(("claim", 1))
    bench.commit.add_source(source)
    await asyncio.sleep(1)
    assert bench.replica.log == []
    bench.commit.wake()
    await run_loop()
    assert bench.entries() == [["claim"]]
    bench.commit.wake()
    await asyncio.sleep(1)
    assert len(bench.replica.log) == 1


@virtual
async def test_source_keeps_operations_that_do_not_fit_and_is_polled_again():
    bench = Bench(max_in_flight=100)
    source = Source(*[(n, 1000) for n in range(10)])
    bench.commit.add_source(source)
    bench.commit.wake()
    await run_loop()
    assert bench.entries() == [[0, 1, 2, 3]]
    assert len(source.items) == 5, "it was not asked for more than one that had no room"
    await asyncio.sleep(0.1)
    assert sorted(op for ops in bench.entries() for op in ops) == list(range(10))
    assert all(len(ops) <= 4 for ops in bench.entries())


@virtual
async def test_entry_size_adapts_to_how_long_recent_entries_took_to_apply():
    bench = Bench(entry_weight=100, min_entry_weight=40, entry_apply_s=0.003, max_in_flight=1)
    for _ in range(10_000):
        bench.commit.propose("x")
    sizes = {}
    for item_us in (20, 50, 1_000, 1):
        for _ in range(30):
            await asyncio.sleep(0.01)
            sizes[item_us] = len(bench.entries()[-1])
            bench.replica.apply_s = item_us * sizes[item_us] / 1_000_000
            bench.replica.commit()
    assert sizes == {20: 100, 50: 60, 1_000: 40, 1: 100}


@virtual
async def test_load_reflects_how_full_recent_entries_were():
    bench = Bench(entry_weight=100)
    loads = []
    for items in (0, 50, 500):
        for _ in range(items and 40):
            for _ in range(min(items, 100)):
                bench.commit.propose("x")
            await asyncio.sleep(0.01)
            bench.replica.commit()
        loads.append(round(bench.commit.load, 2))
    assert loads == [0, 0.5, 1]
    bench.replica.observer.on_leadership(None)
    bench.replica.observer.on_leadership(5)
    assert bench.commit.load == 0


@virtual
async def test_apply_time_of_small_entries_does_not_shrink_the_entry_size():
    bench = Bench(entry_weight=100, min_entry_weight=40, entry_apply_s=0.003, max_in_flight=1)
    for _ in range(30):
        bench.commit.propose("x")
        await asyncio.sleep(0.01)
        bench.replica.apply_s = 0.002
        bench.replica.commit()
    for _ in range(200):
        bench.commit.propose("x")
    await asyncio.sleep(0.01)
    assert len(bench.entries()[-1]) == 100


@virtual
async def test_source_is_passed_the_remaining_entry_capacity():
    bench = Bench(entry_weight=100, max_in_flight=100)
    observed: list[int] = []

    def source(_now_ms: int, room: int):
        observed.append(room)
        return iter(())

    def taker(_now_ms: int, room: int):
        observed.append(room)
        yield "taken", 30, asyncio.get_running_loop().create_future()

    bench.commit.add_source(taker)
    bench.commit.add_source(source)
    bench.commit.propose("light", weight=20)
    await run_loop()
    bench.commit.propose("heavy", weight=90)
    await asyncio.sleep(0.01)
    assert observed[:2] == [80, 50]
    assert sorted(observed[2:4]) == [0, 10] or observed[2:4] == [10, 10]


@virtual
async def test_sources_get_their_share_of_an_entry_under_load():
    bench = Bench(max_in_flight=100)
    for number in range(20):
        bench.commit.propose(f"p{number}", weight=1024)
    source = Source(*[(f"s{n}", 512) for n in range(20)])
    bench.commit.add_source(source)
    await run_loop()
    assert bench.entries()[0] == ["p0", "p1", "s0", "s1", "s2", "s3"]


@virtual
async def test_backlog_puts_work_in_progress_first_but_keeps_a_share_for_new_work():
    """Entries of 100: a quarter is kept for creates, and half for reports."""
    bench = Bench(entry_weight=100, max_in_flight=1)
    claims = ["claim"] * 1_000

    def source(_log_time_ms, room):
        while claims and room > 0:
            room -= 1
            yield claims.pop(), 1, bench.loop.create_future()

    async def following():
        await asyncio.sleep(1)
        ops = bench.entries()[-1]
        bench.replica.commit()
        return tuple(ops.count(name) for name in ("report", "create", "claim"))

    bench.commit.add_source(source)
    for _ in range(300):
        bench.commit.propose("create", is_new_work=True)
    for _ in range(40):
        bench.commit.propose("report")
    bench.commit.wake()
    assert await following() == (40, 25, 35)
    bench.commit.wake()
    assert await following() == (0, 25, 75)
    for _ in range(90):
        bench.commit.propose("report")
    bench.commit.wake()
    assert await following() == (50, 25, 25)
    claims.clear()
    assert await following() == (40, 60, 0)


@virtual
async def test_only_work_in_progress_and_sources_may_exceed_a_full_entry():
    bench = Bench(entry_weight=100, catch_up_weight=200, max_in_flight=1)
    claims = ["claim"] * 300

    def source(_log_time_ms, room):
        for _ in range(min(room, len(claims))):
            yield claims.pop(), 1, bench.loop.create_future()

    async def following():
        await asyncio.sleep(1)
        ops = bench.entries()[-1]
        bench.replica.commit()
        return tuple(ops.count(name) for name in ("report", "create", "claim"))

    bench.commit.add_source(source)
    for _ in range(300):
        bench.commit.propose("create", is_new_work=True)
    for _ in range(200):
        bench.commit.propose("report")
    assert await following() == (150, 25, 125)
    assert await following() == (50, 25, 175)
    assert await following() == (0, 100, 0)


@virtual
async def test_busy_sources_do_not_starve_a_heavy_operation():
    bench = Bench(entry_weight=100, max_in_flight=100)
    bench.commit.propose("heavy", weight=150)
    bench.commit.propose("light", weight=1)
    bench.commit.add_source(Source(*[(f"s{n}", 50) for n in range(20)]))
    bench.commit.wake()
    await asyncio.sleep(0.1)
    assert bench.entries()[:2] == [["heavy"], ["light", "s0"]]


@virtual
async def test_stream_of_heavy_operations_does_not_starve_sources():
    bench = Bench(entry_weight=100, max_in_flight=100)
    for number in range(4):
        bench.commit.propose(f"heavy{number}", weight=120)
    bench.commit.add_source(Source(*[(f"s{n}", 25) for n in range(20)]))
    bench.commit.wake()
    await asyncio.sleep(0.1)
    kinds = [{name.rstrip("0123456789") for name in entry} for entry in bench.entries()]
    assert kinds[:6] == [{"heavy"}, {"s"}] * 3


@pytest.mark.parametrize(
    ("report", "create"), [(1, 75), (1, 130), (1, 1), (45, 30), (76, 1), (76, 30), (130, 130)]
)
@pytest.mark.parametrize("claims", [0, 1_000])
def test_prioritized_reports_do_not_starve_creates_of_any_weight(
    report: int, create: int, claims: int
):
    """Reports keep coming into entries of 100, and a create of whatever weight has its turn."""

    @virtual
    async def run() -> None:
        bench = Bench(entry_weight=100, max_in_flight=1)
        bench.commit.add_source(Source(*[(f"claim{n}", 10) for n in range(claims)]))
        bench.commit.propose("report", weight=report)
        bench.commit.propose("create", weight=create, is_new_work=True)
        for _ in range(8):
            bench.commit.propose("report", weight=report)
            bench.commit.wake()
            await asyncio.sleep(0.1)
            bench.replica.commit()
        entries = bench.entries()
        assert any("create" in entry for entry in entries[:4]), entries
        assert sum(entry.count("report") for entry in entries) >= 2
        if claims:
            assert any("claim" in name for entry in entries[:4] for name in entry)

    run()


@virtual
async def test_report_larger_than_an_entry_is_written_while_claims_keep_coming():
    bench = Bench(entry_weight=100, max_entry_bytes=1_000, max_in_flight=1)
    bench.commit.add_source(Source(*[(f"claim{n}", 1) for n in range(1_000)]))
    for _ in range(2):
        bench.commit.propose("r" * 2_000, size=2_000)
    for _ in range(4):
        bench.commit.wake()
        await asyncio.sleep(0.1)
        bench.replica.commit()
    assert [entry[0][0] for entry in bench.entries()[:4]] == ["r", "c", "r", "c"]


@virtual
async def test_new_work_gets_its_share_of_the_bytes_of_an_entry():
    bench = Bench(max_entry_bytes=1_000, max_in_flight=1)
    for _ in range(12):
        bench.commit.propose("report", size=200)
    bench.commit.propose("create", size=100, is_new_work=True)
    await asyncio.sleep(0.1)
    assert [entry.count("create") for entry in bench.entries()] == [1]


@pytest.mark.parametrize(("report", "create"), [(200, 600), (200, 990), (90, 1_300), (250, 750)])
@pytest.mark.parametrize("claims", [0, 1_000])
def test_reports_that_fill_the_byte_limit_do_not_starve_creates(
    report: int, create: int, claims: int
):
    """Reports fill every entry of 1,000 bytes, and creates of whatever size have their turn."""

    @virtual
    async def run() -> None:
        bench = Bench(entry_weight=100, max_entry_bytes=1_000, max_in_flight=1)
        bench.commit.add_source(Source(*[(f"claim{n}", 1) for n in range(claims)]))
        for _ in range(8):
            bench.commit.wake()
            bench.commit.propose("create", size=create, is_new_work=True)
            for _ in range(20):
                bench.commit.propose("report", size=report)
            await asyncio.sleep(0.1)
            bench.replica.commit()
        entries = bench.entries()
        assert any("create" in entry for entry in entries[:2]), entries
        assert any("report" in entry for entry in entries[:2]), entries
        creates = sum(entry.count("create") for entry in entries)
        assert len(entries) // 2 <= creates < len(entries)

    run()


@virtual
async def test_failing_source_loses_no_operation_already_collected():
    bench = Bench()
    good = Source(("good", 1))

    def bad(_now_ms: int, _capacity: int):
        raise RuntimeError("a fault in a source")

    bench.commit.add_source(good)
    bench.commit.add_source(bad)
    proposed = bench.commit.propose("proposed")
    await asyncio.sleep(0.001)
    assert bench.loop.failures.pop()["exception"].args == ("a fault in a source",)
    bench.commit._sources.remove(bad)
    await asyncio.sleep(0.1)
    bench.replica.commit()
    assert proposed.done()
    assert good.futures["good"].done()


@virtual
async def test_an_operation_that_cannot_be_encoded_ends_with_an_error():
    bench = Bench()
    future = bench.commit.propose(object())
    await run_loop()
    with pytest.raises(ConsensusError, match="nothing was proposed"):
        future.result()
    assert isinstance(bench.loop.failures.pop()["exception"], TypeError)


class Relay:
    """A member's consensus, before and after it starts."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._member = cluster[name]

    def add_observer(self, observer: Observer) -> None:
        return

    def __getattr__(self, name: str) -> Any:
        return getattr(self._member.consensus, name)


async def committing_cluster(
    cluster: Cluster | None = None, **settings: Any
) -> tuple[Cluster, dict[str, GroupCommit]]:
    """A cluster with a group commit of these settings on each node."""
    cluster = cluster or Cluster()
    commits = {
        name: GroupCommit(
            Relay(cluster, name),
            encode_entry,
            lambda: 1,
            CommitSettings(**settings),
            last_log_time=lambda: 0,
            clock=cluster.loop.time,
        )
        for name in cluster.members
    }
    for name in cluster.members:
        await cluster.start(name, observers=[commits[name]])
    return cluster, commits


@virtual
async def test_cluster_returns_proposal_results_and_fails_those_of_a_deposed_leader():
    cluster, commits = await committing_cluster()
    leader = await cluster.elected()
    futures = [commits[leader.name].propose(n) for n in range(100)]
    verdicts = await asyncio.gather(*futures)
    assert len(set(verdicts)) == 100
    cluster.isolate(leader.name)
    lost = commits[leader.name].propose("lost")
    with pytest.raises(OutcomeUnknown):
        await lost
    assert leader.consensus.role == "follower"


# Defect F12 of decision 0002.
@virtual
async def test_every_proposal_ends_by_its_deadline_while_links_flap():
    """This includes a partitioned leader that then installs a snapshot past its proposals.

    Acknowledged proposals are applied, rejected ones are not, and no table leaks.
    """
    cluster, commits = await committing_cluster(Cluster(snapshot_entries=30, trailing_entries=1))
    await cluster.elected()
    observed: dict[str, object] = {}
    took: list[float] = []
    asked = 0

    def propose(name: str) -> None:
        nonlocal asked
        asked += 1
        op, began = f"{name} {asked}", cluster.loop.time()
        verdict = commits[name].propose(op)

        def ended(done: asyncio.Future[object]) -> None:
            observed[op] = done.exception() or "applied"
            took.append(cluster.loop.time() - began)

        verdict.add_done_callback(ended)

    for tenth in range(300):
        if tenth % 60 == 0:
            leader = await cluster.elected()
            cluster.isolate(leader.name)
        elif tenth % 60 == 40:
            cluster.heal()
        for name in "abc":
            for _ in range(5):
                propose(name)
        await asyncio.sleep(0.1)
    cluster.heal()
    await asyncio.sleep(CommitSettings().deadline_s * 1.1)
    await cluster.settled()
    assert sum(len(member.recorder.installed) for member in cluster.members.values()) > 0
    assert len(observed) == asked
    assert max(took) <= CommitSettings().deadline_s * 1.1
    applied = [op for entry in cluster["a"].machine.entries() for op in operations(entry)]
    assert len(applied) == len(set(applied))
    kinds = {type(outcome) for outcome in observed.values()}
    assert {str, NotLeader, OutcomeUnknown} <= kinds
    for op, outcome in observed.items():
        if not isinstance(outcome, OutcomeUnknown):
            assert (op in applied) == (outcome == "applied"), (op, outcome)
    for commit in commits.values():
        assert (commit.pending, commit._pending_bytes, len(commit._in_flight)) == (0, 0, 0)


@virtual
async def test_many_lost_proposals_all_end_and_are_freed():
    bench = Bench()  # nothing is ever committed
    futures = []
    for _ in range(100):
        futures += [bench.commit.propose(n, size=10) for n in range(1000)]
        await asyncio.sleep(0.01)
    await asyncio.sleep(CommitSettings().deadline_s * 1.1)
    errors = [type(future.exception()) for future in futures]
    assert len(errors) == 100_000
    assert set(errors) == {OutcomeUnknown, Expired, Overloaded}
    assert (bench.commit.pending, bench.commit._pending_bytes) == (0, 0)
    assert len(bench.commit._in_flight) == CommitSettings().max_in_flight
    bench.replica.step_down()
    assert len(bench.commit._in_flight) == 0


# Defect F12 of decision 0002.
@virtual
async def test_proposal_is_resolved_only_by_its_own_entry_and_term():
    bench = Bench()
    mine = bench.commit.propose("mine")
    await run_loop()
    others = Applied(["another's verdict"])
    bench.replica.observer.on_applied(9, bench.replica.term, b"another's", others)
    assert not mine.done(), "that was another entry"
    with pytest.raises(AssertionError, match="another leader overwrote"):
        bench.replica.observer.on_applied(1, bench.replica.term + 1, b"another's", others)
    assert not mine.done(), "that was another leader's: the engine halts on it"


@virtual
async def test_proposals_rejected_by_a_partitioned_leader_are_never_applied_later():
    cluster, commits = await committing_cluster(max_in_flight=1)
    old = await cluster.elected()
    assert await commits[old.name].propose("before")
    cluster.isolate(old.name)
    proposed = {}
    while old.consensus.leading_term is not None:
        name = f"late {len(proposed)}"
        proposed[name] = commits[old.name].propose(name)
        await asyncio.sleep(0.05)
    proposed["afterwards"] = commits[old.name].propose("afterwards")
    errors = {name: type(future.exception()) for name, future in proposed.items()}
    assert set(errors.values()) == {NotLeader, OutcomeUnknown}
    new = await cluster.elected()
    assert await commits[new.name].propose("after")
    cluster.heal()
    await cluster.settled()
    done = {op for entry in cluster.leader.machine.entries() for op in operations(entry)}
    assert {"before", "after"} <= done
    assert not done & {name for name, error in errors.items() if error is NotLeader}


@virtual
async def test_operation_that_may_not_be_proposed_fails_without_affecting_the_others():
    bench = Bench()
    error = LevelTooLow("Tally", 2, 1)
    bench.commit._objection = lambda op: error if op.startswith("new") else None
    refused, taken = bench.commit.propose("new one"), bench.commit.propose("old one")
    assert refused.exception() is error
    source = Source(("new from a source", 1), ("old from a source", 1))
    bench.commit.add_source(source)
    await run_loop()
    bench.replica.commit()
    assert sorted(bench.entries()[0]) == ["old from a source", "old one"]
    assert taken.result() in ((1, 0), (1, 1))
    assert source.futures["new from a source"].exception() is error
