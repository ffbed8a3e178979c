"""Metrics of a node's connections: the memory that they hold, and their TLS certificates."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from timeball.cluster.http.server import HttpServer

if TYPE_CHECKING:  # slow to import, and needed only with TLS
    from timeball.cluster.tls import NodeTls


class HttpMetrics(Collector):
    """Reads the server's connections and buffer pools at scrape time."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families."""
        server = self._server
        yield GaugeMetricFamily(
            "timeball_http_connections", "Open HTTP connections", value=server.open_connections
        )
        yield GaugeMetricFamily(
            "timeball_http_connection_limit",
            "HTTP connections that this node accepts",
            value=server.max_connections,
        )
        held = GaugeMetricFamily(
            "timeball_http_buffer_bytes", "Bytes held or reserved for clients", labels=["pool"]
        )
        limit = GaugeMetricFamily(
            "timeball_http_buffer_limit_bytes", "Limit on the bytes held", labels=["pool"]
        )
        shortages = CounterMetricFamily(
            "timeball_http_buffer_shortages",
            "Requests and responses that were delayed, refused or dropped for lack of memory",
            labels=["pool", "action"],
        )
        for name, pool in (("requests", server.requests), ("responses", server.responses)):
            held.add_metric([name], pool.held)
            limit.add_metric([name], pool.limit)
            shortages.add_metric([name, "delayed"], pool.delayed)
            shortages.add_metric([name, "refused"], pool.refused)
            shortages.add_metric([name, "dropped"], pool.dropped)
        yield from (held, limit, shortages)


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
