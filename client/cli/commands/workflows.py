"""`timeball workflow`: create, inspect, wait for, cancel and retry workflows."""

import time
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext, limit_option, with_client, with_reading_client
from timeball.client.cli.execution_views import Reasons, reason_text, remedy_notes, wait_reasons
from timeball.client.cli.options import duration_option, flag, option
from timeball.client.cli.options.documents import convert, read_json
from timeball.client.messages import (
    MAX_DELAY_MS,
    STEP_STATES,
    NewStep,
    NewWorkflow,
    StepView,
    WorkflowChanged,
    WorkflowCreated,
    WorkflowState,
    WorkflowSummary,
    WorkflowView,
)
from timeball.client.runtime.logs import printable

_Span = tuple[float, float]
"""When a step's last attempt started and ended, in epoch seconds."""

_SHOWN_FAILURES = 20
_TIMELINE_WIDTH = 40


@click.group()
def workflow() -> None:
    """Create, inspect, cancel and retry workflows: graphs of jobs."""


@workflow.command()
@click.argument("file")
@option("--name", "Label for lists. Overrides the file's.")
@option("--idempotency-key", "Creates with the same key make only one workflow.")
@with_client
def create(cli: CliContext, /, file: str, name: str | None, idempotency_key: str | None) -> None:
    """Create a workflow from a JSON file, or from standard input if FILE is -.

    \b
    {"steps": {"a": {"queue": "q", "payload": 1},
               "b": {"queue": "q", "after": ["a"]}}}
    """
    new = _read_workflow(file)
    label = new.name if name is None else name
    key = idempotency_key or new.idempotency_key
    cli.run(
        lambda client: client.create_workflow(new.steps, name=label, idempotency_key=key), _status
    )


@workflow.command(name="list")
@option("--state", "Only in this state.", WorkflowState)
@option("--name", "Only workflows with this name.")
@option("--queue", "Only workflows with a step in this queue.")
@option("--job", "Only workflows that the job with this id has started.")
@limit_option()
@with_reading_client
def list_workflows(cli: CliContext, /, limit: int, **filters: Any) -> None:
    """List workflows, newest first."""
    cli.show(cli.collect(Client.workflows, limit, **filters), _table)


@workflow.command()
@click.argument("workflow_id")
@option("--state", "Only steps in this state.", click.Choice(STEP_STATES))
@option("--step", "Only the step with this name.")
@option("--limit", "Maximum number of steps.", click.IntRange(0), to="max_steps", default=100)
@flag("--timeline", "Draw when each step ran, in the order of starts.")
@with_reading_client
def get(cli: CliContext, /, workflow_id: str, timeline: bool, **options: Any) -> None:
    """Show a workflow and its steps: the dead ones, and then the others, parents first."""
    view = cli.call(lambda client: client.workflow(workflow_id, failed_first=True, **options))
    unfinished = [one for one in view.steps.values() if one.finished_at is None]
    reasons = wait_reasons(cli, [one.execution_id for one in unfinished if one.execution_id])
    cli.show(view, lambda _: _details(view, reasons, timeline=timeline))
    if view.cursor is not None and view.steps:
        output.note("There are more steps; raise --limit, or select some with --state.")


@workflow.command()
@click.argument("workflow_id")
@duration_option("--timeout", "Give up after this long. Default: never.", to="wait_ms")
@with_client
def wait(cli: CliContext, /, workflow_id: str, wait_ms: int | None) -> None:
    """Wait for a workflow to end, and show its dead steps. Exits with 1 unless it succeeded."""
    limit_ms = MAX_DELAY_MS if wait_ms is None else wait_ms
    cli.call(lambda client: client.wait_for_workflow(workflow_id, wait_ms=limit_ms))
    view = cli.call(
        # The node that serves this read may not have applied the workflow's end yet.
        lambda client: client.workflow(
            workflow_id, state="dead", max_steps=_SHOWN_FAILURES, consistency="strong"
        )
    )
    cli.show(view, lambda _: _details(view, {}))
    if view.state != "succeeded":
        outcome = {"running": "is still running", "cancelled": "was cancelled"}
        raise click.ClickException(f"the workflow {outcome.get(view.state, view.state)}")


@workflow.command()
@click.argument("workflow_id")
@flag("--force", "Also cancel the failure and clean-up steps.")
@with_client
def cancel(cli: CliContext, /, workflow_id: str, force: bool) -> None:
    """Cancel a workflow's unfinished steps. Its failure and clean-up steps still run."""
    response = cli.run(lambda client: client.cancel_workflow(workflow_id, force=force), _status)
    if response.status == "unchanged":  # which is no error if an earlier request has cancelled it
        view = cli.call(lambda client: client.workflow(workflow_id, consistency="strong"))
        if view.state in ("succeeded", "failed"):
            raise click.ClickException(f"it is too late to cancel: the workflow has {view.state}")


