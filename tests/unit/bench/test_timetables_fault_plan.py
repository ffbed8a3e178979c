"""Faults are timed on or just before a full second, and the reference lists every fire time."""

import asyncio
from collections.abc import Iterator
from typing import Any, cast

import pytest

from timeball.bench.chaos.nemesis import Nemesis, NotRecovered
from timeball.bench.chaos.plan import KINDS, Fault
from timeball.bench.timetables.fault_plan import BEFORE_MS, plan_faults
from timeball.bench.timetables.reference import PERIODS_MS, ZONES, fire_times, timetables
from timeball.bench.verify.history import (
    Event,
    FaultHealed,
    FaultInjected,
    FaultRecovered,
    FinalState,
    Recorder,
)
from timeball.bench.verify.run import Run
from timeball.client import messages
from timeball.cluster.schedule.timetable import next_fires
from timeball.cluster.state.schema.definitions import Cron, Every, Timetable

T0 = 1_764_480_000_000
"""A full minute, epoch milliseconds."""
MINUTE = 60_000


def planned(seed: int, minutes: int = 6, **options: Any) -> list[tuple[int, Fault]]:
    chosen = {"spacing_s": 15, "pause_s": 20.0} | options
    return list(plan_faults(seed, T0 + 1_234, T0 + minutes * MINUTE + 1, **chosen))


def test_fault_plan_is_reproducible_per_seed_and_differs_between_seeds() -> None:
    assert planned(7) == planned(7) != planned(8)


