"""Checkers specific to chaos runs: recovery, node exits, logged errors and status reads."""

from __future__ import annotations

import itertools
import signal

from timeball.bench.verify.checkers import Finding, Rules
from timeball.bench.verify.history import (
    FaultInjected,
    FaultRecovered,
    JobAcknowledged,
    NodeEnded,
    NodeLoggedError,
    StatusRead,
)
from timeball.bench.verify.run import Run, grouped

FINAL_STATES = frozenset(("succeeded", "cancelled", "skipped"))
"""Terminal states of a one-shot job's execution."""

RULES = Rules()


@RULES.rule("overcome")
def check_recovery(run: Run, finding: Finding) -> None:
    """After every fault, all nodes become ready again and a leader is serving."""
    recovered = {event.number for event in run.of(FaultRecovered)}
    for injected in finding.examine(run.of(FaultInjected)):
        if injected.number not in recovered:
            finding.violated(
                f"fault {injected.number}",
                f"{injected.kind} of {', '.join(injected.targets)} at {injected.at_us} us, and the "
                "cluster did not recover",
            )


@RULES.rule("ended")
def check_ended(run: Run, finding: Finding) -> None:
    """A node exits only when it is signalled, and with code 0 after SIGTERM."""
    for ended in finding.examine(run.of(NodeEnded)):
        if ended.asked is None:
            finding.violated(
                ended.node, f"exited unexpectedly at {ended.at_us} us with code {ended.code}"
            )
        elif ended.asked == "terminate" and ended.code != 0:
            finding.violated(ended.node, f"exited with code {ended.code} after SIGTERM")
        elif ended.asked == "kill" and ended.code != -signal.SIGKILL:
            finding.violated(ended.node, f"exited with code {ended.code} before it was killed")


@RULES.rule("complaints")
def check_logged_errors(run: Run, finding: Finding) -> None:
    """No node logs an error: an external fault is not a bug in the node."""
    finding.examined = len(run.final.nodes)
    for logged in run.of(NodeLoggedError):
        finding.violated(logged.node, logged.line)


@RULES.rule("reads")
def check_reads(run: Run, finding: Finding) -> None:
    """Status reads agree: one index shows one state, and a finished job stays finished.

    An acknowledged job that was found at an index is found at every later one, on any node.
    """
    acknowledged = {ack.job_id for ack in run.of(JobAcknowledged)}
    for job_id, reads in grouped(finding.examine(run.of(StatusRead)), lambda r: r.job_id).items():
        reads.sort(key=lambda read: read.applied_index)
        for before, read in itertools.pairwise(reads):
            _compare(finding, before, read)
        if job_id not in acknowledged:
            finding.violated(job_id, "a status was read for a job that was never acknowledged")


def _compare(finding: Finding, before: StatusRead, read: StatusRead) -> None:
    if read.state == before.state:
        return
    evidence = (
        f"{before.node} at {before.applied_index}: {before.state};"
        f" {read.node} at {read.applied_index}: {read.state}"
    )
    if read.applied_index == before.applied_index:
        finding.violated(read.job_id, f"different states at the same log index: {evidence}")
    elif read.state is None:
        finding.violated(read.job_id, f"a later read no longer found the job: {evidence}")
    elif before.state in FINAL_STATES:
        finding.violated(
            read.job_id, f"a later read showed a finished job as unfinished: {evidence}"
        )
