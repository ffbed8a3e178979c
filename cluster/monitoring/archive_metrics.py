"""Prometheus metrics of a node's archive. They exist only while it is enabled."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from timeball.cluster.archive.service import ArchiveService


class ArchiveMetrics(Collector):
    """Reports what the node knows without asking the archive's process."""

    def __init__(self, archive: ArchiveService) -> None:
        self._archive = archive

    def collect(self) -> Iterator[Metric]:
        archive, status = self._archive, self._archive.status()
        summary = archive.storage.summary
        for name, description, value in (
            (
                "degraded",
                "1 while the archive is slow, full or failing.",
                status.state == "degraded",
            ),
            (
                "gaps",
                "Gaps that are yet to be filled from a peer.",
                len(summary.gaps) + (summary.evicted is not None),
            ),
            ("bytes", "Size of the archive's file.", status.bytes),
            ("executions", "Executions in the archive.", status.executions),
            ("buffered_bytes", "Records that wait in memory to be archived.", archive.feed.bytes),
            (
                "oldest_timestamp_seconds",
                "When the oldest archived execution finished (Unix time); 0 if there is none.",
                status.oldest_ms / 1_000,
            ),
        ):
            yield GaugeMetricFamily(f"timeball_archive_{name}", description, value=value)
        yield CounterMetricFamily(
            "timeball_archive_failures",
            "Failed writes, damaged data, and overflows of the buffer.",
            value=archive.storage.failures + archive.feed.overflows,
        )
        dropped = CounterMetricFamily(
            "timeball_archive_dead_letters_dropped",
            "Dead letters that the archive deleted for their age, its size or disk space.",
            labels=["cause"],
        )
        for cause, count in archive.storage.dropped.items():
            dropped.add_metric([cause], count)
        yield dropped
