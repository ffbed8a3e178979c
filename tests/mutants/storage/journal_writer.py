"""Mutants of the journal's I/O thread and its scheduling."""

from mutants.mutant import Mutant

FLUSHING = "cluster/raft/core/journal_sync.py::JournalSync"
STORAGE = "cluster/raft/storage/storage.py::Storage"
DURABLE = "cluster/raft/core/follower.py::Follower.durable"
AFTER_THE_NEXT = "test_entries_that_arrive_during_a_sync_are_acknowledged_after_the_next_sync"
ANY_STEP = "test_nothing_is_acknowledged_until_the_writer_thread_finishes_its_sync"
USES = (
    *("save_vote", "save_status", "mark", "clear_mark", "probe", "sync"),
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
            ["test_file_access_waits_for_the_sync_in_progress"],
        )
        for use in USES
    ),
    Mutant(
        "writer-failure-is-passed-over",
        "A failed sync is never retried.",
        f"{STORAGE}.wait",
        "raise error",
        "pass",
        ["test_failed_background_sync_is_not_retried_and_halts_the_node"],
    ),
    Mutant(
        "writer-vouches-before-the-mark",
        "The event loop may read the durable index at any step of the writer's work.",
        f"{STORAGE}.write",
        "cut_is_over = 0",
        "self.durable_index = durable; cut_is_over = 0",
        [ANY_STEP],
    ),
    Mutant(
        "writer-drops-what-came-meanwhile",
        "Entries appended during a sync go into the next batch.",
        "cluster/raft/storage/journal.py::Journal.write",
        "[: len(entries)]",
        "[:]",
        [ANY_STEP],
    ),
    Mutant(
        "writer-leaves-the-rest-unacknowledged",
        "Entries that a sync did not cover are acknowledged after the next.",
        DURABLE,
        "self._pending = pending\n",
        "pass\n",
        [AFTER_THE_NEXT],
    ),
    Mutant(
        "writer-has-old-news-told",
        "A partial sync is acknowledged only if it advances the durable index.",
        DURABLE,
        "index <= pending.durable",
        "False",
        [ANY_STEP],
    ),
    Mutant(
        "writer-does-not-go-on",
        "Work requested during a sync starts when the disk is free.",
        f"{FLUSHING}._ended",
        "self._schedule()",
        "pass",
        [AFTER_THE_NEXT],
    ),
    Mutant(
        "writer-leaves-all-in-memory",
        "Entries that the writer has made durable may be evicted from memory.",
        f"{FLUSHING}._ended",
        "storage.shed()",
        "pass",
        ["test_entries_are_evicted_from_memory_once_they_are_durable"],
    ),
    Mutant(
        "writer-may-hang-for-ever",
        "A node does not keep running for long while its disk is stalled.",
        f"{FLUSHING}.tick",
        "self._storage.wait()",
        "pass",
        ["test_node_blocks_on_a_sync_that_has_been_stalled_for_too_long"],
    ),
)
