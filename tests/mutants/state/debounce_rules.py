"""Debouncing: no submit is lost, no run is early, and the runs of one key do not overlap."""

from mutants.mutant import Mutant

MERGE = "cluster/state/apply/debounce.py"
JOBS = "cluster/state/apply/jobs.py"
LEASES = "cluster/state/apply/leases.py"
ONE_MORE_RUN = "test_submit_during_a_run_gives_one_more_run_after_all_its_attempts"
LAST_DEFINITION = "test_debounced_submits_merge_into_one_job_with_the_last_definition"

RULES = (
    Mutant(
        "merge-keeps-the-first-payload",
        "A debounced job runs with the payload of its last submit.",
        f"{MERGE}::merge",
        "job.payload = new.payload",
        "pass",
        [LAST_DEFINITION],
    ),
    Mutant(
        "merge-keeps-the-due-time",
        "Each submit starts the delay of a debounced job again.",
        f"{MERGE}::merge",
        "job.created_ms, store.log_time_ms)",
        "job.created_ms, job.created_ms)",
        [LAST_DEFINITION],
    ),
    Mutant(
        "debounce-ignores-the-maximum-wait",
        "A debounced job is due no later than the maximum wait after its first submit.",
        f"{MERGE}::debounced_due_ms",
        "if debounce.max_wait_ms:",
        "if False:",
        ["test_steady_submits_do_not_postpone_a_job_beyond_its_maximum_wait"],
    ),
    Mutant(
        "submit-merges-into-a-leased-job",
        "A submit is never merged into a job that a worker has received.",
        "cluster/state/indexes/debounce.py::DebounceLines.find_open",
        " or newest.token",
        "",
        [ONE_MORE_RUN],
    ),
    Mutant(
        "debounced-runs-overlap",
        "A debounced job is not leased before the earlier one with its key has ended.",
        f"{LEASES}::_is_debouncing",
        " or store.debounced.blocker_of(execution) is not None",
        "",
        [ONE_MORE_RUN],
    ),
    Mutant(
        "debounced-job-is-leased-ahead",
        "A claim does not get a job that a submit has just postponed.",
        f"{LEASES}::_is_debouncing",
        "execution.due_ms > store.log_time_ms or ",
        "",
        ["test_claim_that_races_with_a_debounced_submit_is_refused"],
    ),
    Mutant(
        "next-debounced-run-is-forgotten",
        "The leader learns that a debounced job may run when the earlier one ends.",
        "cluster/state/apply/executions.py::_give_turn",
        "store.touched.append(first)",
        "pass",
        ["test_run_for_submits_during_a_run_starts_when_that_one_ends"],
    ),
    Mutant(
        "replays-run-newest-first",
        "Of the debounced jobs that are replayed together, the newest runs last.",
        "cluster/state/apply/dead_letters.py::_reopen",
        "store.applied_index * NUMBERED_PER_ENTRY",
        "store.number_occurrence()",
        ["test_dead_letters_that_are_replayed_together_run_oldest_first"],
    ),
    Mutant(
        "merged-request-is-forgotten",
        "A repeat of a merged submit does not overwrite a later one.",
        f"{JOBS}::create_jobs",
        "created.status in _REMEMBERED",
        "created.status in _REMEMBERED[:2]",
        ["test_repeated_submit_does_not_overwrite_a_later_one"],
    ),
    Mutant(
        "merged-key-is-forgotten",
        "The idempotency key of a merged submit is held like any other.",
        f"{JOBS}::_merge",
        "if new.idempotency_key:",
        "if False:",
        ["test_key_of_a_merged_submit_returns_the_job_that_covers_it"],
    ),
)
