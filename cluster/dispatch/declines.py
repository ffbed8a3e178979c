"""Keeps a declined execution from the workers whose code has declined it.

A worker declines a job whose arguments do not fit its function. Its claims name its *code*, a hash
of its tasks' parameters. A declined execution requires the tag `unlike:CODE`, which the leader adds
to the claims of all other code. So each code sees the execution once, and the ready queue passes
over it at no cost. A new leader knows none of this, and each code declines the execution once more.

When the wait is over and no current worker has other code, the execution goes to any worker. Its
decline is then refused, so the worker runs it and the attempt fails.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from timeball.cluster.dispatch.claims.lanes import Needs
from timeball.cluster.dispatch.claims.needs import UNLIKE_TAG, needs_of
from timeball.cluster.dispatch.claims.ready import ReadyWork
from timeball.cluster.dispatch.rosters import Rosters
from timeball.cluster.dispatch.worker_registry import LISTED_MS
from timeball.cluster.state.apply.durable.pins import is_freed
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.wheel import Timer, TimingWheel

_CAUSES_CHECKED: Final = 100
# Each code that declines adds a tag to every claim of other code, and a worker may send any code.
MAX_CODES: Final = 32
"""The codes that may have declined the executions of one queue. Further ones are refused."""


class _Cause(NamedTuple):
    """What many declined executions have in common."""

    queue: str
    needs: Needs
    app: str
    task: str
    codes: frozenset[str]
    message: str


@dataclass
class _Wait:
    cause: _Cause
    until_ms: int
    timer: Timer | None = None
    """None once the wait is over."""


class Declines:
    """The declined executions of one leader term. Times are on the due-time clock."""

    def __init__(
        self,
        ready: ReadyWork,
        rosters: Rosters,
        now_ms: int,
        reschedule: Callable[[Sequence[Execution]], None],
    ) -> None:
        self._required = ready.unlike
        self._ready = ready
        self._rosters = rosters
        self._reschedule = reschedule
        self._workers_known_ms = now_ms + LISTED_MS
        """A new leader has heard from all workers by then."""
        self._wheel: TimingWheel[Execution] = TimingWheel(now_ms)
        self.waits: dict[Execution, _Wait] = {}
        self._codes: dict[str, dict[str, int]] = {}
        """By queue, how many executions each code has declined."""
        self._causes: dict[str, dict[_Cause, int]] = {}

    def offer(self, queue: str, code: str) -> list[str]:
        """Return the tags that a claim of this code gets."""
        return [UNLIKE_TAG + other for other in self._codes.get(queue, ()) if other != code]

    def knows(self, queue: str, code: str) -> bool:
        """Return whether the claims that wait on a queue have the tag for this code already."""
        return code in self._codes.get(queue, ())

    def add(self, execution: Execution, code: str, message: str, until_ms: int, level: int) -> bool:
        """Record the decline of a leased execution. Return False if it must not wait."""
        # The decline may remove the pin that this lease has set. These are the needs after that.
        needs = needs_of(execution, "" if is_freed(execution, level, True) else execution.version)
        queue = execution.job.queue
        known = self.waits.get(execution)
        codes = frozenset({code} if known is None else {code, *known.cause.codes})
        cause = _Cause(
            queue, needs, execution.job.options.app, execution.job.options.task, codes, message
        )
        if not self.knows(queue, code) and len(self._codes.get(queue, ())) >= MAX_CODES:
            return False
        if known is not None:
            if known.timer is None and not self._has_other_worker(cause):
                return False
            # The wait counts from the first decline, so that further code cannot prolong it.
            until_ms = known.until_ms
            self._forget(execution)
        wait = self.waits[execution] = _Wait(cause, until_ms)
        self._count(cause, 1)
        self._required[execution] = tuple(UNLIKE_TAG + each for each in codes)
        # An earlier end could miss a worker with other code that a new leader has not heard yet.
        wait.timer = self._wheel.insert(max(until_ms, self._workers_known_ms), execution)
        return True

    def applied(self, touched: Iterable[object]) -> None:
        """Forget the executions that have ended, were moved, or have run until a suspension."""
        for one in touched:
            if isinstance(one, Execution) and (wait := self.waits.get(one)) is not None:
                has_moved = one.job.queue != wait.cause.queue
                if one.state is ExecutionState.SCHEDULED:
                    has_moved |= needs_of(one, one.version) != wait.cause.needs
                if one.state in TERMINAL or one.resumes or has_moved:
                    self._forget(one)

    def advance(self, now_ms: int, limit: int) -> bool:
        """End up to `limit` waits. Return True if more may be over."""
        fired = self._wheel.advance(now_ms, limit)
        over = []
        for execution in fired:
            wait = self.waits[execution]
            if self._has_other_worker(wait.cause):  # which is busy
                wait.timer = self._wheel.insert(now_ms + LISTED_MS, execution)
                continue
            # The wait stays in `waits`, so that `add` can refuse the next decline.
            wait.timer = None
            del self._required[execution]
            # The ready queue has filed it under the old tags. A leased one is filed on its return.
            if execution.state is ExecutionState.SCHEDULED:
                over.append(execution)
        if over:
            self._reschedule(over)
        return len(fired) >= limit

    def unserved(self, queue: str) -> Counter[str]:
        """Count the executions that all current workers have declined, by the latest message."""
        counts: Counter[str] = Counter()
        for cause, count in islice(self._causes.get(queue, {}).items(), _CAUSES_CHECKED):
            if not self._has_other_worker(cause):
                counts[cause.message] += count
        return counts

    def message_of(self, queue: str, task: str) -> str:
        """Return what does not fit in the first declined execution of a task."""
        causes = islice(self._causes.get(queue, ()), _CAUSES_CHECKED)
        return next((x.message for x in causes if x.task == task), task)

    def _has_other_worker(self, cause: _Cause) -> bool:
        tags = tuple(sorted([*cause.needs[0], *(UNLIKE_TAG + code for code in cause.codes)]))
        needs = self._ready.unpinned_needs(cause.queue, (tags, cause.needs[1]), cause.app)
        return self._rosters.mismatch(cause.queue, needs) is None

    def _forget(self, execution: Execution) -> None:
        wait = self.waits.pop(execution)
        self._required.pop(execution, None)
        if wait.timer is not None:
            self._wheel.cancel(wait.timer)
        self._count(wait.cause, -1)

    def _count(self, cause: _Cause, one: int) -> None:
        for code in cause.codes:
            add_count(self._codes.setdefault(cause.queue, {}), code, one)
        add_count(self._causes.setdefault(cause.queue, {}), cause, one)
        if not self._causes[cause.queue]:
            del self._codes[cause.queue], self._causes[cause.queue]
