"""Verifies that each failure the demo plans actually occurred and was survived.

A run without failures proves little, so the demo also fails if one of its faults missed its target.
Each expectation reports what was observed.
"""

from collections import Counter
from collections.abc import Callable

import msgspec

from timeball.bench.harness import workload
from timeball.bench.verify.history import (
    Delivered,
    HandlerStarted,
    JobAcknowledged,
    ProcessSignalled,
    ReplayAcknowledged,
)
from timeball.bench.verify.metrics import failover_gap, leader_kills, next_leader
from timeball.bench.verify.run import Run
from timeball.client.messages import ExecutionView

LOAD_OVER_FAILOVER = 10
"""Minimum executions due during the leaderless gap for a failover to count as under load."""


class Expectation(msgspec.Struct, frozen=True):
    """One planned failure: whether it occurred and was survived, with the evidence."""

    name: str
    what: str
    survived: bool
    seen: str


def judge(run: Run) -> list[Expectation]:
    """Check every planned failure."""
    return [Expectation(name, what, *observe(run)) for name, (what, observe) in _PLAN.items()]


def _executions(run: Run, label: str) -> list[ExecutionView]:
    return [
        view
        for creation in run.creations.values()
        if creation.label == label
        for view in run.executions_by_job.get(creation.job_id, [])
    ]


def _outcomes(view: ExecutionView) -> list[str]:
    return [attempt.outcome for attempt in view.attempts]


def _flaky(run: Run) -> tuple[bool, str]:
    wanted = ["failed"] * workload.FLAKY_FAILURES + ["succeeded"]
    views = _executions(run, workload.FLAKY)
    seen = "; ".join(" → ".join(_outcomes(view)) for view in views) or "the job never ran"
    return bool(views) and all(_outcomes(view) == wanted for view in views), seen


def _poison(run: Run) -> tuple[bool, str]:
    replays = {replay.execution_id: replay for replay in run.of(ReplayAcknowledged)}
    for view in _executions(run, workload.POISON):
        outcomes = _outcomes(view)
        wanted = ["failed"] * workload.POISON_ATTEMPTS + ["succeeded"]
        replay = replays.get(view.execution_id)
        if replay is not None and replay.status == "replayed":
            seen = f"dead after {outcomes.count('failed')} attempts, replayed, then {view.state}"
            return outcomes == wanted and view.state == "succeeded", seen
    return False, "the job was not dead-lettered and replayed"


def _worker_killed(run: Run) -> tuple[bool, str]:
    # `led` marks the kill of the leader. The demo's only other kill is that of a worker.
    kills = [s for s in run.of(ProcessSignalled) if s.signal == "kill" and not s.led]
    for view in _executions(run, workload.CRASH):
        for kill in kills:
            holders = run.deliveries.get(view.execution_id, [])
            held = [d for d in holders if d.source == kill.process and d.at_us < kill.at_us]
            again = [d for d in holders if d.source != kill.process and d.at_us > kill.at_us]
            if held and again:
                took_ms = (again[0].at_us - kill.at_us) // 1000
                seen = (
                    f"{kill.process} died while running it; redelivered to {again[0].source} "
                    f"{took_ms} ms later; {view.state}"
                )
                return view.state == "succeeded", seen
    return False, "no execution was redelivered from a killed worker"


def _zombie(run: Run) -> tuple[bool, str]:
    woken = {s.process: s.at_us for s in run.of(ProcessSignalled) if s.signal == "continue"}
    for view in _executions(run, workload.ZOMBIE):
        answers = run.answers.get(view.execution_id, [])
        # A worker that was never stopped is not in `woken`, and the default then makes this false.
        late = next((a for a in answers if a.sent_us > woken.get(a.source, a.sent_us)), None)
        won = next((a for a in answers if a.kind == "complete" and a.verdict == "accepted"), None)
        if late is not None and won is not None:
            # Only a report during the other worker's lease tests the fencing token.
            when = "while" if late.at_us < won.sent_us else "after"
            seen = f"{late.source} reported late, {when} {won.source} held it: {late.verdict}"
            fenced = late.verdict == "stale" and when == "while" and late.source != won.source
            return fenced and view.state == "succeeded", seen
    return False, "no late report came from a worker that had been stopped"


def _keyed(run: Run) -> tuple[bool, str]:
    acks = [a for a in run.of(JobAcknowledged) if a.idempotency_key == workload.KEY]
    statuses = [ack.status for ack in acks]
    jobs = {ack.job_id for ack in acks}
    survived = statuses == ["created", "duplicate"] and len(jobs) == 1
    return survived, f"{len(acks)} creates answered {', '.join(statuses)}: {len(jobs)} job"


def _cancelled(run: Run) -> tuple[bool, str]:
    views = _executions(run, workload.UNWANTED)
    deliveries = [d for view in views for d in run.deliveries.get(view.execution_id, [])]
    states = ", ".join(view.state for view in views) or "gone"
    survived = [view.state for view in views] == ["cancelled"] and not deliveries
    return survived, f"{states}, {len(deliveries)} deliveries"


