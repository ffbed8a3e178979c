"""Metrics of why jobs wait, which only the leader has."""

import asyncio
from collections import defaultdict

from prometheus_client.core import Metric

from timeball.cluster.health.wait_causes import STUCK_CAUSES
from timeball.cluster.monitoring.families import LEADER, gauge
from timeball.cluster.monitoring.queue_metrics import LABELLED_QUEUES, OTHER_QUEUES
from timeball.cluster.services.node import Services

_SLICE = 250
"""The queues and groups of jobs that are judged per loop iteration."""


async def wait_families(services: Services) -> list[Metric]:
    """Judge every queue."""
    if (diagnosis := services.diagnosis()) is None:
        return []
    stuck = defaultdict[tuple[str, str], float](float)
    backlog = defaultdict[str, float](float)
    yielded_at = 0
    # The list is a copy, because queues come and go while this yields to the loop.
    for place, name in enumerate([*services.state.queue_names, *diagnosis.queues_without_jobs()]):
        label = name if place < LABELLED_QUEUES else OTHER_QUEUES
        # Every queue has a sample, so that a graph shows zero instead of a gap.
        backlog.setdefault(label, 0)
        for delay in diagnosis.of_queue(name):
            key = (label, delay.cause.label)
            age_s = delay.waited_ms / 1000
            # A wait that an operator has asked for is in neither metric, until it counts as stuck.
            if delay.is_stuck:
                stuck[key] = max(stuck[key], age_s)
            elif delay.is_backlog:
                backlog[label] = max(backlog[label], age_s)
        if place + diagnosis.examined >= yielded_at + _SLICE:
            yielded_at = place + diagnosis.examined
            await asyncio.sleep(0)
    return [
        gauge(
            "stuck_age_seconds",
            "Longest wait of the jobs that are stuck, by cause. "
            f"A queue without any has no sample{LEADER}",
            stuck,
            ("queue", "cause"),
        ),
        # The alert rules join with this, so that they need no copy of the severities and remedies.
        gauge(
            "stuck_cause_info",
            f"1 for each cause of stuck jobs, with its severity and remedy as labels{LEADER}",
            {(cause.label, cause.severity, cause.remedy): 1 for cause in STUCK_CAUSES},
            ("cause", "severity", "remedy"),
        ),
        gauge(
            "backlog_age_seconds",
            f"Longest wait of the due jobs that are neither stuck nor held back on purpose{LEADER}",
            backlog,
            "queue",
        ),
    ]
