"""The invariants of packed jobs and keys (decision 0059)."""

from mutants.mutant import Mutant

RULES_OF = "cluster/state/apply/packing.py"
KEYS = "cluster/state/indexes/idempotency_keys.py::IdempotencyKeys"
SCHEDULER = "cluster/dispatch/scheduler.py::Scheduler"
SAME = ["test_packing_changes_no_result_event_or_list"]

RULES = (
    Mutant(
        "packed-and-an-object",
        "A job is an object or packed, never both.",
        f"{RULES_OF}::_pack",
        "store.jobs.remove(execution.job)",
        "pass",
        ["test_a_packed_job_is_no_object_and_counts_as_a_tenth_of_one"],
    ),
    Mutant(
        "lookups-leave-objects",
        "The end of an entry packs again what its lookups have unpacked.",
        f"{RULES_OF}::pack_looked_up",
        "line is not None and not _is_next(store, line, execution)",
        "False",
        ["test_rescheduling_needs_no_room_but_an_edit_that_leaves_the_line_does"],
    ),
    Mutant(
        "a-read-unpacks",
        "Outside `apply`, a lookup returns a copy and changes nothing.",
        f"{RULES_OF}::_look_up",
        "if not store.packed.is_applying:",
        "if False:",
        ["test_reading_a_packed_job_returns_a_copy_without_a_cycle_and_changes_nothing"],
    ),
    Mutant(
        "unpacked-without-room",
        "A line unpacks only as far as its queue has room.",
        f"{RULES_OF}::unpack_jobs",
        "room, ",
        "",
        ["test_a_failing_task_stops_when_its_retries_have_taken_their_room_and_others_go_on"],
    ),
    Mutant(
        "let-through-beyond-the-budget",
        "A stalled line unpacks only within the budget.",
        f"{RULES_OF}::room_to_unpack",
        " and store.memory.fits(LINE_BYTES)",
        "",
        ["test_a_stalled_line_goes_beyond_its_room_but_not_beyond_the_budget"],
    ),
    Mutant(
        "a-line-stalls-for-ever",
        "A line without room lets a few jobs through, for which its started ones may wait.",
        "cluster/dispatch/windows.py::Windows._ask",
        "is_stalled = not room",
        "is_stalled = False",
        ["test_a_line_without_room_lets_a_few_jobs_through_at_ever_longer_intervals"],
    ),
    Mutant(
        "an-earlier-continuation-counts-again",
        "The key of a continuation replaces the packed key of an earlier one.",
        f"{KEYS}.replace",
        "if self.packed.size:",
        "if False:",
        ["test_an_earlier_continuation_does_not_count_again_when_the_key_of_a_later_one_leaves"],
    ),
    Mutant(
        "edited-out-of-a-line-without-room",
        "An edit that leaves a packed job an object needs room.",
        "cluster/state/apply/job_updates.py::_refusal_of_growth",
        "size = max(size, job.size + 1)",
        "pass",
        ["test_rescheduling_needs_no_room_but_an_edit_that_leaves_the_line_does"],
    ),
    Mutant(
        "a-dropped-wait-prevents-packing",
        "A node that has loaded a snapshot packs the same jobs as the others.",
        f"{RULES_OF}::may_pack",
        "store.durable.is_awaited(job.id)",
        "job.id in store.durable.waiters",
        [
            "test_a_restarted_node_packs_an_awaited_job_only_if_the_others_do",
            *SAME,
        ],
    ),
    Mutant(
        "a-line-mixes-priorities",
        "Packing changes no result: a job keeps all its settings.",
        "cluster/state/indexes/packed_jobs.py::line_name",
        "job.priority",
        "0",
        SAME,
    ),
    Mutant(
        "unpacked-into-an-earlier-snapshot",
        "A snapshot in progress has a job once, although that is unpacked meanwhile.",
        f"{RULES_OF}::_unpack",
        "if store.dump is not None:",
        "if False:",
        SAME,
    ),
    Mutant(
        "snapshots-have-a-nodes-own-pages",
        "Snapshots cut pages anew, so that the digests of all nodes agree.",
        "cluster/state/indexes/pages.py::PageReader.__next__",
        "self._rest.count < STORED_RECORDS and",
        "not self._rest.count and",
        ["test_snapshots_are_equal_wherever_the_pages_of_a_node_begin"],
    ),
    Mutant(
        "swept-within-its-window",
        "A packed key stays for its window, whatever the leader proposes.",
        f"{KEYS}.sweep",
        " and packed_keys.ended_among([record[0]], now_ms, default_ms, max_ms)",
        "",
        ["test_packed_keys_take_a_third_and_leave_only_after_their_window"],
    ),
    Mutant(
        "a-copy-is-made-ready",
        "The scheduler takes no copy of a packed job for the job.",
        f"{SCHEDULER}._without_copies",
        "is_copy(execution) or ",
        "",
        ["test_a_copy_of_a_packed_job_is_never_made_ready"],
    ),
    Mutant(
        "unpacked-past-a-move",
        "No worker of its old queue gets a packed job that a bulk action is moving.",
        f"{SCHEDULER}._without_copies",
        " or execution.job.id in self._withheld",
        "",
        ["test_a_packed_job_that_is_about_to_move_reaches_no_claim_when_it_is_unpacked"],
    ),
)
