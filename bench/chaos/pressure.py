"""Presses on the nodes' memory: one queue that asks for twice the budget, and slow readers."""

import asyncio
import itertools
import random
import socket
import ssl
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

import msgspec

from timeball.bench.chaos.feature_worker import HOARD, LARGE, LARGE_CHECKPOINTS, RETRY
from timeball.bench.chaos.proxied_cluster import ProxiedCluster
from timeball.bench.harness.probes import read_peak_mib
from timeball.bench.verify.checkers import Finding
from timeball.bench.verify.history import CreateSent, JobAcknowledged
from timeball.bench.verify.metrics import rank
from timeball.bench.verify.run import Run
from timeball.client import After, Client, NewJob, Overloaded, TimeballError
from timeball.client.api.refused_jobs import with_refusals

HOLD_MS = 20_000
"""How long a task sleeps with its checkpoints, and a large job waits."""
SUBMIT_MS = 10_000
PAGES = "pages"
PAGE_JOBS = 34
"""This many large jobs make a page of 2 MB."""
READ_BYTES = 4_096
"""What a slow reader takes each second."""
ARRIVALS_PER_S = 25
RECONNECT_S = (1.0, 10.0)
REACHED_PCT = 60
"""A cluster warns from here on. A refusal below this is not for a full budget."""
STALL_MS = 30_000
"""The longest wait of a create or a due job in the other queue."""
_ETHERNET_SEGMENT = 1_448
"""With the segments of 64 KiB that loopback has, the sender's kernel takes a whole page at once."""
_MIB = 2**20


class MemoryReport(msgspec.Struct):
    """The figures of a round under pressure. The other queue is that of the recorded load."""

    budget_mib: float = 0.0
    peak_state_mib: float = 0.0
    peak_node_mib: dict[str, float] = {}
    accepted: int = 0
    refused: int = 0
    """Jobs of the filling queue that did not fit the budget."""
    pages_begun: int = 0
    pages_refused: int = 0
    pages_requested: int = 0
    """Also by the readers that were dropped or refused, and came again."""
    other_accepted: int = 0
    other_refused: int = 0
    other_create_max_ms: float = 0.0
    other_lag_p50_ms: float = 0.0
    other_lag_p99_ms: float = 0.0
    other_lag_max_ms: float = 0.0


