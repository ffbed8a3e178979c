"""Rules by which a committed outbox row becomes exactly one job (decision 0038)."""

from mutants.mutant import Mutant

APPLY = "cluster/state/features/outbox.py"
SEND = f"{APPLY}::send_row"
SENDER = "client/outbox/sender.py::Sender"
TABLE = "client/outbox/table.py::OutboxTable"
DIES = "test_row_is_created_once_although_its_relay_dies_and_none_follows_for_days"
FROZEN = "test_frozen_relay_creates_nothing_after_the_cluster_has_forgotten_its_rows"
WAITING_PUT = "test_delete_does_not_overtake_a_put_that_waits_for_room"

RULES = (
    Mutant(
        "outbox-receipt-is-not-consulted",
        "A row that has a receipt creates nothing.",
        SEND,
        "known = receipts.find(key)",
        "known = None",
        [DIES, "test_frozen_relay_gets_the_first_result_soon_after_the_release"],
    ),
    Mutant(
        "outbox-receipt-is-not-held",
        "A receipt is held until a relay releases it.",
        SEND,
        "receipts.put(receipt)",
        "receipts.put(replace(receipt, released_index=store.applied_index))",
        [DIES],
    ),
    Mutant(
        "outbox-key-is-released-before-the-row-is-marked",
        "A relay releases only the keys of rows that are marked as sent.",
        f"{SENDER}.release",
        'keys = self._table.keys("sent")\n        while',
        'keys = self._table.keys("sent") + self._table.keys("pending")\n        while',
        [DIES],
    ),
    Mutant(
        "outbox-late-refusal-reopens-a-row",
        "A row never leaves `sent` or `done`, from where it could be retried.",
        f"{TABLE}.mark_refused",
        "\"'pending'\")",
        "\"'pending', 'sent', 'done'\")",
        ["test_late_refusal_does_not_reopen_a_row_that_has_a_job"],
    ),
    Mutant(
        "outbox-index-is-newer-than-the-read",
        "A send carries an index that was received before its rows were read.",
        f"{SENDER}._send",
        "self._results(part, seen_index, parts)",
        "self._results(part, self._seen_index, parts)",
        ["test_frozen_relay_does_not_use_a_newer_index_for_the_rest_of_its_rows"],
    ),
    Mutant(
        "outbox-stale-send-is-accepted",
        "A send that is older than a forgotten release is refused.",
        SEND,
        "receipts.forgotten_index() <= operation",
        "operation",
        [FROZEN],
    ),
    Mutant(
        "outbox-foreign-index-is-accepted",
        "An index that is not in the log proves nothing.",
        SEND,
        " < store.applied_index",
        "",
        ["test_index_from_another_cluster_is_stale"],
    ),
    Mutant(
        "outbox-row-overtakes-an-earlier-submit",
        "An older debounced row never replaces the arguments of a newer one.",
        SEND,
        "is_current = False",
        "pass",
        ["test_debounced_row_does_not_overtake_an_earlier_one_that_waits"],
    ),
    Mutant(
        "outbox-receipts-are-not-in-snapshots",
        "Snapshots contain the held and the released receipts.",
        "cluster/state/indexes/registries.py::RowReceipts.all",
        ", *self.released.values()",
        "",
        ["test_receipts_and_the_forgotten_index_survive_a_snapshot"],
    ),
    Mutant(
        "outbox-full-queue-is-a-final-refusal",
        "A row that finds no room stays pending.",
        f"{SENDER}._record",
        "isinstance(error, _FINAL)",
        "error",
        ["test_rows_of_a_full_queue_wait_and_do_not_starve_other_queues"],
    ),
    Mutant(
        "schedule-outlives-rollback",
        "A schedule that is put inside a transaction does not exist after a rollback.",
        "client/tasks/schedules.py::ScheduleMethods.put_schedule",
        "if _in_transaction():",
        "if False:",
        ["test_tasks_see_the_rows_of_a_django_test"],
    ),
    Mutant(
        "outbox-row-undoes-a-direct-change",
        "A row does not revive or overwrite a schedule that was changed after it was written.",
        f"{APPLY}::_may_replace",
        "seen is None or seen == present",
        "True",
        ["test_late_row_does_not_undo_a_change_from_elsewhere"],
    ),
    Mutant(
        "outbox-row-trusts-an-older-cancel",
        "A row's cancel of an earlier job does not explain why a later one is gone.",
        f"{APPLY}::_may_replace",
        " and by_rows.id >= seen[0]",
        "",
        ["test_late_row_does_not_undo_a_change_from_elsewhere"],
    ),
    Mutant(
        "outbox-schedule-row-overtakes-an-earlier-one",
        "The changes of one schedule are applied in their order.",
        "cluster/api/endpoints/outbox.py::send_outbox_rows",
        "job, None, after, change",
        'job, None, "", change',
        [WAITING_PUT],
    ),
    Mutant(
        "outbox-half-request-overtakes-the-other",
        "The rows of a request that is split keep their order.",
        f"{SENDER}._send",
        "if row.queue not in self._held",
        "if row",
        [WAITING_PUT],
    ),
    Mutant(
        "outbox-refused-schedule-row-is-retried",
        "A refused change of a schedule is never sent again.",
        f"{TABLE}.retry",
        " AND kind <> 'schedule'",
        "",
        ["test_late_row_does_not_undo_a_change_from_elsewhere"],
    ),
    Mutant(
        "outbox-dropped-row-is-not-released",
        "No row that was committed before a direct change of a schedule is applied after it.",
        "client/outbox/schedule_changes.py::_send_or_drop",
        "sender.release()",
        "pass",
        ["test_direct_change_is_not_undone_by_a_row_that_a_relay_has_in_hand"],
    ),
    Mutant(
        "outbox-own-row-goes-to-another-cluster",
        "A process sends its own rows only to the cluster of the outbox's relay.",
        "client/outbox/writer.py::Writer._write",
        "relay.endswith(name_suffix(cluster))",
        "relay",
        ["test_process_does_not_send_rows_that_belong_to_another_cluster"],
    ),
    Mutant(
        "outbox-own-row-overtakes-another",
        "A process does not send its own row before an earlier one.",
        "client/outbox/own_rows.py::_OwnRows._first_if_own",
        "itertools.takewhile",
        "filter",
        ["test_own_row_does_not_overtake_that_of_another_process"],
    ),
    Mutant(
        "outbox-own-row-changes-the-scope-of-its-key",
        "Only the relay, with its API key, sends a row that has a cluster-wide idempotency key.",
        "client/outbox/own_rows.py::_any_may_send",
        "not keyed.idempotency_key",
        "True",
        ["test_only_the_relay_sends_a_row_with_a_cluster_wide_idempotency_key"],
    ),
)
