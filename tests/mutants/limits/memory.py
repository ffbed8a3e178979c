"""No client or job makes a node exceed its memory budget."""

from mutants.mutant import Mutant

BUDGET = "cluster/state/apply/budget.py"
RETENTION = "cluster/state/apply/retention.py"
SERVICE = "cluster/archive/service.py::ArchiveService"
LETTERS = "cluster/state/archived/dead_letters.py"
JOBS = "cluster/state/apply/jobs.py"
APPLY = "cluster/state/apply"
START = f"{APPLY}/durable_operations/send_or_start.py"
QUOTA = ["test_bulk_move_and_retry_respect_the_quota_of_the_queue"]
STATE = "cluster/state/features/bulk"
TIMETABLES = "cluster/state/apply/timetables.py"
DURABLE = f"{APPLY}/durable"
GATES = "cluster/dispatch/claims/gatekeeper.py::Gatekeeper"
INDEX = "cluster/state/indexes/named_limits.py::NamedLimits"
STREAMS = "cluster/state/apply/durable/streams.py"
WAITERS = "cluster/state/apply/durable/waiters.py"
HEADS = "cluster/http/head_cache.py"

RULES = (
    Mutant(
        "any-number-of-containers",
        "A value with too many lists and maps is refused before it is decoded.",
        "cluster/api/encoding/payloads.py::decode_value",
        "if _has_too_many_containers(data, value.form):",
        "if False:",
        ["test_lists_and_maps_are_counted_exactly_whatever_looks_like_one"],
    ),
    Mutant(
        "new-work-beyond-the-budget",
        "New work is refused when the memory budget has no room for it.",
        f"{BUDGET}::refusal_of_all",
        "more.size and free < 0",
        "False",
        ["test_full_queue_leaves_memory_for_other_queues_until_the_budget_is_used"],
    ),
    Mutant(
        "one-queue-takes-all-memory",
        "A queue without a quota leaves room for the others.",
        f"{BUDGET}::_exceeds_share",
        "* share_pct",
        "* 100",
        ["test_full_queue_leaves_memory_for_other_queues_until_the_budget_is_used"],
    ),
    Mutant(
        "step-results-beyond-the-budget",
        "The results that running workflows keep stay within the memory budget.",
        "cluster/state/apply/durable/backpressure.py::_step_verdict",
        "store.memory.fits(size)",
        "True",
        ["test_step_result_beyond_the_memory_budget_fails_its_attempt"],
    ),
    Mutant(
        "finished-work-keeps-new-work-out",
        "Retention makes room when the state takes over half of its budget.",
        "cluster/state/apply/retention.py::trim",
        "store.memory.used > store.memory.retention_limit",
        "False",
        ["test_dead_letters_are_evicted_for_new_work"],
    ),
    Mutant(
        "budget-forgets-an-absent-node",
        "The smallest node decides the budget while it is down.",
        "cluster/maintenance/memory_budget.py::BudgetKeeper._wanted",
        "peer.name == current.node",
        "False",
        ["test_smallest_node_decides_the_memory_budget_even_while_it_is_down"],
    ),
    Mutant(
        "finished-bytes-without-bound",
        "Finished executions are bounded in bytes, not only in number and age.",
        f"{RETENTION}::_trim_finished",
        "store.finished_bytes <= settings.keep_finished_bytes",
        "True",
        ["test_oldest_finished_executions_are_deleted_beyond_the_byte_limit"],
    ),
    Mutant(
        "dead-bytes-without-bound",
        "Dead letters are bounded in bytes too.",
        f"{RETENTION}::_trim_dead",
        " and store.dead_bytes <= settings.keep_dead_bytes",
        "",
        ["test_dead_letters_have_their_own_byte_limit"],
    ),
    Mutant(
        "backlog-admits-new-work",
        "New work is rejected as soon as its expected wait is too long.",
        "cluster/raft/backpressure.py::DrainRate.too_slow_for",
        "waiting_slots > self.slots_per_s * self._max_wait_s",
        "waiting_slots < 0",
        ["test_backlog_is_admitted_only_as_far_as_it_can_drain_in_time"],
    ),
    Mutant(
        "archive-buffer-is-unbounded",
        "A slow archive takes a bounded amount of the node's memory.",
        f"{SERVICE}.may_apply",
        "if self.feed.is_full():",
        "if False:",
        ["test_archive_buffer_overflow_leaves_a_gap_that_a_peer_fills"],
    ),
    Mutant(
        "archived-letters-exceed-max-pending",
        "A full cluster replays no archived dead letter.",
        f"{LETTERS}::_has_capacity",
        "len(store.pending) + store.packed.count < store.settings.max_pending",
        "True",
        ["test_archived_dead_letter_is_not_replayed_into_a_full_cluster"],
    ),
    Mutant(
        "held-keys-without-bound",
        "Keys that are held until their jobs end are bounded.",
        f"{JOBS}::create",
        "not budget.can_hold_keys(store, queue, 1)",
        "False",
        ["test_unique_key_beyond_the_held_key_limit_is_rejected_as_keys_full"],
    ),
    Mutant(
        "workflow-steps-exceed-max-pending",
        "Waiting steps count toward max_pending.",
        "cluster/state/store.py::Store.backlog",
        " + self.workflows.held",
        "",
        ["test_steps_count_toward_max_pending_but_releasing_them_is_never_rejected"],
    ),
    Mutant(
        "first-message-ignores-the-budget",
        "A new job needs room for its message too.",
        f"{START}::_start",
        " + message_bytes(message)",
        "",
        ["test_without_room_for_its_message_no_job_is_created_and_the_key_stays"],
    ),
    Mutant(
        "bulk-move-ignores-quota",
        "A move respects the target's quota.",
        f"{STATE}/effects.py::move",
        "refusal is not None",
        "False",
        QUOTA,
    ),
    Mutant(
        "bulk-retry-ignores-quota",
        "A retry respects the queue's quota.",
        f"{STATE}/effects.py::retry",
        "budget.refusal(store, queue, 1, 1) is not None",
        "False",
        QUOTA,
    ),
    Mutant(
        "past-runs-without-budget",
        "Catch-up runs are limited by the cluster's budget.",
        f"{TIMETABLES}::_advance",
        "if item.caught_up > catch_up_available(store, store.log_time_ms):",
        "if False:",
        ["test_catch_up_runs_use_a_budget_that_refills_with_log_time"],
    ),
    Mutant(
        "budget-is-never-spent",
        "Each catch-up run is charged to the budget.",
        f"{TIMETABLES}::_spend_catch_up",
        "if rate and runs:",
        "if False:",
        ["test_catch_up_runs_use_a_budget_that_refills_with_log_time"],
    ),
    Mutant(
        "durable-overdraft-for-all",
        "A quota bounds the checkpoints of its queue.",
        f"{DURABLE}/overdraft.py::may_hold",
        ">= allowed",
        "< 0",
        ["test_quota_bounds_the_checkpoints_of_its_queue"],
    ),
    Mutant(
        "limit-keys-fill-the-budget",
        "A job with a new key waits while its limit has no memory.",
        f"{GATES}._has_memory",
        "self.table.lacks_memory(head.uses[place])",
        "False",
        ["test_keys_of_a_daily_rate_stop_no_other_work"],
    ),
    Mutant(
        "known-limit-keys-grow",
        "The windows of a full limit do not grow.",
        f"{INDEX}._bound_growth",
        "window.merge_closest()",
        "pass",
        ["test_known_keys_stop_growing_and_lose_no_start"],
    ),
    Mutant(
        "stream-ignores-the-quota",
        "Items count against the limit of their queue.",
        f"{STREAMS}::_take_room",
        "fits = backpressure.take_room(store, execution, size)",
        "pass",
        ["test_a_stream_that_waits_for_memory_goes_on_when_there_is_more"],
    ),
    Mutant(
        "small-streams-fill-the-budget",
        "The small streams of a queue exceed its limit by a bounded amount together.",
        "cluster/state/apply/durable/backpressure.py::overshoot",
        "debts + size > reserve",
        "False",
        ["test_many_small_streams_leave_room_for_other_queues"],
    ),
    Mutant(
        "awaited-result-ignores-the-quota",
        "The copies of a result that many jobs wait for stay within the limit of their queue.",
        f"{WAITERS}::_deliver",
        "size and not backpressure.take_room(store, waiter, size, is_woken=True)",
        "False",
        ["test_waiters_without_room_for_a_result_get_it_later"],
    ),
    Mutant(
        "buffer-pool-has-no-limit",
        "What a node holds for its clients is bounded in total.",
        "cluster/http/buffers.py::BufferPool.reserve",
        "while self.held > self.limit:",
        "while False:",
        ["test_incomplete_requests_are_refused_with_503_beyond_the_limit"],
    ),
    Mutant(
        "cached-head-value-is-unbounded",
        "The limit on a header's size also applies to a cached head.",
        f"{HEADS}::_is_plain_value",
        " <= MAX_CACHED_BYTES",
        "",
        ["test_head_cache_parses_any_two_consecutive_requests_on_a_connection_correctly"],
    ),
    Mutant(
        "one-peer-takes-all-connections",
        "A peer cannot exceed its connection limit.",
        "cluster/http/server.py::HttpServer._exceeded_limit",
        "if self._by_peer[peer] >= self._max_per_peer:",
        "if False:",
        ["test_connections_are_limited_per_peer_address"],
    ),
)
