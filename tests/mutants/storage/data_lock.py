"""One process writes a data directory."""

from mutants.mutant import Mutant

_LOCK = "cluster/runtime/data_lock.py::DataLock"
_REPLACED = "test_silent_holder_is_replaced_and_changes_nothing_afterwards"

RULES = (
    Mutant(
        "data-lock-does-not-wait",
        "An unknown holder is replaced only after its right to write has run out.",
        f"{_LOCK}._take_over",
        "round(ANSWER_S / _POLL_S)",
        "1",
        ["test_no_process_writes_after_its_successor_in_any_interleaving"],
    ),
    Mutant(
        "data-lock-takes-from-the-living",
        "A holder that is known to live is never replaced.",
        f"{_LOCK}._require_not_alive",
        "if self._is_alive(record):",
        "if False:",
        ["test_frozen_holder_on_this_machine_keeps_the_data"],
    ),
    Mutant(
        "data-lock-ignores-sleep",
        "A listing expires while the machine sleeps.",
        f"{_LOCK}._is_valid",
        " and abs(time.time() - wall_s) < VALID_S",
        "",
        [_REPLACED],
    ),
    Mutant(
        "file-is-written-without-the-lock",
        "A process that has lost its data directory writes nothing.",
        "cluster/raft/storage/filesystem.py::RealFile.write",
        "self._confirm()",
        "pass",
        [_REPLACED],
    ),
    Mutant(
        "sync-counts-without-the-lock",
        "A sync that ends after a takeover acknowledges nothing.",
        "cluster/raft/storage/filesystem.py::RealFile.sync",
        "self._confirm()",
        "pass",
        [_REPLACED],
    ),
    Mutant(
        "deleted-directory-acknowledges",
        "A node whose directory has been deleted acknowledges nothing.",
        "cluster/directory/takeover.py::HeldDisk.confirm_locks",
        "os.stat(DATA)",
        "pass",
        ["test_sync_fails_as_soon_as_the_directory_is_deleted"],
    ),
)
