"""Mutants of the archive: no gap, no duplicate, retention, purges, and its distance from Raft."""

from mutants.mutant import Mutant

FEED = "cluster/archive/feed.py::Feed"
GAPS = "cluster/archive/gaps.py::GapFiller"
RETENTION = "cluster/archive/storage/retention.py::Retention"
SERVICE = "cluster/archive/service.py::ArchiveService"
WRITER = "cluster/archive/storage/writer.py::Writer"
FLOOD = "test_a_nightly_jobs_last_30_runs_survive_a_flood_that_fills_the_size_limit"

RULES = (
    Mutant(
        "archive-stores-a-repeated-write",
        "Rows that the archive has are ignored when they come again.",
        f"{WRITER}._write",
        "if rows and rows[0].position <= stored:",
        "if False:",
        ["test_a_write_that_is_repeated_changes_nothing"],
    ),
    Mutant(
        "archive-overlooks-a-gap",
        "Entries that the archive has missed are recorded as a gap.",
        f"{WRITER}._write",
        "if write.after > progress.index:",
        "if False:",
        ["test_an_overflowing_buffer_becomes_a_gap_that_a_peer_fills"],
    ),
    Mutant(
        "archive-claims-replayed-entries",
        "A write does not claim entries whose rows were left out as already stored.",
        f"{FEED}._capture",
        "self.bytes, self._taken = 0, (index, time_ms)",
        "self.bytes = 0",
        ["test_an_archive_that_is_lost_while_the_log_is_replayed_is_refilled_whole"],
    ),
    Mutant(
        "snapshot-overtakes-the-archive",
        "A snapshot waits for the archive before it replaces the log.",
        "cluster/raft/core/snapshotter.py::Snapshotter._write",
        "if engine.before_snapshot is not None:",
        "if False:",
        ["test_a_snapshot_waits_for_the_archive"],
    ),
    Mutant(
        "archive-buffer-is-unbounded",
        "A slow archive takes a bounded amount of the node's memory.",
        f"{FEED}._capture",
        "if self.bytes > MAX_BUFFER_BYTES + self._allowance:",
        "if False:",
        ["test_an_overflowing_buffer_becomes_a_gap_that_a_peer_fills"],
    ),
    Mutant(
        "archive-read-does-not-wait",
        "A read sees every entry that was applied before it.",
        f"{SERVICE}.read",
        "await self.caught_up()",
        "pass",
        ["test_records_that_never_stay_in_memory_are_archived"],
    ),
    Mutant(
        "gap-fill-undoes-a-purge",
        "A record from a peer is dropped if a later purge or replay is known.",
        f"{WRITER}._add",
        "if not self._removed(row)",
        "",
        ["test_a_piece_does_not_undo_a_later_purge"],
    ),
    Mutant(
        "purged-bytes-stay-in-the-wal",
        "A purge leaves no copy in the write-ahead log.",
        f"{WRITER}._remove",
        "self.progress.scrub = True",
        "pass",
        ["test_a_purge_leaves_no_bytes_in_the_files"],
    ),
    Mutant(
        "peer-statistics-are-not-copied",
        "After a gap the statistics include what the peer has counted and deleted.",
        f"{WRITER}._fill",
        "progress.adopting = FIRST_CELL",
        "pass",
        ["test_statistics_add_up_although_the_peers_have_deleted_records"],
    ),
    Mutant(
        "gap-is-given-up-at-once",
        "A gap waits for a peer that is away.",
        f"{GAPS}._best_piece",
        "all_answered or self._overdue",
        "True",
        ["test_a_gap_waits_for_an_absent_peer_but_not_for_ever"],
    ),
    Mutant(
        "aside-to-an-older-release",
        "A node that has not announced it is sent no archive message.",
        "cluster/raft/consensus.py::Consensus.send_aside",
        " and engine.membership.accepts_asides(peer)",
        "",
        ["test_no_archive_message_is_sent_to_a_node_that_does_not_accept_it"],
    ),
    Mutant(
        "flood-evicts-the-latest-runs",
        "The latest runs of a recurring job outlive the size limit.",
        f"{RETENTION}._evict",
        "(*over, ORDINARY, FAILED, STATISTICS, LATEST_RUNS, REMOVALS)",
        "(LATEST_RUNS, *over, ORDINARY, FAILED)",
        [FLOOD],
    ),
    Mutant(
        "flood-evicts-failures",
        "Failures outlive a flood of successes.",
        f"{RETENTION}._evict",
        "(*over, ORDINARY, FAILED,",
        "(*over, FAILED, ORDINARY,",
        [FLOOD],
    ),
    Mutant(
        "archive-keeps-its-space",
        "The archive shrinks before the journal runs out of space.",
        f"{WRITER}.apply",
        "self._shrink(disk.plan)",
        "False",
        ["test_the_archive_gives_up_its_space_before_the_journal_runs_out"],
    ),
    Mutant(
        "short-full-disk-costs-dead-letters",
        "Dead letters are deleted for disk space only when the disk stays full.",
        "cluster/archive/storage/disk.py::Disk._new_plan",
        "_WRITING in lasting",
        "_WRITING in below",
        ["test_dead_letters_go_last_with_a_warning_and_come_back"],
    ),
    Mutant(
        "evicted-record-is-not-found",
        "A node that has evicted records does not deny that one exists.",
        "cluster/api/history/lookups.py::not_found",
        " or status.partial",
        "",
        ["test_a_node_defers_to_its_peers_and_copies_evicted_records_back"],
    ),
    Mutant(
        "wrong-clock-erases-the-archive",
        "Records age at a bounded rate when the clock jumps ahead.",
        f"{SERVICE}._expiry_time",
        "* MAX_AGEING",
        "* 10**12",
        ["test_a_clock_that_jumps_ahead_does_not_erase_the_archive"],
    ),
    Mutant(
        "archive-keeps-entries-that-were-cut",
        "After a recovery the archive forgets entries whose indexes are used again.",
        f"{WRITER}.adopt",
        "progress.incarnation not in (0, incarnation)",
        "False",
        ["test_entries_that_a_recovery_has_cut_are_forgotten"],
    ),
)
