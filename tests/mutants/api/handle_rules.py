"""Rules of handles, and of the ids that find them."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "handle-for-another-task",
        "A stored id gives no handle for another task's job.",
        "client/tasks/results.py::find_job",
        "name in (task.name, *task.aliases) and ",
        "",
        ["test_no_id_of_other_work_gives_a_handle", "test_row_of_other_work_gives_no_handle"],
    ),
    Mutant(
        "handle-for-another-queue",
        "A task of the same name in another queue is another task.",
        "client/tasks/results.py::find_job",
        " and queue == task.queue",
        "",
        ["test_no_id_of_other_work_gives_a_handle"],
    ),
    Mutant(
        "handle-for-another-workflow",
        "A stored id gives no handle for another workflow's run.",
        "client/workflows/workflow.py::Workflow._find",
        "if is_own:",
        "if True:",
        ["test_workflow_finds_only_its_own_runs"],
    ),
    Mutant(
        "result-of-another-task",
        "`get_result` does not return another task's result.",
        "client/tasks/results.py::wait_for_result",
        "execution.task not in names",
        "False",
        ["test_get_result_refuses_the_job_of_another_task"],
    ),
    Mutant(
        "row-of-an-unfinished-job-is-deleted",
        "An outbox keeps a row, and so its id, while its job is unfinished.",
        "client/outbox/sender.py::Sender.mark_ended",
        "unfinished = sent.unfinished",
        "pass",
        ["test_id_is_valid_until_keep_sent_after_its_job_has_ended"],
    ),
    Mutant(
        "run-cancels-its-schedule",
        "The id of one run does not cancel a recurring job.",
        "client/api/executions.py::ExecutionCalls._job_id_to_change",
        "job_id != given and",
        "False and",
        ["test_run_of_a_schedule_cannot_cancel_the_schedule"],
    ),
    Mutant(
        "a-stream-does-not-count-as-seen",
        "A read after a stream shows no older state than the stream has.",
        "client/transport/sse.py::follow_stream",
        'if b"index" in frame:',
        "if False:",
        ["test_what_a_stream_has_shown_counts_as_seen"],
    ),
    Mutant(
        "http-cancel-of-one-run-ends-its-schedule",
        "The id of one run of a recurring job does not cancel that job.",
        "cluster/api/endpoints/job_updates.py::_job_to_cancel",
        "execution.job.timetable is not None",
        "False",
        ["test_http_cancel_with_the_id_of_a_run_does_not_end_its_schedule"],
    ),
    Mutant(
        "job-moved-past-its-expiry",
        "A job is not moved to a time at which it would be skipped.",
        "client/api/rescheduling.py::RescheduleCalls.reschedule",
        "if waiting.expires_at or (waiting.waiting_for and not waiting.attempts):",
        "if False:",
        ["test_job_is_not_moved_past_its_expiry"],
    ),
)
