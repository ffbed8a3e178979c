"""The audit log."""

from mutants.mutant import Mutant

ENDPOINTS = "cluster/api/endpoints/audit.py"
REPEAT = ["test_repeated_request_adds_no_audit_entry"]
READER = ["test_reader_sees_only_the_audit_entries_of_its_role_and_queues"]
DROP = "cluster/state/indexes/audit_log.py::AuditLog._drop_one"
FLOOD = ["test_flood_of_cancels_spares_a_revocation_and_a_search_says_what_was_dropped"]
ROUTINE = ["test_routine_audit_entries_go_first_but_keep_a_part_of_the_log"]
PERSON = ["test_task_and_workflow_that_a_person_starts_are_audited"]

RULES = (
    Mutant(
        "audit-summary-shows-times-of-other-queues",
        "A limited key does not learn at what time others acted.",
        f"{ENDPOINTS}::_visible_summary",
        " last_ms=last_ms,",
        "",
        ["test_dropped_entries_tell_a_limited_key_no_times_or_job_ids_of_other_queues"],
    ),
    Mutant(
        "repeated-cancel-is-audited",
        "Cancelling a cancelled job adds no entry.",
        "cluster/state/features/audit.py::_is_cancellable",
        "job.state is JobState.ACTIVE or",
        "True or",
        REPEAT,
    ),
    Mutant(
        "cancel-is-not-audited",
        "A cancel that takes effect adds an entry.",
        "cluster/state/features/audit.py::_is_cancellable",
        "job.state is JobState.ACTIVE or",
        "False or",
        REPEAT,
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
        "audit-entry-shows-any-field",
        "An entry shows the values of known fields only.",
        "cluster/api/calls/auditing.py::_describe",
        'yield f"{prefix}{name}"',
        'yield f"{prefix}{name}={value}"',
        ["test_audit_entry_has_no_payload_message_or_key"],
    ),
    Mutant(
        "audit-entries-of-other-queues",
        "A caller sees only the part of an entry that is in its queues.",
        f"{ENDPOINTS}::_visible",
        "call.scope is None or _may_see(call, part)",
        "True",
        READER,
    ),
    Mutant(
        "audit-entries-of-admins",
        "Only an admin sees the entries about keys, members and backups.",
        f"{ENDPOINTS}::_visible",
        "entry.admins_only and",
        "False and",
        READER,
    ),
    Mutant(
        "reveal-is-not-audited",
        "Reading a sensitive argument adds an entry.",
        "cluster/api/endpoints/jobs.py::_render_job",
        "await record_reveal(call, job)",
        "pass",
        ["test_sensitive_argument_is_revealed_only_with_an_audit_entry"],
    ),
    Mutant(
        "flood-evicts-other-actors",
        "A full audit log drops the entries of the actor that takes the most room.",
        "cluster/state/indexes/audit_log.py::AuditLog.trim",
        "self._by_actor.oldest_of_largest()",
        "self.entries[0]",
        ["test_busy_program_does_not_push_others_out_of_the_audit_log"],
    ),
    Mutant(
        "important-audit-entries-go-first",
        "A full audit log drops routine entries first.",
        DROP,
        "// _ROUTINE_PART",
        "",
        ROUTINE,
    ),
    Mutant(
        "flood-erases-routine-audit-entries",
        "Routine entries keep a part of the audit log.",
        DROP,
        "// _ROUTINE_PART",
        "* 0",
        ROUTINE,
    ),
    Mutant(
        "audit-entries-are-dropped-silently",
        "Every dropped audit entry is counted.",
        DROP,
        "self.put_summary(",
        "(",
        FLOOD,
    ),
    Mutant(
        "dropped-audit-entries-of-other-queues",
        "A caller sees no summary of other queues' entries.",
        f"{ENDPOINTS}::_visible_summary",
        "call.scope is None",
        "True",
        FLOOD,
    ),
    Mutant(
        "dropped-audit-entries-of-admins",
        "Only an admin sees the summaries about keys, members and backups.",
        f"{ENDPOINTS}::_visible_summary",
        "dropped.admins_only and",
        "False and",
        FLOOD,
    ),
    Mutant(
        "people-are-audited-below-their-level",
        "No node gets an audited operation of which it would make another entry.",
        "cluster/api/calls/auditing.py::Auditor.wrap",
        "if is_newer and",
        "if False and",
        PERSON,
    ),
    Mutant(
        "repeated-row-is-audited",
        "An outbox row adds one audit entry.",
        "cluster/state/features/audit.py::_apply_with_entry",
        "if is_repeat:",
        "if False:",
        PERSON,
    ),
)
