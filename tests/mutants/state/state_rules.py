"""What the replicated state machine accepts: leases, completions, keys, timetables, numbers."""

from mutants.mutant import Mutant

JOBS = "cluster/state/apply/jobs.py"
LEASES = "cluster/state/apply/leases.py"
MACHINE = "cluster/state/machine.py"
STORE = "cluster/state/store.py"
KEYS = "cluster/state/indexes/idempotency_keys.py"

REPORTS = (
    Mutant(
        "stale-progress-is-stored",
        "Progress is accepted only with the latest token, while the lease is active.",
        "cluster/state/apply/leases.py::_report_progress",
        "if execution.token != token or token not in store.leased:",
        "if False:",
        ["test_latest_progress_of_the_lease_holder_is_stored_with_its_attempt"],
    ),
    Mutant(
        "any-token-reports",
        "Only the latest token granted may end an execution.",
        f"{LEASES}::check_report",
        "if token == execution.token and token:",
        "if token:",
        ["test_stale_token_cannot_end_the_attempt_of_the_next_worker"],
    ),
    Mutant(
        "token-zero-reports",
        "A token that was never granted ends nothing, even if the execution was never leased.",
        f"{LEASES}::check_report",
        "if token == execution.token and token:",
        "if token == execution.token:",
        ["test_a_token_that_was_never_granted_is_stale"],
    ),
    Mutant(
        "finished-executions-end-again",
        "An execution that has ended accepts no other report.",
        f"{LEASES}::check_report",
        "if execution.state in TERMINAL:",
        "if False:",
        ["test_finished_execution_rejects_further_reports"],
    ),
    Mutant(
        "token-outlives-its-report",
        "A token is stale after its holder has failed or released the execution.",
        f"{LEASES}::check_report",
        "if outcome in _LATE_OUTCOMES:",
        "if True:",
        [
            "test_success_after_a_failure_with_the_same_token_is_stale",
            "test_token_is_stale_after_a_release",
        ],
    ),
    Mutant(
        "late-success-is-lost",
        "A report after the lease has expired is accepted until another worker claims.",
        f"{LEASES}::check_report",
        "if outcome in _LATE_OUTCOMES:",
        "if outcome is _OPEN:",
        ["test_success_after_lease_expiry_is_accepted_if_not_yet_reclaimed"],
    ),
    Mutant(
        "repeated-report-is-rejected",
        "A repeated report is recognised as a duplicate.",
        f"{LEASES}::check_report",
        "        if outcome is reported:\n            return _DUPLICATE\n",
        "",
        ["test_repeated_success_is_a_duplicate_and_changes_nothing"],
    ),
    Mutant(
        "another-result-overwrites",
        "The first result stays: another one under the same token is refused.",
        f"{LEASES}::check_success",
        "if verdict is _DUPLICATE and execution.result != item.result:",
        "if False:",
        ["test_second_result_with_the_same_token_is_rejected_and_the_first_is_kept"],
    ),
    Mutant(
        "start-by-anyone",
        "Only the lease holder can start an execution.",
        f"{LEASES}::_start",
        "if token in store.leased and execution.token == token:",
        "if execution.token in store.leased:",
        ["test_start_without_the_current_lease_is_rejected"],
    ),
    Mutant(
        "expiry-takes-any-lease",
        "An expiry ends the lease that it names and no later one.",
        f"{LEASES}::_expire",
        "if execution.token != token or token not in store.leased:",
        "if execution.token not in store.leased:",
        ["test_lease_expiry_is_ignored_after_a_completion_or_a_newer_lease"],
    ),
)

GRANTS = (
    Mutant(
        "leased-before-due",
        "No lease is granted earlier than the maximum lookahead before the due time.",
        f"{LEASES}::_lease",
        "claimed_ms > now_ms + bounds.MAX_LOOKAHEAD_MS",
        "False",
        ["test_claim_earlier_than_the_maximum_lookahead_is_rejected"],
    ),
    Mutant(
        "attempts-are-free",
        "The claim counts the attempt, or a job that kills its workers loops for ever.",
        f"{LEASES}::_lease",
        "execution.attempts_used += 1",
        "pass",
        ["test_execution_whose_leases_always_expire_becomes_a_dead_letter"],
    ),
    Mutant(
        "leased-execution-is-leased-again",
        "An execution that is leased or finished cannot be claimed.",
        f"{LEASES}::_lease",
        "execution is None or execution.state is not _SCHEDULED or",
        "execution is None or",
        ["test_claim_of_a_leased_finished_or_unknown_execution_is_rejected"],
    ),
    Mutant(
        "repeated-claim-takes-more",
        "A repeated claim returns its first result and grants nothing new.",
        f"{LEASES}::claim",
        "if remembered is not None:",
        "if False:",
        ["test_repeated_claim_returns_its_remaining_leases_and_grants_no_new_ones"],
    ),
    Mutant(
        "backoff-is-cut-short",
        "A released execution is not due earlier than it was before.",
        "cluster/state/apply/executions.py::reschedule",
        "due_ms = max(due_ms, execution.due_ms)",
        "pass",
        ["test_releasing_an_early_lease_keeps_the_due_time"],
    ),
    Mutant(
        "released-attempts-count",
        "A release refunds its attempt.",
        f"{LEASES}::refund_attempt",
        "execution.attempts_used = max(execution.attempts_used - 1, 0)",
        "pass",
        ["test_released_execution_is_due_at_once_and_uses_no_attempt"],
    ),
    Mutant(
        "tokens-repeat-within-an-entry",
        "Every lease of an entry has its own token.",
        f"{STORE}::Store.number_tokens",
        "self._next_token += count",
        "pass",
        ["test_fencing_tokens_are_consecutive_across_claims_of_one_entry"],
    ),
    Mutant(
        "tokens-overlap-between-entries",
        "Tokens rise with the log: the numbers of an entry end where the next one's begin.",
        f"{STORE}::Store.begin_entry",
        "self._next_job = self._next_token = index * NUMBERED_PER_ENTRY",
        "self._next_job = self._next_token = index",
        ["test_claim_grants_a_lease_with_a_token_derived_from_its_log_position"],
    ),
    Mutant(
        "entry-numbers-too-many",
        "An entry creates no more jobs or leases than it has ids for.",
        "cluster/state/machine.py::check_limits",
        "if max(created, claimed) > NUMBERED_PER_ENTRY:",
        "if False:",
        ["test_entry_that_creates_more_than_4096_jobs_halts_the_state_machine"],
    ),
)

