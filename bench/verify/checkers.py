"""Checks the guarantees that must hold in every run, whatever faults occurred.

Each checker reads a `Run` (the recorded history and the cluster's final state) and fills in a
`Finding`: how many items it examined, and every violation with its evidence. Checkers know nothing
of the cluster's internals, so a bug there cannot hide itself.

A checker that examined nothing has proved nothing; `examined` shows that.
"""

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator

import msgspec

from timeball.bench.verify.history import (
    CreateSent,
    Delivered,
    HandlerStarted,
    JobAcknowledged,
    ReplayAcknowledged,
)
from timeball.bench.verify.run import Run, instant_ms
from timeball.client.messages import After, At, Cron, Every

SETTLED_MS = 2_000
"""Work due this long before the final state was read must have been delivered by then."""
CRON_PERIODS_MS = {
    "* * * * * *": 1_000,
    "*/2 * * * * *": 2_000,
    "* * * * *": 60_000,
    "0 * * * * *": 60_000,
}
"""The expressions that runs use. Each fires at the multiples of its period in any time zone,
because all UTC offsets are whole minutes.
"""


class Violation(msgspec.Struct, frozen=True):
    """A broken guarantee: the job, execution or node concerned, and the evidence."""

    rule: str
    subject: str
    detail: str

    def __str__(self) -> str:
        return f"{self.rule}: {self.subject}: {self.detail}"


class Finding(msgspec.Struct):
    """The result of one rule's checks."""

    rule: str
    examined: int = 0
    violations: list[Violation] = []

    def examine[T](self, items: Iterable[T]) -> Iterator[T]:
        """Count each item as it is taken."""
        for item in items:
            self.examined += 1
            yield item

    def violated(self, subject: str, detail: str) -> None:
        self.violations.append(Violation(self.rule, subject, detail))


Checker = Callable[[Run, Finding], None]


class Rules(dict[str, Checker]):
    """Checkers, by rule name."""

    def rule(self, name: str) -> Callable[[Checker], Checker]:
        """Return a decorator that adds a checker."""
        return lambda checker: self.setdefault(name, checker)

    def check(self, run: Run, *names: str) -> dict[str, Finding]:
        """Run the named checkers, or all. Return the findings by rule."""
        findings = {name: Finding(name) for name in names or self}
        for name, finding in findings.items():
            self[name](run, finding)
        return findings


RULES = Rules()
check = RULES.check


@RULES.rule("lost")
def check_lost(run: Run, finding: Finding) -> None:
    """Nothing acknowledged is lost: jobs, accepted completions, cancels and replays."""
    for creation in finding.examine(run.creations.values()):
        if creation.job_id not in run.jobs:
            finding.violated(creation.job_id, f"acknowledged at {creation.at_us} us, now unknown")
        elif not run.executions_by_job.get(creation.job_id) and not _may_have_none(run, creation):
            finding.violated(creation.job_id, "acknowledged, but has no execution")
    _completions_lost(run, finding)
    _cancels_lost(run, finding)
    _replays_lost(run, finding)


def _may_have_none(run: Run, creation: JobAcknowledged) -> bool:
    # A recurring job may be cancelled before its first occurrence exists.
    return creation.job_id in run.cancels and isinstance(creation.schedule, Every | Cron)


def _completions_lost(run: Run, finding: Finding) -> None:
    for execution_id, answers in run.answers.items():
        accepted = [answer for answer in answers if answer.verdict == "accepted"]
        if not accepted:
            continue
        finding.examined += len(accepted)
        view = run.executions.get(execution_id)
        if view is None:
            finding.violated(execution_id, f"token {accepted[-1].token} reported, now unknown")
            continue
        tokens = {attempt.token: attempt.outcome for attempt in view.attempts}
        for answer in accepted:
            if answer.token not in tokens:
                finding.violated(execution_id, f"no attempt has the accepted token {answer.token}")
            elif answer.kind == "complete" and (
                view.state != "succeeded" or tokens[answer.token] != "succeeded"
            ):
                finding.violated(
                    execution_id,
                    f"completion with token {answer.token} was accepted, now {view.state}"
                    f" with that attempt {tokens[answer.token]}",
                )


