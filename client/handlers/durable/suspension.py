"""The exceptions that suspend an execution. `except Exception` catches neither."""

from __future__ import annotations

from timeball.client.hooks.calling import EXECUTION
from timeball.client.messages import MAX_DELAY_MS
from timeball.client.times import Duration, duration_ms


class Suspended(BaseException):
    """Unwinds a plain handler whose execution suspends. An async one is cancelled instead.

    The execution suspends even if the handler catches this.
    """


class Snooze(Suspended):
    """Raise this in a handler to run it again after `delay_ms` (milliseconds or a timedelta).

    Unlike `RetryLater`, it uses no attempt and records no failure.
    """

    def __init__(self, delay_ms: Duration) -> None:
        self.delay_ms = duration_ms(delay_ms, "delay_ms")
        if not 0 <= self.delay_ms <= MAX_DELAY_MS:
            raise ValueError(f"delay_ms must be 0 to {MAX_DELAY_MS}, got {self.delay_ms}")
        super().__init__(self.delay_ms)
        context = EXECUTION.get(None)
        if context is not None and context.worker_access is not None:
            context.start_durable().expect(self)
