"""Mutants of search: it never misses a match, and never reveals a sensitive argument."""

from mutants.mutant import Mutant

RULES = (
    Mutant(
        "search-matches-sensitive-arguments",
        "Sensitive arguments are neither indexed, matched nor summarized.",
        "cluster/search/arguments.py::_arguments",
        'if "sensitive" in payload:',
        "if False:",
        ["test_sensitive_argument_is_masked_and_not_indexed"],
    ),
    Mutant(
        "older-jobs-are-not-masked",
        "A declaration also masks the arguments of the jobs that are older than it.",
        "cluster/search/arguments.py::marked",
        "packed if changed is payload else _encode(changed)",
        "packed",
        ["test_jobs_that_are_older_than_the_declaration_are_masked"],
    ),
    Mutant(
        "archive-search-ignores-declarations",
        "A search of the archive does not match an argument that was declared sensitive later.",
        "cluster/archive/storage/reader.py::ArchiveReader._scan",
        "wanted.sensitive",
        "{}",
        ["test_search_does_not_match_an_argument_that_is_declared_sensitive_later"],
    ),
    Mutant(
        "search-skips-waiting-blocks",
        "A search checks the blocks that are not indexed yet.",
        "cluster/archive/storage/value_index.py::ValueIndex.look_up",
        "shard < 0 OR ",
        "",
        ["test_archive_without_an_index_is_searchable_at_once_and_indexed_in_steps"],
    ),
    Mutant(
        "indexing-ignores-its-budget",
        "Blocks wait to be indexed while the budget for indexing is used up.",
        "cluster/archive/storage/blocks.py::Blocks.add",
        "if self._budget.remains():",
        "if True:",
        ["test_busy_archive_is_indexed_once_it_is_searched_and_searches_miss_nothing"],
    ),
    Mutant(
        "search-forgets-skipped-values",
        "A search checks the executions that have too many values to index.",
        "cluster/search/hashing.py::entries_of",
        "skipped.append(name)",
        "pass",
        ["test_value_among_too_many_to_index_is_still_found"],
    ),
    Mutant(
        "search-misses-changed-jobs",
        "An unfinished job is indexed again after it has changed.",
        "cluster/search/pending.py::PendingIndex.on_entry",
        "changed.add(job.id)",
        "pass",
        ["test_index_of_unfinished_jobs_follows_edits_failures_and_replays"],
    ),
    Mutant(
        "search-fails-on-a-deleted-job",
        "A job that ends and is deleted in one entry leaves the index of unfinished jobs.",
        "cluster/state/store.py::is_idle",
        "return recurrence is None or ",
        "assert recurrence is not None; return ",
        ["test_searched_nodes_survive_jobs_that_end_and_leave_memory_in_one_entry"],
    ),
    Mutant(
        "search-trusts-a-partial-index",
        "A search scans the unfinished jobs while their index is incomplete.",
        "cluster/search/pending.py::PendingIndex.candidates",
        "return None",
        "pass",
        ["test_search_that_must_scan_says_how_far_it_got_and_resumes"],
    ),
)
