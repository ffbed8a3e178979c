"""Metrics of workflows. They come from the replicated state, so every node reports the same."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.workflows import WorkflowState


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