@workflow.command()
@click.argument("workflow_id")
@with_client
def retry(cli: CliContext, /, workflow_id: str) -> None:
    """Resume an ended workflow at its failed steps, and keep its finished work."""
    if cli.run(lambda client: client.retry_workflow(workflow_id), _status).status == "unchanged":
        raise click.ClickException("the workflow has no failed step to retry")


def _read_workflow(file: str) -> NewWorkflow:
    document = read_json(f"@{file.removeprefix('@')}", "FILE", unique_keys=True)
    steps = document.get("steps") if isinstance(document, dict) else None
    for name, step in steps.items() if isinstance(steps, dict) else ():
        # msgspec's errors omit dict keys
        convert(step, NewStep, "FILE", path=f"steps.{printable(name)}")
    return convert(document, NewWorkflow, "FILE")


def _status(response: WorkflowCreated | WorkflowChanged) -> str:
    return output.key_values(("status", response.status), ("workflow", response.workflow_id))


def _table(summaries: Sequence[WorkflowSummary]) -> str:
    return output.table(
        ["workflow", "name", "state", "created", "finished", "steps"],
        [
            (
                one.workflow_id,
                one.name,
                _workflow_state(one),
                one.created_at,
                one.finished_at,
                _counts(one),
            )
            for one in summaries
        ],
        optional=("finished", "created"),
    )


def _workflow_state(workflow: WorkflowSummary) -> str:
    parked = workflow.parked_steps
    return f"{workflow.state} ({parked:,} parked)" if parked else workflow.state


def _counts(workflow: WorkflowSummary, steps: Iterable[StepView] = ()) -> dict[str, int]:
    """The API counts suspended steps as scheduled. Only the `steps` tell them apart."""
    counts = Counter(workflow.step_counts)
    shown = Counter(_state(step) for step in steps if step.state == "scheduled")
    scheduled = counts.pop("scheduled", 0)
    counts += (
        shown if shown.total() == scheduled else Counter({"scheduled or suspended": scheduled})
    )
    return dict(counts)


def _details(view: WorkflowView, reasons: Reasons, *, timeline: bool = False) -> str:
    text = output.key_values(
        ("workflow", view.workflow_id),
        ("name", view.name),
        ("state", _workflow_state(view)),
        ("cancel requested", view.cancel_requested or None),
        ("created", view.created_at),
        ("finished", view.finished_at),
        ("retries", view.retries or None),
        ("started by", view.started_by),
        ("queues", view.queues),
        ("steps", _counts(view, view.steps.values())),
    )
    if not view.steps:
        return text
    now_s = time.time()
    spans = {name: span for name, step in view.steps.items() if (span := _span(step, now_s))}
    if timeline:
        return f"{text}\n\n{_timeline(view, spans)}"
    rows = []
    notes = []
    for name, step in view.steps.items():
        reason = reasons.get(step.execution_id or "")
        detail = reason_text(reason) or _detail(step)
        took = _took(spans.get(name))
        rows.append((name, _state(step), took, step.queue, step.execution_id, detail))
        notes.append([*filter(None, [step.error]), *remedy_notes(reason)])
    headings = ["step", "state", "duration", "queue", "execution", "detail"]
    return f"{text}\n\n{output.table(headings, rows, notes=notes)}"


def _span(step: StepView, now_s: float) -> _Span | None:
    if step.started_at is None:
        return None
    start_s = datetime.fromisoformat(step.started_at).timestamp()
    end_s = datetime.fromisoformat(step.finished_at).timestamp() if step.finished_at else now_s
    # The end may be this machine's time, whose clock can be behind the cluster's.
    return start_s, max(start_s, end_s)


def _took(span: _Span | None) -> str | None:
    if span is None:
        return None
    seconds = span[1] - span[0]
    if seconds < 60:
        return f"{seconds * 1_000:.0f} ms" if seconds < 1 else f"{seconds:.1f} s"
    return str(timedelta(seconds=round(seconds)))


def _timeline(view: WorkflowView, spans: dict[str, _Span]) -> str:
    if not spans:
        return "none of these steps has started"
    first_s = min(start_s for start_s, _ in spans.values())
    last_s = max(end_s for _, end_s in spans.values())
    scale = _TIMELINE_WIDTH / max(last_s - first_s, 0.001)

    def bar(span: _Span) -> str:
        left = min(int((span[0] - first_s) * scale), _TIMELINE_WIDTH - 1)
        width = max(round((span[1] - first_s) * scale) - left, 1)
        return ("." * left + "#" * width).ljust(_TIMELINE_WIDTH, ".")

    return output.table(
        ["step", "state", "duration", "timeline"],
        [
            (name, _state(view.steps[name]), _took(span), bar(span))
            for name, span in sorted(spans.items(), key=lambda item: item[1])
        ],
    )


def _state(step: StepView) -> str:
    # The `reason` of a scheduled step says whether it is suspended, paused or parked.
    return (step.state == "scheduled" and step.reason) or step.state


def _detail(step: StepView) -> str:
    if step.waiting_for:
        return f"for {', '.join(step.waiting_for)}"
    return step.reason if step.result is None else output.abridged(step.result)
