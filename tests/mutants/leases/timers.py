"""How long the leader keeps a lease alive."""

from mutants.mutant import Mutant

LEASES = "cluster/dispatch/leases/tracker.py"
SCHEDULER = "cluster/dispatch/scheduler.py"
KILLED = "test_the_unstarted_jobs_of_a_killed_worker_all_run"
FAILOVER = "test_reserved_lease_survives_a_snapshot_and_a_leader_change"
OUTLASTS = "test_a_timed_out_attempt_keeps_its_lease_until_its_thread_ends"
STATE = "cluster/state/apply/leases.py"
CUT_OFF = "test_a_worker_that_is_cut_off_after_a_restart_stops_before_another_begins"

RULES = (
    Mutant(
        "freeze-of-the-leader-ends-leases",
        "No lease expires because the leader was frozen.",
        f"{LEASES}::LeaseTracker.advance",
        "        self._excuse_freeze(now_ms)\n",
        "",
        ["test_a_job_outlasts_a_freeze_of_its_machine"],
    ),
    Mutant(
        "freezes-keep-a-lease-for-ever",
        "A dead worker's lease expires even if the leader is frozen again and again.",
        f"{LEASES}::Lease.outlast_freeze",
        " - self.lease_ms // _FREEZES_PER_LEASE",
        "",
        ["test_the_lease_of_a_dead_worker_expires_despite_freezes"],
    ),
    Mutant(
        "frozen-worker-gives-up-its-leases",
        "After a freeze, a worker asks the cluster before it gives up a lease.",
        "client/worker/heartbeats.py::LeaseKeeper.enforce_deadlines",
        "if self._was_frozen(lease, now_ms):",
        "if False:",
        ["test_a_job_outlasts_a_freeze_of_its_machine"],
    ),
    Mutant(
        "write-is-repeated-after-any-freeze",
        "A freeze lets no write be repeated once its request id may have been forgotten.",
        "client/transport/flow.py::_Retries.excuse_freeze",
        "if call.writes and now_ms >= self._began_ms + MAX_REPEAT_MS:",
        "if False:",
        ["test_a_write_is_not_repeated_after_a_freeze_that_outlasts_its_request_id"],
    ),
    Mutant(
        "no-grace-after-a-change-of-leader",
        "A new leader restarts every lease with its full duration.",
        f"{LEASES}::LeaseTracker.track",
        "        deadline_ms = begin_ms + lease_ms\n",
        "        deadline_ms = begin_ms + lease_ms\n"
        "        if now_ms is not None:\n"
        "            deadline_ms -= max(now_ms - attempt.claimed_ms, 0)\n",
        ["test_new_leader_restarts_every_lease_with_its_full_duration"],
    ),
    Mutant(
        "lease-ahead-runs-before-due",
        "A lease that was granted ahead is timed from the due time.",
        f"{LEASES}::LeaseTracker.track",
        "begin_ms += ahead_ms",
        "pass",
        ["test_lease_granted_ahead_is_timed_from_the_due_time"],
    ),
    Mutant(
        "heartbeat-outlives-the-timeout",
        "Heartbeats do not extend an attempt beyond its timeout.",
        f"{LEASES}::Lease.extend",
        "end if self.limit_ms is None else min(end, self.limit_ms)",
        "end",
        ["test_attempt_times_out_despite_heartbeats"],
    ),
    Mutant(
        "heartbeat-revives-an-ending-lease",
        "A heartbeat does not extend a lease whose end is being committed.",
        f"{LEASES}::LeaseTracker.heartbeat",
        "if lease.ending or lease.deadline_ms <= now_ms:",
        "if False:",
        ["test_failed_lease_expiry_proposal_is_retried"],
    ),
    Mutant(
        "stale-token-extends-a-lease",
        "Only the latest token keeps a lease alive.",
        f"{LEASES}::LeaseTracker.heartbeat",
        "if execution.state not in HELD or execution.token != token:",
        "if execution.state not in HELD:",
        ["test_heartbeat_verdict_reflects_the_state_of_the_lease"],
    ),
    Mutant(
        "old-leader-ends-leases",
        "A former leader does not expire leases; the next leader restarts them.",
        f"{SCHEDULER}::Scheduler.close",
        "self.leases.close()",
        "pass",
        ["test_lease_with_an_uncommitted_expiry_gets_a_full_duration_from_the_new_leader"],
    ),
    Mutant(
        "a-last-attempt-times-out-before-it-runs",
        "A worker takes over the timeout of a last attempt before it reports the start.",
        "client/worker/reporter.py::Reporter._send_starts",
        "if timed and keeper.holds_timeouts:",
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
        f"{LEASES}::LeaseTracker.track",
        "if timeout_ms and not awaits_start:",
        "if timeout_ms:",
        [FAILOVER],
    ),
    Mutant(
        "a-reserved-lease-never-times-out",
        "The leader enforces the timeout of a reserved lease once it has started.",
        f"{LEASES}::LeaseTracker.track",
        "lease.awaits_start = awaits_start",
        "pass",
        [FAILOVER],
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
    Mutant(
        "edit-shortens-a-running-timeout",
        "An execution that started before an edit keeps its timeout.",
        "cluster/dispatch/leases/tracker.py::LeaseTracker.track",
        "timeout_ms = timeout_of(execution)",
        "timeout_ms = execution.job.timeout_ms",
        ["test_active_lease_keeps_its_timeout_after_a_job_update"],
    ),
    Mutant(
        "a-cut-off-leader-extends-leases",
        "A leader that may have a successor promises no worker more time.",
        "cluster/api/endpoints/reports.py::_heartbeat",
        "await call.services.confirm_leadership()",
        "pass",
        ["test_a_cut_off_leader_promises_no_more_than_its_successor_grants"],
    ),
    Mutant(
        "a-restart-forgets-its-extension",
        "A lease that was extended for a restart keeps that time in the next process.",
        f"{LEASES}::LeaseTracker.track",
        "if self.extension.until_ms > deadline_ms:",
        "if False:",
        [CUT_OFF],
    ),
    Mutant(
        "an-extension-is-offered-before-it-is-stored",
        "No worker gets an extension that the node's next process may not know.",
        "cluster/server/planned_restart.py::PlannedRestart.extend_leases",
        " or not self._save(until_ms, None)",
        "",
        [CUT_OFF],
    ),
)
