"""Checks recovery, node exits, logged errors and status reads, and measures delivery gaps."""

import itertools
import signal
from bisect import bisect_right

import msgspec

from timeball.bench.chaos.plan import KINDS
from timeball.bench.verify.checkers import Finding, Rules
from timeball.bench.verify.history import (
    Delivered,
    FaultHealed,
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
AHEAD_US = 25_000
"""Work due within this time after a fault may have been leased ahead, before the fault."""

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
    # `asked` is what the nemesis had sent to the node, and None if it had sent nothing.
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
        # A follower may lag, so reads are ordered by the log index that answered them, not by time.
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


class Gap(msgspec.Struct, frozen=True):
    """The delays caused by one fault, in milliseconds. None means that no delivery followed."""

    kind: str
    number: int
    first_fire_ms: float | None
    silence_ms: float | None


def gaps(run: Run) -> list[Gap]:
    """Measure every fault that the cluster recovered from, in order, as workers observed it.

    A fault's gap runs from its injection to the first delivery of a job that became due after it.
    If the fault left no majority, the gap is counted from the repair and includes process start-up.
    The silence is the longest time without any delivery before the cluster recovered.
    """
    received = sorted(run.of(Delivered), key=lambda delivery: delivery.at_us)
    arrivals_us = [delivery.at_us for delivery in received]
    healed = {event.number: event.at_us for event in run.of(FaultHealed)}
    recovered = {event.number: event.at_us for event in run.of(FaultRecovered)}
    found = []
    for injected in run.of(FaultInjected):
        # The rule `overcome` reports such a fault.
        if injected.number not in recovered:
            continue
        since = injected.at_us
        if KINDS[injected.kind].gap_from == "healing":
            since = healed[injected.number]
        first = next(
            (
                delivery.at_us - since
                for delivery in received[bisect_right(arrivals_us, since) :]
                if delivery.due_ms * 1000 >= since + AHEAD_US
            ),
            None,
        )
        start = bisect_right(arrivals_us, injected.at_us)
        end = bisect_right(arrivals_us, recovered[injected.number])
        # The first delivery after the recovery ends the last silence, so it is included.
        inside = arrivals_us[start : end + 1]
        silence = max(
            (later - earlier for earlier, later in itertools.pairwise([injected.at_us, *inside])),
            default=None,
        )
        found.append(Gap(injected.kind, injected.number, _ms(first), _ms(silence)))
    return found


def _ms(span_us: int | None) -> float | None:
    return None if span_us is None else round(span_us / 1000, 1)
