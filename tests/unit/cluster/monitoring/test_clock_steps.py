"""The clock step monitor reports each step of the wall clock, with its direction."""

from collections.abc import Callable

import pytest

from timeball.cluster.monitoring.monitors import CLOCK_PERIOD_S, STEP_MS, ClockStepMonitor


class FakeTimer:
    def __init__(self) -> None:
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class FakeClocks:
    """A monotonic and a wall clock that the test advances."""

    def __init__(self) -> None:
        self.now_s = 1000.0
        self.wall_ms = 1_800_000_000_000
        self.timer = FakeTimer()
        self.callback: Callable[[], object] | None = None

    def time(self) -> float:
        return self.now_s

    def wall_clock_ms(self) -> int:
        return self.wall_ms

    def call_later(self, delay: float, callback: Callable[[], object], /) -> FakeTimer:
        assert delay == CLOCK_PERIOD_S
        self.callback, self.timer = callback, FakeTimer()
        return self.timer

    def pass_s(self, seconds: float, *, step_ms: int = 0, asleep: bool = False) -> None:
        """Advance to the next check, with a step or with the monotonic clock stopped."""
        self.wall_ms += round(seconds * 1000) + step_ms
        self.now_s += CLOCK_PERIOD_S if asleep else seconds
        assert self.callback is not None
        self.callback()


@pytest.fixture
def clocks() -> FakeClocks:
    return FakeClocks()


@pytest.fixture
def steps(clocks: FakeClocks) -> list[int]:
    steps: list[int] = []
    watch = ClockStepMonitor(clocks.wall_clock_ms, steps.append)
    watch.start(clocks)
    return steps


def test_wall_clock_steps_in_both_directions_are_reported_once_each(
    clocks: FakeClocks, steps: list[int]
) -> None:
    clocks.pass_s(1.0)
    clocks.pass_s(1.0, step_ms=-12 * 3_600_000)
    clocks.pass_s(1.0)
    clocks.pass_s(1.0, step_ms=-1_000)
    clocks.pass_s(1.0, step_ms=7_200_000)
    clocks.pass_s(1.0)
    assert steps == [-12 * 3_600_000, -1_000, 7_200_000]


def test_clock_slewing_and_loop_stalls_are_not_reported_as_clock_steps(
    clocks: FakeClocks, steps: list[int]
) -> None:
    for _ in range(100):
        clocks.pass_s(1.0, step_ms=STEP_MS - 1)
    clocks.pass_s(30.0)  # SIGSTOP: both clocks kept running
    assert steps == []


def test_machine_suspend_is_reported_as_a_forward_clock_step(
    clocks: FakeClocks, steps: list[int]
) -> None:
    clocks.pass_s(600.0, asleep=True)
    assert steps == [600_000 - 1_000]


def test_stopping_the_clock_step_monitor_cancels_its_timer(clocks: FakeClocks) -> None:
    watch = ClockStepMonitor(clocks.wall_clock_ms, lambda _: None)
    watch.start(clocks)
    watch.stop()
    assert clocks.timer.cancelled
    watch.stop()
