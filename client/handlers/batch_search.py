"""Chooses the calls that follow a failed call of a batch, to tell bad items from an outage.

Halving finds a bad item in few calls, but in an outage it makes two calls for each job. So an error
that may have either cause is followed by probes: calls for one item, each after a pause.

    500 ✗   1 ✓   249 ✓   250 ✗   125 ✗ …     the service works, so the rest is halved
    500 ✗   1 ✗   1 ✗   1 ✗   497 ✗           an outage: the last call's error is that of its jobs

All probes may hit bad items. That costs the good ones an attempt, so where it would make them dead
letters, only an error that is typical of an outage counts as one. Earlier attempts confirm that.
"""

from random import Random
from typing import NamedTuple

_FIRST_PAUSE_MS = 250
_MAX_PAUSE_MS = 2_000
_PROBES = 3
_FAILURES_WHILE_HALVING = 20
"""More failed calls in a row start the probes again. One bad item causes at most 11."""
_LATER_PROBES = 10
"""Once the service has responded, many bad items are more likely than an outage."""


class Diagnosis(NamedTuple):
    """What the end of a call says about the service that it uses."""

    may_be_down: bool = False
    wait_ms: int | None = None
    """The delay that the service or the function has asked for."""
    is_unavailable: bool = False
    """Whether the error is typical of an outage, as a failed connection is."""


class BatchSearch[T]:
    """The jobs of one batch that wait for another call. `seed` chooses the probes."""

    def __init__(self, seed: int) -> None:
        self.pause_ms = 0
        """How long to wait before the call that was chosen last."""
        self.suspects_outage = False
        self.is_last_call = False
        """Whether all probes have failed, and the call has all other jobs."""
        self._seed = seed
        self._parts: list[list[T]] = []
        self._failures = 0
        self._tolerated = 0
        self._probes = _PROBES
        self._has_last_attempt = False

    def waiting(self) -> list[T]:
        """Return the jobs that wait, in order."""
        return [job for part in self._parts for job in part]

    def take_all(self) -> list[T]:
        jobs = self.waiting()
        self._parts = []
        return jobs

    def next_call(
        self, undecided: list[T], diagnosis: Diagnosis, has_last_attempt: bool
    ) -> list[T]:
        """Take back the jobs that a call has left open, and return those of the next, if any."""
        middle = (len(undecided) + 1) // 2
        self._parts = [x for x in (undecided[:middle], undecided[middle:], *self._parts) if x]
        # This stays set, because the job that has set it may still be waiting.
        self._has_last_attempt |= has_last_attempt
        is_outage = diagnosis.is_unavailable if self._has_last_attempt else diagnosis.may_be_down
        self._failures = self._failures + 1 if is_outage else 0
        if not self._failures:
            # The service has responded. Halving down to a bad item fails several times in a row,
            # which must not be taken for an outage.
            self._tolerated = _FAILURES_WHILE_HALVING
            self._probes = _LATER_PROBES
        failed_probes = self._failures - self._tolerated - 1
        self.suspects_outage = failed_probes >= 0 and bool(self._parts)
        self.is_last_call = failed_probes >= self._probes
        if not self.suspects_outage:
            self.pause_ms = diagnosis.wait_ms or 0
            return self._parts.pop(0) if self._parts else []
        self.pause_ms = min(_FIRST_PAUSE_MS << failed_probes, _MAX_PAUSE_MS)
        return self.take_all() if self.is_last_call else [self._take_probe(failed_probes)]

    def _take_probe(self, number: int) -> T:
        """Each probe comes from another section, because bad items are often adjacent."""
        jobs = self.waiting()
        start, end = (len(jobs) * each // self._probes for each in (number, number + 1))
        # Callers seed this with a lease's token, so a retry probes other items
        # and a test is repeatable.
        probe = Random(self._seed + len(jobs)).choice(jobs[start : max(end, start + 1)])
        self._parts = [[job for job in part if job is not probe] for part in self._parts]
        return probe
