"""What the settings of a queue let be leased, in the state and as a leader foresees it."""

from mutants.mutant import Mutant

ADMISSION = "cluster/dispatch/claims/queue_limits.py"
ASIDE = "cluster/dispatch/claims/key_blocked.py"
CLAIMS = "cluster/dispatch/claims/matcher.py"
DUTY = "cluster/dispatch/scheduler.py"
LEASES = "cluster/state/apply/leases.py"
QUEUES = "cluster/state/apply/queues.py"
RESTORE = "cluster/state/snapshot/job_loader.py"
STORE = "cluster/state/store.py"

RANDOM = "test_random_operations_never_exceed_queue_limits_or_lose_a_wakeup"
BY_COUNT = "test_max_concurrency_limits_the_leases_of_a_queue"
BY_KEY = "test_max_concurrency_per_key_limits_the_leases_of_each_key"

LIMITS = (
    Mutant(
        "settings-bind-the-leader-alone",
        "The settings of a queue hold where leases are granted, whoever leads.",
        f"{LEASES}::_lease",
        "if store.configured and not admit(store, execution):",
        "if False:",
        [BY_COUNT, BY_KEY, "test_paused_queue_accepts_jobs_but_grants_no_leases"],
    ),
    Mutant(
        "a-paused-queue-goes-on",
        "A paused queue leases nothing.",
        f"{QUEUES}::admit",
        "if settings.state == PAUSED:",
        "if False:",
        ["test_paused_queue_accepts_jobs_but_grants_no_leases"],
    ),
    Mutant(
        "concurrency-is-one-too-many",
        "A queue has at most as many leases at a time as its limit says.",
        f"{QUEUES}::admit",
        "counts.leased_to_workers >= settings.max_concurrency",
        "counts.leased_to_workers > settings.max_concurrency",
        [BY_COUNT, "test_concurrency_limit_counts_leases_granted_earlier_in_the_same_entry"],
    ),
    Mutant(
        "keys-have-no-limit",
        "A key has at most as many leases at a time as the limit of its queue says.",
        f"{QUEUES}::admit",
        "if per_key and",
        "if False and",
        [BY_KEY],
    ),
    Mutant(
        "no-key-is-a-key",
        "What has no concurrency key is bounded by none.",
        f"{STORE}::count_key",
        "if key:",
        "if True:",
        [BY_KEY],
    ),
    Mutant(
        "a-key-is-not-freed",
        "Whatever ends a lease makes room for another of its key.",
        "cluster/state/apply/executions.py::_leave",
        "count_key(counts, execution.job, -1)",
        "pass",
        [BY_KEY, "test_late_success_of_an_expired_lease_does_not_free_a_second_slot"],
    ),
    Mutant(
        "keys-are-counted-with-their-limit",
        "Keys are counted whether there is a limit or not, since one may come.",
        "cluster/state/apply/executions.py::lease_execution",
        "if job.options is not NO_OPTIONS:",
        "if job.options is not NO_OPTIONS and job.queue in store.configured:",
        ["test_new_per_key_limit_counts_leases_granted_before_it"],
    ),
    Mutant(
        "restored-leases-have-no-key",
        "A state from a snapshot has the counts of the one that it is a copy of.",
        f"{RESTORE}::JobLoader._index",
        "count_key(counts, execution.job, 1)",
        "pass",
        ["test_concurrency_counts_survive_a_snapshot"],
    ),
    Mutant(
        "a-draining-queue-takes-jobs",
        "A draining queue takes no new jobs.",
        "cluster/state/apply/budget.py::capacity_refusal_of_all",
        "if is_draining(store, queue):",
        "if False:",
        ["test_draining_queue_rejects_new_jobs_and_still_leases_existing_ones"],
    ),
)

RATES = (
    Mutant(
        "leases-charge-nothing",
        "Each lease is charged to the rate limit.",
        f"{QUEUES}::admit",
        "_charge(configured, rate, now_ms) + rate.per_ms",
        "_charge(configured, rate, now_ms)",
        ["test_rate_limit_allows_a_burst_and_then_its_steady_rate"],
    ),
    Mutant(
        "the-bucket-is-not-refilled",
        "Time makes room in the bucket again.",
        f"{QUEUES}::_charge",
        "configured.charged - passed_ms * rate.executions",
        "configured.charged",
        ["test_rate_limit_allows_a_burst_and_then_its_steady_rate"],
    ),
    Mutant(
        "the-bucket-overflows",
        "No more than the burst is granted at once, after whatever pause.",
        f"{QUEUES}::_charge",
        "return max(configured.charged - passed_ms * rate.executions, 0)",
        "return configured.charged - passed_ms * rate.executions",
        ["test_rate_limit_allows_a_burst_and_then_its_steady_rate"],
    ),
    Mutant(
        "refusals-are-charged",
        "What is refused for another limit is not charged.",
        f"{QUEUES}::admit",
        "counts.leased_to_workers >= settings.max_concurrency:\n        return False\n",
        "counts.leased_to_workers >= settings.max_concurrency:\n"
        "        configured.charged += 1_000\n"
        "        return False\n",
        ["test_rate_limit_charges_released_leases_but_not_rejected_claims"],
    ),
    Mutant(
        "a-change-fills-the-bucket",
        "A change of the settings allows no further burst.",
        f"{QUEUES}::configure_queue",
        "if known is not None:",
        "if False:",
        ["test_changing_queue_settings_does_not_refill_the_rate_limit"],
    ),
)

