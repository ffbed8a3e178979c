"""Plans that provoke the known bugs of `support.sim.unsafe` in most seeds.

Any change of timing gives every seed another trace, so no test may depend on one seed. Each
scenario has only the clients and faults that its bugs need, and many of them.

`PYTHONPATH=tests python tests/simulation/scenarios.py [BUG ...]` shows how often each is found.
"""

import contextlib
import gc
import random
import sys
from collections.abc import Sequence
from typing import Any
from unittest import mock

from support.sim import interpreted

if __name__ == "__main__":
    interpreted.install()

from msgspec.structs import replace

from support.sim import limit_uses, run, store
from support.sim.checks.tasks import Step as ProgramStep
from support.sim.clients import (
    base,
    deploys,
    durable,
    enqueuers,
    members,
    named_limits,
    reader,
    related_runs,
    stored_values,
    tasks,
    timekeeper,
)
from support.sim.clients.base import Submitter, Worker
from support.sim.clients.durable_worker import DurableWorker, Program, Step
from support.sim.clients.task_programs import filling_program
from support.sim.faults import INTERRUPT, LEADER, QUIET_MS, STALL, Fault
from support.sim.limits import Limits
from support.sim.mixed import workload
from support.sim.mixed.draws import Mix
from support.sim.plans import Plan
from support.sim.run import simulate
from support.sim.unsafe import unsafe
from timeball.client.messages import Every, NewJob

Patch = tuple[object, str, object]


class Scenario:
    """Runs of three nodes with only the given faults and clients (fields of `Plan`)."""

    def __init__(
        self, seconds: int, *faults: Fault, patches: Sequence[Patch] = (), **parts: Any
    ) -> None:
        ordered = sorted(faults, key=lambda fault: fault.at_ms)
        self._plan = replace(Plan(0, 3, 0, 0, seconds * 1000, 800, [0, 0, 0], ordered), **parts)
        self._patches = patches

    def violations(self, seed: int, **parts: Any) -> list[str]:
        with contextlib.ExitStack() as stack:
            for patch in self._patches:
                stack.enter_context(mock.patch.object(*patch))
            return simulate(replace(self._plan, seed=seed, **parts)).violations


def repeated(kind: str, every_ms: int, until_s: int, for_ms: int = 0) -> list[Fault]:
    return [Fault(at, kind, LEADER, "", for_ms) for at in range(QUIET_MS, until_s * 1000, every_ms)]


def misbehaving(rate: float) -> Patch:
    """Workers mishandle this share of their deliveries."""
    return Worker, "_misbehaviour_rate", lambda self: 0.0 if self.around.honest else rate


def flooding() -> list[Patch]:
    """Submitters send more due jobs than a worker takes: half of one key, the rest of 30 others."""
    submit = Submitter._submit

    async def submit_often(self: Submitter) -> None:
        self._pause_s = 0.1
        await submit(self)

    def with_key(job: NewJob, rng: random.Random) -> NewJob:
        key = rng.choice(["flood", f"customer-{rng.randrange(30)}"])
        return replace(job, schedule=None, priority=5, partition_key=key)

    return [(Submitter, "_submit", submit_often), (base, "with_options", with_key)]


def timetables(
    *actions: str, rate: float = 0.0, settle_s: float = run.SETTLE_S, **options: Any
) -> Scenario:
    """Timekeepers that repeat these actions, on schedules with these options."""

    async def act(self: timekeeper.Timekeeper) -> None:
        self._pause_s, self._named = 0.4, True
        for action in actions if self._job_id else ("make",):
            if self._job_id or action == "make":
                await getattr(self, f"_{action}")()

    def schedule(rng: random.Random, now_ms: int) -> Every:
        return Every(interval_ms=500, anchor=now_ms - rng.randint(0, 1_000), **options)

    patches = [(timekeeper.Timekeeper, "_act", act), (timekeeper, "new_schedule", schedule)]
    patches += [misbehaving(rate), (run, "SETTLE_S", settle_s)]
    return Scenario(10, patches=patches, timekeepers=3)


