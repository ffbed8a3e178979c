"""Prometheus metrics of a node's TLS certificates. They exist only with `[tls]`."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from timeball.cluster.tls import NodeTls


class TlsMetrics(Collector):
    """Reports the certificates in use, which may differ from the files on disk."""

    def __init__(self, tls: NodeTls) -> None:
        self._tls = tls

    def collect(self) -> Iterator[Metric]:
        expiry = GaugeMetricFamily(
            "timeball_tls_certificate_expiry_timestamp_seconds",
            "When the node's certificate, or the CA that issued it, expires (Unix time).",
            labels=["certificate"],
        )
        for certificate, seconds in self._tls.expiry_s.items():
            expiry.add_metric([certificate], seconds)
        yield expiry
        yield GaugeMetricFamily(
            "timeball_tls_reload_failing",
            "1 while the TLS files on disk are invalid and the node uses the previous ones.",
            value=self._tls.reload_error is not None,
        )
