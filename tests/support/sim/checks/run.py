"""The invariants of every simulated run, checked from outside the cluster.

There are two kinds of evidence. The checkers of `bench` examine what clients and workers recorded,
and know only the protocol. This module examines what each node applied and which terms it led.
Neither knows the cluster's internals, so a bug there cannot hide itself.

While a majority of the clocks is right, the checkers use the true time: one clock that is wrong by
years must make nothing early and must not move log time. In runs where any number of clocks is off
by seconds, the cluster cannot know the true time (reference/recovery.md). There the checkers use
the highest time that any leader has used so far, and log time must stay within those seconds. A
requested delay counts from the time of sending, on the slowest clock of the run.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from zlib import crc32

from msgspec.structs import astuple, replace

from support.sim.checks.timetable_events import QUEUE
from timeball.bench.verify.checkers import check
from timeball.bench.verify.history import Event, FinalState, ReportAnswered
from timeball.bench.verify.run import Run
from timeball.cluster.state.schema.operations import Operation, decode_entry


class ConsensusChecker:
    """Records what the nodes did, across restarts, and adds to `violations` at once."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.applied_entries = 0
        self.leaderships = 0
        self.operations: Counter[str] = Counter()
        self._entries: dict[int, tuple[int, int]] = {}
        self._leaders: dict[int, str] = {}
        self._digests: dict[int, tuple[str, str]] = {}
        self._last: dict[tuple[str, int], int] = {}

    def violated(self, what: str) -> None:
        self.violations.append(what)

    def applied(self, node: str, life: int, index: int, term: int, entry: bytes) -> None:
        """Check that an applied entry is the same as on every other node at this index."""
        self.applied_entries += 1
        found = (term, crc32(entry))
        if entry and index not in self._entries:
            self._count(decode_entry(entry).operations)
        known = self._entries.setdefault(index, found)
        if known != found:
            self.violated(f"applied: {node} applied {found} at {index}, others {known}")
        last = self._last.get((node, life), 0)
        if index <= last:
            self.violated(f"applied: {node} applied {index} after {last}")
        self._last[node, life] = index

    def _count(self, values: Iterable[object]) -> None:
        """Count the operations among these, and those that they wrap."""
        for each in values:
            if isinstance(each, Operation):
                self.operations[type(each).__name__] += 1
                self._count(astuple(each))

    def installed(self, node: str, life: int, index: int) -> None:
        """Check that an installed snapshot does not move a node backward."""
        last = self._last.get((node, life), 0)
        if index < last:
            self.violated(f"applied: {node} installed {index} after it applied {last}")
        self._last[node, life] = index

    def leads(self, node: str, term: int) -> None:
        self.leaderships += 1
        other = self._leaders.setdefault(term, node)
        if other != node:
            self.violated(f"leaders: both {other} and {node} lead term {term}")

    def digest(self, node: str, index: int, digest: str) -> None:
        """Check that all nodes have the same state hash at an index."""
        other, known = self._digests.setdefault(index, (node, digest))
        if known != digest:
            self.violated(f"digests: the states of {other} and {node} differ at {index}")


class CheckerClock:
    """The highest time that any leader has used, in microseconds."""

    def __init__(self) -> None:
        self._leaders: dict[str, Callable[[], int]] = {}
        self._highest_us = 0

    def begins(self, node: str, clock_us: Callable[[], int]) -> None:
        """A node leads; `clock_us` reads its time."""
        self._leaders[node] = clock_us
        self.read_us()

    def ends(self, node: str) -> None:
        self.read_us()
        self._leaders.pop(node, None)

    def read_us(self) -> int:
        """Read the clock. Also call this before any clock is changed."""
        for clock_us in self._leaders.values():
            self._highest_us = max(self._highest_us, clock_us())
        return self._highest_us


def judge(events: list[Event], final: FinalState, *, sheds_attempts: bool) -> list[str]:
    """Compare what clients observed with the cluster's final state.

    With `sheds_attempts`, an execution that waited for a retry may have lost its earlier attempts
    (reference/memory.md).
    """
    if sheds_attempts:
        first = {
            one.execution_id: one.attempts[0].token for one in final.executions if one.attempts
        }
        events = [
            one
            for one in events
            if not isinstance(one, ReportAnswered)
            or one.kind == "complete"
            or one.token >= first.get(one.execution_id, 0)
        ]
    # The timetable checkers cover these jobs, so they do not count as unrequested.
    others = [job for job in final.jobs if job.queue != QUEUE]
    findings = check(Run(events, replace(final, jobs=others)))
    return [
        f"{violation.rule}: {violation.subject}: {violation.detail}"
        for finding in findings.values()
        for violation in finding.violations
    ]
