"""Prefetch: a buffered job is not hoarded, and neither dies nor times out before it has run."""

from mutants.mutant import Mutant

STATE = "cluster/state/apply/leases.py"
LEASES = "cluster/dispatch/leases/tracker.py"
FETCHER = "client/worker/fetcher.py"
KILLED = "test_the_unstarted_jobs_of_a_killed_worker_all_run"
POISON = "test_a_job_that_kills_its_workers_runs_max_attempts_times_and_dies"
FAILOVER = "test_reserved_lease_survives_a_snapshot_and_a_leader_change"
OUTLASTS = "test_a_timed_out_attempt_keeps_its_lease_until_its_thread_ends"

RULES = (
    Mutant(
        "an-unstarted-last-attempt-counts",
        "A reserved last attempt that expires unstarted is not counted.",
        f"{STATE}::_expire",
        "if is_last and is_unstarted_reservation(execution):",
        "if False:",
        [KILLED],
    ),
    Mutant(
        "no-unstarted-attempt-counts",
        "An earlier attempt counts although its start was not committed: it may have run.",
        f"{STATE}::_expire",
        "if is_last and is_unstarted_reservation(execution):",
        "if is_unstarted_reservation(execution):",
        [POISON],
    ),
    Mutant(
        "buffered-handlers-block-the-loop",
        "Handlers that never wait leave the event loop time for heartbeats and reports.",
        "client/worker/runner.py::HandlerRunner._start_tasks",
        "self._clock() >= until_s",
        "False",
        ["test_handlers_that_compute_without_waiting_let_the_loop_run_between_them"],
    ),
    Mutant(
        "a-last-attempt-runs-before-its-start",
        "A worker runs a reserved last attempt only after its start is committed.",
        "client/worker/slots.py::needs_committed_start",
        "lease.delivery.attempt >= lease.delivery.max_attempts",
        "False",
        [POISON],
    ),
    Mutant(
        "a-last-attempt-times-out-before-it-runs",
        "A worker takes over the timeout of a last attempt before it reports the start.",
        "client/worker/reporter.py::Reporter._send_starts",
        "if timed and keeper.holds_timeouts is not False:",
        "if False:",
        ["test_a_last_attempt_does_not_time_out_while_its_start_is_in_flight"],
    ),
    Mutant(
        "a-buffered-heartbeat-starts",
        "A heartbeat for a buffered execution does not start its attempt.",
        f"{LEASES}::LeaseTracker.heartbeat",
        "starts = not (buffered and is_unstarted_reservation(execution))",
        "starts = True",
        [KILLED],
    ),
    Mutant(
        "the-timeout-runs-in-the-buffer",
        "The timeout of a reserved lease runs from its start.",
        f"{LEASES}::LeaseTracker.hold",
        "if timeout_ms and not awaits_start:",
        "if timeout_ms:",
        [FAILOVER],
    ),
    Mutant(
        "a-reserved-lease-never-times-out",
        "The leader enforces the timeout of a reserved lease once it has started.",
        f"{LEASES}::LeaseTracker.hold",
        "lease.awaits_start = awaits_start",
        "pass",
        [FAILOVER],
    ),
    Mutant(
        "a-released-reservation-loses-its-place",
        "An execution that is released from a buffer keeps its due time.",
        f"{STATE}::_release_attempt",
        "if is_unstarted_reservation(execution) else",
        "if False else",
        ["test_released_jobs_keep_their_order_and_priority_overtakes_the_buffer"],
    ),
    Mutant(
        "a-worker-hoards",
        "A worker releases a buffer that does not drain.",
        f"{FETCHER}::Fetcher._check_buffer",
        "self.release_buffer()",
        "pass",
        ["test_long_jobs_after_short_ones_are_spread_over_all_workers_in_one_round"],
    ),
    Mutant(
        "a-worker-without-prefetch-hoards",
        "A worker that does not prefetch releases a job that finds its slot taken.",
        f"{FETCHER}::Fetcher._check_buffer",
        "elif not self._prefetch:",
        "elif self._prefetch is None:",
        ["test_a_job_that_was_claimed_for_the_slot_of_a_returning_run_does_not_time_out"],
    ),
    Mutant(
        "prefetch-without-permission",
        "A worker prefetches by default only if the cluster allows it.",
        f"{FETCHER}::Fetcher._allowed_prefetch",
        "if prefetch is None and self._may_prefetch:",
        "if prefetch is None:",
        ["test_a_cluster_without_reservations_is_never_asked_for_more_than_the_free_slots"],
    ),
    Mutant(
        "a-job-delivered-ahead-starts-at-once",
        "A worker waits until an execution that was delivered ahead is due.",
        "client/worker/upcoming.py::Upcoming.hold",
        "if due_ms <= now_ms:",
        "if True:",
        ["test_steady_stream_of_jobs_is_delivered_ahead_and_none_starts_early"],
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
        "one-worker-takes-a-burst",
        "A burst is divided among the waiting workers.",
        "cluster/dispatch/claims/waiters.py::ClaimRequest.share_of",
        "if self.share and workers > 1",
        "if False",
        ["test_six_long_jobs_are_split_between_two_idle_workers"],
    ),
    Mutant(
        "reservations-at-level-one",
        "A leader grants reserved leases only from feature level 2 on.",
        "cluster/dispatch/claims/matcher.py::ClaimMatcher.operation_for",
        "request.prefetch and self._state.level >= feature_levels.RESERVED_LEASES",
        "request.prefetch",
        ["test_reserved_leases_need_feature_level_2"],
    ),
    Mutant(
        "a-reported-timeout-ends-the-lease",
        "A timed-out attempt stays open while its worker reports that its handler runs.",
        f"{STATE}::_time_out",
        "if attempt.outcome is _OPEN and not item.running:",
        "if attempt.outcome is _OPEN:",
        [OUTLASTS],
    ),
    Mutant(
        "the-leader-enforces-a-timeout-that-the-worker-reports",
        "The timeout does not end a lease whose worker reports it.",
        f"{LEASES}::LeaseTracker.heartbeat",
        "if reports_timeout:",
        "if False:",
        [OUTLASTS],
    ),
)
