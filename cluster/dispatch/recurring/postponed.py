"""Lets the runs of a burst of schedules go before the steps that create their next runs.

Creating tomorrow's run costs nearly as much as delivering today's. So such steps wait while the
leader grants leases about as fast as it can. They do not wait for slow workers: until its step is
applied, an outage makes the catch-up rule decide about a run that has not been leased.
"""

# Compiled with mypyc.

from collections import deque
from typing import Final

from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.operations import Advance

_DISTANT_MS: Final = 45_000
"""Only a step whose next run is at least this far ahead may wait."""
_REVIEW_MS: Final = 100
_BUSY_LEASES: Final = 500
"""With fewer leases from one review to the next, the leader has time for the steps."""


class PostponedSteps:
    """Steps that are planned but not yet proposed.

    They all wait until `are_released` is set. It stays set until `steps` is empty.
    """

    def __init__(self, context: Context) -> None:
        self._state = context.state
        self._burst = context.settings.items_per_operation
        self._longest_ms = context.settings.catch_up_grace_ms // 2
        """The other half is for a change of leader."""
        self._since_ms = self._reviewed_ms = self._claimed = 0
        self.steps: deque[Advance] = deque()
        self.are_released = False

    def take(self, job: Job, step: Advance, now_ms: int, still_due: int) -> bool:
        """Keep an ordinary step if it is part of a burst and can wait. Return whether it was kept.

        With another unfinished run, the overlap rule needs the step at once.
        """
        recurrence = job.recurrence
        # A step may wait only for part of the grace period, so that its run does not count as
        # missed.
        if not (
            (len(self.steps) > 0 or still_due >= self._burst)
            and recurrence is not None
            and len(recurrence.live) <= 1
            and now_ms - job.next_advance_ms < self._longest_ms
            and step.planned_ms + recurrence.offset_ms - now_ms >= _DISTANT_MS
            and not (step.outcomes or step.caught_up)
        ):
            return False
        if not self.steps:
            # The wait counts from the due time, as the grace period does.
            self._since_ms = job.next_advance_ms
            self._reviewed_ms = now_ms
            self._claimed = self._state.counters.claimed
            self.are_released = False
        self.steps.append(step)
        return True

    def next_review_ms(self) -> int | None:
        """Return when `review` is needed; None if no step waits."""
        return self._reviewed_ms + _REVIEW_MS if self.steps and not self.are_released else None

    def review(self, now_ms: int, *, is_planning: bool) -> None:
        """Release the steps if the burst has been delivered, or they have waited long enough."""
        # A negative age means that the wall clock was set back, which must not prolong the wait.
        if self.are_released or not self.steps or 0 <= now_ms - self._reviewed_ms < _REVIEW_MS:
            return
        claimed = self._state.counters.claimed
        is_busy = is_planning or claimed - self._claimed >= _BUSY_LEASES
        self.are_released = not (is_busy and 0 <= now_ms - self._since_ms < self._longest_ms)
        self._reviewed_ms = now_ms
        self._claimed = claimed
