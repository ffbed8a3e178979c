"""The exceptions with which a handler leaves its worker, to run again later."""

from datetime import timedelta
from typing import Any

from timeball.client.api.running_job import CURRENT_JOB
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.messages import MAX_DELAY_MS
from timeball.client.messages.durations import duration_first, either


class Suspended(BaseException):
    """Unwinds a plain handler whose execution suspends. An async one is cancelled instead.

    `except Exception` does not catch it, and the execution suspends even if the handler does.
    """


class Snooze(Suspended):
    """Raise this in a handler to run it again later: `Snooze(timedelta(…))`.

    Unlike `RetryLater`, it uses no attempt and records no failure.
    """

    is_in_step = False
    """Whether the function of a step has raised it, so that the next run takes the same path."""

    @duration_first
    def __init__(self, delay_ms: Duration | None = None, *, delay: timedelta | None = None) -> None:
        self.delay_ms = max(duration_ms(either("delay", delay, delay_ms), "delay_ms"), 0)
        if self.delay_ms > MAX_DELAY_MS:
            raise ValueError(f"delay_ms must be at most {MAX_DELAY_MS}, got {self.delay_ms}")
        super().__init__(self.delay_ms)
        # The run learns of it now, so that it counts even if the handler catches it.
        if (job := CURRENT_JOB.get(None)) is not None:
            job.note_snooze(self)

    def __reduce__(self) -> tuple[Any, ...]:
        # Pickling sends it from a handler's process to the worker.
        return Snooze, (timedelta(milliseconds=self.delay_ms),)
