"""Serves `/healthz`, `/readyz` and `/metrics` for all the processes of a worker, in a thread.

It runs in the first process, which is the worker itself or its supervisor. When a worker turns into
a supervisor, the listening socket and the counters are kept.
"""

import logging
import os
import re
import socket
import threading
from collections import Counter
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

from timeball.client.worker.hosting.discovery import WorkerStartError
from timeball.client.worker.hosting.health.metrics import ProcessCounters, family
from timeball.client.worker.hosting.health.probe import STARTING, Probe, ProcessCondition, Report

log = logging.getLogger("timeball.worker")

_ADDRESS = re.compile(r"(?:\[([^]]+)\]|([^:/\s]*)):([0-9]{1,5})")

Saved = tuple[int, ProcessCounters]
"""The listening socket and the counters, for `exec`."""


class HealthServer:
    """Listens at `HOST:PORT`, or continues a saved server. Raises `WorkerStartError`."""

    def __init__(self, source: str | Saved) -> None:
        self.probe: Probe | None = None
        """Set if this process runs jobs itself."""
        self._supervised: tuple[Sequence[ProcessCondition], Sequence[Report]] | None = None
        self._lock = threading.Lock()
        if isinstance(source, str):
            listener = _listen(source)
            self._totals = ProcessCounters()
        else:
            listener = socket.socket(fileno=source[0])
            self._totals = source[1]
            # `save` has set this for `exec`. A child that inherited the socket would keep the port.
            listener.set_inheritable(False)
        self._http = _Server(listener, self)
        threading.Thread(
            target=self._http.serve_forever, args=(0.2,), name="timeball-health", daemon=True
        ).start()
        host, port = listener.getsockname()[:2]
        host = f"[{host}]" if ":" in host else host
        log.info("serving /healthz, /readyz and /metrics at http://%s:%d", host, port)

    def close(self) -> None:
        self._http.shutdown()
        self._http.server_close()

    def save(self) -> Saved:
        """Stop responding, so that requests wait for the server that continues this one."""
        self._http.shutdown()
        self._collect()
        os.set_inheritable(self._http.fileno(), True)
        return self._http.fileno(), self._totals

    def add(self, counters: ProcessCounters) -> None:
        with self._lock:
            self._totals.add(counters)

    def publish(self, conditions: Sequence[ProcessCondition], reports: Sequence[Report]) -> None:
        """Set the condition of each place of the supervisor, and the reports of its processes."""
        self._supervised = conditions, reports

    def respond(self, path: str) -> tuple[int, str]:
        conditions, reports = self._collect()
        ready = sum(not one.problem for one in conditions)
        # A restart would end the healthy processes too, so one of them is enough.
        live = any(one.live for one in conditions)
        if path == "/metrics":
            with self._lock:
                counters = self._totals.render()
            return 200, counters + _render_gauges(live, ready, reports)
        if path not in ("/healthz", "/readyz"):
            return 404, "not found; use /healthz, /readyz or /metrics\n"
        lines = [one.problem or "ok" for one in conditions]
        if len(set(lines)) == 1:
            del lines[1:]
        else:
            lines = [f"process {number}: {line}" for number, line in enumerate(lines, 1)]
        passes = live if path == "/healthz" else ready > 0
        return 200 if passes else 503, "\n".join(lines) + "\n"

    def _collect(self) -> tuple[Sequence[ProcessCondition], Sequence[Report]]:
        if self.probe is None:
            return self._supervised or ([STARTING], [])
        with self._lock:
            own = self.probe.report()
            # A report has only what was counted since the last one.
            self._totals.add(own.counters)
        # A process with a stuck task supervises its replacement, whose condition then counts.
        conditions, reports = self._supervised or ([own.condition], [])
        return conditions, [own, *reports]


def _render_gauges(live: bool, ready: int, reports: Sequence[Report]) -> str:
    busy = Counter[str]()
    capacity = Counter[str]()
    for report in reports:
        for queue, slots in report.slots.items():
            busy[queue] += slots[0]
            capacity[queue] += slots[1]
    by_queue = (
        ("busy_slots", "Jobs that are running.", busy),
        ("slots", "Jobs that the claiming processes can run at once.", capacity),
    )
    plain = (
        ("live", "1 unless the worker needs a restart.", int(live)),
        ("ready_processes", "Worker processes that can do work.", ready),
    )
    families = []
    for name, text, values in by_queue:
        samples = (("", {"queue": queue}, count) for queue, count in values.items())
        families.append(family(name, "gauge", text, samples))
    for name, text, value in plain:
        families.append(family(name, "gauge", text, [("", {}, value)]))
    return "".join(families)


def _listen(address: str) -> socket.socket:
    found = _ADDRESS.fullmatch(address)
    if found is None or int(found[3]) > 65_535:
        raise WorkerStartError(
            f"the health address must be HOST:PORT, such as 127.0.0.1:9400, or :9400 for all "
            f"interfaces; got {address!r}"
        )
    host = found[1] or found[2]
    port = int(found[3])
    both = not host and socket.has_dualstack_ipv6()
    kind = socket.AF_INET6 if both or found[1] else socket.AF_INET
    try:
        return socket.create_server((host, port), family=kind, dualstack_ipv6=both)
    except (OSError, TypeError) as error:  # TypeError: the host name cannot be encoded
        raise WorkerStartError(f"cannot serve health checks at {address}: {error}") from None


class _Server(ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, listener: socket.socket, health: HealthServer) -> None:
        super().__init__(listener.getsockname(), _Handler, bind_and_activate=False)
        # The base class always makes a socket of its own, but ours may come from before `exec`.
        self.socket.close()
        self.socket = listener
        self.health = health

    def handle_error(self, *_: Any) -> None:
        log.debug("a health request failed", exc_info=True)


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    timeout = 5

    def do_GET(self) -> None:
        status, text = self.server.health.respond(self.path.partition("?")[0])
        body = text.encode("utf-8", "replace")
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, *_: Any) -> None:
        """Log nothing: probes arrive every few seconds."""
