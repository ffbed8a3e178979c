"""Metrics of the memory budget. Every node reports the same."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric

from timeball.cluster.state.indexes.memory import MemoryAccount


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