def _leader_killed(run: Run) -> tuple[bool, str]:
    for kill in leader_kills(run):
        leader = next_leader(run, kill)
        # A pause that begins after the next leader was seen may come after the load has ended.
        gap = failover_gap(run, kill, leader.at_us - kill.at_us) if leader else None
        if leader is None or gap is None:
            return False, f"{kill.process} died and no node took over"
        start, end = gap
        due = [d for d in run.of(Delivered) if start <= d.due_ms * 1000 <= end]
        seen = (
            f"{kill.process} died, {leader.leader} leads term {leader.term}; {len(due)} "
            f"executions became due in the {(end - start) // 1000} ms gap"
        )
        return len(due) >= LOAD_OVER_FAILOVER, seen
    return False, "no leader was killed"


def _leader_returned(run: Run) -> tuple[bool, str]:
    for kill in leader_kills(run):
        returned = any(
            s.process == kill.process and s.signal == "start" and s.at_us > kill.at_us
            for s in run.of(ProcessSignalled)
        )
        view = next((node for node in run.final.nodes if node.node == kill.process), None)
        if returned and view is not None:
            highest = max(node.applied_index for node in run.final.nodes)
            seen = f"{kill.process} applied entry {view.applied_index} of {highest}"
            return view.applied_index == highest, seen
    return False, "the node did not rejoin"


def _workflow(run: Run) -> tuple[bool, str]:
    kills = leader_kills(run)
    if len(run.final.workflows) != 1 or not kills:
        return False, f"{len(run.final.workflows)} workflows, {len(kills)} leaders killed"
    (workflow,) = run.final.workflows
    started_us: dict[str, int] = {}
    reported_us: dict[str, int] = {}
    for name, step in workflow.steps.items():
        deliveries = run.deliveries.get(step.execution_id or "", [])
        answers = run.answers.get(step.execution_id or "", [])
        sent_us = [answer.sent_us for answer in answers if answer.kind == "complete"]
        if step.state != "succeeded" or not deliveries or not sent_us:
            return False, f"step {name} is {step.state}, after {len(deliveries)} deliveries"
        started_us[name] = deliveries[0].at_us
        # The send counts, because a child may be delivered before its parent's worker has a
        # response.
        reported_us[name] = min(sent_us)
        for parent in step.after:
            if started_us[name] < reported_us[parent]:
                return False, f"step {name} started before {parent} had ended"
    before = sum(at_us < kills[0].at_us for at_us in started_us.values())
    after = len(started_us) - before
    seen = f"{before} steps before the kill and {after} after it, in order; {workflow.state}"
    # With all steps on one side of the kill, the workflow would not have met the failover.
    return workflow.state == "succeeded" and before > 0 and after > 0, seen


def _durable(run: Run) -> tuple[bool, str]:
    kills = leader_kills(run)
    charges = [start for start in run.of(HandlerStarted) if start.label == workload.CHECKPOINT]
    for view in _executions(run, workload.DURABLE):
        deliveries = run.deliveries.get(view.execution_id, [])
        if kills and deliveries and deliveries[0].at_us < kills[0].at_us < deliveries[-1].at_us:
            seen = f"resumptions: {len(deliveries) - 1}; checkpoint runs: {len(charges)}"
            # Each resumption replays the handler, so a second charge would mean a lost checkpoint.
            is_right = view.result == {"approved_by": workload.APPROVER}
            return is_right and len(charges) == 1, f"{seen}; {view.state}"
    return False, "no durable task waited through the leader's death"


def _all_kinds(run: Run) -> tuple[bool, str]:
    kinds = (workload.IMMEDIATE, workload.DELAYED, workload.INTERVAL, workload.CRON)
    labels = Counter(started.label for started in run.of(HandlerStarted))
    seen = ", ".join(f"{labels[kind]} {kind}" for kind in kinds)
    return all(labels[kind] for kind in kinds), seen


_PLAN: dict[str, tuple[str, Callable[[Run], tuple[bool, str]]]] = {
    "every_kind_ran": ("Jobs of every kind ran", _all_kinds),
    "leader_killed": ("Leader killed (SIGKILL) under load", _leader_killed),
    "leader_returned": ("Killed leader restarted and caught up", _leader_returned),
    "workflow_survived": ("Workflow runs through the leader's death", _workflow),
    "durable_task_resumed": ("Durable task waits through the leader's death", _durable),
    "worker_killed": ("Worker killed (SIGKILL) during a job", _worker_killed),
    "worker_stopped": ("Worker stopped past its lease, completes late", _zombie),
    "job_failed_twice": ("Job fails twice before it succeeds", _flaky),
    "job_poisoned": ("Failing job is dead-lettered, then replayed", _poison),
    "job_created_twice": ("Same job created twice, one idempotency key", _keyed),
    "job_cancelled": ("Job cancelled before it is due", _cancelled),
}
