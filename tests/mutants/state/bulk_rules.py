"""Rules of bulk actions: they change what they match, once, within the caller's rights."""

from mutants.mutant import Mutant

STATE = "cluster/state/features/bulk"
QUOTA = ["test_bulk_move_and_retry_respect_the_quota_of_the_queue"]
SCHEDULE = ["test_emptying_a_queue_cancels_the_backlog_of_a_schedule_but_keeps_it"]
SCOPE = ["test_bulk_action_stays_within_the_queues_of_its_api_key"]

RULES = (
    Mutant(
        "bulk-step-applied-twice",
        "A step that is proposed again changes nothing.",
        f"{STATE}/steps.py::step",
        " or action.steps != operation.number",
        "",
        ["test_bulk_step_that_is_proposed_twice_is_counted_once"],
    ),
    Mutant(
        "bulk-takes-later-jobs",
        "A bulk action leaves the jobs alone that were created after it.",
        "cluster/background/bulk_runner.py::BulkRunner._advance",
        "action.request, action.id)",
        "action.request, 2**53)",
        ["test_bulk_action_survives_a_failover_and_ignores_later_jobs"],
    ),
    Mutant(
        "bulk-cancel-ends-schedule",
        "Cancelling the runs of a schedule does not end it.",
        f"{STATE}/effects.py::cancel",
        "execution.job.recurrence is None",
        "True",
        SCHEDULE,
    ),
    Mutant(
        "bulk-cancel-takes-next-run",
        "The next run of a schedule is left alone.",
        f"{STATE}/obstacles.py::obstacle",
        "_is_upcoming_run(execution, now_ms)",
        "False",
        SCHEDULE,
    ),
    Mutant(
        "bulk-empty-stops-running",
        "Emptying a queue leaves running executions alone.",
        f"{STATE}/obstacles.py::obstacle",
        "not request.stops_running",
        "False",
        ["test_only_a_bulk_cancel_asks_running_executions_to_stop"],
    ),
    Mutant(
        "bulk-move-races-with-claims",
        "A job is kept from claims while it moves.",
        "cluster/background/bulk_runner.py::BulkRunner._change",
        "action.request.kind == bulk.MOVE",
        "False",
        ["test_worker_of_the_old_queue_never_gets_a_moved_job"],
    ),
    Mutant(
        "bulk-move-breaks-key-order",
        "A job that is ordered by its key stays in its queue.",
        "cluster/background/selection.py::Selection.obstacle",
        "self._is_ordered(match.execution.job)",
        "False",
        ["test_move_keeps_the_order_of_a_key"],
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
        "bulk-retry-skips-archive",
        "A retry does not finish while the archive may lack dead letters.",
        "cluster/background/selection.py::Selection._dead_page",
        "not was_read",
        "False",
        ["test_bulk_retry_waits_for_an_archive_that_may_lack_dead_letters"],
    ),
    Mutant(
        "bulk-ignores-key-queues",
        "A bulk action matches only the queues of the key that started it.",
        "cluster/background/selection.py::Selection.__init__",
        "QueueScope(request.scope) if request.scope else None",
        "None",
        SCOPE,
    ),
    Mutant(
        "bulk-moves-to-foreign-queue",
        "The target of a move is one of the key's queues.",
        "cluster/api/endpoints/bulk.py::_parse_request",
        'call.require_access(body.to_queue, "to_")',
        "pass",
        SCOPE,
    ),
    Mutant(
        "bulk-accepts-empty-filter",
        "An empty filter is refused.",
        "cluster/api/endpoints/bulk.py::_parse_request",
        "content or names_state",
        "True",
        ["test_bulk_action_with_an_empty_or_unsuitable_filter_is_refused"],
    ),
    Mutant(
        "bulk-resumes-after-restore",
        "A restored cluster does not continue a bulk action.",
        "cluster/backup/restore.py::fence_old_cluster",
        ", *stops",
        "",
        ["test_bulk_action_can_be_stopped_and_a_restore_stops_it"],
    ),
    Mutant(
        "bulk-retry-reverses-debounced-letters",
        "A bulk retry runs the newest payload of a debounce key last.",
        "cluster/background/bulk_runner.py::BulkRunner._retry",
        "any(map(is_debounced, chosen))",
        "False",
        ["test_bulk_retry_runs_the_newest_debounced_payload_last"],
    ),
)
