"""A large value in the object store stays intact for as long as anything refers to it."""

from mutants.mutant import Mutant

_TWO_WAITS = "test_the_object_of_a_failed_submit_is_deleted_after_two_waits"
_SWEEP = "client/store/sweep.py::Sweep"
_TWO_CLUSTERS = (
    "test_a_cluster_neither_deletes_nor_reuses_the_objects_of_another_until_it_adopts_them"
)
_SEARCH = "cluster/api/endpoints/store.py::_Search"

RULES = (
    Mutant(
        "store-returns-a-damaged-object",
        "A stored value is verified by its hash.",
        "client/store/copies.py::read_copy",
        "await access.compute(lambda: hashlib.sha256(data).digest()) == digest",
        "True",
        ["test_a_damaged_object_is_not_returned"],
    ),
    Mutant(
        "store-reuses-an-expired-copy",
        "An upload relies only on a copy that no sweep can have chosen.",
        "client/store/copies.py::write",
        "copy.until_ms >= info.now_ms + keep_s * 750",
        "True",
        ["test_a_deletion_that_was_decided_earlier_spares_a_new_upload"],
    ),
    Mutant(
        "store-reuses-a-copy-of-another-cluster",
        "An upload relies only on a copy of its own cluster.",
        "client/store/copies.py::write",
        "copy.cluster == info.cluster",
        "True",
        ["test_an_upload_makes_a_copy_for_each_cluster"],
    ),
    Mutant(
        "store-sends-an-old-reference",
        "A request refers only to objects that outlast it.",
        "client/api/stored_values.py::StoreCalls._is_recent",
        "self._policy.now_ms() < check.usable_until_ms",
        "True",
        ["test_a_report_that_is_sent_long_after_its_upload_renews_the_object"],
    ),
    Mutant(
        "store-sweeps-a-new-object",
        "An object is not judged while a request may be on its way.",
        f"{_SWEEP}._examine",
        "kept[-1].until_ms <= now_ms",
        "True",
        [_TWO_WAITS],
    ),
    Mutant(
        "store-deletes-without-a-wait",
        "An object is deleted only when it has been unused for `keep`.",
        f"{_SWEEP}.apply",
        "max(times_ms) + keep_ms <= self._info.now_ms",
        "True",
        [_TWO_WAITS],
    ),
    Mutant(
        "store-deletes-by-the-keep-of-the-sweeper",
        "A value is kept for as long as its uploader has asked.",
        f"{_SWEEP}.apply",
        "copy.keep_ms for copy in value.copies",
        "0 for copy in value.copies",
        ["test_the_keep_of_the_uploader_holds_against_a_shorter_one"],
    ),
    Mutant(
        "store-keeps-an-outdated-note",
        "The wait begins again when a value is found in use.",
        f"{_SWEEP}.apply",
        "await self._delete_all(value.notes)",
        "pass",
        ["test_a_value_that_is_found_in_use_again_waits_anew"],
    ),
    Mutant(
        "store-deletes-for-another-cluster",
        "A cluster deletes only its own objects.",
        f"{_SWEEP}._examine",
        "if entry.cluster in own",
        "if True",
        [_TWO_CLUSTERS],
    ),
    Mutant(
        "store-ignores-the-state",
        "A value that a job refers to is in use.",
        f"{_SEARCH}._search_state",
        "await self._search(record, began_s)",
        'await self._search(b"", began_s)',
        ["test_waiting_dead_recurring_and_suspended_work_keeps_its_objects"],
    ),
    Mutant(
        "store-searches-pieces-of-records",
        "A reference is found wherever a snapshot cuts its record.",
        f"{_SEARCH}._search_state",
        "services.state.records()",
        "services.state.dump()",
        ["test_a_reference_in_any_field_of_the_state_is_found_at_every_offset"],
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
        "store-asks-one-node",
        "A value is unused only if every node says so.",
        "cluster/api/endpoints/store.py::find_unused_values",
        "unused and not is_local",
        "False",
        ["test_no_value_is_unused_while_a_node_is_down"],
    ),
)
