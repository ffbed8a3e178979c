"""Rules of large values in an object store."""

from mutants.mutant import Mutant

_SWEEP = "client/store/sweep.py::Sweep"
_SEARCH = "cluster/api/endpoints/store.py::_Search"
_TWO_WAITS = "test_the_object_of_a_failed_submit_is_deleted_after_two_waits"
_TWO_CLUSTERS = (
    "test_a_cluster_neither_deletes_nor_reuses_the_objects_of_another_until_it_adopts_them"
)

RULES = (
    Mutant(
        "store-returns-a-damaged-object",
        "A stored value is verified by its hash.",
        "client/store/objects.py::Store.read",
        "hashlib.sha256(data).digest() == digest",
        "True",
        ["test_a_damaged_object_is_not_returned"],
    ),
    Mutant(
        "store-takes-data-for-a-reference",
        "A result or payload that looks like a reference stays data.",
        "client/store/references.py::escaped",
        "_find_mark(encoded) is None",
        "True",
        ["test_data_that_looks_like_a_reference_stays_data"],
    ),
    Mutant(
        "store-reuses-an-expired-copy",
        "An upload relies only on a copy that no sweep can have chosen.",
        "client/store/objects.py::Store.write",
        "copy.until_ms >= info.now_ms + self.keep_ms * 3 / 4",
        "True",
        ["test_a_deletion_that_was_decided_earlier_spares_a_new_upload"],
    ),
    Mutant(
        "store-reuses-a-copy-of-another-cluster",
        "An upload relies only on a copy of its own cluster.",
        "client/store/objects.py::Store.write",
        "copy.cluster == info.cluster",
        "True",
        ["test_an_upload_makes_a_copy_for_each_cluster"],
    ),
    Mutant(
        "store-sends-an-old-reference",
        "A request refers only to objects that outlast it.",
        "client/api/stored_values.py::StoreCalls._is_recent",
        "self._policy.now_ms() < self._usable_until[digest]",
        "True",
        ["test_a_report_that_is_sent_long_after_its_upload_renews_the_object"],
    ),
    Mutant(
        "store-sweeps-a-new-object",
        "An object is not judged while a request may be on its way.",
        f"{_SWEEP}._expired_values",
        "latest.until_ms <= now_ms",
        "True",
        [_TWO_WAITS],
    ),
    Mutant(
        "store-deletes-without-a-wait",
        "An object is deleted only when it has been unused for `keep`.",
        f"{_SWEEP}.apply",
        "all(self._is_old(note) for note in notes)",
        "True",
        [_TWO_WAITS],
    ),
    Mutant(
        "store-keeps-an-outdated-note",
        "The wait begins again when a value is found in use.",
        f"{_SWEEP}.apply",
        "self._delete(notes)",
        "pass",
        ["test_a_value_that_is_found_in_use_again_waits_anew"],
    ),
    Mutant(
        "store-deletes-for-another-cluster",
        "A cluster deletes only its own objects.",
        f"{_SWEEP}._expired_values",
        "if entry.cluster in own",
        "if True",
        [_TWO_CLUSTERS],
    ),
    Mutant(
        "store-ignores-the-state",
        "A value that a job refers to is in use.",
        f"{_SEARCH}._search_state",
        "await self._search(chunk, began_s)",
        'await self._search(b"", began_s)',
        ["test_waiting_dead_recurring_and_suspended_work_keeps_its_objects"],
    ),
    Mutant(
        "store-ignores-the-history",
        "A value that the history refers to is in use.",
        f"{_SEARCH}._search_archive",
        "archive.is_on",
        "False",
        ["test_the_history_keeps_its_objects_until_retention"],
    ),
    Mutant(
        "store-trusts-an-incomplete-archive",
        "An archive that lacks records cannot say that a value is unused.",
        f"{_SEARCH}._search_archive",
        'status.state != "complete"',
        "False",
        ["test_nothing_is_deleted_while_an_archive_is_incomplete"],
    ),
    Mutant(
        "store-gives-a-reference-to-any-worker",
        "A worker that cannot load a reference is not given one.",
        "cluster/api/endpoints/claims.py::_PendingClaim.finish",
        "not self._loads",
        "False",
        ["test_a_worker_that_cannot_load_references_gets_none"],
    ),
    Mutant(
        "store-gives-a-stored-message-to-any-worker",
        "A write returns a reference only to a worker that can load it.",
        "cluster/api/durable/checkpoints.py::_render_write",
        "not _loads_values(call)",
        "False",
        ["test_such_a_worker_is_refused_a_stored_message"],
    ),
    Mutant(
        "store-counts-an-outage-as-a-timeout",
        "An outage of the store does not repeat a finished function.",
        "client/worker/heartbeats.py::LeaseKeeper.timeout_paused",
        "not lease.delivery.timeout_ms",
        "True",
        ["test_an_outage_does_not_count_towards_the_timeout"],
    ),
    Mutant(
        "store-loses-a-checkpoint-to-a-soft-timeout",
        "A soft timeout during an outage of the store does not repeat a finished function.",
        "client/handlers/limits/soft_timeouts.py::LimitedCoroutine._cancel",
        "self._context.notes.get(_DEFERRALS_NOTE)",
        "False",
        ["test_a_soft_timeout_waits_until_a_finished_checkpoint_is_stored"],
    ),
    Mutant(
        "store-loses-a-reference-in-an-edit",
        "An edit of a job's JSON form keeps its stored values.",
        "cluster/api/parsing/edited_payloads.py::_repeats_reference",
        "STORED_MARK in old",
        "False",
        ["test_a_reference_survives_an_edit_of_the_json_form_of_its_job"],
    ),
    Mutant(
        "store-asks-one-node",
        "A value is unused only if every node says so.",
        "cluster/api/endpoints/store.py::find_unused_values",
        "unused and not is_local",
        "False",
        ["test_no_value_is_unused_while_a_node_is_down"],
    ),
)