CHANGES = (
    Mutant(
        "settings-at-any-version",
        "Who changes settings at a version changes no other.",
        f"{QUEUES}::configure_queue",
        "if operation.version not in (-1, version):",
        "if False:",
        ["test_queue_settings_update_is_partial_and_increments_the_version"],
    ),
    Mutant(
        "defaults-pile-up",
        "A queue with default settings takes no room.",
        f"{QUEUES}::configure_queue",
        "if settings == DEFAULT_QUEUE_SETTINGS:",
        "if False:",
        ["test_default_queue_settings_are_not_stored_and_versions_are_never_reused"],
    ),
    Mutant(
        "settings-without-end",
        "Only so many queues can have settings.",
        f"{QUEUES}::configure_queue",
        "if known is None and len(store.configured) >= limits.max_configured_queues(store.level):",
        "if False:",
        ["test_number_of_configured_queues_is_limited"],
    ),
    Mutant(
        "unsound-settings",
        "The state takes no settings beyond its limits, whatever the edges let through.",
        f"{QUEUES}::configure_queue",
        "if not is_valid_queue(name, settings):",
        "if False:",
        ["test_out_of_range_queue_settings_are_rejected"],
    ),
)

FORESIGHT = (
    Mutant(
        "what-is-bound-is-forgotten",
        "What is bound to claims and has no verdict yet counts as leased.",
        f"{ADMISSION}::QueueLimiter.room",
        "self._leased() - self.bound",
        "self._leased()",
        ["test_uncommitted_claims_count_toward_max_concurrency", RANDOM],
    ),
    Mutant(
        "bound-keys-are-forgotten",
        "What is bound to claims counts for its key as well.",
        f"{ADMISSION}::QueueLimiter.key_capacity",
        "most - leased - self.bound_by_key.get(key, 0)",
        "most - leased",
        [RANDOM],
    ),
    Mutant(
        "nobody-looks-when-a-lease-ends",
        "When a lease of a queue ends, its claims get what there is room for.",
        f"{ADMISSION}::QueueLimits.applied",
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
        "settings-are-not-looked-at",
        "New settings hold at once for the claims that wait.",
        f"{ADMISSION}::QueueLimits._reconfigured",
        "if limiter is not None:",
        "if False:",
        [
            "test_claims_wait_on_a_paused_queue_and_get_work_when_it_is_resumed",
            "test_removing_concurrency_limits_releases_all_blocked_jobs",
        ],
    ),
    Mutant(
        "refused-claims-free-nothing",
        "What a claim under way did not get may go to others.",
        f"{CLAIMS}::ClaimMatcher.let_go",
        "self._limits.let_go(limiter, taken)",
        "pass",
        [RANDOM],
    ),
    Mutant(
        "no-timer-for-the-refill",
        "A queue whose rate limit has no room is looked at when it has.",
        f"{ADMISSION}::QueueLimits._hold",
        "if at_ms is not None:",
        "if False:",
        ["test_rate_limited_queue_wakes_only_when_a_token_is_available", RANDOM],
    ),
    Mutant(
        "a-held-queue-wakes-the-log",
        "What a queue holds back costs the log nothing.",
        f"{CLAIMS}::ClaimMatcher._match",
        "if limiter is not None and limiter.held:",
        "if False:",
        ["test_jobs_in_a_paused_queue_cause_no_log_activity"],
    ),
    Mutant(
        "withdrawn-seats-stay-taken",
        "When one that came back is withdrawn, the next of its key comes back.",
        f"{DUTY}::Scheduler._remove",
        "self.limits.left(item)",
        "pass",
        ["test_cancelling_an_unblocked_job_unblocks_the_next_of_its_key"],
    ),
    Mutant(
        "the-first-kind-takes-all-seats",
        "Those of a key that want other workers do not wait for each other.",
        f"{ASIDE}::KeyBlockedSet.take",
        "room - lane.back",
        "room - len(taken)",
        ["test_job_that_requires_other_tags_does_not_hold_up_its_concurrency_key"],
    ),
    Mutant(
        "who-went-takes-room-for-ever",
        "Who came back and was taken makes room for the next, whatever bounds its key by then.",
        "cluster/dispatch/claims/ready.py::ReadyWork.take",
        "self.blocked.left(taken)",
        "pass",
        ["test_jobs_run_without_a_key_limit_do_not_count_toward_a_later_limit"],
    ),
    Mutant(
        "what-stands-aside-is-not-withdrawn",
        "What is cancelled while it stands aside goes to nobody.",
        f"{ASIDE}::KeyBlockedSet.discard",
        "        self._remove_entry(lane, execution)\n",
        "",
        ["test_job_cancelled_while_blocked_on_its_key_is_not_delivered"],
    ),
    Mutant(
        "ahead-of-time-there-are-no-limits",
        "What is leased ahead of time keeps to the settings.",
        "cluster/dispatch/claims/lease_ahead.py::LeaseAhead.assign",
        "if limiter is not None:\n                    executions",
        "if False:\n                    executions",
        ["test_lease_ahead_respects_queue_limits"],
    ),
    Mutant(
        "looks-without-end",
        "Binding looks at a bounded number for one entry.",
        f"{ADMISSION}::QueueLimits.take",
        "min(limit - len(taken), looks - looked)",
        "limit - len(taken)",
        ["test_each_entry_scans_a_bounded_number_of_key_blocked_jobs"],
    ),
)

RULES = (*LIMITS, *RATES, *CHANGES, *FORESIGHT)
