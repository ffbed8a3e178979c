"""Queue limits, as the state machine enforces them and as the leader anticipates them."""

from mutants.mutant import Mutant

QUEUE_LIMITS = "cluster/dispatch/claims/queue_limits.py"
GATES = "cluster/dispatch/claims/gatekeeper.py::Gatekeeper"
CLAIMS = "cluster/dispatch/claims/matcher.py"
LEASES = "cluster/state/apply/leases.py"
QUEUES = "cluster/state/apply/queues.py"
RESTORE = "cluster/state/snapshot/job_loader.py"
STORE = "cluster/state/store.py"

RANDOM = "test_random_operations_never_exceed_queue_limits_or_lose_a_wakeup"
BY_COUNT = "test_max_concurrency_limits_the_leases_of_a_queue"
BY_KEY = "test_max_concurrency_per_key_limits_the_leases_of_each_key"

LIMITS = (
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
        "empty-key-is-limited",
        "The per-key limit does not apply to jobs without a concurrency key.",
        f"{STORE}::count_key",
        "if key:",
        "if True:",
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
        "restored-leases-have-no-key",
        "Loading a snapshot restores the lease counts per key.",
        f"{RESTORE}::JobLoader._index",
        "count_key(counts, execution.job, 1)",
        "pass",
        ["test_concurrency_counts_survive_a_snapshot"],
    ),
    Mutant(
        "a-draining-queue-fails-its-own-jobs",
        "A draining queue takes the follow-ups of its own jobs.",
        "cluster/state/apply/budget.py::capacity_refusal_of_all",
        "queue != added_in and ",
        "",
        ["test_draining_queue_takes_the_follow_ups_of_its_own_jobs"],
    ),
    Mutant(
        "a-draining-queue-takes-jobs",
        "A draining queue takes no new jobs.",
        "cluster/state/apply/budget.py::capacity_refusal_of_all",
        "if queue != added_in and is_draining(store, queue):",
        "if False:",
        ["test_draining_queue_rejects_new_jobs_and_still_leases_existing_ones"],
    ),
)

WINDOW = "cluster/state/model/start_window.py::StartWindow"
METER = "cluster/state/model/rate_meter.py::RateMeter"
RATES = (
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
)

CHANGES = (
    Mutant(
        "queue-version-is-ignored",
        "A conditional change of settings applies only at its version.",
        f"{QUEUES}::configure_queue",
        "if operation.version not in (-1, version):",
        "if False:",
        ["test_queue_settings_update_is_partial_and_increments_the_version"],
    ),
    Mutant(
        "default-settings-are-stored",
        "Default queue settings are not stored.",
        f"{QUEUES}::replace_settings",
        "if settings == DEFAULT_QUEUE_SETTINGS:",
        "if False:",
        ["test_default_queue_settings_are_not_stored_and_versions_are_never_reused"],
    ),
    Mutant(
        "configured-queues-are-unbounded",
        "The number of configured queues is limited.",
        f"{QUEUES}::replace_settings",
        "if known is None and len(store.configured) >= bounds.max_configured_queues(store.level):",
        "if False:",
        ["test_number_of_configured_queues_is_limited"],
    ),
    Mutant(
        "invalid-settings-are-stored",
        "The state machine rejects out-of-range settings, even if the API accepts them.",
        f"{QUEUES}::replace_settings",
        "if not is_valid_queue(name, settings):",
        "if False:",
        ["test_out_of_range_queue_settings_are_rejected"],
    ),
)

DISPATCH = (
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
        "ended-lease-wakes-no-claim",
        "When a lease ends, waiting claims get the freed capacity.",
        f"{QUEUE_LIMITS}::QueueLimits.applied",
        "        for limiter, executions in ended.items():\n"
        "            self._recheck(limiter, executions)\n",
        "",
        [
            "test_max_concurrency_holds_back_a_job_until_another_lease_ends",
            "test_jobs_blocked_on_a_concurrency_key_let_others_pass_and_resume_in_order",
            RANDOM,
        ],
    ),
    Mutant(
        "new-settings-wake-no-claim",
        "New settings apply at once to waiting claims.",
        f"{QUEUE_LIMITS}::QueueLimits._reconfigured",
        "self._release(limiter, self._now_ms())",
        "pass",
        ["test_claims_wait_on_a_paused_queue_and_get_work_when_it_is_resumed"],
    ),
    Mutant(
        "refused-claims-free-nothing",
        "Capacity that a claim in flight was not granted is freed for others.",
        f"{CLAIMS}::ClaimMatcher.unbind",
        "self._limits.unbind(limiter, taken)",
        "pass",
        [RANDOM],
    ),
    Mutant(
        "no-timer-for-the-refill",
        "A rate-limited queue is checked again when its bucket has refilled.",
        f"{QUEUE_LIMITS}::QueueLimits._hold",
        "if at_ms is not None:",
        "if False:",
        ["test_rate_limited_queue_wakes_only_when_a_token_is_available", RANDOM],
    ),
    Mutant(
        "a-held-queue-wakes-the-log",
        "Executions that a queue holds back cause no log activity.",
        f"{CLAIMS}::ClaimMatcher._match",
        "limiter.held and",
        "False and",
        ["test_jobs_in_a_paused_queue_cause_no_log_activity"],
    ),
    Mutant(
        "withdrawn-execution-keeps-its-key-slot",
        "When an unblocked execution is withdrawn, the next of its key is unblocked.",
        f"{GATES}._restart",
        "self._to_move.append(lane)",
        "pass",
        ["test_cancelling_an_unblocked_job_unblocks_the_next_of_its_key"],
    ),
    Mutant(
        "one-tag-set-takes-all-key-slots",
        "Executions of one key that require different tags do not wait for each other.",
        f"{GATES}.add",
        "kind = (job.queue, needs,",
        "kind = (job.queue, needs[1],",
        ["test_job_that_requires_other_tags_does_not_hold_up_its_concurrency_key"],
    ),
    Mutant(
        "blocked-execution-ignores-a-cancel",
        "An execution that is cancelled while blocked on its key is not delivered.",
        f"{GATES}.remove",
        "self._remove(entry)",
        "pass",
        ["test_job_cancelled_while_blocked_on_its_key_is_not_delivered"],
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
        "blocked-scan-is-unbounded",
        "Binding claims scans a bounded number of executions per entry.",
        f"{QUEUE_LIMITS}::QueueLimits.take",
        "min(wanted, looks - looked)",
        "wanted",
        ["test_each_entry_scans_a_bounded_number_of_key_blocked_jobs"],
    ),
)

RULES = (*LIMITS, *RATES, *CHANGES, *DISPATCH)
