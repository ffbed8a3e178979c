"""Rules of durable tasks in the worker: what a replay returns, and when a run suspends."""

from mutants.mutant import Mutant

RUN = "client/durable/run.py::DurableRun"
WAITS = "client/durable/waits.py::Waits"
NAMES = "client/durable/names.py::Names.number"
INTERRUPTIONS = "client/durable/interruptions.py::Interruptions"
CHANGES = "client/durable/names.py::Changes"
MISTAKES = ["test_a_mistake_ends_the_execution_even_if_it_is_caught"]

RULES = (
    Mutant(
        "replay-runs-a-stored-checkpoint",
        "The function of a stored checkpoint does not run again.",
        f"{RUN}._finish",
        "if not any(table.is_settled(call.name) for call in calls):",
        "table.stored.pop(calls[0].name, None)\n            if True:",
        ["test_a_task_resumes_with_its_stored_values_and_uses_one_attempt"],
    ),
    Mutant(
        "replay-shares-a-name-between-branches",
        "Concurrent branches cannot use one name, whose values a replay could swap.",
        NAMES,
        "not is_ordered(use.branch, use.tick, branch)",
        "False",
        MISTAKES,
    ),
    Mutant(
        "replay-repeats-a-retried-checkpoint",
        "A call that has raised is not stored under a later number.",
        NAMES,
        "call.may_repeat(use.unfinished)",
        "False",
        ["test_a_retry_loop_around_a_checkpoint_cannot_repeat_its_effect"],
    ),
    Mutant(
        "replay-succeeds-after-its-steps-were-undone",
        "The error of a checkpoint is stored before the task goes on.",
        f"{RUN}._settle",
        "await self._raised.store(self._store_error, self._mark_error, blocking)",
        "pass",
        ["test_a_resumed_saga_takes_the_same_path"],
    ),
    Mutant(
        "replay-succeeds-after-another-branch-undid-its-steps",
        "An error is marked before another branch goes on, so that its reaction is noticed.",
        f"{RUN}.start",
        "self._raised.note_effect()",
        "pass",
        ["test_a_task_cannot_succeed_after_another_branch_has_undone_its_steps"],
    ),
    Mutant(
        "handover-hides-an-error",
        "A stopping worker does not suspend a run that is handling an error.",
        f"{RUN}._should_hand_over",
        "sys.exception() is None",
        "True",
        ["test_a_run_that_is_handling_an_error_is_not_handed_over"],
    ),
    Mutant(
        "handover-of-a-run-that-cannot-resume",
        "A stopping worker does not suspend a run whose stored error cannot be raised again.",
        f"{RUN}._should_hand_over",
        " and self._can_resume",
        "",
        ["test_a_run_that_could_not_resume_is_not_handed_over"],
    ),
    Mutant(
        "handover-rolls-back-stored-checkpoints",
        "A stopping worker does not suspend a run inside a Django transaction.",
        f"{RUN}._should_hand_over",
        "blocking and django_transactions()",
        "False",
        ["test_tasks_see_the_rows_of_a_django_test"],
    ),
    Mutant(
        "replay-stores-after-a-suspension",
        "A handler that has caught its suspension stores nothing more.",
        "client/durable/decision.py::Decision.raise_if_stopped",
        "if not blocking and",
        "return\n        if not blocking and",
        ["test_a_suspension_passes_except_exception_and_skips_a_checkpoint_in_finally"],
    ),
    Mutant(
        "replay-cancels-a-working-branch",
        "A run suspends only when none of its branches can make progress.",
        f"{WAITS}._is_working",
        "branches.is_working(roots | self._branches | tasks | passive, self._parked, passive)",
        "False",
        ["test_a_sleeping_branch_does_not_hold_up_or_cancel_a_working_one"],
    ),
    Mutant(
        "replay-gives-a-value-to-other-arguments",
        "A repeated name does not get a value that was stored for other arguments.",
        f"{CHANGES}.note_call",
        "_differs(call, table.get(call.name))",
        "False",
        ["test_a_loop_over_changed_items_does_not_get_the_values_of_others"],
    ),
    Mutant(
        "repeat-is-not-recorded",
        "That a name repeats is stored before its second function runs.",
        f"{CHANGES}.note_call",
        "self._note_repeat(call)",
        "pass",
        ["test_a_loop_that_was_interrupted_in_its_second_item_fails_too"],
    ),
    Mutant(
        "retry-gives-a-key-to-other-arguments",
        "A repeated name does not get the idempotency key of a failed call with other arguments.",
        f"{CHANGES}.note_call",
        "_differs(call, table.get(tried_marker(call.name)))",
        "False",
        ["test_an_item_does_not_get_the_key_of_one_that_has_failed"],
    ),
    Mutant(
        "replay-forgets-a-cancellation",
        "A cancelled call is stored before the task goes on.",
        f"{RUN}._note_unfinished",
        "self._interruptions.note_cancelled(call, task)",
        "pass",
        ["test_a_replay_in_which_nothing_cancels_the_call_fails_before_its_next_effect"],
    ),
    Mutant(
        "suspension-loses-a-deadline",
        "A suspended execution resumes at the deadline around its wait.",
        f"{WAITS}._suspend",
        ", *deadlines]",
        "]",
        ["test_a_deadline_spans_several_waits"],
    ),
    Mutant(
        "replay-takes-a-message-after-its-deadline",
        "A wait that has ended after the deadline around it times out.",
        f"{INTERRUPTIONS}._ended_before",
        "stored.end_ms <= deadline.end_ms",
        "True",
        ["test_a_message_after_the_deadline_is_late_although_no_worker_saw_it_pass"],
    ),
    Mutant(
        "first-prefers-the-first-argument",
        "The wait that has ended first wins, however late the execution resumes.",
        f"{RUN}._choose_winner",
        "table.stored[call.name].end_ms",
        "0",
        ["test_the_earlier_message_wins_in_every_replay_and_the_other_stays_unread"],
    ),
    Mutant(
        "replay-skips-an-enqueue-that-was-rolled-back",
        "An enqueue in a transaction is not stored as done.",
        "client/handlers/enqueue_log.py::Enqueues.start",
        "if is_transactional or ",
        "if ",
        ["test_an_enqueue_in_a_transaction_is_warned_of_and_not_skipped"],
    ),
)