def test_faults_alternate_between_just_before_and_exactly_on_each_mark() -> None:
    instants = [at_ms - T0 for at_ms, _ in planned(7)]
    marks = [-(-at // 15_000) * 15_000 for at in instants]
    assert marks == list(range(15_000, 6 * MINUTE + 1, 15_000))
    assert {at - mark for at, mark in zip(instants, marks, strict=True)} == {0, -BEFORE_MS}
    numbers = [fault.number for _, fault in planned(7)]
    assert numbers == list(range(1, len(numbers) + 1))


@pytest.mark.parametrize("spacing_s", [5, 10, 15, 20, 30, 60])
def test_first_two_faults_cover_both_sides_of_a_mark_at_any_start_time(spacing_s: int) -> None:
    for from_ms in range(T0, T0 + 2 * MINUTE, 500):
        first, second, *_ = plan_faults(
            1, from_ms, from_ms + 3 * MINUTE, spacing_s=spacing_s, pause_s=6.0
        )
        assert (-first[0] % 1000, -second[0] % 1000) == (BEFORE_MS, 0)


@pytest.mark.parametrize("seed", range(4))
def test_each_fault_kind_occurs_both_before_and_on_a_full_minute(seed: int) -> None:
    met = {
        (fault.kind.replace("vanish", "isolate"), at_ms % MINUTE)
        for at_ms, fault in planned(seed)
        if (at_ms + BEFORE_MS) % MINUTE in (0, BEFORE_MS)
    }
    kinds = ("kill_leader", "freeze_leader", "isolate_leader")
    assert met == {(kind, side) for kind in kinds for side in (0, MINUTE - BEFORE_MS)}


def test_only_a_leader_pause_lasts_until_the_next_mark() -> None:
    for _, fault in planned(7) + planned(7, spacing_s=5, pause_s=9.0):
        assert fault.kind in KINDS
        if fault.kind != "freeze_leader":
            assert 0 < fault.hold_s < 15
    assert {f.hold_s for _, f in planned(7) if f.kind == "freeze_leader"} == {20.0}


@pytest.mark.parametrize("label", PERIODS_MS)
def test_every_bench_timetable_fires_exactly_at_multiples_of_its_period(label: str) -> None:
    """The reference assumes this for every form of schedule and every zone."""
    until_ms = T0 + 10 * MINUTE + 500
    seen = set()
    for asked in timetables(label, 3 * len(ZONES), until_ms):
        if isinstance(asked, messages.Cron):
            seen.add(asked.time_zone)
            rule: Cron | Every = Cron(asked.expression, asked.time_zone)
        else:
            assert isinstance(asked, messages.Every)
            anchor_ms = cast("int", asked.anchor)
            rule = Every(asked.interval_ms, anchor_ms)
        fires = next_fires(Timetable((rule,), until_ms=until_ms), T0 + 1, 1_000)
        period_ms = PERIODS_MS[label]
        assert fires == list(range(T0 + period_ms, until_ms + 1, period_ms))
    assert seen == set(ZONES)


def test_reference_times_exclude_the_creation_time_and_include_the_end() -> None:
    assert list(fire_times("each-second", T0, T0 + 2_000)) == [T0 + 1_000, T0 + 2_000]
    assert list(fire_times("each-second", T0 - 1, T0 + 999)) == [T0]
    assert not fire_times("each-minute", T0, T0 + MINUTE - 1)


class Cluster:
    """A fake cluster that records signals and rules, and recovers when the test allows."""

    names = ("a", "b", "c")

    def __init__(self) -> None:
        self.links = self
        self.asked = asyncio.Event()
        """Set once the nemesis waits for the recovery."""
        self.ready = asyncio.Event()
        self.ready.set()

    def signal(self, *_: object) -> None:
        pass

    def set_rule(self, *_: object) -> None:
        pass

    def clear(self) -> None:
        pass

    async def wait_ready(self, timeout_s: float) -> None:
        self.asked.set()
        async with asyncio.timeout(timeout_s):
            await self.ready.wait()


class Leaders:
    """Reports the leader. Repeated queries wait for `first`."""

    def __init__(self, first: asyncio.Event | None = None) -> None:
        self._first = first
        self._asked = 0

    async def leader(self) -> messages.ClusterView:
        self._asked += 1
        if self._first is not None and self._asked == 2:
            await self._first.wait()
        return messages.ClusterView(
            cluster="c",
            node="a",
            version="0",
            role="leader",
            serving=True,
            leader="a",
            term=1,
            commit_index=1,
            applied_index=1,
            log_time_ms=T0,
            nodes=[],
            queues=[],
            totals={},
        )


class Notes:
    """A recorder with a frozen clock."""

    source = "client"

    def __init__(self) -> None:
        self.events: list[Event] = []

    def clock_us(self) -> int:
        return T0 * 1000

    def record(self, event: Event) -> None:
        self.events.append(event)

    record_signal = Recorder.record_signal

    def faults(self) -> list[tuple[str, int]]:
        final = FinalState(asked_us=0, jobs=[], executions=[], nodes=[], expected_nodes=3)
        run = Run(self.events, final)
        kinds = {FaultInjected: "struck", FaultHealed: "healed", FaultRecovered: "overcome"}
        return [
            (kinds[type(event)], cast("FaultInjected", event).number)
            for event in run.events
            if type(event) in kinds
        ]


def nemesis(cluster: Cluster, leaders: Leaders, notes: Notes, show: Any) -> Nemesis:
    return Nemesis(cast("Any", cluster), cast("Any", leaders), cast("Recorder", notes), show)


def fault(number: int, kind: str, hold_s: float) -> tuple[int, Fault]:
    return T0, Fault(number=number, kind=kind, hold_s=hold_s, rest_s=0, pick=0)


async def test_next_fault_does_not_wait_for_a_pause_to_end_and_both_recover() -> None:
    notes = Notes()
    faults = [fault(1, "freeze_leader", 0.05), fault(2, "isolate_leader", 0.0)]
    await nemesis(Cluster(), Leaders(), notes, print).inject_at(faults)
    order = notes.faults()
    assert order[:4] == [("struck", 1), ("struck", 2), ("healed", 2), ("healed", 1)]
    assert sorted(order[4:]) == [("overcome", 1), ("overcome", 2)]


async def test_fault_is_skipped_while_the_cluster_has_not_recovered() -> None:
    cluster, notes, lines = Cluster(), Notes(), list[str]()
    cluster.ready.clear()

    def faults() -> Iterator[tuple[int, Fault]]:
        yield fault(1, "isolate_leader", 0.0)
        yield fault(2, "freeze_leader", 0.0)  # the leader is reported only once fault 1 is healed
        cluster.ready.set()

    await nemesis(cluster, Leaders(cluster.asked), notes, lines.append).inject_at(faults())
    assert notes.faults() == [("struck", 1), ("healed", 1), ("overcome", 1)]
    assert lines[-1] == "skipping freeze_leader: the cluster has not recovered yet"


async def test_fault_whose_time_has_passed_is_skipped() -> None:
    notes, lines = Notes(), list[str]()
    early = (T0 - 21, fault(1, "isolate_leader", 0.0)[1])
    await nemesis(Cluster(), Leaders(), notes, lines.append).inject_at([early])
    assert notes.faults() == []
    assert "skipping" in lines[-1]


async def test_fault_injection_stops_when_the_cluster_does_not_recover(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("timeball.bench.chaos.nemesis.RECOVERY_S", 0.01)
    cluster, notes = Cluster(), Notes()
    cluster.ready.clear()
    with pytest.raises(NotRecovered):
        await nemesis(cluster, Leaders(), notes, print).inject_at([fault(1, "isolate_leader", 0.0)])
    assert notes.faults() == [("struck", 1), ("healed", 1)]
