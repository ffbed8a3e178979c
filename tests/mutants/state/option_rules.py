"""Optional job settings: expiry and required tags."""

from mutants.mutant import Mutant

LEASES = "cluster/state/apply/leases.py"
SKIPS = "cluster/state/apply/executions.py"
DEAD = "cluster/state/apply/dead_letters.py"
EXPIRY = "cluster/state/model/expiry.py"
TIMETABLES = "cluster/state/apply/timetables.py"
SCHEDULER = "cluster/dispatch/scheduler.py"
EXPIRIES = "cluster/dispatch/unclaimed_expiry.py"
AHEAD = "cluster/dispatch/claims/lease_ahead.py"
CLAIMS = "cluster/dispatch/claims/matcher.py"
SETS = "wheel/ready_sets.py"

RULES = (
    Mutant(
        "expired-execution-is-leased",
        "No attempt begins at or after the expiry.",
        f"{LEASES}::_lease",
        "expires_by(execution, now_ms)",
        "False",
        ["test_expired_job_cannot_be_claimed_but_an_existing_lease_continues"],
    ),
    Mutant(
        "required-tags-are-not-checked",
        "A claim must offer every required tag, even if they change while it is in flight.",
        f"{LEASES}::_can_run",
        "set(requires).issubset(operation.offered)",
        "True",
        [
            "test_claim_must_offer_every_required_tag",
            "test_tag_change_that_commits_before_a_claim_leaves_the_job_to_other_workers",
        ],
    ),
    Mutant(
        "retry-scheduled-past-the-expiry",
        "A retry that would be due at or after the expiry is skipped at once.",
        "cluster/state/apply/executions.py::reschedule",
        "if expires_by(execution, due_ms):",
        "if False:",
        ["test_retry_due_after_the_expiry_is_skipped_and_keeps_its_attempts"],
    ),
    Mutant(
        "expired-execution-is-scheduled",
        "An execution that expires before it is due is skipped on creation.",
        "cluster/state/apply/executions.py::add_execution",
        "expires_by(execution, execution.due_ms)",
        "False",
        ["test_job_that_expires_before_it_is_due_is_skipped_on_creation"],
    ),
    Mutant(
        "skips-too-early",
        "Log time decides whether an execution has expired.",
        f"{SKIPS}::_skip_if_expired",
        "        execution, store.log_time_ms\n",
        "        execution, store.log_time_ms + 1\n",
        ["test_expired_execution_is_skipped_once_and_not_before_its_expiry"],
    ),
    Mutant(
        "expired-dead-letter-is-replayed",
        "A dead letter that has expired stays dead.",
        f"{DEAD}::_reopen",
        "if expires_by(execution, max(store.log_time_ms, execution.due_ms)):",
        "if False:",
        ["test_expired_dead_letter_cannot_be_replayed"],
    ),
    Mutant(
        "expires-backfills",
        "A relative expiry does not apply to a backfilled run, whose nominal time is in the past.",
        f"{EXPIRY}::expires_ms",
        "after_ms and origin_of(execution) is not Origin.BACKFILL",
        "after_ms",
        ["test_triggered_run_expires_but_a_backfilled_run_does_not"],
    ),
    Mutant(
        "a-timetable-takes-backfills-over",
        "A backfilled run keeps its origin when the schedule reaches its time.",
        f"{TIMETABLES}::_create_occurrences",
        "origin_of(present) is Origin.TRIGGER",
        "recurrence.asked.get(nominal_ms)",
        ["test_backfilled_run_does_not_expire_when_the_schedule_reaches_its_time"],
    ),
    Mutant(
        "expired-occurrence-blocks-later-ones",
        "An expired occurrence neither blocks nor displaces a later one.",
        f"{TIMETABLES}::apply_overlap_rule",
        "    skip_expired_of(store, recurrence)  # expired occurrences must not block this one\n",
        "",
        ["test_expired_occurrence_does_not_block_later_ones_under_overlap_policies"],
    ),
    Mutant(
        "requirement-sets-are-unbounded",
        "The jobs of a queue require a bounded number of different sets of tags.",
        "cluster/state/apply/budget.py::capacity_refusal_of_all",
        "len(known) + new_sets[queue] > bounds.max_requirements(store.level)",
        "False",
        ["test_distinct_requirement_sets_per_queue_are_limited"],
    ),
    Mutant(
        "requirements-counted-for-ever",
        "The requirements of a deleted job no longer count.",
        "cluster/state/apply/retention.py::_drop_job",
        "counts.count_options(job.options, -1)",
        "pass",
        ["test_distinct_requirement_sets_per_queue_are_limited"],
    ),
    Mutant(
        "expired-job-holds-its-key",
        "A job that expires on creation does not hold its idempotency key.",
        "cluster/state/apply/jobs.py::_hold_key",
        "if job.state is not JobState.ACTIVE:",
        "if False:",
        ["test_unique_key_is_released_when_its_job_expires"],
    ),
    Mutant(
        "never-watches-expiry",
        "The leader skips a due execution that expires before it is claimed.",
        f"{SCHEDULER}::Scheduler._is_withheld",
        "self.expirer.watch(execution, now_ms)",
        "False",
        ["test_unclaimed_job_is_skipped_exactly_at_its_expiry"],
    ),
    Mutant(
        "forgets-a-skip-that-failed",
        "A failed skip is retried while the execution is still scheduled.",
        f"{EXPIRIES}::_is_scheduled",
        "execution.state is ExecutionState.SCHEDULED",
        "False",
        ["test_failed_skip_of_an_expired_job_is_retried"],
    ),
    Mutant(
        "leased-execution-keeps-its-expiry-timer",
        "A leased execution has no expiry timer.",
        f"{SCHEDULER}::Scheduler.applied",
        "expirer.forget(record)",
        "pass",
        ["test_claiming_a_job_removes_its_expiry_timer"],
    ),
    Mutant(
        "claim-bound-without-required-tags",
        "A claim is bound only to executions whose required tags it offers.",
        f"{SETS}::ReadySets._matching_sets",
        "tags = sorted(offered)",
        "tags = sorted({tag for prefix in self._prefixes for tag in prefix})",
        ["test_empty_ready_sets_are_evicted_and_nonempty_ones_are_kept"],
    ),
    Mutant(
        "only-the-first-claim-is-matched",
        "Work that the first waiting claim cannot take goes to the first claim that can.",
        f"{CLAIMS}::ClaimMatcher.bind",
        "self.waiters.first(queue, sets)",
        "next((w for w in list(self.waiters)[:1] if w is self.waiters.first(queue, sets)), None)",
        ["test_job_goes_to_the_first_waiting_claim_that_offers_its_tags"],
    ),
    Mutant(
        "lease-ahead-ignores-required-tags",
        "If an execution requires tags, those due with it are assigned only when they are ready.",
        f"{AHEAD}::group_by_queue",
        "and options.requires",
        "and False",
        ["test_lease_ahead_does_not_overtake_a_job_that_requires_tags"],
    ),
)
