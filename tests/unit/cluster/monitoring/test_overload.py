"""A node that keeps falling behind reports the measured causes, and no other node does."""

import os
import time

import pytest

from timeball.cluster.health.bottlenecks import INSTALL_COMPILED, CpuTime, read_cpu_time
from timeball.cluster.health.overload import OverloadMonitor, Reading

ONE_CORE = "no CPU was left (it can use one core, and used 95% of it)"


class Node:
    def __init__(self, core="compiled"):
        self.now_s, self.reading = 0.0, Reading(CpuTime(7, 7), 7, 7, 7, 1_000)
        self.monitor = OverloadMonitor(core, lambda: self.now_s, lambda: self.reading)

    def run(self, seconds, running=0.1, waiting=0.0, refused=0, late_ms=1, entries=0, sync_ms=1):
        """Add these amounts in each second, and return the problems at the end."""
        for _ in range(seconds):
            cpu, *counters = self.reading
            added = map(sum, zip(counters, (refused, 10, 10 * late_ms, entries), strict=True))
            self.reading = Reading(CpuTime(cpu.running + running, cpu.waiting + waiting), *added)
            self.monitor.syncs_s.append(sync_ms / 1000)
            self.now_s += 1
            texts = [text for _, _, text in self.monitor.problems()]
        return texts


@pytest.mark.parametrize(
    ("load", "symptom"),
    [
        ({"refused": 1}, "it refused new jobs"),
        ({"late_ms": 400}, "it delivered jobs 400 ms late"),
        ({"entries": 50}, "it fell 1,250 log entries behind"),
    ],
)
def test_node_that_falls_behind_names_its_core_only_if_that_is_interpreted(load, symptom):
    assert Node().run(5, running=0.95, **load) == [f"{symptom}, because {ONE_CORE}"]
    assert Node("interpreted").run(5, running=0.95, **load) == [
        f"{symptom}, because the core is interpreted and {ONE_CORE}: {INSTALL_COMPILED}"
    ]


def test_slow_disk_is_not_blamed_on_the_interpreted_core():
    assert Node("interpreted").run(5, refused=1, sync_ms=30) == [
        "it refused new jobs, because the disk was slow (a sync took 30 ms on average)"
    ]


def test_syncs_that_wait_for_a_cpu_are_not_blamed_on_the_disk():
    assert Node().run(5, refused=1, waiting=0.6, sync_ms=30) == [
        "it refused new jobs, because no CPU was left (it waited for one 60% of the time)"
    ]


@pytest.mark.parametrize(
    "load",
    [
        pytest.param({"running": 0.95}, id="busy but on time"),
        pytest.param({"late_ms": 9_000, "sync_ms": 30}, id="too few workers"),
        pytest.param({"running": 0.95, "entries": -50}, id="catching up"),
        pytest.param({"entries": 50}, id="waiting for a snapshot"),
    ],
)
def test_node_that_is_not_the_bottleneck_reports_nothing(load):
    assert Node("interpreted").run(10, **load) == []


def test_burst_is_not_reported_and_a_report_outlasts_a_pause():
    node = Node()
    assert node.run(4, refused=1) == node.run(10) == node.run(4, refused=1) == []
    assert node.run(1, refused=1) == node.run(29) != []
    assert node.run(1) == []


def test_cpu_time_falls_back_to_the_total_without_scheduler_statistics():
    assert read_cpu_time(os.getpid(), time.process_time()).running > 0
    assert read_cpu_time(-1, 3.0) == CpuTime(3.0, 0.0)
