"""Rules of streams: a reader gets each surviving item once and in order."""

from mutants.mutant import Mutant

WRITER = "client/durable/streams.py::StreamWriter"
APPEND = "cluster/state/apply/durable/streams.py::append"
REPEATS = "client/durable/repeats.py::Repeats.new_items"
READER = "cluster/api/durable/streams.py::_Reader"
ORDER = ["test_items_are_stored_before_the_checkpoint_and_the_completion_that_follow"]
AWAY = ["test_a_reader_that_was_away_learns_of_a_discard_from_another_node"]

RULES = (
    Mutant(
        "stream-stores-a-repeated-append",
        "An append that is sent twice is stored once.",
        APPEND,
        "batch.sequence != expected",
        "batch.sequence > expected",
        ["test_an_append_is_stored_once_in_order_and_only_under_the_open_lease"],
    ),
    Mutant(
        "stream-ignores-the-quota",
        "Items count against the limit of their queue.",
        APPEND,
        "not room.take_room(store, execution, size)",
        "False",
        ["test_writers_that_exceed_their_quota_together_all_end_in_one_attempt"],
    ),
    Mutant(
        "stream-keeps-a-failed-attempt",
        "A new lease discards the items that no checkpoint follows.",
        "cluster/state/apply/leases.py::_lease",
        "streams.discard_unkept(store, execution)",
        "pass",
        ["test_the_items_of_a_failed_attempt_are_discarded_even_if_the_next_writes_none"],
    ),
    Mutant(
        "stream-loses-a-stored-checkpoint",
        "A checkpoint keeps the items before it.",
        "cluster/state/apply/checkpoints.py::_create",
        "table.streams.keep()",
        "pass",
        ["test_a_retry_keeps_the_items_before_its_last_checkpoint"],
    ),
    Mutant(
        "stream-is-repeated-by-a-replay",
        "A replay skips the writes that are stored.",
        REPEATS,
        "if not self._unmatched:",
        "if True:",
        ["test_a_replay_does_not_repeat_items"],
    ),
    Mutant(
        "stream-takes-new-items-for-repeats",
        "What a task relays from a function that really runs is new.",
        REPEATS,
        "elif is_live or self._has_departed:",
        "elif self._has_departed:",
        ["test_the_relayed_tokens_of_a_later_step_are_not_taken_for_repeats"],
    ),
    Mutant(
        "stream-has-items-of-a-leftover-thread",
        "The thread of a cancelled call adds nothing.",
        f"{WRITER}.write",
        "self._may_write.get(call.name) is call",
        "True",
        ["test_the_thread_of_a_call_that_timed_out_adds_nothing"],
    ),
    Mutant(
        "stream-keeps-a-handled-failure",
        "The items of a failed call are discarded before the next checkpoint.",
        "client/durable/table.py::CheckpointTable.write",
        "self.streams.discard_failed()",
        "pass",
        ["test_the_items_of_a_failed_call_stay_only_if_the_job_dies"],
    ),
    Mutant(
        "stream-keeps-a-failed-checkpoint",
        "A function that runs again discards its earlier items.",
        f"{WRITER}.creating",
        "call.repeats, call.name, ",
        "call.repeats, ",
        ["test_a_function_that_runs_again_discards_what_another_checkpoint_has_kept"],
    ),
    Mutant(
        "stream-is-overtaken-by-a-checkpoint",
        "Items are stored before the checkpoint that follows them.",
        "client/durable/table.py::CheckpointTable.write",
        "await self.streams.flush(blocking)",
        "pass",
        ORDER,
    ),
    Mutant(
        "stream-is-overtaken-by-the-completion",
        "Items are stored before the completion that follows them.",
        f"{WRITER}.end",
        "not self.is_flushed and current_loop() is None",
        "False",
        ["test_a_plain_task_writes_from_its_thread_or_process"],
    ),
    Mutant(
        "stream-is-overtaken-by-a-restart",
        "A task does not restart or snooze without its items.",
        f"{WRITER}.end",
        "self._decision.withdraw()",
        "pass",
        ["test_a_cluster_below_level_12_keeps_the_work_for_a_replay"],
    ),
    Mutant(
        "stream-has-a-gap",
        "After an item is dropped at a limit, so are all later ones.",
        APPEND,
        "is_full = streams.is_full or not",
        "is_full = not",
        ["test_full_streams_fail_their_readers_but_not_the_task"],
    ),
    Mutant(
        "stream-exceeds-the-overdraft-for-ever",
        "The holder of the overdraft can fill its table with items too.",
        "cluster/state/apply/durable/overdraft.py::_chain_bytes",
        " + one.table.stream_bytes",
        "",
        ["test_a_task_fills_its_table_beyond_a_quota_without_repeating_a_function"],
    ),
    Mutant(
        "stream-hides-a-discard",
        "A reader is notified when items that it has read are discarded.",
        f"{READER}._discard",
        "keep >= self._position.length",
        "True",
        AWAY,
    ),
    Mutant(
        "stream-outlives-its-api-key",
        "A reader whose key is revoked is cut off.",
        f"{READER}._find_again",
        "self._call.principal.revalidate()",
        "pass",
        ["test_a_node_limits_its_readers_and_cuts_off_a_revoked_key"],
    ),
)
