"""The audit log."""

from mutants.mutant import Mutant

ENDPOINTS = "cluster/api/endpoints/audit.py"
REPEAT = ["test_repeated_request_adds_no_audit_entry"]
READER = ["test_reader_sees_only_the_audit_entries_of_its_role_and_queues"]

RULES = (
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
        "max(zip(self._sizes.values(), self._sizes, strict=True))[1]",
        "self.entries[0].actor",
        ["test_busy_program_does_not_push_others_out_of_the_audit_log"],
    ),
)
