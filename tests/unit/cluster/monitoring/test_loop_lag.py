"""The loop lag monitor reports the longest stall of the last minute, and forgets older ones."""

from collections.abc import Callable

import pytest

from timeball.cluster.monitoring.monitors import (
    CALM_AFTER_S,
    CALM_PERIOD_S,
    PERIOD_S,
    WINDOW_S,
    LoopLagMonitor,
)


class FakeTimer:
    def __init__(self) -> None:
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class FakeLoop:
    """A loop whose time the test advances."""

    def __init__(self) -> None:
        self.now_s = 1000.0
        self.waiting: tuple[float, Callable[[], object], FakeTimer] | None = None

    def time(self) -> float:
        return self.now_s

    def call_later(self, delay: float, callback: Callable[[], object], /) -> FakeTimer:
        timer = FakeTimer()
        self.waiting = (self.now_s + delay, callback, timer)
        return timer

    def iterate(self, late_s: float = 0.0) -> None:
        """Fire the timer this much too late."""
        assert self.waiting is not None
        due_s, callback, timer = self.waiting
        assert not timer.cancelled
        self.now_s = due_s + late_s
        callback()

    def pass_quietly(self, seconds: float) -> None:
        end_s = self.now_s + seconds - 1e-6
        while self.now_s < end_s:
            self.iterate()


@pytest.fixture
def loop() -> FakeLoop:
    return FakeLoop()


@pytest.fixture
def watch(loop: FakeLoop) -> LoopLagMonitor:
    watch = LoopLagMonitor()
    watch.start(loop)
    return watch


def test_loop_lag_is_zero_without_stalls(loop: FakeLoop, watch: LoopLagMonitor):
    loop.pass_quietly(1)
    assert watch.longest_s() == pytest.approx(0, abs=1e-6)


def test_loop_lag_reports_the_longest_stall_not_the_latest(loop: FakeLoop, watch: LoopLagMonitor):
    for late_s in (0.005, 0.08, 0.02):
        loop.iterate(late_s)
    assert watch.longest_s() == pytest.approx(0.08)
    loop.pass_quietly(2)
    assert watch.longest_s() == pytest.approx(0.08)


def test_loop_lag_forgets_stalls_older_than_its_window(loop: FakeLoop, watch: LoopLagMonitor):
    loop.iterate(0.08)
    loop.pass_quietly(WINDOW_S - 2)
    loop.iterate(0.02)
    assert watch.longest_s() == pytest.approx(0.08)
    loop.pass_quietly(3)
    assert watch.longest_s() == pytest.approx(0.02)


def test_loop_lag_is_sampled_at_full_rate_only_after_a_stall(loop: FakeLoop, watch: LoopLagMonitor):
    def samples_in(seconds: float) -> int:
        lags.clear()
        loop.pass_quietly(seconds)
        return len(lags)

    lags: list[float] = []
    watch.observe_ms.append(lags.append)
    assert samples_in(1) == round(1 / CALM_PERIOD_S)
    loop.iterate(0.006)
    assert samples_in(0.5) == round(0.5 / PERIOD_S)
    loop.pass_quietly(CALM_AFTER_S)
    assert samples_in(1) == round(1 / CALM_PERIOD_S)


def test_stopping_the_loop_lag_monitor_cancels_its_timer(loop: FakeLoop, watch: LoopLagMonitor):
    loop.iterate(0.08)
    watch.stop()
    assert loop.waiting is not None
    assert loop.waiting[2].cancelled
    assert watch.longest_s() == pytest.approx(0.08)


def test_every_loop_lag_sample_is_passed_to_observers(loop: FakeLoop, watch: LoopLagMonitor):
    samples: list[float] = []
    watch.observe_ms.append(samples.append)
    for late_s in (0.0015, 0.0195, 0.08):
        loop.iterate(late_s)
    loop.pass_quietly(0.1)
    assert samples[:3] == pytest.approx([1.5, 19.5, 80.0])
    assert len(samples) == 3 + round(0.1 / PERIOD_S)
    assert samples[3:] == pytest.approx([0.0] * 10, abs=1e-6)
    assert min(samples) >= 0


def test_idle_node_measures_a_stall_to_within_a_quarter_of_a_second(loop: FakeLoop):
    watch, began_s = LoopLagMonitor(is_idle=lambda: True), loop.now_s
    watch.start(loop)
    loop.iterate(late_s=0.5)
    assert (loop.now_s - began_s, watch.longest_s()) == (0.75, 0.5)
