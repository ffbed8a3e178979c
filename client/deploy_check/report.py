"""What a check has found. Jobs with the same kind of finding share one entry."""

import re
from typing import Literal, NamedTuple

import msgspec

Severity = Literal["error", "warning", "unchecked"]
"""An error means that the deploy would hurt."""

_MAX_EXAMPLES = 3
_PARTICULAR = re.compile(r", got .*|[\w-]*\d[\w-]*", re.DOTALL)


class Verdict(NamedTuple):
    """One statement about one job."""

    severity: Severity
    detail: str


class Finding(msgspec.Struct):
    """A verdict on `count` jobs of a task. `detail` is that of the first of the `examples`."""

    severity: Severity
    queue: str
    task: str
    detail: str
    count: int = 0
    examples: list[str] = msgspec.field(default_factory=list)


class Sampled(msgspec.Struct):
    """How many of a task's runs were replayed, and at how many of the places where they wait."""

    task: str
    runs: int
    places: int
    replayed_runs: int = 0
    replayed_places: int = 0


class JobReport(msgspec.Struct):
    """The outcome of a check."""

    checked: int = 0
    pinned_elsewhere: int = 0
    """The runs that were left out because they stay on another version."""
    runs: int = 0
    """How many of the checked jobs have checkpoints."""
    sampled: list[Sampled] | None = None
    """None unless a replay was requested."""
    findings: list[Finding] = msgspec.field(default_factory=list)
    moving_schedules: int = 0
    """The schedules that go with their task to its new queue."""

    @property
    def hurts(self) -> bool:
        """Whether any finding is an error."""
        return any(each.severity == "error" for each in self.findings)


class Findings:
    """Collects verdicts."""

    def __init__(self) -> None:
        self._found: dict[tuple[str, ...], Finding] = {}

    def add(self, queue: str, task: str, example: str, verdict: Verdict) -> None:
        """Count a verdict on the execution, schedule or workflow with the id `example`."""
        # Details quote ids and values, so without `generalized` each job would get its own finding.
        key = verdict.severity, queue, task, generalized(verdict.detail)
        found = self._found.setdefault(key, Finding(verdict.severity, queue, task, verdict.detail))
        found.count += 1
        if len(found.examples) < _MAX_EXAMPLES and example not in found.examples:
            found.examples.append(example)

    def sorted(self) -> list[Finding]:
        """Return the errors first, and the most frequent first within a severity."""
        # "error" comes first in alphabetical order.
        return sorted(self._found.values(), key=lambda each: (each.severity, -each.count))


def generalized(text: str) -> str:
    """Remove the numbers, ids and rejected values from a name or a message."""
    return _PARTICULAR.sub("", text)
