"""Mutants of erasing: no node keeps or regains an erased record, and none runs again."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "archive-takes-erased-rows",
        "An archive rejects the rows of a peer that an erasure names.",
        "cluster/archive/storage/writer.py::ArchiveWriter._surviving",
        "erasures.stored_for(self._blocks, rows)",
        "[]",
        ["test_an_archive_refuses_the_erased_rows_of_a_peer_that_lags"],
    ),
    Mutant(
        "erasures-are-not-in-snapshots",
        "A node that installs a snapshot learns from it what was erased.",
        "cluster/state/features/erasures.py::_load",
        "store.erasures.add(erasure)",
        "pass",
        ["test_a_node_that_was_down_erases_and_brings_nothing_back"],
    ),
    Mutant(
        "erased-keys-are-free",
        "The idempotency key of an erased job still recognises a repeat.",
        "cluster/state/indexes/idempotency_keys.py::IdempotencyKeys.find",
        "if self.has_hashes:",
        "if False:",
        ["test_no_repeated_request_runs_an_erased_job_again"],
    ),
    Mutant(
        "unfinished-jobs-are-erased",
        "An erase keeps what is unfinished, and what that needs.",
        "cluster/state/features/erasures.py::_is_in_use",
        "(_execution_of(store, item), parent)",
        "(_execution_of(store, item),)",
        ["test_erase_names_what_is_unfinished_and_keeps_what_that_needs"],
    ),
)
