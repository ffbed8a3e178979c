"""Mutants of write errors: a start relies on nothing that is only in the page cache."""

from mutants.mutant import Mutant

JOURNAL = "cluster/raft/storage/journal.py::Journal"
PADDED = "cluster/raft/storage/preallocated_file.py::PreallocatedFile"
ARCHIVE = "cluster/archive/storage"
LOG_STAYS = "test_log_stays_after_an_error_and_is_written_again_before_it_is_used"
ANY_WRITE = "test_fault_at_any_write_loses_nothing_that_is_acknowledged_later"
COPY_ON_WRITE = "test_start_on_a_full_copy_on_write_disk_accepts_only_what_the_disk_has"

RULES = (
    Mutant(
        "last-batch-is-only-synced",
        "A start writes the last batch again, because a sync skips the pages of a failed write.",
        f"{JOURNAL}._read_last",
        "_encode_batch(last_batch)",
        'b""',
        [ANY_WRITE, "test_start_on_a_full_disk_stores_the_batch_that_was_lost"],
    ),
    Mutant(
        "only-the-last-record-is-rewritten",
        "A start writes every record of the last batch again.",
        f"{JOURNAL}._read_last",
        "_encode_batch(last_batch)",
        "_encode_batch(last_batch)[-500:]",
        [ANY_WRITE],
    ),
    Mutant(
        "header-is-only-synced",
        "A start writes the header of an empty segment again.",
        f"{JOURNAL}._read_last",
        "encode_segment_header(segment.first_index, log.last_term)",
        'b""',
        ["test_header_that_was_lost_is_stored_although_it_is_evicted_during_the_start"],
    ),
    Mutant(
        "rewritten-batch-is-not-synced",
        "A start syncs the batch that it has written again.",
        f"{PADDED}._overwrite",
        "        else:\n            self._file.sync()\n",
        "",
        ["test_lost_batch_that_fills_its_file_is_stored"],
    ),
    Mutant(
        "lost-zeros-are-kept",
        "A start allocates the zeros again, because blocks whose first write failed store nothing.",
        f"{PADDED}.rewrite_end",
        "if kept < size:",
        "if False:",
        ["test_zeros_that_are_lost_after_a_kill_are_allocated_again"],
    ),
    Mutant(
        "zeros-after-a-cut-are-trusted",
        "After a truncation, not even the margin of zeros is known to have durable space.",
        f"{JOURNAL}._read_last",
        "0 if being_cut else MARGIN",
        "MARGIN",
        ["test_zeros_that_are_lost_after_a_kill_are_allocated_again"],
    ),
    Mutant(
        "torn-tail-returns-on-a-full-disk",
        "The removal of a torn tail is synced, also if no new zeros fit.",
        f"{PADDED}.rewrite_end",
        "self._file.sync()",
        "pass",
        ["test_start_without_space_for_new_zeros_removes_a_torn_tail_for_good"],
    ),
    Mutant(
        "failed-zeros-stay",
        "Zeros whose write has failed are removed, whatever the error.",
        f"{PADDED}._grow_to",
        "self._file.truncate(size)",
        "pass",
        ["test_zeros_whose_write_fails_are_removed"],
    ),
    Mutant(
        "full-disk-is-checked-in-the-cache",
        "If the last batch cannot be written again, it is compared with the disk itself.",
        f"{PADDED}._overwrite",
        "self._file.drop_cache()",
        "pass",
        [COPY_ON_WRITE],
    ),
    Mutant(
        "start-trusts-unsynced-names",
        "A start syncs the directory before it relies on a vote, a snapshot or a segment.",
        f"{JOURNAL}.open",
        "self._disk.sync_directory(self._directory)",
        "pass",
        [ANY_WRITE],
    ),
    Mutant(
        "files-go-before-the-snapshots-name",
        "No file is removed for a snapshot whose name may not be durable.",
        "cluster/raft/storage/storage.py::Storage.remove_old",
        "self._disk.sync_directory(self._directory)",
        "pass",
        ["test_no_file_is_removed_for_snapshots_whose_names_are_not_durable"],
    ),
    Mutant(
        "data-directory-has-no-durable-name",
        "The name of the data directory is durable before a node writes to it.",
        "cluster/raft/storage/filesystem.py::RealDisk.lock",
        "_sync_name(directory)",
        "pass",
        ["test_names_of_a_data_directory_and_its_new_parents_are_synced"],
    ),
    Mutant(
        "archive-log-is-only-read",
        "A write-ahead log that a start finds is written again.",
        f"{ARCHIVE}/engine.py::StorageEngine._prepare_files",
        "write_ahead_log.rewrite(directory)",
        "pass",
        [LOG_STAYS],
    ),
    Mutant(
        "archive-log-goes-after-an-error",
        "After an I/O error the write-ahead log stays, because its copy may be incomplete.",
        f"{ARCHIVE}/engine.py::StorageEngine.change",
        "keeping.enter_context(write_ahead_log.kept(self._file[1]))",
        "pass",
        [LOG_STAYS],
    ),
    Mutant(
        "failed-checkpoint-is-ignored",
        "A failed checkpoint closes the archive.",
        f"{ARCHIVE}/write_ahead_log.py::checkpoint_if_due",
        "error.sqlite_errorcode != sqlite3.SQLITE_FULL",
        "False",
        ["test_failed_checkpoint_is_reported"],
    ),
    Mutant(
        "lost-scrubbing-counts-as-done",
        "Zeros whose sync has failed are written again by the next pass.",
        f"{ARCHIVE}/scrubber.py::Scrubber.step",
        "files.pwrite(file, pages, start * size)",
        "pass",
        ["test_scrubbing_whose_sync_fails_is_repeated"],
    ),
)
