"""Mutants of compaction: it must delete all old files, and nothing that a node still needs."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "retention-deletes-what-a-replay-needs",
        "A queue's age limit spares a child or a step that can still be resumed.",
        "cluster/state/features/compaction.py::_AgeLimits._limit_of",
        "_may_be_resumed(self._store, ended)",
        "False",
        ["test_a_dead_child_stays_as_long_as_its_parent"],
    ),
    Mutant(
        "compaction-deletes-a-cancelled-jobs-dead-letter",
        "A dead letter has no default age limit, even if its job is cancelled.",
        "cluster/state/features/compaction.py::_AgeLimits.dead",
        "self._store.level < feature_levels.KEPT_DEAD_LETTERS",
        "True",
        ["test_dead_letter_of_a_cancelled_job_outlasts_a_compaction"],
    ),
    Mutant(
        "retention-keeps-a-failed-step",
        "A failed workflow expires by the shortest age limit of its failed steps' queues.",
        "cluster/state/features/compaction.py::_AgeLimits._workflow_limit",
        "_queues_of_failed_steps(workflow)",
        "set()",
        ["test_a_failed_step_expires_by_its_own_queue"],
    ),
    Mutant(
        "compaction-leaves-no-fallback",
        "A second snapshot of the same index is kept beside the first, as its fallback.",
        "cluster/raft/storage/snapshots.py::SnapshotStore._publish",
        "(index, target) in self._stored()",
        "False",
        ["test_idle_node_keeps_a_fallback_for_its_snapshot_after_a_compaction"],
    ),
    Mutant(
        "compacted-entries-are-read-from-the-journal",
        "An entry that has left both the journal and memory is sent as a snapshot.",
        "cluster/raft/storage/storage.py::Storage.shed",
        "self._forget_unreadable()",
        "pass",
        ["test_follower_that_lacks_compacted_entries_catches_up"],
    ),
    Mutant(
        "archive-is-not-compacted",
        "A compaction empties the archive's write-ahead log, and overwrites moved rows.",
        "cluster/archive/storage/scrubber.py::Scrubber.step",
        "kind in _LEAF_KINDS",
        "False",
        ["test_scrubbing_removes_the_copies_that_sqlite_leaves_of_moved_rows"],
    ),
)
