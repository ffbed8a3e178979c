"""Runs the demo: a cluster, three workers, a series of failures, and verification.

`run_demo` starts the processes, runs the scenario, collects each node's final state, always stops
the processes, and checks the recorded history.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec

from timeball.bench.demo.expectations import Expectation, judge
from timeball.bench.demo.scenario import Scenario
from timeball.bench.harness.machine import machine, versions
from timeball.bench.harness.polling import node_observer, read_final_state
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.verify.checkers import Finding, check
from timeball.bench.verify.history import Recorder, read_history
from timeball.bench.verify.metrics import Figures, measure
from timeball.bench.verify.run import Run
from timeball.cluster.dev.local_cluster import LocalCluster

MIN_EXECUTIONS = 500
FAILOVER_LIMIT_MS = 1_500
AGREE_S = 5.0
CLIENT = "client"


class Outcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a demo: checker findings, planned failures and measurements."""

    findings: dict[str, Finding]
    planned: list[Expectation]
    figures: Figures
    run: Run
    seconds: float

    @property
    def failures(self) -> list[str]:
        """Why the demo failed, one sentence each; empty when it succeeded."""
        reasons = [
            f"{violation.rule}: {violation.subject}: {violation.detail}"
            for finding in self.findings.values()
            for violation in finding.violations
        ]
        reasons += [
            f"{rule}: the checker examined nothing"
            for rule, finding in self.findings.items()
            if not finding.examined
        ]
        reasons += [f"{p.name}: {p.what}: {p.seen}" for p in self.planned if not p.survived]
        figures = self.figures
        if figures.executions < MIN_EXECUTIONS:
            reasons.append(
                f"only {figures.executions} executions ran; expected at least {MIN_EXECUTIONS}"
            )
        if figures.failover_gap_ms is None or figures.failover_gap_ms > FAILOVER_LIMIT_MS:
            reasons.append(
                f"failover took {figures.failover_gap_ms} ms; the limit is {FAILOVER_LIMIT_MS} ms"
            )
        return reasons

    def as_json(self) -> bytes:
        """Render as one JSON object."""
        counts = {rule: len(finding.violations) for rule, finding in self.findings.items()}
        figures = msgspec.structs.asdict(self.figures)
        report = {
            "ok": not self.failures,
            "executions": figures.pop("executions"),
            **counts,
            "digests_agree": not self.findings["replicas"].violations,
            **figures,
            "planned": {planned.name: planned.survived for planned in self.planned},
            "failures": self.failures[:100],
            "examined": {rule: finding.examined for rule, finding in self.findings.items()},
            "seconds": self.seconds,
            "versions": versions(),
            "machine": machine(),
        }
        return msgspec.json.encode(report)


async def run_demo(directory: Path, show: Callable[[str], None]) -> Outcome:
    """Run the demo with all its files in `directory`. No process outlives the call.

    Raises `WaitTimedOut` if a step does not have its expected effect. Start-up errors propagate.
    """
    began = time.monotonic()
    async with AsyncExitStack() as stack:
        history = directory / f"{CLIENT}.history.jsonl"
        recorder = stack.enter_context(Recorder(history, CLIENT))
        show("Starting three nodes")
        cluster = await stack.enter_async_context(
            LocalCluster.in_directory(directory, cluster="demo")
        )
        urls = {name: cluster.url(name) for name in cluster.names}
        nodes = await stack.enter_async_context(node_observer(urls, recorder))
        client = await stack.enter_async_context(RecordingClient(cluster.urls, recorder))
        scenario = Scenario(cluster, nodes, client, directory, show)
        stack.push_async_callback(scenario.end)
        await scenario.run()
        show("Stopping the workers, comparing the nodes")
        await scenario.end()
        final = await read_final_state(client, nodes, len(urls), recorder.clock_us(), AGREE_S)
    show("Checking the recorded history")
    run = Run(read_history([history, *scenario.histories()]), final)
    return Outcome(
        findings=check(run),
        planned=judge(run),
        figures=measure(run),
        run=run,
        seconds=round(time.monotonic() - began, 1),
    )
