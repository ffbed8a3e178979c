"""Mutants of the journal's I/O thread and its scheduling."""

from mutants.mutant import Mutant

FLUSHING = "cluster/raft/core/journal_sync.py::JournalSync"
STORAGE = "cluster/raft/storage/storage.py::Storage"
DURABLE = "cluster/raft/core/follower.py::Follower.durable"
AFTER_THE_NEXT = "test_what_comes_during_a_sync_is_acknowledged_after_the_next"
ANY_STEP = "test_nothing_is_acknowledged_at_any_step_within_the_writers_work"
USES = (
    *("save_vote", "save_status", "mark", "lower_mark", "probe", "sync"),
    *("entries_from", "entry", "truncate_from", "adopt"),
)

RULES = (
    *(
        Mutant(
            f"writer-is-not-waited-for-by-{use.replace('_', '-')}",
            "Journal and metadata have one user at a time.",
            f"{STORAGE}.{use}",
            "self.wait()",
            "pass",
            ["test_whoever_needs_the_files_waits_for_the_writer"],
        )
        for use in USES
    ),
    Mutant(
        "writer-failure-is-passed-over",
        "A sync that failed is never repeated.",
        f"{STORAGE}.wait",
        "raise error",
        "pass",
        ["test_a_sync_that_failed_is_not_repeated_before_its_end_is_told"],
    ),
    Mutant(
        "writer-vouches-before-the-mark",
        "The loop may read the durable index at any step of the work.",
        f"{STORAGE}.write",
        "cut_is_over = 0",
        "self.durable_index = durable; cut_is_over = 0",
        [ANY_STEP],
    ),
    Mutant(
        "writer-drops-what-came-meanwhile",
        "What is appended during a sync is in the next batch.",
        "cluster/raft/storage/journal.py::Journal.write",
        "[: len(entries)]",
        "[:]",
        [ANY_STEP],
    ),
    Mutant(
        "writer-leaves-the-rest-unacknowledged",
        "What a sync did not cover is acknowledged after the next.",
        DURABLE,
        "self._pending = pending\n",
        "pass\n",
        [AFTER_THE_NEXT],
    ),
    Mutant(
        "writer-has-old-news-told",
        "A part is acknowledged only if it is more than before.",
        DURABLE,
        "index <= pending.durable",
        "False",
        [ANY_STEP],
    ),
    Mutant(
        "writer-does-not-go-on",
        "What was asked for meanwhile is begun when the disk is free.",
        f"{FLUSHING}._ended",
        "self._schedule()",
        "pass",
        [AFTER_THE_NEXT],
    ),
    Mutant(
        "writer-leaves-all-in-memory",
        "What the writer has made durable may leave memory.",
        f"{FLUSHING}._ended",
        "storage.log.shed(storage.durable_index)",
        "pass",
        ["test_what_the_writer_has_made_durable_leaves_memory"],
    ),
    Mutant(
        "writer-may-hang-for-ever",
        "A node does not go on for long without its disk.",
        f"{FLUSHING}.tick",
        "self._storage.wait()",
        "pass",
        ["test_a_node_stands_still_with_a_disk_that_has_done_so_for_long"],
    ),
)