class Pressure:
    """Fills the budget if `fills`, runs `readers` slow readers, and measures the nodes."""

    def __init__(
        self, cluster: ProxiedCluster, hoarded: list[str], fills: bool, readers: int
    ) -> None:
        """The ids of the accepted executions are added to `hoarded`."""
        self.report = MemoryReport()
        self._cluster = cluster
        self._hoarded = hoarded
        self._fills = fills
        self._readers = readers
        self._trust = cluster.ca_file and ssl.create_default_context(cafile=cluster.ca_file)

    async def parts(self, client: Client, stop: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        """Store the readers' page, and return the loops to run until `stop`."""
        parts = [self._fill(stop)] if self._fills else []
        if self._readers:
            job = NewJob(queue=PAGES, payload={"data": LARGE}, schedule=After(delay_ms=86_400_000))
            page = [one.job_id for one in await client.create_many([job] * PAGE_JOBS)]
            parts.append(self._run_readers(client, page, stop))
        return parts

    async def measure(self) -> None:
        """Follow the peaks, until cancelled."""
        cluster = self._cluster
        report = self.report
        for name in itertools.cycle(cluster.names):
            peak_mib = read_peak_mib(cluster.pid(name))
            # A restarted node is a new process, whose peak begins again.
            report.peak_node_mib[name] = max(report.peak_node_mib.get(name, 0), peak_mib)
            if (view := await cluster.view(name)) and view.state_budget_bytes:
                report.budget_mib = round(view.state_budget_bytes / _MIB, 1)
                state_mib = round((view.state_bytes or 0) / _MIB, 1)
                report.peak_state_mib = max(report.peak_state_mib, state_mib)
            await asyncio.sleep(0.2)

    async def _fill(self, stop: asyncio.Event) -> None:
        """Keep as many tasks unfinished as would take twice the budget, and add large jobs."""
        task = NewJob(queue=HOARD, payload={"sleep_ms": HOLD_MS}, retry=RETRY)
        large = NewJob(
            queue=HOARD, payload={"data": LARGE}, schedule=After(delay_ms=HOLD_MS), retry=RETRY
        )
        async with Client(self._cluster.client_urls, timeout_ms=SUBMIT_MS) as client:
            while not stop.is_set():
                await asyncio.sleep(1)
                # `measure` supplies the budget. Until it has, this is 0 and nothing is submitted.
                fitting = int(self.report.budget_mib * _MIB / len(LARGE))
                with suppress(TimeballError):  # only what was acknowledged is checked
                    queue = await client.queue(HOARD)
                    missing = 2 * fitting // LARGE_CHECKPOINTS - queue.scheduled - queue.leased
                    # The batches stay small, so that each is acknowledged within the client's
                    # timeout.
                    tasks = [task] * min(missing, fitting // 10)
                    await self._submit(client, [large] * (fitting // 100) + tasks)

    async def _submit(self, client: Client, jobs: list[NewJob]) -> None:
        try:
            results = await with_refusals(client.create_many(jobs))
            refusals = [one.problem.detail for one in results if one.problem]
            self._hoarded += [one.execution_id for one in results if not one.problem]
        except Overloaded as error:
            refusals = [error.detail] * len(jobs)
        self.report.accepted = len(self._hoarded)
        # A busy cluster refuses jobs too, which would not show that the budget was reached.
        self.report.refused += sum("memory budget" in refusal for refusal in refusals)

    async def _run_readers(self, client: Client, page: list[str], stop: asyncio.Event) -> None:
        async with asyncio.TaskGroup() as group:
            readers = [group.create_task(self._keep_reading(n)) for n in range(self._readers)]
            await stop.wait()
            for reader in readers:
                reader.cancel()
        # These jobs are due in a day, and the round waits until no queue has unfinished work.
        for job_id in page:
            await client.cancel(job_id)

    async def _keep_reading(self, number: int) -> None:
        names = self._cluster.names
        await asyncio.sleep(number / ARRIVALS_PER_S)
        while True:
            self.report.pages_requested += 1
            with suppress(OSError):
                await self._read_page(names[number % len(names)])
            await asyncio.sleep(random.uniform(*RECONNECT_S))

    async def _read_page(self, name: str) -> None:
        """Connect directly and with a small window, so that only the node can hold the page."""
        address = self._cluster.settings.node(name).http
        request = (
            f"GET /v1/jobs?queue={PAGES}&limit={PAGE_JOBS} HTTP/1.1\r\nHost: {address}\r\n"
            f"Authorization: Bearer {self._cluster.api_key}\r\nConnection: close\r\n\r\n"
        )
        loop = asyncio.get_running_loop()
        with socket.socket() as plain:
            plain.setblocking(False)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BYTES)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _ETHERNET_SEGMENT)
            await loop.sock_connect(plain, (address.host, address.port))
            reader, writer = await asyncio.open_connection(
                # The stream gets a duplicate, so the connection stays open after its abort.
                sock=plain.dup(),
                ssl=self._trust,
                server_hostname=address.host if self._trust else None,
            )
            try:
                writer.write(request.encode())
                status = await reader.readline()
            finally:
                writer.transport.abort()  # it would read ahead, so the rest is read from the socket
            if b" 200 " not in status:
                self.report.pages_refused += 1
                return
            self.report.pages_begun += 1
            while await loop.sock_recv(plain, READ_BYTES):  # noqa: ASYNC110 — slow on purpose
                await asyncio.sleep(1)

    def judge(self, run: Run) -> Finding:
        """Add how the other queue fared. It must keep working, and the pressure must be real."""
        report = self.report
        finding = Finding("pressure")
        sent = {one.request_id: one.jobs for one in run.of(CreateSent)}
        acknowledged = {(one.request_id, one.position) for one in run.of(JobAcknowledged)}
        finding.examined = report.other_accepted = len(acknowledged)
        report.other_refused = sum(sent.values()) - len(acknowledged)
        creates_us = [one.at_us - one.sent_us for one in run.creations.values()]
        report.other_create_max_ms = max(creates_us, default=0) // 1000
        firsts = [deliveries[0] for deliveries in run.deliveries.values()]
        lags_ms = sorted(one.startable_us // 1000 - one.due_ms for one in firsts) or [0]
        report.other_lag_p50_ms = rank(lags_ms, 50)
        report.other_lag_p99_ms = rank(lags_ms, 99)
        report.other_lag_max_ms = lags_ms[-1]
        if (waited_ms := max(report.other_create_max_ms, lags_ms[-1])) > STALL_MS:
            finding.violated("default", f"a create or a due job waited for {waited_ms} ms")
        if report.other_refused:
            finding.violated("default", f"{report.other_refused} of its jobs were not accepted")
        full = report.refused and report.peak_state_mib * 100 >= report.budget_mib * REACHED_PCT
        if self._fills and not full:
            finding.violated(HOARD, "the budget was never reached; run for longer")
        if self._readers and not report.pages_begun:
            finding.violated(PAGES, "no slow reader was sent a page")
        return finding
