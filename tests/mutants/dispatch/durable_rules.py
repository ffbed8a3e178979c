"""Rules of durable tasks in the state machine and the dispatcher."""

from mutants.mutant import Mutant

DURABLE = "cluster/state/apply/durable"
CHECKPOINTS, TABLES = f"{DURABLE}/checkpoints.py", f"{DURABLE}/tables.py"
MODEL = "cluster/state/model/durable.py"
NOT_EARLY = ["test_sleep_does_not_end_before_its_time"]
EACH_ONCE = ["test_messages_are_received_in_order_and_each_once"]
STALE = ["test_stale_token_stores_nothing_and_cannot_suspend"]
CREATED_ONCE = ["test_child_is_created_once_and_its_result_wakes_the_parent_and_outlives_it"]

RULES = (
    Mutant(
        "durable-archived-child-starts-again",
        "A dead child or step resumes although it has left memory.",
        "cluster/state/archived_letters.py::_decode_related",
        "if one.record and",
        "if False and",
        ["test_replay_resumes_archived_descendants"],
    ),
    Mutant(
        "durable-step-is-evicted-during-its-retry",
        "Retention spares a durable step until its workflow's retry reaches it.",
        "cluster/state/apply/retention.py::_is_about_to_resume",
        "if step is None:",
        "if True:",
        ["test_retention_spares_the_steps_of_a_retry_that_takes_several_entries"],
    ),
    Mutant(
        "durable-checkpoint-is-overwritten",
        "An acknowledged checkpoint never changes.",
        f"{CHECKPOINTS}::_write",
        "if known is None:",
        "if True:",
        ["test_first_write_of_a_checkpoint_wins_in_every_later_attempt", *CREATED_ONCE],
    ),
    Mutant(
        "durable-stale-token-writes",
        "Only the open lease stores a checkpoint.",
        f"{CHECKPOINTS}::_write",
        "store.held(item.job, item.nominal_ms, item.token)",
        "store.execution_to_change(item.job, item.nominal_ms)",
        STALE,
    ),
    Mutant(
        "durable-stale-token-suspends",
        "Only the latest token suspends or restarts an execution.",
        f"{DURABLE}/suspension.py::_suspend",
        "execution, item.token, Outcome.SUSPENDED",
        "execution, execution.token, Outcome.SUSPENDED",
        STALE,
    ),
    Mutant(
        "durable-message-is-received-twice",
        "A receive takes its message out of the mailbox.",
        f"{CHECKPOINTS}::_create",
        "table.remove_first_message(item.message)",
        "pass",
        EACH_ONCE,
    ),
    Mutant(
        "durable-retried-send-duplicates",
        "A message id is accepted once.",
        f"{CHECKPOINTS}::_send",
        "table.has_message(operation.message_id)",
        "False",
        EACH_ONCE,
    ),
    Mutant(
        "durable-late-message-beats-timeout",
        "A message after the deadline stays in the mailbox.",
        f"{CHECKPOINTS}::_send",
        "tables.settle_if_due(store, execution, receive) is receive",
        "True",
        ["test_of_a_message_and_a_timeout_exactly_one_wins"],
    ),
    Mutant(
        "durable-restart-loses-messages",
        "A restart keeps the unread messages.",
        f"{MODEL}::Table.clear",
        "self.messages",
        "[]",
        ["test_restart_drops_checkpoints_and_keeps_messages_and_their_ids"],
    ),
    Mutant(
        "durable-replay-loses-messages",
        "The messages of dropped checkpoints return to the mailbox.",
        f"{MODEL}::Table.drop",
        "returned + self.messages",
        "self.messages",
        ["test_replay_from_a_checkpoint_returns_its_messages_and_cancels_its_children"],
    ),
    Mutant(
        "durable-sleep-ends-early",
        "A deadline is settled only once log time has reached it.",
        f"{TABLES}::settle_if_due",
        "checkpoint.remaining_ms(store.log_time_ms) != 0",
        "checkpoint.remaining_ms(store.log_time_ms + 1) != 0",
        NOT_EARLY,
    ),
    Mutant(
        "durable-short-sleep-ends-early",
        "A sleep that stays in its worker lasts its whole duration.",
        "client/tasks/durable/waits.py::Waits.stay",
        "> 1e-6",
        "> 5",
        ["test_short_sleeps_end_on_time_without_a_suspension"],
    ),
    Mutant(
        "durable-leased-ahead",
        "A suspended execution is not leased before its due time.",
        "cluster/state/apply/leases.py::_lease",
        " or execution.suspended",
        "",
        NOT_EARLY,
    ),
    Mutant(
        "durable-stays-suspended",
        "Settling a checkpoint wakes the execution that waits for it.",
        f"{TABLES}::settle",
        "wake(store, execution)",
        "pass",
        ["test_message_wakes_an_execution_that_waits_for_it_and_no_other_does", *CREATED_ONCE],
    ),
    Mutant(
        "durable-waits-for-the-past",
        "An execution does not wait for a checkpoint that is already settled.",
        f"{DURABLE}/suspension.py::_suspend",
        "all(one.status is CheckpointStatus.PENDING for one in settled)",
        "True",
        ["test_message_just_before_the_suspension_makes_it_due_at_once"],
    ),
    Mutant(
        "durable-leader-misses-a-wake",
        "The leader learns that an execution was woken.",
        f"{TABLES}::wake",
        "store.touched.append(execution)",
        "pass",
        ["test_woken_execution_is_delivered_at_once_and_only_once"],
    ),
    Mutant(
        "durable-children-outlive-a-cancel",
        "Cancelling a parent cancels its children.",
        f"{DURABLE}/endings.py::execution_ended",
        "abandon(store, table.children.values())",
        "pass",
        ["test_cancelling_a_suspended_parent_cancels_its_descendants"],
    ),
    Mutant(
        "durable-parent-changes-under-a-snapshot",
        "A parent is saved for a snapshot in progress before its child settles a call.",
        f"{DURABLE}/endings.py::execution_ended",
        "store.execution_to_change(",
        "store.execution(",
        ["test_snapshot_in_progress_has_the_tables_as_they_were"],
    ),
    Mutant(
        "durable-full-budget-deadlocks",
        "At a full memory budget, one execution can still finish.",
        f"{DURABLE}/room.py::has_room",
        "holder is None or holder.suspended",
        "False",
        ["test_at_a_full_budget_executions_finish_one_at_a_time"],
    ),
)
