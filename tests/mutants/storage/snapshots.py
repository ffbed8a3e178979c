"""A snapshot has the whole state as of its index, and loading it restores that state."""

from mutants.mutant import Mutant

SNAPSHOT = ["test_snapshot_in_progress_excludes_dead_letters_restored_from_the_archive"]
LETTERS = "cluster/state/archived/dead_letters.py"
KEYS = "cluster/state/indexes/idempotency_keys.py"
APPLY = "cluster/state/apply"
INDEX = "cluster/state/indexes/workflows.py"
DURABLE = f"{APPLY}/durable"
WINDOWS = "test_no_window_holds_more_cost_than_its_rate_across_snapshots"
NAMED_LIMITS = "cluster/state/indexes/named_limits.py::NamedLimits"
RESTORE = "cluster/state/snapshot/job_loader.py"

RULES = (
    Mutant(
        "older-snapshots-see-changes",
        "Every snapshot in progress keeps a job as it was, not only the newest snapshot.",
        "cluster/state/snapshot/writer.py::SnapshotWriter.attach",
        "self.older = self._store.dump\n",
        "self.older = None\n",
        ["test_overlapping_snapshots_each_show_the_state_at_their_own_start"],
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
        "audit-log-left-out-of-snapshots",
        "A snapshot contains the audit log.",
        "cluster/state/features/audit.py::_records",
        "[log.retention, *log.entries]",
        "[]",
        ["test_audit_entries_expire_also_after_a_snapshot_and_a_repair_of_time"],
    ),
    Mutant(
        "restart-frees-held-keys",
        "A restored state holds the keys of jobs that have not ended.",
        "cluster/state/snapshot/job_loader.py::JobLoader._acquire_key",
        "keys.acquire(record)",
        "pass",
        ["test_unique_key_is_held_until_its_job_ends_and_then_released_at_once"],
    ),
    Mutant(
        "restart-prefers-old-keys",
        "After a restore, a newer record of a key wins over an older one.",
        f"{KEYS}::IdempotencyKeys._name",
        "if known is None or known.job < record.job:",
        "if True:",
        ["test_newer_record_of_a_reused_idempotency_key_wins_after_a_restart"],
    ),
    Mutant(
        "restart-prefers-windowed-keys",
        "After a restore, a key that is held until its job ends wins over a windowed one.",
        f"{KEYS}::IdempotencyKeys._name",
        "if known is not None and known.window_ms == UNTIL_ENDED:",
        "if False:",
        ["test_reacquired_unique_key_overrides_an_expired_record_after_a_restart"],
    ),
    Mutant(
        "outbox-receipts-are-not-in-snapshots",
        "Snapshots contain the held and the released receipts.",
        "cluster/state/indexes/registries.py::RowReceipts.all",
        ", *self.released.values()",
        "",
        ["test_receipts_and_the_forgotten_index_survive_a_snapshot"],
    ),
    Mutant(
        "time-repair-stores-an-invalid-expiry",
        "A repair of the time leaves a state whose snapshot loads.",
        f"{APPLY}/rewind.py::_rewind_execution",
        "min(next_ms + options.expires_after_ms, MAX_TIME_MS)",
        "next_ms + options.expires_after_ms",
        ["test_repair_of_the_time_leaves_a_valid_expiry_on_runs_that_wait_without_an_end"],
    ),
    Mutant(
        "resumed-child-changes-a-snapshot",
        "A snapshot has a cancelled job as it was, although it resumes.",
        "cluster/state/snapshot/writer.py::_place",
        "stopped_ms.get(ended.job.id, ended.finished_ms)",
        "ended.finished_ms",
        ["test_replay_resumes_an_overdue_child_while_a_snapshot_is_written"],
    ),
    Mutant(
        "snapshot-sees-later-workflow-changes",
        "A snapshot shows workflows as of its start.",
        f"{INDEX}::Workflows.will_change",
        "view.keep(workflow, subgraph)",
        "pass",
        ["test_a_snapshot_shows_workflows_as_of_its_start"],
    ),
    Mutant(
        "durable-parent-changes-under-a-snapshot",
        "A parent is saved for a snapshot in progress before its child settles a call.",
        f"{DURABLE}/endings.py::execution_ended",
        "store.will_change(parent)",
        "pass",
        ["test_snapshot_in_progress_has_the_tables_as_they_were"],
    ),
    Mutant(
        "snapshots-lose-named-windows",
        "A window survives a restart.",
        "cluster/state/model/limit_keys.py::from_record",
        "record.starts",
        "None",
        [WINDOWS],
    ),
    Mutant(
        "snapshots-see-later-costs",
        "A key is copied before it changes during a snapshot.",
        f"{NAMED_LIMITS}.records",
        "self._epoch += 1",
        "pass",
        ["test_snapshot_in_progress_does_not_see_later_costs"],
    ),
    Mutant(
        "restored-leases-have-no-key",
        "Loading a snapshot restores the lease counts per key.",
        f"{RESTORE}::JobLoader._index",
        "count_key(counts, execution.job, 1)",
        "pass",
        ["test_concurrency_counts_survive_a_snapshot"],
    ),
)
