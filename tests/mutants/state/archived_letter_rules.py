"""Rules for dead letters that have left memory: each is replayed once, or purged everywhere."""

from mutants.mutant import Mutant

LETTERS = "cluster/state/archived/dead_letters.py"
MOVES = "cluster/api/writes/dead_letters.py"
FOREIGN = ["test_api_key_for_another_queue_finds_nothing_in_the_archive"]
ONCE = ["test_second_replay_of_the_same_archived_record_does_nothing"]
REPLAY_RULES = ["test_replay_restrictions_also_apply_to_archived_dead_letters"]
SNAPSHOT = ["test_snapshot_in_progress_excludes_dead_letters_restored_from_the_archive"]
OUTDATED = "operation.moved != letters_moved(store.counters)"

RULES = (
    Mutant(
        "archived-letter-runs-twice",
        "A letter that was read before another replay or purge is not replayed.",
        f"{LETTERS}::replay_archived",
        OUTDATED,
        "False",
        ONCE,
    ),
    Mutant(
        "replayed-letter-is-purged",
        "A letter that was read before another replay or purge is not purged.",
        f"{LETTERS}::purge_archived",
        OUTDATED,
        "False",
        ONCE,
    ),
    Mutant(
        "archived-purge-not-counted",
        "Purging an archived letter outdates every earlier read of it.",
        f"{LETTERS}::purge_archived",
        "store.counters.purged += 1",
        "pass",
        ["test_purged_dead_letter_is_not_replayed_from_an_earlier_archive_read"],
    ),
    Mutant(
        "outdated-read-has-a-receipt",
        "An outdated operation leaves no receipt, so that its request can read again.",
        "cluster/state/apply/receipts.py::_is_final",
        "not in _RETRYABLE",
        "is not ChangeStatus.FULL",
        ["test_replay_from_an_outdated_archive_read_leaves_no_receipt"],
    ),
    Mutant(
        "archived-letter-revives-a-job",
        "A job that left memory after its dead letter was read is not restored from that read.",
        f"{LETTERS}::replay_archived",
        "letter.execution.job.state is JobState.ACTIVE",
        "False",
        ["test_archived_dead_letter_is_not_replayed_if_its_job_was_cancelled_since"],
    ),
    Mutant(
        "rejected-letter-is-restored",
        "A letter whose key is taken stays out of memory.",
        f"{LETTERS}::_put_back",
        "successors.is_key_taken(store, execution, key)",
        "False",
        REPLAY_RULES,
    ),
    Mutant(
        "archived-letter-forgets-its-key",
        "A job that is restored from the archive holds its idempotency key again.",
        f"{LETTERS}::_put_job_back",
        "store.keys.keep(key)",
        "pass",
        REPLAY_RULES,
    ),
    Mutant(
        "archived-letters-exceed-max-pending",
        "A full cluster replays no archived dead letter.",
        f"{LETTERS}::_has_capacity",
        "len(store.pending) < store.settings.max_pending",
        "True",
        ["test_archived_dead_letter_is_not_replayed_into_a_full_cluster"],
    ),
    Mutant(
        "reopened-job-is-removed",
        "Retention does not remove an ended job while its replayed letter is in memory.",
        f"{LETTERS}::_put_back",
        "_keep_from_retention(store, stored)",
        "pass",
        ["test_replaying_an_archived_run_reopens_its_ended_job_until_the_run_finishes"],
    ),
    Mutant(
        "snapshot-has-a-later-job",
        "A snapshot in progress leaves out a job that is restored from the archive.",
        f"{LETTERS}::_put_job_back",
        "store.dump.leave_out(job.id)",
        "pass",
        SNAPSHOT,
    ),
    Mutant(
        "snapshot-has-a-later-occurrence",
        "A snapshot in progress leaves out an occurrence that is restored from the archive.",
        f"{LETTERS}::_attach",
        "execution.sequence = store.number_occurrence()",
        "pass",
        SNAPSHOT,
    ),
    Mutant(
        "archived-letter-from-a-gap",
        "An archive that may have missed a replay or a purge is not used for one.",
        "cluster/history/replays.py::require_complete",
        "not status.has_all_dead_letters",
        "False",
        ["test_an_archive_with_a_gap_is_not_trusted_for_a_replay"],
    ),
    Mutant(
        "archived-letter-of-another-queue",
        "A key replays and purges only the archived letters of its own queues.",
        "cluster/history/replays.py::_unless_hidden",
        "call.may_see(target.dead.job)",
        "True",
        FOREIGN,
    ),
    Mutant(
        "replayed-run-starts-steps-of-another-queue",
        "Replaying an archived run needs the queues of its job's latest steps.",
        "cluster/history/replays.py::_may_use_queues",
        "job or dead.job",
        "dead.job",
        ["test_replaying_an_archived_workflow_run_needs_access_to_its_step_queues"],
    ),
    Mutant(
        "replayed-run-resumes-steps-of-another-queue",
        "Replaying a run needs every queue of the workflow that it resumes.",
        "cluster/history/replays.py::_may_use_queues",
        "may_see_workflow(call, run)",
        "True",
        ["test_replaying_a_workflow_run_needs_access_to_the_queues_of_added_steps"],
    ),
    Mutant(
        "archived-execution-of-another-queue",
        "A key reads only the archived executions of its own queues.",
        "cluster/history/lookups.py::find_execution",
        "call.may_see(execution.job)",
        "True",
        FOREIGN,
    ),
    Mutant(
        "archived-letters-listed-twice",
        "The archive does not repeat the letters that were listed from memory.",
        "cluster/history/dead_pages.py::_from_archive",
        "(execution.finished_ms, execution.token) < (last_ms, token)",
        "True",
        ["test_dead_letter_list_has_no_duplicates_while_letters_move_to_the_archive"],
    ),
    Mutant(
        "archived-step-runs-alone",
        "The archived dead letter of a workflow's step is not replayed as a plain job.",
        "cluster/history/replays.py::operation_for",
        "target.archived.step is not None",
        "False",
        ["test_step_of_an_archived_workflow_cannot_be_replayed_on_its_own"],
    ),
    Mutant(
        "dropped-step-runs-alone",
        "The dead letter of a removed workflow is not replayed as a plain job.",
        "cluster/state/apply/workflows/steps.py::_unlink",
        "execution.job.state = JobState.CANCELLED",
        "pass",
        ["test_a_dead_step_stays_listed_when_its_workflow_leaves_memory_first"],
    ),
    Mutant(
        "replay-by-filter-reverses-debounced-letters",
        "A replay by filter runs the newest payload of a debounce key last.",
        f"{MOVES}::move_matching",
        "prefers_deferring(call.request)",
        "False",
        ["test_replay_by_filter_runs_the_newest_debounced_payload_last"],
    ),
)
