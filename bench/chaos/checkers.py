"""Checkers specific to chaos runs: recovery, node exits, logged errors and status reads."""

from __future__ import annotations

import signal
from collections import defaultdict

from timeball.bench.verify.checkers import Case, Checker, Finding
from timeball.bench.verify.history import (
    FaultInjected,
    FaultRecovered,
    JobAcknowledged,
    NodeEnded,
    NodeLoggedError,
    StatusRead,
)
from timeball.bench.verify.run import Run

FINAL_STATES = frozenset(("succeeded", "cancelled", "skipped"))
"""Terminal states of a one-shot job's execution."""


def check_recovery(run: Run) -> Finding:
    """After every fault, all nodes become ready again and a leader is serving."""
    case = Case("overcome")
    recovered = {event.number for event in run.of(FaultRecovered)}
    for injected in run.of(FaultInjected):
        case.examined += 1
        if injected.number not in recovered:
            case.violated(
                f"fault {injected.number}",
                f"{injected.kind} of {', '.join(injected.targets)} at {injected.at_us} us, and the "
                "cluster did not recover",
            )
    return case.finding()


def check_ended(run: Run) -> Finding:
    """A node exits only when it is signalled, and with code 0 after SIGTERM."""
    case = Case("ended")
    for ended in run.of(NodeEnded):
        case.examined += 1
        if ended.asked is None:
            case.violated(
                ended.node, f"exited unexpectedly at {ended.at_us} us with code {ended.code}"
            )
        elif ended.asked == "terminate" and ended.code != 0:
            case.violated(ended.node, f"exited with code {ended.code} after SIGTERM")
        elif ended.asked == "kill" and ended.code != -signal.SIGKILL:
            case.violated(ended.node, f"exited with code {ended.code} before it was killed")
    return case.finding()


def check_logged_errors(run: Run) -> Finding:
    """No node logs an error: an external fault is not a bug in the node."""
    case = Case("complaints")
    case.examined = len(run.final.nodes)
    for logged in run.of(NodeLoggedError):
        case.violated(logged.node, logged.line)
    return case.finding()


def check_reads(run: Run) -> Finding:
    """Status reads agree: one index shows one state, and a finished job stays finished.

    An acknowledged job that was found at an index is found at every later one, on any node.
    """
    case = Case("reads")
    acknowledged = {ack.job_id for ack in run.of(JobAcknowledged)}
    by_job: dict[str, list[StatusRead]] = defaultdict(list)
    for read in run.of(StatusRead):
        by_job[read.job_id].append(read)
    for job_id, reads in by_job.items():
        reads.sort(key=lambda read: read.applied_index)
        before: StatusRead | None = None
        for read in reads:
            case.examined += 1
            if before is not None:
                _compare(case, before, read)
            before = read
        if job_id not in acknowledged:
            case.violated(job_id, "a status was read for a job that was never acknowledged")
    return case.finding()


def _compare(case: Case, before: StatusRead, read: StatusRead) -> None:
    if read.state == before.state:
        return
    evidence = (
        f"{before.node} at {before.applied_index}: {before.state};"
        f" {read.node} at {read.applied_index}: {read.state}"
    )
    if read.applied_index == before.applied_index:
        case.violated(read.job_id, f"different states at the same log index: {evidence}")
    elif read.state is None:
        case.violated(read.job_id, f"a later read no longer found the job: {evidence}")
    elif before.state in FINAL_STATES:
        case.violated(read.job_id, f"a later read showed a finished job as unfinished: {evidence}")


RULES: dict[str, Checker] = {
    "overcome": check_recovery,
    "ended": check_ended,
    "complaints": check_logged_errors,
    "reads": check_reads,
}
"""The checkers, by rule name."""


def check_nodes(run: Run) -> dict[str, Finding]:
    """Run all chaos checkers, and return the findings by rule."""
    return {rule: checker(run) for rule, checker in RULES.items()}
