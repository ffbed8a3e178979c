"""Runs the demo: a cluster, three workers, a series of failures, and verification.

`run_demo` starts the processes, runs the scenario, collects each node's final state, always stops
the processes, and checks the recorded history.
"""

import time
from pathlib import Path

import msgspec

from timeball.bench.demo.expectations import Expectation, judge
from timeball.bench.demo.scenario import Scenario
from timeball.bench.harness.console import Show
from timeball.bench.harness.machine import machine, versions
from timeball.bench.harness.runner import Runner
from timeball.bench.verify.checkers import Finding, check
from timeball.bench.verify.history import history_files, read_history
from timeball.bench.verify.metrics import Figures, measure
from timeball.bench.verify.run import Run

MIN_EXECUTIONS = 500
FAILOVER_LIMIT_MS = 1_500
AGREE_S = 5.0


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
        reasons = [str(one) for finding in self.findings.values() for one in finding.violations]
        # The scenario gives every rule something to check, so an idle checker means a missed step.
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
        # None means that no failover was measured, which must not pass as a fast one.
        if figures.failover_gap_ms is None or figures.failover_gap_ms > FAILOVER_LIMIT_MS:
            reasons.append(
                f"failover took {figures.failover_gap_ms} ms; the limit is {FAILOVER_LIMIT_MS} ms"
            )
        return reasons

    def report(self) -> dict[str, object]:
        """Return the report that `--json` prints."""
        counts = {rule: len(finding.violations) for rule, finding in self.findings.items()}
        figures = msgspec.structs.asdict(self.figures)
        return {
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


async def run_demo(directory: Path, show: Show) -> Outcome:
    """Run the demo with all its files in `directory`. No process outlives the call.

    Raises `WaitTimedOut` if a step does not have its expected effect. Start-up errors propagate.
    """
    began = time.monotonic()
    async with Runner(directory, show) as runner:
        cluster = await runner.cluster(cluster="demo")
        nodes = await runner.nodes(cluster)
        client = await runner.recording_client(cluster.urls)
        scenario = Scenario(runner, cluster, nodes, client)
        await scenario.run()
        show("Stopping the workers, comparing the nodes")
        # The nodes' digests are comparable only at one log index, so all writes must end first.
        await scenario.workers.end()
        final = await nodes.final_state(client, AGREE_S)
    show("Checking the recorded history")
    run = Run(read_history(history_files(directory)), final)
    return Outcome(
        findings=check(run),
        planned=judge(run),
        figures=measure(run),
        run=run,
        seconds=round(time.monotonic() - began, 1),
    )
