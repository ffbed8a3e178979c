"""Backup and restore: completeness, verification, fencing, and which nodes may form a cluster."""

from mutants.mutant import Mutant

FORMAT = "client/messages/backup.py::BackupDecoder"
RESTORE = "cluster/backup/restore.py"
RECOVER = "cluster/backup/recover.py::Recovery"
BOOTSTRAP = "cluster/raft/core/bootstrap.py::Membership"
OLD_TOKENS = "test_restore_invalidates_old_tokens_and_reruns_their_executions"

RULES = (
    Mutant(
        "backup-from-stale-state",
        "A backup contains every write acknowledged before it began.",
        "cluster/api/endpoints/backup.py::take_backup",
        "await services.confirm_current()",
        "pass",
        ["test_a_node_without_a_quorum_serves_no_backup"],
    ),
    Mutant(
        "backup-of-a-replaced-state",
        "A backup ends when its state is replaced by a snapshot.",
        "cluster/backup/export.py::export_state",
        "state.is_source_of(snapshot)",
        "True",
        ["test_backup_is_aborted_when_the_node_installs_a_snapshot"],
    ),
    Mutant(
        "backup-checksum-is-ignored",
        "A damaged backup is refused.",
        f"{FORMAT}._read_end",
        "self._take(length) != expected",
        "not self._take(length)",
        ["test_backup_with_any_changed_byte_is_rejected"],
    ),
    Mutant(
        "backup-needs-no-end",
        "A truncated backup is refused.",
        f"{FORMAT}.finish",
        "not self._ended or ",
        "",
        ["test_every_truncated_backup_is_rejected"],
    ),
    Mutant(
        "failed-backup-replaces-the-file",
        "Only a verified backup replaces an existing file.",
        "client/api/backup.py::_atomic_file",
        "Path(partial).unlink(missing_ok=True)",
        "Path(partial).replace(path)",
        ["test_failed_backup_download_keeps_the_previous_file"],
    ),
    Mutant(
        "backup-to-a-stream-starts-again",
        "A stream gets at most one download.",
        "client/api/backup.py::BackupCalls.backup",
        "not isinstance(path, str | os.PathLike)",
        "False",
        ["test_backup_to_a_stream_is_not_started_again_after_it_broke_off"],
    ),
    Mutant(
        "restore-skips-no-indexes",
        "Ids and tokens after a restore exceed those of the old cluster.",
        f"{RESTORE}::fence_old_cluster",
        "generation * INDEX_GAP",
        "generation",
        ["test_restored_cluster_issues_ids_and_tokens_above_those_of_the_old_cluster"],
    ),
    Mutant(
        "recovery-skips-no-indexes",
        "Ids and tokens after a recovery exceed those that the lost disks had.",
        f"{RECOVER}.fence",
        "RECOVERY_GAP + elapsed_ms",
        "1",
        ["test_ids_and_tokens_after_a_recovery_exceed_those_that_the_survivor_never_saw"],
    ),
    Mutant(
        "recovery-keeps-leases",
        "A recovery voids the leases of the old cluster.",
        f"{RECOVER}.fence",
        "[release_all(state)]",
        "[]",
        ["test_recovery_invalidates_old_tokens_and_reruns_their_executions"],
    ),
    Mutant(
        "restore-exceeds-json-integers",
        "Ids and tokens stay below 2**53.",
        f"{RESTORE}::fence_old_cluster",
        "index + INDEX_GAP > MAX_LOG_INDEX",
        "False",
        ["test_ids_after_a_restore_stay_exactly_representable_in_json"],
    ),
    Mutant(
        "restore-keeps-leases",
        "A restore voids the leases of the old cluster.",
        f"{RESTORE}::_accepting_reports",
        "one.job.options.workflow is None",
        "False",
        [OLD_TOKENS],
    ),
    Mutant(
        "restore-allows-late-reports",
        "A restore voids expired leases that would still allow a late report.",
        f"{RESTORE}::_accepting_reports",
        "yield one",
        "pass",
        [OLD_TOKENS],
    ),
    Mutant(
        "restore-overwrites-data",
        "A restore writes only into an empty data directory.",
        f"{RESTORE}::require_empty",
        "if found := data_files(disk, directory):",
        "if found := []:",
        ["test_restore_leaves_a_used_data_directory_alone"],
    ),
    Mutant(
        "different-backups-form-a-cluster",
        "Nodes restored from different backups form no cluster.",
        f"{RESTORE}::_write_snapshot",
        "digest.update(chunk)",
        "pass",
        ["test_restored_nodes_form_no_cluster_with_an_empty_node_or_another_backup"],
    ),
    Mutant(
        "restored-node-follows-any-leader",
        "A restored node takes no entries from another cluster.",
        f"{BOOTSTRAP}.introduced",
        "self._storage.metadata.standing == BLANK and self._origin is not None",
        "False",
        ["test_a_restored_node_does_not_join_the_old_cluster"],
    ),
    Mutant(
        "restored-node-adopts-any-founders",
        "A restored node joins only a cluster of its own origin.",
        f"{BOOTSTRAP}._learn",
        "self._origin not in (None, founders.get(ORIGIN))",
        "False",
        ["test_restored_node_ignores_founders_from_another_backup"],
    ),
    Mutant(
        "backup-omits-forgotten-letters",
        "A backup is aborted if the archive has forgotten a letter that was replayed meanwhile.",
        "cluster/backup/archive.py::archive_frames",
        "for_backup=True",
        "for_backup=False",
        ["test_a_backup_starts_again_if_the_archive_has_forgotten_a_replayed_letter"],
    ),
)
