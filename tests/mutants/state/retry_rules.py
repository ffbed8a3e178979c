"""Retries and dead letters: attempt limits, backoff, replay and purge."""

from mutants.mutant import Mutant

BACKOFF = "cluster/state/model/backoff.py"
DEADLETTERS = "cluster/state/apply/dead_letters.py"
DEFINITIONS = "cluster/api/parsing/jobs.py"
EXECUTIONS = "cluster/api/endpoints/reports.py"
LEASES = "cluster/state/apply/leases.py"
LISTING = "cluster/state/queries.py"
SIZES = "cluster/state/model/sizes.py"

RETRIES = (
    Mutant(
        "attempts-are-unbounded",
        "An execution is started at most max_attempts times.",
        "cluster/state/model/dead_reasons.py::reason_for",
        "if execution.attempts_used >= policy.max_attempts:",
        "if False:",
        ["test_execution_whose_leases_always_expire_becomes_a_dead_letter"],
    ),
    Mutant(
        "one-attempt-too-many",
        "N attempts are N starts, on every path.",
        "cluster/state/model/dead_reasons.py::reason_for",
        "execution.attempts_used >= policy.max_attempts",
        "execution.attempts_used > policy.max_attempts",
        ["test_job_starts_exactly_max_attempts_times_however_its_attempts_end"],
    ),
    Mutant(
        "non-retryable-failure-is-retried",
        "A failure that its worker marks as non-retryable makes a dead letter at once.",
        "cluster/state/model/dead_reasons.py::reason_for",
        "if non_retryable:",
        "if False:",
        ["test_non_retryable_failure_makes_a_dead_letter_at_once"],
    ),
    Mutant(
        "non-retryable-error-type-is-retried",
        "An error type that the policy lists as non-retryable is not retried.",
        "cluster/state/model/dead_reasons.py::reason_for",
        "error is not None and error.error_type in policy.non_retryable_errors",
        "False",
        ["test_error_type_listed_as_non_retryable_makes_a_dead_letter_at_once"],
    ),
    Mutant(
        "delays-beyond-the-cap",
        "No delay is above the cap, whatever the policy.",
        f"{BACKOFF}::backoff_ms",
        "policy.max_ms, MAX_DURATION_MS)",
        "MAX_DURATION_MS)",
        [
            "test_retry_delay_grows_exponentially_up_to_the_cap",
            "test_linear_fixed_and_list_backoff_are_capped_at_the_maximum",
        ],
    ),
    Mutant(
        "delays-beyond-the-maximum-duration",
        "No delay is longer than a hundred years, at any attempt.",
        f"{BACKOFF}::backoff_ms",
        "policy.max_ms, MAX_DURATION_MS)",
        "policy.max_ms)",
        ["test_no_backoff_policy_overflows_at_any_attempt"],
    ),
    Mutant(
        "retries-have-no-jitter",
        "Retries of executions that failed together are spread over the delay.",
        f"{BACKOFF}::backoff_ms",
        "if span == 0:",
        "if True:",
        [
            "test_retries_after_a_mass_failure_are_spread_out_and_the_log_stays_small",
            "test_jitter_applies_to_every_backoff_policy",
        ],
    ),
    Mutant(
        "delay-list-is-overrun",
        "The last delay of a list applies to all later attempts.",
        f"{BACKOFF}::_plain_ms",
        "min(attempt, len(delays_ms))",
        "min(attempt, len(delays_ms) + 1)",
        ["test_linear_fixed_and_list_backoff_are_capped_at_the_maximum"],
    ),
    Mutant(
        "list-without-delays",
        "The state machine rejects an empty list of delays.",
        "cluster/state/schema/validation.py::is_valid_policy",
        "and (retry.backoff == LIST) is (retry.delays_ms != ())",
        "",
        ["test_invalid_job_in_a_batch_is_rejected_and_the_others_are_created"],
    ),
    Mutant(
        "contradictory-policy-is-accepted",
        "A policy with a delay above its own cap is rejected, and the error names the field.",
        f"{DEFINITIONS}::_policy",
        "if max_ms > retry.max_ms:",
        "if False:",
        ["test_contradictory_retry_policy_is_rejected_with_its_field"],
    ),
)

ERRORS = (
    Mutant(
        "backtraces-without-bound",
        "A backtrace in the state is of bounded length, and its end is kept.",
        f"{LEASES}::_error",
        "item.backtrace[-bounds.MAX_BACKTRACE_CHARS :]",
        "item.backtrace",
        ["test_overlong_error_type_message_and_backtrace_are_truncated"],
    ),
    Mutant(
        "backtraces-do-not-count-in-retention",
        "A dead letter's size for retention includes its backtraces.",
        f"{SIZES}::kept_bytes",
        "size += _text_bytes(error.backtrace)",
        "pass",
        ["test_backtraces_count_toward_retained_bytes"],
    ),
    Mutant(
        "backtraces-do-not-count-in-the-queue",
        "The size of a pending operation includes its backtraces.",
        "cluster/api/writes/proposals.py::Proposals.propose",
        "len(encoded) + ",
        "",
        ["test_failure_texts_count_toward_the_limit_on_pending_proposal_bytes"],
    ),
    Mutant(
        "backtraces-do-not-count-in-an-operation",
        "Reports are split into operations of bounded size with all their texts.",
        f"{EXECUTIONS}::_split",
        " + len(item.backtrace)",
        "",
        ["test_failure_batch_with_long_texts_is_split_to_fit_the_operation_size_limit"],
    ),
)

DEAD = (
    Mutant(
        "dead-letter-token-is-ignored",
        "A replay or purge with a token does not apply to a later failure.",
        f"{DEADLETTERS}::_dead",
        " or token not in (0, execution.token)",
        "",
        [
            "test_replay_with_a_token_does_not_apply_to_a_later_failure",
            "test_purge_with_a_token_spares_an_execution_that_failed_again_since",
        ],
    ),
    Mutant(
        "live-execution-is-purged",
        "Only dead letters can be purged.",
        f"{DEADLETTERS}::_dead",
        "execution.state is not ExecutionState.DEAD or ",
        "",
        ["test_only_dead_executions_can_be_purged", "test_only_dead_executions_can_be_replayed"],
    ),
    Mutant(
        "filters-do-not-filter",
        "A dead letter is selected only if it matches every filter.",
        f"{LISTING}::DeadFilter.admits",
        "and (self.reason is None or matches_reason(execution.reason, self.reason))",
        "",
        ["test_dead_letters_are_filtered_by_reason_and_error"],
    ),
    Mutant(
        "dead-letter-scan-is-unbounded",
        "One page scans a bounded number of dead letters.",
        f"{LISTING}::_page",
        " or looked_at == MAX_SCANNED",
        "",
        ["test_filtered_dead_letter_page_scans_a_bounded_number_of_records"],
    ),
    Mutant(
        "bulk-move-includes-new-dead-letters",
        "The client moves only the dead letters that existed when it began.",
        "client/api/dead_letters.py::DeadLetterCalls._move",
        '{**filters, "died_before": newest}',
        "dict(filters)",
        ["test_bulk_replay_ignores_dead_letters_created_after_it_started"],
    ),
)

RULES = (*RETRIES, *ERRORS, *DEAD)