def durable_runs(
    *stages: list[Step],
    rate: float = 0.0,
    restarts: int = 0,
    cancelled: float = 0.0,
    keyed: float = 0.0,
    paused: float = 0.0,
    races: tuple[int, ...] = (),
) -> Scenario:
    """Durable executions with these stages, whose workers misbehave at this rate."""

    def program(_rng: random.Random, label: str) -> Program:
        def labelled(step: Step) -> Step:
            return replace(step, child=step.child and replace(step.child, run=label))

        steps = [[labelled(step) for step in stage] for stage in stages]
        cleanup = [Step("value")] if cancelled else []
        return Program(label, steps, restarts, may_die=False, cleanup=cleanup, races=list(races))

    def misbehaves(self: DurableWorker, _rate: float) -> bool:
        return not self.around.honest and self.rng.random() < rate

    patches = [(durable, "random_program", program), (DurableWorker, "misbehaves", misbehaves)]
    patches += [(durable, "MAX_STALL_MS", 4_000), (durable, "CANCELLED_SHARE", cancelled)]
    patches.append((durable, "KEYED_SHARE", keyed))
    patches += [(durable, "PAUSE_RATE", paused), (durable, "DEADLINE_SHARE", 0.0)]
    return Scenario(3, patches=patches, directors=3)


ENDS_AT_A_VIOLATION = (
    run.Simulation,
    "_is_over",
    lambda self: self.done or bool(self._consensus_checker.violations),
)


def mixed(
    seconds: int,
    steps: str,
    submits: str,
    max_bytes: int | None = None,
    idle_share: float = 0.0,
    pause_s: float = 0.7,
    **shares: float,
) -> Scenario:
    """Mixed jobs with only these steps, ways to submit and options, on one node."""
    mix = Mix(
        shares, shares, steps.split(), submits.split(), [], max_bytes, None, idle_share, pause_s
    )
    patches = [(workload, "draw_mix", lambda *_: mix), ENDS_AT_A_VIOLATION]
    return Scenario(seconds, patches=patches, mixed=True, nodes=1, skews_ms=[0])


