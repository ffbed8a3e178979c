"""Metrics of the memory budget and of workflows. Every node reports the same."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.workflows import WorkflowState


def memory_metrics(memory: MemoryAccount) -> Iterator[Metric]:
    """Yield the metric families."""
    parts = GaugeMetricFamily(
        "timeball_state_bytes", "Size of the replicated state in memory, by part", labels=["part"]
    )
    for part in ("jobs", "workflows", "finished", "dead", "other"):
        parts.add_metric([part], float(getattr(memory, part)))
    yield parts
    yield GaugeMetricFamily(
        "timeball_state_budget_bytes",
        "Memory budget of the replicated state, or 0 if there is none",
        value=float(memory.budget.max_bytes),
    )
    yield GaugeMetricFamily(
        "timeball_state_budget_used_ratio",
        "Fraction of the memory budget in use. New work is refused at 0.8 at the latest.",
        value=memory.used / memory.limit if memory.budget.max_bytes else 0.0,
    )


def workflow_metrics(workflows: Workflows) -> Iterator[Metric]:
    """Yield the metric families."""
    yield CounterMetricFamily(
        "timeball_workflows_created",
        "Workflows created",
        value=float(workflows.totals[WorkflowState.RUNNING]),
    )
    ended = CounterMetricFamily(
        "timeball_workflows_ended",
        "Workflows that ended, by state. One that is retried ends again.",
        labels=["state"],
    )
    for state in WorkflowState:
        if state is not WorkflowState.RUNNING:
            ended.add_metric([state.name.lower()], float(workflows.totals[state]))
    yield ended
    yield GaugeMetricFamily(
        "timeball_workflows_running", "Workflows that are running", value=float(workflows.running)
    )
    yield GaugeMetricFamily(
        "timeball_workflow_steps_held",
        "Waiting and ended steps of running workflows, which count toward max_pending",
        value=float(workflows.held),
    )
