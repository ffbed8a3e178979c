"""Rules of requests, closed inboxes and send-or-start."""

from mutants.mutant import Mutant

APPLY = "cluster/state/apply"
START = f"{APPLY}/send_or_start.py"
CLOSES = ["test_inbox_closes_only_when_it_is_empty_and_then_refuses_messages"]
RESUMES = ["test_asker_resumes_with_any_outcome_also_on_a_node_that_has_restarted"]
SUCCESSOR = ["test_successor_waits_for_the_closed_job_through_a_snapshot_and_a_time_repair"]

RULES = (
    Mutant(
        "inbox-closes-over-a-message",
        "An inbox closes only while it is empty.",
        f"{APPLY}/checkpoints.py::_closing",
        "IS_OPEN if table.unread else IS_CLOSED",
        "IS_CLOSED",
        CLOSES,
    ),
    Mutant(
        "closed-inbox-accepts-a-message",
        "A closed inbox acknowledges no further message.",
        f"{APPLY}/checkpoints.py::_send",
        " or table.is_closed",
        "",
        CLOSES,
    ),
    Mutant(
        "successor-overlaps-its-predecessor",
        "The next job of a key begins only when the one that has closed its inbox has ended.",
        f"{START}::_start",
        "replies.start_after(store, execution, predecessor)",
        "pass",
        SUCCESSOR,
    ),
    Mutant(
        "cancelled-successor-frees-the-key",
        "A job that ends before its predecessor gives the key back to it.",
        f"{APPLY}/durable/endings.py::execution_ended",
        "give_key_back(store, execution)",
        "pass",
        ["test_jobs_of_a_key_do_not_overlap_after_a_waiting_one_is_cancelled"],
    ),
    Mutant(
        "time-repair-starts-a-successor",
        "A repair of the time leaves a successor waiting.",
        f"{APPLY}/rewind.py::_due_ms",
        "execution.suspended and not execution.token",
        "False",
        SUCCESSOR,
    ),
    Mutant(
        "rescheduling-starts-a-successor",
        "A new time for a successor does not end its wait.",
        f"{APPLY}/job_updates.py::_change_one_shot",
        "not execution.suspended",
        "True",
        ["test_successor_that_is_rescheduled_still_waits"],
    ),
    Mutant(
        "cancelled-job-swallows-a-message",
        "Send-or-start gives no message to a job that is being cancelled.",
        f"{START}::_deliver",
        "holder.cancel_requested or ",
        "",
        ["test_job_that_is_being_cancelled_passes_its_key_on"],
    ),
    Mutant(
        "repeated-send-starts-another-job",
        "A repeat of a send-or-start is a duplicate, also when its job has ended.",
        f"{START}::send_or_start",
        "checkpoints.keep_receipt(store, receipt_id, result.job, result.nominal_ms)",
        "pass",
        ["test_repeat_after_the_end_of_its_job_starts_nothing"],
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
        "send-reaches-another-queue",
        "Send-or-start reaches only a job of its own queue.",
        f"{START}::_is_same_task",
        " and job.queue == new.queue",
        "",
        ["test_key_of_another_queue_is_refused_and_either_scope_counts_in_its_own"],
    ),
    Mutant(
        "later-job-ends-a-key-window",
        "A key with a window counts again after a job that has held its name.",
        "cluster/state/indexes/idempotency_keys.py::IdempotencyKeys._unname",
        "shard[record.name] = self._covered.pop(record.name)",
        "pass",
        ["test_key_with_a_window_is_kept_to_the_end_and_counts_again_after_a_later_job"],
    ),
    Mutant(
        "restart-drops-the-replies",
        "A repeat gets the same reply after a restart.",
        f"{APPLY}/suspension.py::_restart",
        "kept_replies(table.replies())",
        "[]",
        ["test_repeat_gets_the_same_reply_after_restarts_and_after_the_end"],
    ),
    Mutant(
        "asker-outwaits-the-asked",
        "The end of an execution resumes the tasks that wait for its replies.",
        f"{APPLY}/durable/endings.py::execution_ended",
        "announce(store, execution)",
        "pass",
        RESUMES,
    ),
    Mutant(
        "loaded-asker-is-never-woken",
        "A node that loads a snapshot knows which executions wait for a reply.",
        "cluster/state/indexes/durable.py::DurableIndex.add",
        "self.add_awaiting(execution)",
        "pass",
        RESUMES,
    ),
    Mutant(
        "forgotten-request-runs-again",
        "A request that a busy task has forgotten is still a duplicate.",
        "cluster/api/keyed_messages.py::receipt_id_of",
        " or (is_request and [body.execution_id])",
        "",
        ["test_repeat_of_a_forgotten_request_is_not_carried_out_again"],
    ),
    Mutant(
        "reply-wait-sees-another-queue",
        "A wait for a reply reveals nothing of a queue that the API key may not use.",
        "cluster/api/durable/checkpoints.py::_parse_message",
        "*call.identity(execution_id), message_id",
        "*map(int, execution_id.split('-')), message_id",
        ["test_api_key_sends_starts_and_waits_only_in_its_queues"],
    ),
    Mutant(
        "deploy-skips-an-answered-request",
        "A request that has a reply is never passed over as one of the wrong type.",
        "client/durable/requests.py::RequestCall.queue_rejection",
        "x.message_id == stored.message_id",
        "False",
        ["test_deploy_that_changes_the_type_does_not_skip_an_answered_request"],
    ),
)