JOBS = Scenario(20, workers=3, submitters=3, queue_limits=True)
BAD_WORKERS = Scenario(20, patches=[misbehaving(0.8)], workers=3, submitters=3)
CRASHES = Scenario(
    6, *repeated("crash_worker", 500, 6), patches=[misbehaving(1.0)], workers=2, submitters=2
)
STALLS = Scenario(10, *repeated(STALL, 1_000, 10, 900), workers=3, submitters=3)
FLOODS = Scenario(6, *repeated("kill", 3_000, 6, 150), patches=flooding(), workers=1, submitters=3)
TASKS = Scenario(10, workers=3, submitters=3, tasks=True)
BLACKOUTS = Scenario(15, *repeated("blackout", 3_000, 15, 20), workers=1, submitters=3)
WRITE_ERRORS = Scenario(
    12,
    *(Fault(QUIET_MS + 400 * n, "failing_disk", f"n{n % 3 + 1}", "", 200) for n in range(0, 20, 2)),
    Fault(11_500, "blackout", "n1", "", 20),
    workers=1,
    submitters=3,
)
BAD_PATHS = Scenario(
    12,
    *(Fault(QUIET_MS, kind, "n1", "", 10_000, 0.3) for kind in ("unordered", "repeating")),
    *repeated("kill", 2_000, 12, 150),
    workers=3,
    submitters=3,
)
LOST_RESPONSES = Scenario(
    20, Fault(QUIET_MS, "lose_responses", LEADER, "", 18_000, 0.6), administrator=True
)
SLOW_SNAPSHOT = Scenario(
    20,
    Fault(QUIET_MS, "kill", "n1", "", 8_000),
    *(Fault(9_000, "slow", "n1", other, 11_000, 0.5) for other in ("n2", "n3")),
    *(Fault(9_000, "slow", other, "n1", 11_000, 0.5) for other in ("n2", "n3")),
    workers=2,
    submitters=3,
    snapshot_entries=60,
)
EARLY_PAUSES = Scenario(10, early_pauses=True)
WORKFLOWS = Scenario(20, composers=3)
SHORT_RETENTION = Scenario(
    20, composers=2, limits=Limits(keep_finished=4, keep_dead=3, small_entries=True)
)
SEARCHES = Scenario(6, workers=1, submitters=3, searches=True, limits=Limits(keep_finished=0))
RETRIES = Scenario(
    8,
    patches=[misbehaving(1.0), (reader, "MEAN_PAUSE_S", 0.05)],
    workers=2,
    submitters=3,
    searches=True,
)
DEATHS = Scenario(8, patches=[misbehaving(1.0)], workers=3, submitters=6, notifications=True)
SMALL_BUFFER = Scenario(
    4, workers=1, submitters=3, archive=True, limits=Limits(keep_finished=0, archive_buffer_bytes=1)
)
RELATED_RUNS = Scenario(
    6,
    patches=[
        (tasks, "WAVES", (lambda *_: [ProgramStep("value", 10), ProgramStep("wait for")],)),
        (related_runs, "PAUSE_S", 0.5),
        (tasks, "STALL_S", 8.0),
        (run, "SETTLE_S", 5.0),
    ],
    real_worker=True,
)
FULL_BUDGET = Scenario(
    3,
    patches=[
        (tasks, "LARGE_BYTES", (8_000,)),
        (tasks, "WAVES", (filling_program,)),
        (tasks, "STALL_S", 8.0),
        (run, "SETTLE_S", 5.0),
    ],
    real_worker=True,
    limits=Limits(max_state_bytes=60_000),
)
LIMITED_JOBS = Scenario(
    3,
    patches=[
        (limit_uses, "SHARE", 1.0),
        (named_limits, "MEAN_PAUSE_S", 0.3),
        misbehaving(1.0),
    ],
    workers=3,
    submitters=12,
    named_limits=True,
)
LIMITED_STEPS = Scenario(
    2,
    patches=[
        (tasks, "WAVES", (lambda *_: [tasks.Step("timeout", 1)],)),
        (tasks, "LARGE_BYTES", (4_000,)),
        (named_limits, "MEAN_PAUSE_S", 3.0),
    ],
    real_worker=True,
    named_limits=True,
)
REQUESTS = mixed(10, "serve restart", "send_or_start", pause_s=0.3)
REPLACED_JOBS = mixed(8, "work", "replacement", pause_s=0.5)
LATE_CHILDREN = mixed(4, "sleep", "workflow", deadline_ms=1)
SCHEDULED_PARENTS = mixed(6, "call add_steps", "schedule")
IDLE_PARENTS = mixed(1, "call", "many", max_bytes=20_000, idle_share=1)
DEBOUNCE = Scenario(30, *repeated("kill", 8_000, 30, 600), debouncer=True)
OUTBOX = Scenario(30, *repeated("kill", 8_000, 30, 600), outbox=True)
ENQUEUES = Scenario(
    5,
    Fault(QUIET_MS, "lose_responses", LEADER, "", 3_000, 0.5),
    patches=[(enqueuers, "MEAN_PAUSE_S", 0.3)],
    shared_enqueues=True,
)
UNANSWERED = Scenario(
    5,
    *(Fault(QUIET_MS, "stop", name, "", 3_000) for name in ("n1", "n2", "n3")),
    patches=[(enqueuers, "MEAN_PAUSE_S", 0.3), (enqueuers, "TIMEOUTS_MS", (1_000,))],
    shared_enqueues=True,
)
BATCHES = mixed(
    4, "charge charge fail die work", "many", pause_s=0.2, batch=1, retry=1, timeout_ms=1
)
AUDIT = Scenario(3, audit=True)
DEPLOYS = Scenario(8, patches=[(deploys, "MEAN_PAUSE_S", 0.5), ENDS_AT_A_VIOLATION], deploys=True)
DRAINS = Scenario(5, patches=[*DEPLOYS._patches, (deploys, "OPERATES", 1.0)], deploys=True)
STALLING_STORE = Scenario(6, patches=[(store, "CONDITIONS", ("stalled",) * 99)], store=True)
STORE = Scenario(
    3,
    patches=[
        (store, "CONDITIONS", ()),
        (stored_values, "RESTS_S", (28.0,)),
        (stored_values, "CLEAN_S", 5.0),
    ],
    store=True,
)
FORGOTTEN_STORE = Scenario(
    5, patches=STORE._patches, store=True, limits=Limits(keep_finished=0, keep_dead=0)
)
STEPS = durable_runs([Step("value")], [Step("sleep", 150)], [Step("value")], rate=0.3)
MESSAGES = durable_runs([Step("sleep", 1_200)], [Step("receive", None, "a")], restarts=1)
RACES = durable_runs([Step("sleep", 1_200)], [Step("receive", None, x) for x in "aab"], races=(1,))
CALLS = durable_runs([Step("call", child=Program("", [[Step("sleep", 400)]]))])
CLEANUPS = durable_runs([Step("value")], [Step("value")], cancelled=1.0)
PAUSES = durable_runs([Step("sleep", 300)], [Step("sleep", 300)], paused=1.0)
HELD_KEYS = durable_runs(
    [Step("call", child=Program("", [[Step("sleep", 900)]]), inherit=True)], keyed=1.0
)
RESETS = Scenario(8, workers=3, submitters=3, proxy_resets=True)
REMOVAL = Scenario(3, Fault(QUIET_MS, "remove", LEADER), patches=[(members, "SETTLE_S", 3.0)])
TRUNCATION = Scenario(
    6,
    Fault(QUIET_MS, INTERRUPT, LEADER, "isolate", 2_500),
    Fault(QUIET_MS, "move", "n1"),
    patches=[(members, "SETTLE_S", 3.0)],
)