def _cancels_lost(run: Run, finding: Finding) -> None:
    delivered = {delivery.token for delivery in run.of(Delivered)}
    for job_id, cancel in finding.examine(run.cancels.items()):
        view = run.jobs.get(job_id)
        if view is not None and view.state != "cancelled":
            finding.violated(job_id, f"cancel acknowledged ({cancel.status}), now {view.state}")
        for execution in run.executions_by_job.get(job_id, []):
            for attempt in execution.attempts:
                if attempt.outcome == "released" and attempt.token not in delivered:
                    continue  # leased ahead of its due time, and released by then
                if instant_ms(attempt.claimed_at) * 1000 > cancel.at_us:
                    finding.violated(
                        execution.execution_id,
                        f"claimed at {attempt.claimed_at}, after the acknowledged cancel",
                    )


def _replays_lost(run: Run, finding: Finding) -> None:
    for replay in run.of(ReplayAcknowledged):
        if replay.status != "replayed":
            continue
        finding.examined += 1
        view = run.executions.get(replay.execution_id)
        attempts = [] if view is None else view.attempts
        later = any(instant_ms(one.claimed_at) >= replay.sent_us // 1000 for one in attempts)
        # A replayed execution may pass its expiry while it waits, and then gets no attempt.
        expired = view is not None and view.reason == "expired"
        if view is None or (view.state in ("dead", "skipped") and not later and not expired):
            finding.violated(replay.execution_id, "replay acknowledged, but never attempted again")


@RULES.rule("early")
def check_early(run: Run, finding: Finding) -> None:
    """Nothing may start, or starts, before its due time or the time that was requested."""
    started_us = {start.token: start.at_us for start in run.of(HandlerStarted)}
    for delivery in finding.examine(run.of(Delivered)):
        floor_ms = max(delivery.due_ms, delivery.nominal_ms)
        creation = run.creations.get(delivery.job_id)
        if creation is not None:
            floor_ms = max(floor_ms, _earliest_ms(creation))
        at_us = min(delivery.startable_us, started_us.get(delivery.token, delivery.startable_us))
        if at_us < floor_ms * 1000:
            finding.violated(
                delivery.execution_id,
                f"received by {delivery.source} for a start at {at_us} us,"
                f" {floor_ms * 1000 - at_us} us before {floor_ms} ms",
            )
    for view in run.final.executions:
        # A backfill's repeat is for an earlier time than the one in its id.
        time = view.scheduled_at if view.origin == "backfill" else None
        time = time or view.nominal_at
        for attempt in view.attempts:
            if instant_ms(attempt.claimed_at) < instant_ms(time):
                finding.violated(
                    view.execution_id,
                    f"claimed at {attempt.claimed_at}, nominal time {time}",
                )


def _earliest_ms(creation: JobAcknowledged) -> int:
    """The earliest time at which the creator may see any execution of the job."""
    # The cluster counts from a moment between the send and the response, so only the send is a safe
    # bound.
    sent_ms = creation.sent_us // 1000
    match creation.schedule:
        case At(time=time):
            return _epoch_ms(time)
        case After(delay_ms=delay_ms):
            return sent_ms + delay_ms
        case _:
            return sent_ms


def _epoch_ms(time: str | int) -> int:
    return time if isinstance(time, int) else instant_ms(time)


@RULES.rule("double_accepted")
def check_double_accepted(run: Run, finding: Finding) -> None:
    """At most one completion of an execution is accepted, and no lease follows it."""
    for execution_id, answers in run.answers.items():
        completions = [a for a in answers if a.kind == "complete" and a.verdict == "accepted"]
        finding.examined += len(completions)
        if len(completions) > 1:
            holders = ", ".join(
                f"{answer.source} with token {answer.token}" for answer in completions
            )
            finding.violated(execution_id, f"{len(completions)} completions accepted: {holders}")
        for completion in completions:
            for delivery in run.deliveries.get(execution_id, []):
                if delivery.token > completion.token:
                    finding.violated(
                        execution_id,
                        f"completion with token {completion.token} accepted from"
                        f" {completion.source}, yet {delivery.source} holds {delivery.token}",
                    )
    for view in run.final.executions:
        succeeded = [a.token for a in view.attempts if a.outcome == "succeeded"]
        if len(succeeded) > 1:
            finding.violated(view.execution_id, f"attempts {succeeded} all succeeded")


@RULES.rule("stale_accepted")
def check_stale_accepted(run: Run, finding: Finding) -> None:
    """A report is rejected if a later lease had reached a worker before it was sent."""
    for execution_id, answers in run.answers.items():
        deliveries = run.deliveries.get(execution_id, [])
        for answer in answers:
            newer = [
                delivery
                for delivery in deliveries
                # A report that was sent earlier may have been applied before the new lease.
                if delivery.token > answer.token and delivery.at_us < answer.sent_us
            ]
            if not newer:
                continue
            finding.examined += 1
            if answer.verdict == "accepted":
                finding.violated(
                    execution_id,
                    f"{answer.kind} of {answer.source} with token {answer.token} accepted,"
                    f" though {newer[0].source} held {newer[0].token} before it was sent",
                )


def nominal_times(creation: JobAcknowledged, until_ms: int) -> range:
    """Compute the nominal times (epoch ms) of a recurring job, without the planner under test.

    They start after the create was *sent*. The caller decides whether times before its response
    belong to the job. They end at `until_ms` or the schedule's `until`. Raises ValueError for a
    schedule that is not plain arithmetic.
    """
    match schedule := creation.schedule:
        case Cron(expression=expression) if expression in CRON_PERIODS_MS:
            anchor_ms = 0
            step_ms = CRON_PERIODS_MS[expression]
        case Every(anchor=anchor, interval_ms=step_ms) if anchor is not None:
            anchor_ms = _epoch_ms(anchor)
        case Every(interval_ms=step_ms) if creation.next_fires:
            # It is anchored at its creation, and only the cluster knows the millisecond.
            anchor_ms = instant_ms(creation.next_fires[0])
        case _:
            raise ValueError(f"job {creation.job_id}: cannot enumerate {schedule}")
    if schedule.start is not None or schedule.max_runs is not None or schedule.exclude:
        raise ValueError(f"job {creation.job_id}: cannot enumerate with start, max_runs or exclude")
    if schedule.until is not None:
        until_ms = min(until_ms, _epoch_ms(schedule.until))
    steps = max(0, (creation.sent_us // 1000 - anchor_ms) // step_ms + 1)
    return range(anchor_ms + steps * step_ms, until_ms + 1, step_ms)


@RULES.rule("missed_occurrences")
def check_missed_occurrences(run: Run, finding: Finding) -> None:
    """Every nominal time of a recurring job, from its creation to its end, has its execution.

    A job that does not catch up on all may coalesce nominal times, if it counts them.
    """
    for creation, expected in _expected_nominals(run):
        found = {instant_ms(v.nominal_at) for v in run.executions_by_job.get(creation.job_id, [])}
        acked_ms = creation.at_us // 1000
        # A time before the response may precede the job's creation, so it is not required.
        missing = [nominal for nominal in expected if nominal > acked_ms and nominal not in found]
        finding.examined += len(expected)
        if missing and not _folded(run, creation, len(missing)):
            sample = ", ".join(str(nominal) for nominal in missing[:5])
            for nominal in missing:
                finding.violated(f"{creation.job_id}-{nominal}", f"no execution; missing: {sample}")


def _folded(run: Run, creation: JobAcknowledged, missing: int) -> bool:
    view = run.jobs.get(creation.job_id)
    schedule = creation.schedule
    if view is None or not isinstance(schedule, Every | Cron) or schedule.catch_up == "all":
        return False
    timetable = view.timetable
    return timetable is not None and missing <= timetable.coalesced + timetable.missed


def _expected_nominals(run: Run) -> Iterator[tuple[JobAcknowledged, range]]:
    """Each recurring job with its nominal times up to its cancel or the settled end."""
    for creation in run.creations.values():
        if isinstance(creation.schedule, Every | Cron):
            cancel = run.cancels.get(creation.job_id)
            # A cancel may take effect as soon as it is sent, long before its response arrives.
            end_us = min(run.final.asked_us, cancel.sent_us) if cancel else run.final.asked_us
            yield creation, nominal_times(creation, end_us // 1000 - SETTLED_MS)


@RULES.rule("duplicate_occurrences")
def check_duplicate_occurrences(run: Run, finding: Finding) -> None:
    """One execution for each (job, nominal time), and none at a time the schedule doesn't name."""
    by_identity: dict[tuple[str, int], set[str]] = defaultdict(set)
    listed: set[str] = set()
    for view in finding.examine(run.final.executions):
        if view.execution_id in listed:
            finding.violated(view.execution_id, "listed twice")
        listed.add(view.execution_id)
        by_identity[view.job_id, instant_ms(view.nominal_at)].add(view.execution_id)
    for delivery in run.of(Delivered):
        # A backfill's repeat is delivered with the time that it runs again.
        known = run.executions.get(delivery.execution_id)
        if known is None or known.origin != "backfill":
            by_identity[delivery.job_id, delivery.nominal_ms].add(delivery.execution_id)
    nominals: dict[str, list[int]] = defaultdict(list)
    for (job_id, nominal_ms), executions in by_identity.items():
        nominals[job_id].append(nominal_ms)
        if len(executions) > 1:
            finding.violated(f"{job_id}-{nominal_ms}", f"executions {sorted(executions)}")
    for creation in run.creations.values():
        _unscheduled_occurrences(finding, creation, nominals[creation.job_id])


def _unscheduled_occurrences(
    finding: Finding, creation: JobAcknowledged, nominals: list[int]
) -> None:
    if not nominals:
        return
    if isinstance(creation.schedule, Every | Cron):
        requested = set(nominal_times(creation, max(nominals)))
        for nominal in sorted(set(nominals) - requested):
            finding.violated(
                f"{creation.job_id}-{nominal}", "ran at a time that is not in its schedule"
            )
    elif len(nominals) > 1:
        finding.violated(
            creation.job_id, f"a one-shot job has several nominal times: {sorted(nominals)}"
        )


@RULES.rule("duplicate_jobs")
def check_duplicate_jobs(run: Run, finding: Finding) -> None:
    """One job for each request and each idempotency key, however often the create was repeated."""
    by_key: dict[str, set[str]] = defaultdict(set)
    by_request: dict[tuple[str, int], set[str]] = defaultdict(set)
    # A job that is cancelled before it has used an attempt frees its key.
    attempted = {
        view.job_id
        for view in run.final.executions
        if any(attempt.outcome != "released" for attempt in view.attempts)
    }
    for ack in finding.examine(run.of(JobAcknowledged)):
        by_request[ack.request_id, ack.position].add(ack.job_id)
        is_freed = ack.job_id in run.cancels and ack.job_id not in attempted
        if ack.idempotency_key is not None and not is_freed:
            by_key[ack.idempotency_key].add(ack.job_id)
    for subject, jobs in [*by_key.items(), *((r, j) for (r, _), j in by_request.items())]:
        if len(jobs) > 1:
            finding.violated(subject, f"created several jobs: {sorted(jobs)}")
    answered = {request_id for request_id, _ in by_request}
    requested = {sent.request_id: sent.jobs for sent in run.of(CreateSent)}
    unanswered = sum(jobs for request_id, jobs in requested.items() if request_id not in answered)
    # A workflow's steps are jobs too, but no `JobAcknowledged` names them.
    of_steps = {step.job_id for one in run.final.workflows for step in one.steps.values()}
    unexpected = sorted(set(run.jobs) - set(run.creations) - of_steps)
    # A create whose response was lost may still have made its jobs.
    if len(unexpected) > unanswered:
        for job_id in unexpected:
            finding.violated(
                job_id, f"a job that no client submitted; {unanswered} creates got no response"
            )


@RULES.rule("tokens")
def check_tokens(run: Run, finding: Finding) -> None:
    """Fencing tokens are unique, rise from attempt to attempt, and rise in real time."""
    owners: dict[int, tuple[str, int]] = {}
    for delivery in finding.examine(run.of(Delivered)):
        owner = (delivery.execution_id, delivery.attempt)
        # A retried claim may get the same lease again, so a token may repeat for one owner.
        if owners.setdefault(delivery.token, owner) != owner:
            finding.violated(
                delivery.execution_id,
                f"token {delivery.token} was granted for {owners[delivery.token]} and {owner}",
            )
    for view in run.final.executions:
        tokens = [attempt.token for attempt in view.attempts]
        if any(later <= earlier for earlier, later in itertools.pairwise(tokens)):
            finding.violated(view.execution_id, f"tokens of its attempts do not rise: {tokens}")
    _tokens_fell(run, finding)


def _tokens_fell(run: Run, finding: Finding) -> None:
    """Check that a claim sent after a token was received gets a higher token."""
    received = sorted(run.of(Delivered), key=lambda delivery: delivery.at_us)
    highest = 0
    position = 0
    # The order of arrival alone proves nothing, because a claim's response can be delayed.
    for delivery in sorted(received, key=lambda delivery: delivery.claim_sent_us):
        while received[position].at_us < delivery.claim_sent_us:
            highest = max(highest, received[position].token)
            position += 1
        if delivery.token <= highest:
            finding.violated(
                delivery.execution_id,
                f"token {delivery.token} was granted to a claim sent after {highest} was received",
            )


@RULES.rule("undelivered")
def check_undelivered(run: Run, finding: Finding) -> None:
    """Every due execution is eventually delivered, and none remains unfinished."""
    settled_ms = run.final.asked_us // 1000 - SETTLED_MS
    for view in finding.examine(run.final.executions):
        if view.state in ("scheduled", "retry"):
            if instant_ms(view.due_at) <= settled_ms:
                finding.violated(view.execution_id, f"due at {view.due_at} and still {view.state}")
        elif view.state in ("leased", "running"):
            finding.violated(view.execution_id, f"still {view.state} at the end of the run")
        elif view.state == "succeeded" and view.execution_id not in run.deliveries:
            finding.violated(view.execution_id, "succeeded, but no worker ever received it")


@RULES.rule("replicas")
def check_replicas(run: Run, finding: Finding) -> None:
    """All nodes respond, with the same applied index and state digest."""
    nodes = run.final.nodes
    finding.examined = len(nodes)
    if len(nodes) != run.final.expected_nodes:
        finding.violated("cluster", f"{len(nodes)} of {run.final.expected_nodes} nodes responded")
    if len({node.applied_index for node in nodes}) > 1:
        indexes = {node.node: node.applied_index for node in nodes}
        finding.violated("cluster", f"applied indexes differ: {indexes}")
    # Digests are comparable only at the same index.
    elif len({node.state_digest for node in nodes}) > 1:
        digests = {node.node: node.state_digest for node in nodes}
        finding.violated("cluster", f"state digests differ at one index: {digests}")
    for node in nodes:
        if not isinstance(node.state_digest, str):
            finding.violated(node.node, "responded without a state digest")
