"""Batch tasks: what a call gets, and who is to blame when it fails."""

from mutants.mutant import Mutant

GATES = "cluster/dispatch/claims/gatekeeper.py::Gatekeeper"
MODEL = "cluster/state/model/batches.py"
KILLS = "test_an_item_that_kills_its_workers_is_the_only_dead_letter"
RAISES = "test_a_call_that_raises_fails_only_the_item_to_blame"
KEYS = "test_workers_split_no_batch_and_mix_no_keys_and_a_batch_takes_one_slot"
OUTAGE = "test_outage_costs_five_calls_for_each_attempt"

RULES = (
    Mutant(
        "outage-is-halved",
        "An outage costs a few calls.",
        "client/handlers/batch_search.py::BatchSearch.next_call",
        "if diagnosis.may_be_down else",
        "if False else",
        [OUTAGE],
    ),
    Mutant(
        "last-attempt-trusts-three-probes",
        "Good items do not die while the errors point to other items.",
        "client/handlers/batch_search.py::BatchSearch.next_call",
        "self._has_last_attempt and points_to_items",
        "False",
        ["test_last_attempt_searches_on_if_the_errors_point_to_items"],
    ),
    Mutant(
        "bad-item-looks-like-an-outage",
        "An unknown error fails several jobs only after the probes have failed.",
        "client/handlers/batches.py::is_about_each",
        " and call.notes[_LAST_CALL_NOTE]",
        "",
        ["test_bad_items_die_alone"],
    ),
    Mutant(
        "jitter-splits-a-batch",
        "The jobs of a batch are retried together.",
        "cluster/api/endpoints/reports.py::_retry_delay_ms",
        "seed, 0,",
        "job, 0,",
        [OUTAGE],
    ),
    Mutant(
        "lost-batch-uses-every-attempt",
        "A lost attempt that shared its call is not counted.",
        f"{MODEL}::refund_if_shared",
        "if batch_size(execution) > 1:",
        "if False:",
        [KILLS, "test_a_call_that_times_out_fails_only_the_item_to_blame"],
    ),
    Mutant(
        "lost-batch-stays-together",
        "A job that has lost two attempts gets a call to itself.",
        f"{MODEL}::batch_size",
        "if losses >= _LOSSES_UNTIL_ALONE:",
        "if False:",
        [KILLS],
    ),
    Mutant(
        "full-memory-forgets-lost-batches",
        "A lack of memory does not put an item that kills its workers back into a batch.",
        "cluster/state/apply/budget.py::shed_details",
        "(*earlier, attempt) if earlier else attempt",
        "attempt",
        ["test_batches_shrink_to_one_job_although_memory_is_short"],
    ),
    Mutant(
        "failed-call-fails-every-job",
        "A call that raises is repeated in halves.",
        "client/handlers/batches.py::end_call",
        "elif len(open_jobs) == 1 or is_about_each(ended, call):",
        "else:",
        [RAISES],
    ),
    Mutant(
        "halves-share-one-timeout",
        "Each call for a part of a batch has the whole timeout.",
        "client/worker/batches.py::BatchCalls.end",
        "        self._pause_timeouts(undecided)\n",
        "",
        [RAISES],
    ),
    Mutant(
        "batch-mixes-keys",
        "The jobs of a call have one value of `per`.",
        "client/tasks/batch.py::BatchTask._with_key",
        "batch.wait_ms, key)",
        "batch.wait_ms)",
        [KEYS],
    ),
    Mutant(
        "edited-items-share-a-call",
        "The worker checks that the items of a call are equal in `per`.",
        "client/tasks/batch.py::BatchTask._results",
        "len(items) > 1",
        "False",
        ["test_jobs_enqueued_before_a_deploy_added_per_share_no_call"],
    ),
    Mutant(
        "halves-repeat-follow-ups",
        "The follow-ups of a failed call are dropped.",
        "client/handlers/batches.py::end_call",
        "job.follow_ups = None",
        "pass",
        ["test_halved_call_adds_each_follow_up_once"],
    ),
    Mutant(
        "halves-get-changed-items",
        "Each call gets the items as they were enqueued.",
        "client/tasks/batch.py::BatchTask._decode",
        "copy_plain(job.payload)",
        "job.payload",
        ["test_later_calls_get_the_items_as_they_were_enqueued"],
    ),
    Mutant(
        "first-job-decides-the-masks",
        "A call masks the sensitive item of any of its jobs.",
        "client/handlers/batches.py::begin_call",
        "filter(names_in, payloads)",
        "filter(names_in, payloads[:1])",
        ["test_item_that_a_sensitive_task_has_passed_on_is_masked_in_every_job"],
    ),
    Mutant(
        "batch-does-not-wait",
        "The leader offers a batch only when it is full or has waited.",
        f"{GATES}._gathers",
        "if batch.until_ms <= now_ms:",
        "if True:",
        ["test_full_batches_go_at_once_and_the_rest_after_the_wait", KEYS],
    ),
    Mutant(
        "batch-has-any-size-in-bytes",
        "A batch is bounded in bytes.",
        "cluster/dispatch/claims/queue_limits.py::QueueLimits._batch",
        " if size < MAX_BATCH_BYTES else None",
        "",
        ["test_batches_are_bounded_in_bytes"],
    ),
    Mutant(
        "one-cancel-stops-the-call",
        "A call goes on while any of its jobs is wanted.",
        "client/worker/lease.py::BatchCall.follow_jobs",
        "not all(",
        "not any(",
        ["test_cancelling_a_job_stops_its_call_only_if_it_is_the_last"],
    ),
)
