"""A queue's limits on concurrency and rate are never exceeded."""

from mutants.mutant import Mutant

BY_COUNT = "test_max_concurrency_limits_the_leases_of_a_queue"
BY_KEY = "test_max_concurrency_per_key_limits_the_leases_of_each_key"
LEASES = "cluster/state/apply/leases.py"
QUEUES = "cluster/state/apply/queues.py"
METER = "cluster/state/model/rate_meter.py::RateMeter"
WINDOW = "cluster/state/model/start_window.py::StartWindow"
RANDOM = "test_random_operations_never_exceed_queue_limits_or_lose_a_wakeup"
QUEUE_LIMITS = "cluster/dispatch/claims/queue_limits.py"
APPLY = "cluster/state/apply"
DURABLE = f"{APPLY}/durable"
OVERLAP = "cluster/state/model/timetables.py"

RULES = (
    Mutant(
        "state-ignores-queue-limits",
        "The state machine enforces queue settings, whichever node leads.",
        f"{LEASES}::_lease",
        "if not admit(",
        "if False and not admit(",
        [BY_COUNT, BY_KEY, "test_paused_queue_accepts_jobs_but_grants_no_leases"],
    ),
    Mutant(
        "paused-queue-grants-leases",
        "A paused queue leases nothing.",
        f"{QUEUES}::admit",
        "if settings.state == PAUSED:",
        "if False:",
        ["test_paused_queue_accepts_jobs_but_grants_no_leases"],
    ),
    Mutant(
        "paused-cluster-grants-leases",
        "A paused cluster leases nothing.",
        f"{LEASES}::claim",
        "if store.cluster_paused_ms:",
        "if False:",
        ["test_state_grants_no_claim_that_follows_the_pause"],
    ),
    Mutant(
        "idle-lease-returns-in-a-paused-cluster",
        "No task that waits in its worker goes on while the cluster is paused.",
        f"{DURABLE}/idle.py::_admitted_as",
        "if store.cluster_paused_ms:",
        "if False:",
        ["test_idle_lease_stays_idle_until_the_cluster_is_resumed"],
    ),
    Mutant(
        "idle-lease-passes-the-pause",
        "A worker cannot declare an idle lease active while the cluster is paused.",
        f"{DURABLE}/idle.py::change",
        "if wanted is Activity.ACTIVE and store.is_still():",
        "if False:",
        ["test_time_limit_of_an_idle_run_starts_no_step_and_loses_no_message"],
    ),
    Mutant(
        "concurrency-is-one-too-many",
        "A queue has at most max_concurrency leases at a time.",
        f"{QUEUES}::admit",
        "counts.leased_to_workers >= settings.max_concurrency",
        "counts.leased_to_workers > settings.max_concurrency",
        [BY_COUNT, "test_concurrency_limit_counts_leases_granted_earlier_in_the_same_entry"],
    ),
    Mutant(
        "keys-have-no-limit",
        "A concurrency key has at most max_concurrency_per_key leases at a time.",
        f"{QUEUES}::admit",
        "if per_key and",
        "if False and",
        [BY_KEY],
    ),
    Mutant(
        "a-key-is-not-freed",
        "Every end of a lease frees a slot of its concurrency key.",
        "cluster/state/apply/executions.py::_leave",
        "count_key(counts, execution.job, -1)",
        "pass",
        [BY_KEY, "test_late_success_of_an_expired_lease_does_not_free_a_second_slot"],
    ),
    Mutant(
        "keys-counted-only-under-a-limit",
        "Leases are counted per key even without a limit, because one may be set later.",
        "cluster/state/apply/executions.py::lease_execution",
        "if job.options is not NO_OPTIONS:",
        "if job.options is not NO_OPTIONS and job.queue in store.configured:",
        ["test_new_per_key_limit_counts_leases_granted_before_it"],
    ),
    Mutant(
        "the-window-counts-nothing",
        "No period has more starts than a rate limit without a burst allows.",
        f"{METER}.add",
        "self.window.add_leases(self.rate, now_ms, claimed_ms, cost)",
        "pass",
        ["test_no_period_has_more_starts_than_the_limit"],
    ),
    Mutant(
        "a-change-empties-the-window",
        "A changed rate limit counts the earlier starts.",
        f"{METER}.carried_over",
        "starts=self.window.stored()",
        "starts=[]",
        ["test_changed_limit_counts_the_earlier_starts"],
    ),
    Mutant(
        "late-starts-count-from-their-lease",
        "A start counts from the time that its worker reports.",
        f"{WINDOW}.move_start",
        "_rounded_up(rate, started_ms)",
        "_expected_start_ms(rate, claimed_ms)",
        ["test_start_counts_from_the_time_that_its_worker_reports"],
    ),
    Mutant(
        "retries-pass-as-resumptions",
        "The retry of a resumed execution counts against the rate limit.",
        "cluster/state/apply/leases.py::_close_attempt",
        "execution.table.continues = False",
        "pass",
        ["test_running_the_function_again_is_a_start"],
    ),
    Mutant(
        "leases-charge-nothing",
        "Each lease is charged to the rate limit.",
        f"{QUEUES}::admit",
        "meter.add(store.log_time_ms, claimed_ms, 1)",
        "pass",
        ["test_rate_limit_allows_a_burst_and_then_its_steady_rate"],
    ),
    Mutant(
        "the-bucket-is-not-refilled",
        "The rate limit's bucket refills with time.",
        f"{METER}._charge",
        "self._drained(self.charged_ms, now_ms)",
        "0",
        ["test_rate_limit_allows_a_burst_and_then_its_steady_rate"],
    ),
    Mutant(
        "the-bucket-overflows",
        "No more than the burst is granted at once, however long the queue was idle.",
        f"{METER}._charge",
        "max(self.charged - self._drained(self.charged_ms, now_ms), 0)",
        "self.charged - self._drained(self.charged_ms, now_ms)",
        ["test_rate_limit_allows_a_burst_and_then_its_steady_rate"],
    ),
    Mutant(
        "refusals-are-charged",
        "A lease that another limit rejects is not charged to the rate limit.",
        f"{QUEUES}::admit",
        "counts.leased_to_workers >= settings.max_concurrency:\n        return False\n",
        "counts.leased_to_workers >= settings.max_concurrency:\n"
        "        configured.meter.charged += 1_000\n"
        "        return False\n",
        ["test_rate_limit_charges_released_leases_but_not_rejected_claims"],
    ),
    Mutant(
        "a-change-fills-the-bucket",
        "Changing the settings does not refill the rate limit.",
        f"{QUEUES}::replace_settings",
        "if meter is None else",
        "if True else",
        ["test_changing_queue_settings_does_not_refill_the_rate_limit"],
    ),
    Mutant(
        "invalid-settings-are-stored",
        "The state machine rejects out-of-range settings, even if the API accepts them.",
        f"{QUEUES}::replace_settings",
        "if not is_valid_queue(name, settings):",
        "if False:",
        ["test_out_of_range_queue_settings_are_rejected"],
    ),
    Mutant(
        "uncommitted-claims-are-not-counted",
        "Executions bound to uncommitted claims count as leased.",
        f"{QUEUE_LIMITS}::QueueLimiter.room_for_resumptions",
        "self._leased() - self.bound",
        "self._leased()",
        ["test_uncommitted_claims_count_toward_max_concurrency", RANDOM],
    ),
    Mutant(
        "uncommitted-claims-not-counted-per-key",
        "Executions bound to uncommitted claims also count toward their key.",
        f"{QUEUE_LIMITS}::QueueLimiter.key_capacity",
        "free - self.bound_by_key.get(key, 0)",
        "free",
        [RANDOM],
    ),
    Mutant(
        "lease-ahead-ignores-queue-limits",
        "Lease-ahead respects the queue's limits.",
        "cluster/dispatch/claims/lease_ahead.py::LeaseAhead.assign",
        "if limiter is not None:\n                    executions",
        "if False:\n                    executions",
        ["test_lease_ahead_respects_queue_limits"],
    ),
    Mutant(
        "idle-lease-returns-beyond-its-limit",
        "An idle lease becomes active only within the concurrency limit of its queue.",
        f"{DURABLE}/idle.py::_admitted_as",
        "Activity.RETURNING if is_full else Activity.ACTIVE",
        "Activity.ACTIVE",
        ["test_idle_leases_return_one_at_a_time_and_before_new_claims"],
    ),
    Mutant(
        "idle-lease-blocks-the-holder-of-its-key",
        "A lease does not return while another execution holds its key.",
        f"{DURABLE}/idle.py::_admitted_as",
        "return Activity.IDLE  # its place",
        "return Activity.RETURNING  # its place",
        ["test_an_idle_lease_does_not_keep_the_holder_of_its_key_from_ending"],
    ),
    Mutant(
        "waiting-holder-frees-its-key",
        "An execution with `hold_key` counts against its key while it waits.",
        f"{APPLY}/executions.py::_keeps_key",
        "has_limited_key(store, execution.job)",
        "False",
        ["test_a_holder_keeps_its_key_from_others_until_it_ends"],
    ),
    Mutant(
        "two-of-a-job-are-leased",
        "Unless overlap is allowed, two executions of a job are never leased at a time.",
        f"{LEASES}::_lease",
        "execution.state is not _SCHEDULED or waits(execution, store.level)",
        "execution.state is not _SCHEDULED",
        ["test_exclusive_overlap_policies_never_lease_two_occurrences_at_once"],
    ),
    Mutant(
        "retry-loses-the-overlap-slot",
        "A started occurrence keeps the overlap slot while it waits for a retry.",
        f"{OVERLAP}::place_in_line",
        "2 if execution.token else 3",
        "3",
        ["test_occurrence_waiting_for_a_retry_keeps_the_overlap_slot"],
    ),
    Mutant(
        "early-claim-jumps-the-line",
        "An early claim does not pass the jobs that wait for a limit.",
        "cluster/state/apply/early_claims.py::claim_early",
        " or uses_of(execution, now_ms, store.level)",
        "",
        ["test_the_state_refuses_an_early_claim_for_a_job_that_needs_the_leader"],
    ),
)
