"""The queue that uses up a shared resource is the one refused, and accepted work goes on."""

from mutants.mutant import Mutant

BUDGET = "cluster/state/apply/budget.py"
RETENTION = "cluster/state/apply/retention.py"
DURABLE = "cluster/state/apply/durable"
STREAMS = f"{DURABLE}/streams.py"
SHARED = ["test_only_the_queue_that_uses_up_a_resource_is_refused"]

RULES = (
    Mutant(
        "full-archive-takes-jobs",
        "A queue that has used up its share of the archive is refused.",
        f"{BUDGET}::refusal_for_leftovers",
        "queue in store.full_in_archive",
        "False",
        SHARED,
    ),
    Mutant(
        "full-archive-refuses-all",
        "Only the queue that has filled the archive is refused.",
        f"{BUDGET}::refusal_for_leftovers",
        "queue in store.full_in_archive",
        "True",
        ["test_a_full_archive_refuses_only_its_own_jobs_of_a_batch_or_an_outbox"],
    ),
    Mutant(
        "excess-closes-other-queues",
        "What a queue keeps beyond its share of the archive closes no other.",
        "cluster/archive/room.py::full_queues",
        "sum(min(size, share) for size in kept.values())",
        "sum(kept.values())",
        ["test_jobs_that_die_after_the_refusal_do_not_close_another_queue"],
    ),
    Mutant(
        "full-archive-refuses-running-jobs",
        "What a running job starts passes a full archive.",
        "cluster/api/calls/call.py::ApiCall.within_archive",
        'prefers(self.request, "caller", "job")',
        "False",
        ["test_a_running_job_enqueues_into_a_queue_that_has_filled_the_archive"],
    ),
    Mutant(
        "request-ids-close-all-queues",
        "The request ids of a queue take only its share.",
        f"{BUDGET}::refusal_for_leftovers",
        "store.requests.size_by_queue.get(queue, 0)",
        "0",
        SHARED,
    ),
    Mutant(
        "dead-letters-close-all-queues",
        "Without an archive, the dead letters of a queue take only its share.",
        f"{BUDGET}::_kept_failure_bytes",
        "keeps_all_dead(store)",
        "False",
        SHARED,
    ),
    Mutant(
        "keys-close-all-queues",
        "The idempotency keys of a queue leave room for those of others.",
        f"{BUDGET}::has_room_for_key",
        "store.keys.size_by_queue.get(queue, 0)",
        "store.keys.size",
        SHARED,
    ),
    Mutant(
        "keyed-follow-ups-close-all-queues",
        "The keys of follow-ups exceed the share of their queue only by the margin.",
        f"{BUDGET}::has_room_for_key",
        "is_within and ",
        "",
        ["test_endless_chain_of_keyed_follow_ups_leaves_room_for_other_queues"],
    ),
    Mutant(
        "held-keys-close-all-queues",
        "The held keys of a queue leave room for those of others.",
        f"{BUDGET}::can_hold_keys",
        "not _exceeds_share(own, free, _LEFTOVERS_SHARE_PCT)",
        "True",
        SHARED,
    ),
    Mutant(
        "shorter-window-frees-no-key",
        "A shorter window frees the keys that fill the memory.",
        f"{RETENTION}::trim",
        "store.keys.windowed and _can_cut_keys_short(store, now_ms)",
        "False",
        ["test_a_shorter_default_frees_no_key_that_has_stated_its_window"],
    ),
    Mutant(
        "shorter-default-frees-stated-windows",
        "A shorter default leaves a window that a request has stated.",
        "cluster/state/indexes/idempotency_keys.py::_is_overlong",
        "key.has_default_window",
        "True",
        ["test_a_shorter_default_frees_no_key_that_has_stated_its_window"],
    ),
    Mutant(
        "shorter-window-frees-keys-without-need",
        "Keys keep their window while memory suffices.",
        f"{RETENTION}::_can_cut_keys_short",
        " or not _are_keys_in_the_way(store)",
        "",
        ["test_a_shorter_default_frees_no_key_that_has_stated_its_window"],
    ),
    Mutant(
        "streams-close-all-queues",
        "Streams that can wait leave room for other queues.",
        f"{DURABLE}/backpressure.py::overshoot",
        "0 if may_wait else overdraft_bytes // 2",
        "overdraft_bytes // 2",
        SHARED,
    ),
    Mutant(
        "stream-without-memory-is-dropped",
        "The items of a stream wait for memory.",
        f"{STREAMS}::append",
        "may_wait and not has_room and ",
        "False and ",
        ["test_streams_without_memory_wait_and_each_function_runs_once"],
    ),
    Mutant(
        "running-job-dies-of-a-full-queue",
        "The enqueue of a running job waits for room.",
        "client/api/room_waits.py::send_for_job",
        "lacks_room(first) and can_wait(client, job)",
        "False",
        ["test_a_running_job_waits_for_room_in_another_queue"],
    ),
    Mutant(
        "failing-schedule-fills-memory",
        "A failing schedule stops at its queue's share of the memory.",
        f"{BUDGET}::is_full_of_failures",
        "size > 0",
        "False",
        ["test_a_failing_schedule_without_an_archive_leaves_room_for_others"],
    ),
)