ONCE = (
    Mutant(
        "job-map-loses-a-job",
        "A job is found even if all earlier jobs of its entry were removed.",
        "cluster/state/indexes/job_map.py::JobMap.remove",
        "self._entry = -1",
        "pass",
        ["test_job_map_accepts_more_jobs_for_an_entry_whose_jobs_were_removed"],
    ),
    Mutant(
        "key-makes-a-second-job",
        "One idempotency key makes one job.",
        f"{JOBS}::create",
        "if known is not None:",
        "if False:",
        ["test_repeated_creates_with_one_idempotency_key_make_one_job"],
    ),
    Mutant(
        "reused-key-is-accepted",
        "An idempotency key that is reused for a different request is rejected.",
        f"{JOBS}::status_of_repeat",
        "if fingerprint != short_fingerprint(new.fingerprint):",
        "if False:",
        ["test_idempotency_key_reused_for_a_different_request_is_rejected"],
    ),
    Mutant(
        "repeated-request-creates-again",
        "A repeated create returns its first result and creates nothing.",
        f"{JOBS}::create_jobs",
        "if known is not None:",
        "if False:",
        ["test_create_repeated_with_its_request_id_returns_the_first_jobs"],
    ),
    Mutant(
        "keys-never-expire",
        "An idempotency key expires at the same log time on every node.",
        f"{KEYS}::IdempotencyKey.holds",
        "return self.since_ms + self.window_ms > now_ms or self.window_ms == UNTIL_ENDED",
        "return True",
        ["test_idempotency_key_expires_on_time_even_before_it_is_trimmed"],
    ),
    Mutant(
        "requests-never-expire",
        "A request id expires at the same log time on every node.",
        "cluster/state/indexes/dedup.py::DedupCache.find",
        "if record is None or record.since_ms + window_ms <= now_ms:",
        "if record is None:",
        ["test_create_request_ids_are_forgotten_by_age_and_by_job_count"],
    ),
    Mutant(
        "log-is-applied-twice",
        "An entry that was already applied halts the state machine.",
        f"{MACHINE}::StateMachine.apply",
        "if index > previous:",
        "if True:",
        ["test_entry_with_an_already_applied_index_halts_the_state_machine"],
    ),
    Mutant(
        "log-time-falls",
        "Log time never goes back.",
        f"{STORE}::Store.begin_entry",
        "self.log_time_ms = max(self.log_time_ms, log_time_ms)",
        "self.log_time_ms = log_time_ms",
        ["test_log_time_never_goes_backwards"],
    ),
)

CANCELS = (
    Mutant(
        "cancel-leaves-scheduled-executions",
        "A scheduled execution of a cancelled job is never delivered.",
        "cluster/state/apply/cancellation.py::cancel",
        "finish_cancelled(store, execution, TransitionEvent.CANCEL)",
        "pass",
        ["test_cancelling_a_scheduled_job_ends_it"],
    ),
    Mutant(
        "cancel-ignores-leased-executions",
        "A leased execution of a cancelled job is not retried.",
        "cluster/state/apply/cancellation.py::cancel",
        "request_cancel(store, execution, why)",
        "pass",
        ["test_failure_release_or_expiry_after_a_cancel_request_cancels_the_execution"],
    ),
    Mutant(
        "cancelled-execution-is-retried",
        "A failure after a cancel ends the execution.",
        f"{LEASES}::_retry_or_die",
        "if execution.cancel_requested and not execution.cleans_up:",
        "if False:",
        ["test_failure_release_or_expiry_after_a_cancel_request_cancels_the_execution"],
    ),
    Mutant(
        "cancelled-schedule-continues",
        "A cancelled job has no further occurrence.",
        f"{JOBS}::cancel_job",
        "store.end_timetable(job)",
        "pass",
        ["test_cancelling_a_recurring_job_ends_its_timetable"],
    ),
    Mutant(
        "cancelled-job-is-replayed",
        "An execution of a cancelled job is not replayed.",
        "cluster/state/apply/dead_letters.py::_reopen",
        "if job.state is JobState.CANCELLED:",
        "if False:",
        ["test_a_dead_occurrence_of_a_cancelled_job_is_not_replayed"],
    ),
)

RULES = (*REPORTS, *GRANTS, *ONCE, *CANCELS)
