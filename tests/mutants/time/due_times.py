"""Nothing starts before its due time, or after its deadline or expiry."""

from mutants.mutant import Mutant

LEASES = "cluster/state/apply/leases.py"
SCHEDULER = "cluster/dispatch/scheduler.py"
CLAIMS = "cluster/dispatch/claims/matcher.py"
NOT_EARLY = ["test_sleep_does_not_end_before_its_time"]
CHANGING_CLOCKS = ["test_no_job_starts_early_through_failovers_and_steps_of_the_clocks"]
TABLES = "cluster/state/apply/durable/tables.py"
ONCE = ["test_occurrence_starts_its_workflow_once_in_order_and_is_never_leased"]
SCHEDULED = "cluster/state/apply/workflows/scheduled.py"
APPLY = "cluster/state/apply"
SKIPS = "cluster/state/apply/executions.py"

RULES = (
    Mutant(
        "leased-before-due",
        "No lease is granted earlier than the maximum lookahead before the due time.",
        f"{LEASES}::_lease",
        "claimed_ms > now_ms + bounds.MAX_LOOKAHEAD_MS",
        "False",
        ["test_claim_earlier_than_the_maximum_lookahead_is_rejected"],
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
        "fires-early",
        "An execution is ready when it is due and not a millisecond before.",
        f"{SCHEDULER}::Scheduler._place",
        "if due_ms <= now_ms:",
        "if due_ms <= now_ms + 5:",
        ["test_job_is_not_ready_until_its_due_time"],
    ),
    Mutant(
        "wheel-runs-ahead",
        "The wheel fires only executions that are due.",
        f"{SCHEDULER}::Scheduler._fire",
        "self._wheel.advance(now_ms, self._settings.step)",
        "self._wheel.advance(now_ms + 5, self._settings.step)",
        ["test_jobs_with_random_due_times_are_delivered_in_order_and_on_time"],
    ),
    Mutant(
        "early-lease-delivered-before-due",
        "An execution that was leased ahead is delivered at its due time and not before.",
        f"{CLAIMS}::ClaimMatcher._deliver",
        "if due_ms <= now_ms:",
        "if True:",
        ["test_spare_claim_is_leased_ahead_and_answered_at_the_due_time"],
    ),
    Mutant(
        "dispatch-time-goes-back",
        "The dispatcher's time is never behind log time.",
        f"{SCHEDULER}::Scheduler.now_ms",
        "max(self._state.log_time_ms, self._wall_clock_ms())",
        "self._wall_clock_ms()",
        ["test_clock_step_back_neither_repeats_nor_stalls_due_jobs"],
    ),
    Mutant(
        "a-released-reservation-loses-its-place",
        "An execution that is released from a buffer keeps its due time.",
        f"{LEASES}::_release_attempt",
        "if is_unstarted_reservation(execution) else",
        "if False else",
        ["test_released_jobs_keep_their_order_and_priority_overtakes_the_buffer"],
    ),
    Mutant(
        "a-job-delivered-ahead-starts-at-once",
        "A worker waits until an execution that was delivered ahead is due.",
        "client/worker/upcoming.py::Upcoming.delay_until_due",
        "if due_ms <= now_ms:",
        "if True:",
        ["test_steady_stream_of_jobs_is_delivered_ahead_and_none_starts_early"],
    ),
    Mutant(
        "an-earlier-response-times-jobs",
        "A job is timed by its own response, and by no earlier leader or setting of the clock.",
        "client/worker/upcoming.py::Upcoming.delay_until_due",
        "began_s + (due_ms - now_ms) / 1_000",
        "due_ms / 1_000 + globals().setdefault(str(self._loop), began_s - now_ms / 1_000)",
        CHANGING_CLOCKS,
    ),
    Mutant(
        "the-wait-loses-a-whole-millisecond",
        "A worker shortens its wait by no more than what had passed of the leader's millisecond.",
        "client/worker/upcoming.py::Upcoming.delay_until_due",
        "claimed.now_fraction_us",
        "999",
        CHANGING_CLOCKS,
    ),
    Mutant(
        "a-wrong-clock-gives-the-fraction",
        "A leader reports a fraction only if its wall clock shows the millisecond of its time.",
        "cluster/services/node.py::Services.fraction_us",
        "passed_us if 0 <= passed_us < 1_000 else 0",
        "max(passed_us, 0)",
        CHANGING_CLOCKS,
    ),
    Mutant(
        "a-coarse-clock-times-jobs",
        "A worker with a coarse clock requests no execution ahead.",
        "client/worker/fetcher.py::Fetcher.__init__",
        "shared.client.surroundings.clock_lag_s == 0",
        "True",
        ["test_no_wait_ends_early_on_a_coarse_clock"],
    ),
    Mutant(
        "a-coarse-clock-shortens-a-sleep",
        "A sleep in the worker allows for the age of the clock's reading.",
        "client/durable/replay/waits.py::Waits.sleep_in_worker",
        "called_s + lag_s",
        "called_s",
        ["test_no_wait_ends_early_on_a_coarse_clock"],
    ),
    Mutant(
        "every-claim-is-delivered-ahead",
        "Only a claim that asks for it gets executions before they are due.",
        "cluster/dispatch/claims/matcher.py::ClaimMatcher._deliver",
        "waiter.request.ahead and _spans_due_times(leases)",
        "_spans_due_times(leases)",
        ["test_claim_gets_nothing_early_unless_it_requests_delivery_ahead"],
    ),
    Mutant(
        "durable-sleep-ends-early",
        "A deadline is settled only once log time has reached it.",
        f"{TABLES}::settle_if_due",
        "checkpoint.remaining_ms(store.log_time_ms) != 0",
        "checkpoint.remaining_ms(store.log_time_ms + 1) != 0",
        NOT_EARLY,
    ),
    Mutant(
        "durable-short-sleep-ends-early",
        "A sleep that stays in its worker lasts its whole duration.",
        "client/durable/replay/waits.py::Waits.sleep_in_worker",
        "> 1e-6",
        "> 5",
        ["test_short_sleeps_end_on_time_without_a_suspension"],
    ),
    Mutant(
        "durable-leased-ahead",
        "A suspended execution is not leased before its due time.",
        "cluster/state/apply/leases.py::_lease",
        "elif execution.suspended:",
        "elif False:",
        NOT_EARLY,
    ),
    Mutant(
        "debounced-job-is-leased-ahead",
        "A claim does not get a job that a submit has just postponed.",
        f"{LEASES}::_is_debouncing",
        "execution.due_ms > store.log_time_ms or ",
        "",
        ["test_claim_that_races_with_a_debounced_submit_is_refused"],
    ),
    Mutant(
        "run-starts-early",
        "A run does not start before its occurrence is due.",
        f"{SCHEDULED}::_start_run",
        "execution.due_ms > store.log_time_ms or ",
        "",
        ONCE,
    ),
    Mutant(
        "deadline-cancels-early",
        "No execution is cancelled before its deadline.",
        f"{APPLY}/deadlines.py::cancel_if_overdue",
        " <= store.log_time_ms",
        "",
        ["test_job_is_not_cancelled_before_its_deadline"],
    ),
    Mutant(
        "attempt-starts-after-the-deadline",
        "No attempt starts after the deadline.",
        f"{APPLY}/leases.py::_lease",
        "store.deadlines.times and",
        "False and",
        ["test_no_attempt_starts_after_the_deadline"],
    ),
    Mutant(
        "expired-execution-is-leased",
        "No attempt begins at or after the expiry.",
        f"{LEASES}::_lease",
        "expires_by(execution, now_ms)",
        "False",
        ["test_expired_job_cannot_be_claimed_but_an_existing_lease_continues"],
    ),
    Mutant(
        "skips-too-early",
        "Log time decides whether an execution has expired.",
        f"{SKIPS}::_skip_if_expired",
        "        execution, store.log_time_ms\n",
        "        execution, store.log_time_ms + 1\n",
        ["test_expired_execution_is_skipped_once_and_not_before_its_expiry"],
    ),
)
