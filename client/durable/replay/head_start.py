"""Resumes a run that is slow to replay ahead of a deadline, so that its limit ends in time.

A replay repeats all work outside durable calls. If that took 50 s in this run, the execution
resumes a little over 50 s before its deadline, and then waits for the rest in its worker.
"""

import math
from collections.abc import Iterable

from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.messages import digest_of
from timeball.client.messages.internal_records import DEADLINE_MESSAGE, RESUME

_MIN_S = 2
"""A faster replay gets no head start."""
_MAX_S = 300
"""No replay gets a longer head start."""
_MARGIN_S = 5


class HeadStart(RunPart):
    """Measures one lease's time outside calls. `waits` are names of checkpoints, of any kind."""

    def __init__(self, core: RunCore) -> None:
        super().__init__(core)
        self._outside_s = 0.0
        self._since_s = self._table.began_s
        self._calls = 0

    def add_call(self, change: int) -> None:
        """Count a call that begins (1) or ends (-1) work that a replay skips."""
        now_s = self._clock()
        # A replay skips the time in calls. Calls may overlap, so only the time without any counts.
        if not self._calls:
            self._outside_s += now_s - self._since_s
        self._since_s = now_s
        self._calls += change

    def is_too_late_to_suspend(self, waits: Iterable[str]) -> bool:
        """Whether a replay would not be over by the first deadline."""
        length_s = self._length_s()
        # Once a deadline is well past, staying in the worker can no longer make it punctual.
        return length_s > 0 and -_MARGIN_S < self._first_deadline(waits)[0] <= length_s + _MARGIN_S

    def queue_resumption(self, waits: Iterable[str]) -> list[str]:
        """Queue the wait that resumes the run early, if it needs one. Return its name."""
        if not (length_s := self._length_s()):
            return []
        left_s, deadline = self._first_deadline(waits)
        # A slower run needs an earlier resumption, and a stored name cannot be written again.
        name = f"{RESUME}{digest_of(deadline)}-{length_s}"
        # If that wait has ended, this run is the early resumption, and must not wait for it again.
        if not length_s < left_s < math.inf or self._table.is_settled(name):
            return []
        timeout_ms = int(1_000 * (left_s - length_s))
        # Nobody may send this message, so the receive times out, which resumes the execution.
        self._table.add_fact(name, "receive", message=DEADLINE_MESSAGE, timeout_ms=timeout_ms)
        return [name]

    def _length_s(self) -> int:
        """It is rounded up, so that most runs of an execution share one record."""
        replay_s = self._outside_s + (0 if self._calls else self._clock() - self._since_s)
        # A run that resumes early waits in its worker, which a test's inline worker cannot do.
        if replay_s < _MIN_S or not self._writer.can_watch:
            return 0
        return _MARGIN_S * (math.ceil(min(replay_s, _MAX_S) / _MARGIN_S) + 1)

    def _first_deadline(self, waits: Iterable[str]) -> tuple[float, str]:
        ends_s = self._table.deadlines_s
        now_s = self._clock()
        return min(((ends_s[x] - now_s, x) for x in waits if x in ends_s), default=(math.inf, ""))
