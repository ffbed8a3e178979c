"""The exceptions that suspend an execution. `except Exception` catches neither."""

from __future__ import annotations

import warnings
from datetime import timedelta

from timeball.client.messages import MAX_DELAY_MS
from timeball.client.messages.durations import either
from timeball.client.running import EXECUTION
from timeball.client.times import Duration, ScheduleWarning, caller_level, duration_ms

LIKELY_SECONDS = frozenset({60, 120, 180, 300, 600, 900, 1_800, 3_600, 7_200, 43_200, 86_400})


class Suspended(BaseException):
    """Unwinds a plain handler whose execution suspends. An async one is cancelled instead.

    The execution suspends even if the handler catches this.
    """


class Snooze(Suspended):
    """Raise this in a handler to run it again later: `Snooze(timedelta(…))`.

    Unlike `RetryLater`, it uses no attempt and records no failure. A number is milliseconds.
    """

    def __init__(self, delay_ms: Duration | None = None, *, delay: timedelta | None = None) -> None:
        self.delay_ms = duration_ms(either("delay", delay, delay_ms), "delay_ms")
        if not 0 <= self.delay_ms <= MAX_DELAY_MS:
            raise ValueError(f"delay_ms must be 0 to {MAX_DELAY_MS}, got {self.delay_ms}")
        super().__init__(self.delay_ms)
        warn_if_meant_as_seconds(delay_ms, "Snooze")
        context = EXECUTION.get(None)
        if context is not None and context.worker_access is not None:
            context.start_durable().expect(self)


def warn_if_meant_as_seconds(number: object, what: str) -> None:
    """Warn of `sleep("nap", 3600)` and the like, where nothing names the unit."""
    if isinstance(number, int | float) and number in LIKELY_SECONDS:
        text = (
            f"{what}: {number} means {number / 1_000:g} s, because numbers are milliseconds; write "
            f"timedelta(seconds={number}), or timedelta(milliseconds={number}) if you mean that"
        )
        if (context := EXECUTION.get(None)) is not None:
            context.warn(text)
        warnings.warn(text, ScheduleWarning, stacklevel=caller_level())