BUGS: dict[str, tuple[Scenario, set[str]]] = {
    "acks-before-sync": (BLACKOUTS, {"lost", "applied"}),
    "start-trusts-the-page-cache": (WRITE_ERRORS, {"damaged", "lost", "applied"}),
    "rewind-and-truncate": (BAD_PATHS, {"applied", "lost", "stuck", "failure"}),
    "stale-tokens-count": (BAD_WORKERS, {"stale_accepted", "lost", "double_accepted"}),
    "follower-withdraws-the-whole-claim": (STALLS, {"repeats"}),
    "reset-takes-the-lease": (RESETS, {"repeats"}),
    "early-answers": (JOBS, {"early"}),
    "leases-never-end": (CRASHES, {"stuck"}),
    "followers-differ": (JOBS, {"digests", "replicas"}),
    "limits-forgotten": (JOBS, {"limits"}),
    "costs-are-not-counted": (LIMITED_JOBS, {"limit_rate"}),
    "places-are-not-counted": (LIMITED_JOBS, {"limit_places"}),
    "paused-keys-are-granted": (LIMITED_JOBS, {"limit_paused"}),
    "holds-of-keys-are-lost": (LIMITED_STEPS, {"limit_held"}),
    "api-keys-have-every-limit": (LIMITED_JOBS, {"limit_access"}),
    "nothing-is-given-back": (LIMITED_JOBS, {"limit_kept"}),
    "repeated-steps-are-free": (LIMITED_STEPS, {"limit_unpaid"}),
    "replays-pay-again": (LIMITED_STEPS, {"limit_twice"}),
    "receipts-are-not-consulted": (LOST_RESPONSES, {"idempotency"}),
    "silence-counts-as-loss": (SLOW_SNAPSHOT, {"flow"}),
    "pause-keeps-the-pending-occurrence": (timetables("pause", "resume"), {"pause"}),
    "none-waits": (timetables(rate=0.8, overlap="buffer_one"), {"overlap"}),
    "trigger-is-not-repeatable": (timetables("trigger"), {"trigger"}),
    "overlap-skip-buffers": (timetables(rate=0.8, overlap="skip"), {"overlap"}),
    "buffer-without-bound": (timetables(rate=0.8, overlap="buffer_one"), {"overlap"}),
    "job-version-is-ignored": (timetables("update"), {"version"}),
    "name-outlives-its-job": (timetables("cancel"), {"answer"}),
    "dead-letter-does-not-pause": (
        timetables(rate=1.0, overlap="allow", pause_on_failure=True),
        {"failure"},
    ),
    "backfill-exceeds-at-once": (timetables("backfill", overlap="allow"), {"overlap"}),
    "running-gets-the-new-definition": (
        timetables("update", rate=0.8, overlap="allow"),
        {"payload"},
    ),
    "retry-loses-the-overlap-slot": (
        timetables("backfill", rate=0.8, overlap="buffer_one"),
        {"overlap"},
    ),
    "times-before-the-creation": (EARLY_PAUSES, {"accounting"}),
    "submit-merges-into-a-leased-job": (DEBOUNCE, {"debounce_lost"}),
    "merge-keeps-the-due-time": (DEBOUNCE, {"debounce_early"}),
    "outbox-stale-send-is-accepted": (OUTBOX, {"outbox_twice"}),
    "shared-request-is-repeated-under-a-new-id": (ENQUEUES, {"enqueue_twice"}),
    "job-sent-alone-gets-a-new-time-limit": (UNANSWERED, {"deadline"}),
    "lost-batch-uses-every-attempt": (BATCHES, {"batch_blame"}),
    "failed-call-fails-every-job": (BATCHES, {"batch_blame"}),
    "batch-mixes-keys": (BATCHES, {"batch_call"}),
    "repeated-cancel-is-audited": (AUDIT, {"audit_twice"}),
    "cancel-is-not-audited": (AUDIT, {"audit_lost"}),
    "misfit-is-not-declined": (DEPLOYS, {"declined_fails"}),
    "declined-job-returns-to-its-code": (DEPLOYS, {"declined_spins"}),
    "any-job-is-a-leftover": (DRAINS, {"draining_begins"}),
    "in-charge-draining-declares": (DRAINS, {"draining_declares"}),
    "in-charge-earlier-wins": (DRAINS, {"declared_task_undone"}),
    "restart-value-keeps-the-pin": (DEPLOYS, {"declined_pinned"}),
    "child-has-no-version": (DEPLOYS, {"pinned"}),
    "ended-run-is-still-counted": (DEPLOYS, {"pinned_count"}),
    "store-call-outlasts-its-deadline": (STALLING_STORE, {"deadline"}),
    "search-for-references-skips-the-state": (STORE, {"store_missing"}),
    "sweep-writes-no-notes": (FORGOTTEN_STORE, {"store_left"}),
    "served-key-keeps-its-turn": (FLOODS, {"turns"}),
    "task-goes-to-any-claim": (TASKS, {"task"}),
    "child-released-at-first-parent": (WORKFLOWS, {"step_order"}),
    "children-ignore-added-steps": (WORKFLOWS, {"step_outcome"}),
    "failed-parent-releases-its-child": (WORKFLOWS, {"step_outcome"}),
    "retry-repeats-finished-work": (WORKFLOWS, {"step_once"}),
    "stale-completion-adds-follow-ups": (WORKFLOWS, {"follow-ups"}),
    "step-result-lost-with-its-job": (SHORT_RETENTION, {"step_inputs"}),
    # A composer follows its workflow to the end, so the run usually never gets to its final checks.
    "expired-step-strands-its-workflow": (WORKFLOWS, {"stuck", "workflow_stuck"}),
    "last-checkpoint-write-wins": (STEPS, {"checkpoint_changed"}),
    "delivery-lacks-a-checkpoint": (STEPS, {"checkpoint_lost"}),
    "any-token-writes-checkpoints": (STEPS, {"stale_write"}),
    "restart-drops-the-mailbox": (MESSAGES, {"message_lost"}),
    "message-ids-are-ignored": (MESSAGES, {"message_twice"}),
    "drop-loses-messages": (RACES, {"message_lost"}),
    "dropped-waits-stay": (RACES, {"checkpoint_changed"}),
    "newest-message-first": (MESSAGES, {"message_order"}),
    "deadlines-are-rounded": (STEPS, {"sleep_early"}),
    "nothing-wakes-a-suspension": (CALLS, {"suspended"}),
    "call-creates-two-children": (CALLS, {"child_once"}),
    "cancel-skips-the-cleanup": (CLEANUPS, {"cleanup"}),
    "waits-outlive-the-cancellation": (CLEANUPS, {"cleanup"}),
    "pause-withholds-nothing": (PAUSES, {"paused_run"}),
    "deadline-needs-a-claim": (CLEANUPS, {"suspended"}),
    "waiting-holder-frees-its-key": (HELD_KEYS, {"held_key"}),
    "holder-blocks-its-children": (HELD_KEYS, {"deadlock"}),
    "progress-renews-nothing": (STEPS, {"renewal"}),
    "last-progress-is-dropped": (CALLS, {"annotation"}),
    "inbox-always-closes": (REQUESTS, {"request_lost"}),
    "send-or-start-forgets-ended-jobs": (REQUESTS, {"request_twice"}),
    "successor-begins-at-once": (REQUESTS, {"key_overlap"}),
    "restart-drops-the-replies": (REQUESTS, {"request_reply"}),
    "end-without-a-table-wakes-nothing": (REPLACED_JOBS, {"blocked_key"}),
    "child-is-for-the-present": (SCHEDULED_PARENTS, {"run_time"}),
    "overdue-child-starts-again": (LATE_CHILDREN, {"repeated_charge"}),
    "room-is-kept-for-an-idle-lease": (IDLE_PARENTS, {"deadlock_below_quota"}),
    "full-budget-deadlocks": (FULL_BUDGET, {"task_stuck"}),
    "continuation-lacks-a-checkpoint": (RELATED_RUNS, {"task_continued"}),
    "waiters-get-no-outcome": (RELATED_RUNS, {"task_stuck"}),
    "index-reads-a-deleted-job": (SEARCHES, {"derived"}),
    "failed-view-halts-the-node": (SEARCHES, {"halt"}),
    "index-misses-changes": (RETRIES, {"search"}),
    "deaths-are-reported-again": (DEATHS, {"notifications"}),
    "full-buffer-is-dropped": (SMALL_BUFFER, {"unreadable"}),
    "truncated-change-stays": (TRUNCATION, {"members"}),
    "removed-node-is-not-notified": (REMOVAL, {"removed"}),
}
"""For each bug: its scenario, and the rules of which it must violate one."""


def is_found(bug: str, seed: int) -> bool:
    """Return whether the checkers report the bug in this seed of its scenario."""
    gc.freeze()  # each run ends with a collection, which need not visit the modules
    scenario, rules = BUGS[bug]
    with unsafe(bug):
        violations = scenario.violations(seed)
    return any(violation.partition(":")[0] in rules for violation in violations)


if __name__ == "__main__":
    for name in sys.argv[1:] or BUGS:
        found = sum(is_found(name, seed) for seed in range(5))
        print(f"{name}: found in {found} of 5 seeds", flush=True)
