"""What must hold of workflows and follow-ups, checked without any of the server's workflow code.

The evidence is what clients submitted, and the events of ordinary jobs in log order. A job's
payload says which step or follow-up it is, and a completion's result is its token. The rules are
those of reference/protocol/workflows.md. A workflow's view is only ever the subject of a check.

What must hold:

- No step starts before its ancestors have ended, or before its delay has passed.
- Each step runs once per try, with its parents' results, or is skipped by its rule.
- Only an accepted completion has follow-ups.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import msgspec

from timeball.client import messages
from timeball.cluster.state.machine import ApplyResult
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Execution, ExecutionState

QUEUES = ("steps-1", "steps-2")
SCHEDULED = "scheduled"
"""The label in the steps of the scheduled workflow. Its runs do not overlap."""
_ENDS = {
    ExecutionState.SUCCEEDED: "succeeded",
    ExecutionState.DEAD: "dead",
    ExecutionState.CANCELLED: "cancelled",
    ExecutionState.SKIPPED: "skipped",
}
_MOVES = range(EventKind.SUCCEEDED, EventKind.WITHDRAWN)


@dataclass(eq=False)
class Step:
    """One step as it was submitted, and what happened to its job since the last retry."""

    name: str
    spec: messages.NewStep
    after: list[Step]
    added_by: Step | None
    added: list[Step] = field(default_factory=list)
    state: str = ""
    """Empty without a job, "live" while it has one, and then how that job ended."""
    token: int = 0
    ended_ms: int = 0
    must_not_start: bool = False
    """Set once a descendant has started."""

    def family(self) -> Iterator[Step]:
        yield self
        for step in self.added:
            yield from step.family()

    def parents(self) -> list[Step]:
        if self.added_by is not None and not self.after:
            return [self.added_by]
        return [step for parent in self.after for step in parent.family()]

    def ancestors(self) -> list[Step]:
        found = dict.fromkeys(self.parents())
        pending = list(found)
        while pending:
            new = [step for step in pending.pop().parents() if step not in found]
            found |= dict.fromkeys(new)
            pending += new
        return list(found)


@dataclass(eq=False)
class Run:
    """One workflow. `steps` has parents first."""

    label: str
    steps: dict[str, Step] = field(default_factory=dict)
    may_be_cancelled: bool = False
    checked: bool = False

    def add(self, specs: dict[str, messages.NewStep], added_by: Step | None = None) -> None:
        prefix = "" if added_by is None else f"{added_by.name}/"
        for name in sorted(specs):  # the generator names parents first
            after = [self.steps[prefix + parent] for parent in specs[name].after]
            step = self.steps[prefix + name] = Step(prefix + name, specs[name], after, added_by)
            if added_by is not None:
                added_by.added.append(step)

    def live(self) -> list[str]:
        return [step.name for step in self.steps.values() if step.state == "live"]


class WorkflowChecker:
    """Follows the log, and reports each violation as soon as it is seen."""

    def __init__(self, violated: Callable[[str], None]) -> None:
        self.violated = violated
        self.runs: dict[str, Run] = {}
        """By label."""
        self.started_by: dict[str, Run] = {}
        """The runs that an execution started, by its id."""
        self.reports: dict[int, messages.Success] = {}
        """The completion that a worker sends under each token."""
        self.scheduled: dict[str, messages.NewStep] = {}
        self.scheduled_may_be_cancelled = False
        self.counts: Counter[str] = Counter()
        self._index = 0
        self._steps: dict[int, tuple[Run, Step]] = {}
        """By job id."""
        self._accepted: set[int] = set()
        self._follow_ups: Counter[int] = Counter()
        self._inputs: dict[int, dict[str, int | None]] = {}
        """By token, the results that a delivery must carry."""

    def submit(self, label: str, specs: dict[str, messages.NewStep]) -> Run:
        run = self.runs[label] = Run(label)
        run.add(specs)
        return run

    def applied(self, index: int, log_time_ms: int, applied: ApplyResult) -> None:
        """Process an entry when the first node has applied it."""
        if index <= self._index:
            return
        self._index = index
        jobs = {
            one.job.id: one.job
            for one in applied.touched
            if isinstance(one, Execution) and one.job.queue in QUEUES
        }
        if not jobs:
            return
        expected: dict[int, int] = {}
        refused = {event[5] for event in applied.events if event[8] == "WorkflowRefused"}
        for kind, state, _, job, nominal_ms, token, _, due_ms, _, _ in applied.events:
            if job not in jobs:
                continue
            if jobs[job].recurrence is not None:
                if kind == EventKind.LEASED and token not in refused:
                    self._scheduled_run_starts(f"{job}-{nominal_ms}")
            elif kind in (EventKind.CREATED, EventKind.REPLAYED):
                self._created(job, msgspec.msgpack.decode(jobs[job].payload), due_ms)
            elif kind == EventKind.LEASED and job in self._steps:
                parents = self._steps[job][1].parents()
                self._inputs[token] = {one.name: one.token or None for one in parents}
            elif kind in _MOVES and state in _ENDS:
                if job in self._steps:
                    step = self._steps[job][1]
                    step.state, step.ended_ms = _ENDS[state], log_time_ms
                if state == ExecutionState.SUCCEEDED:
                    expected[token] = self._succeeded(job, nominal_ms, token)
        for token, count in expected.items():
            if self._follow_ups[token] != count:
                self.violated(f"follow-ups: {self._follow_ups[token]} of {count} under {token}")

    def _scheduled_run_starts(self, execution_id: str) -> None:
        previous = self.runs.get(SCHEDULED)
        if previous is not None and previous.live():
            self.violated(f"workflow_overlap: {execution_id} starts while {previous.live()} run")
        run = self.started_by[execution_id] = self.submit(SCHEDULED, self.scheduled)
        run.may_be_cancelled = self.scheduled_may_be_cancelled
        self.counts["scheduled runs"] += 1

    def _succeeded(self, job: int, nominal_ms: int, token: int) -> int:
        """Add the steps of an accepted completion, and return its number of follow-up jobs."""
        report = self.reports[token]
        self._accepted.add(token)
        if job in self._steps:
            run, step = self._steps[job]
            step.token = token
            run.add(report.steps or {}, step)
        elif report.steps:
            self.started_by[f"{job}-{nominal_ms}"] = self.submit(f"t{token}", report.steps)
        self.counts["added steps"] += len(report.steps or ())
        return len(report.jobs or ())

    def _created(self, job: int, payload: dict, due_ms: int) -> None:
        by = payload.get("by")
        if by is not None and by not in self._accepted:
            self.violated(f"follow-ups: {payload} exists, but its completion was not accepted")
        elif "step" not in payload:
            if by is not None:
                self._follow_ups[by] += 1
                self.counts["follow-ups"] += 1
        else:
            run = self.runs[payload["run"]]
            step = run.steps.get(payload["step"])
            if step is None or step.spec.payload != payload or step.state:
                self.violated(f"step_once: {payload} got a job that it must not have")
            else:
                self._steps[job] = run, step
                self._step_starts(run, step, due_ms)

    def _step_starts(self, run: Run, step: Step, due_ms: int) -> None:
        self.counts["steps"] += 1
        step.state = "live"
        if step.must_not_start:
            self.violated(f"step_order: {run.label} {step.name} starts after a descendant")
        for ancestor in step.ancestors():
            ancestor.must_not_start = True
            if ancestor.state == "live":
                self.violated(f"step_order: {run.label} {step.name} starts before {ancestor.name}")
        schedule = step.spec.schedule
        if isinstance(schedule, messages.After):
            ended_ms = max((one.ended_ms for one in step.parents()), default=0)
            if due_ms < ended_ms + schedule.delay_ms:
                self.violated(f"step_delay: {run.label} {step.name} is due at {due_ms}")

    def delivered(self, delivery: messages.Delivery, parents: list[messages.ParentResult]) -> None:
        """Check the results that a step received."""
        found = {one.step: one.result for one in parents}
        if found != self._inputs[delivery.token] or len(found) != len(parents):
            self.violated(f"step_inputs: {delivery.payload} got {found}")
        self.counts["inputs"] += len(found)

    def ended(self, run: Run, view: messages.WorkflowView) -> None:
        """Check the view of a workflow that has ended."""
        run.checked = True
        self.counts[view.state] += 1
        if view.steps.keys() != run.steps.keys():
            self.violated(f"workflow_view: {run.label}: {[*view.steps]}, not {[*run.steps]}")
            return
        failed = _failed(run, view)
        for step in run.steps.values():
            if wrong := _wrong_outcome(run, step, view, failed):
                self.violated(f"step_outcome: {run.label} {step.name} {wrong}")
        state = "succeeded" if not failed else "cancelled" if view.cancel_requested else "failed"
        if view.state != state or view.cancel_requested > run.may_be_cancelled:
            self.violated(f"workflow_view: {run.label} is {view.state}, expected {state}")

    def retry(self, run: Run, view: messages.WorkflowView) -> None:
        """Forget the steps that a retry runs again. Call it before the request is sent."""
        failed = _failed(run, view)
        again = [one for one in run.steps.values() if failed & {one, *one.ancestors()}]
        for step in again:
            for added in [*step.family()][1:]:
                run.steps.pop(added.name, None)
            step.added, step.state, step.token, step.ended_ms = [], "", 0, 0
            step.must_not_start = False
        run.may_be_cancelled = run.checked = False
        self.counts["retries"] += 1


def _failed(run: Run, view: messages.WorkflowView) -> set[Step]:
    return {
        run.steps[name]
        for name, shown in view.steps.items()
        if shown.state in ("dead", "cancelled")
        or shown.reason.startswith(("expired", "parent_failed"))
    }


def _wrong_outcome(run: Run, step: Step, view: messages.WorkflowView, failed: set[Step]) -> str:
    """Say what is wrong with how a step is shown, given how its parents are."""
    shown, parents = view.steps[step.name], step.parents()
    if step.spec.when == "always":
        skip = ""
    elif failed.intersection(parents):
        skip = "parent_failed" if step.spec.when == "success" else ""
    elif step.spec.when == "failure":
        skip = "no_failure"
    else:
        skipped = any(view.steps[one.name].state == "skipped" for one in step.after)
        skip = "parent_skipped" if skipped else ""
    if step.state:
        if skip:
            return f"ran, but must be skipped ({skip})"
        agrees = (shown.state, shown.result) == (step.state, step.token or None)
    elif shown.state == "cancelled":
        agrees = run.may_be_cancelled
    else:
        agrees = bool(skip) and (shown.state, shown.reason.partition(":")[0]) == ("skipped", skip)
    return "" if agrees else f"is {shown.state} {shown.reason!r}; job: {step.state or None}, {skip}"
