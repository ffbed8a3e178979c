"""Rules by which a write takes effect once, and reports its true outcome."""

from mutants.mutant import Mutant

RECEIPTS = "cluster/state/apply/receipts.py"
WRITE = "cluster/api/writes/admin.py::Write"
REPEATED = "test_repeated_admin_write_has_no_effect_and_gets_the_first_response"

RULES = (
    Mutant(
        "receipts-are-not-consulted",
        "An operation whose request id has a receipt is not applied.",
        f"{RECEIPTS}::apply_once",
        "if recorded is None:",
        "if True:",
        [REPEATED, "test_delayed_duplicate_request_does_not_undo_a_later_write"],
    ),
    Mutant(
        "receipt-for-a-full-cluster",
        "A write that was rejected for capacity leaves no receipt.",
        f"{RECEIPTS}::_is_final",
        " not in _RETRYABLE",
        " is not None",
        ["test_write_rejected_for_capacity_can_be_retried_with_the_same_request_id"],
    ),
    Mutant(
        "receipt-for-an-outdated-backfill",
        "A backfill that is planned again leaves no receipt.",
        f"{RECEIPTS}::_is_final",
        "return False",
        "return True",
        ["test_backfill_is_replanned_under_the_same_request_id_after_a_job_edit"],
    ),
    Mutant(
        "receipts-are-kept-for-ever",
        "Receipts are bounded by number and by age.",
        "cluster/state/apply/retention.py::trim",
        "store.receipts.trim(",
        "store.requests.trim(",
        ["test_request_receipts_are_evicted_by_count_and_by_age"],
    ),
    Mutant(
        "receipt-of-another-request",
        "A receipt answers only the request that it was made for.",
        f"{WRITE}._read",
        "recorded.fingerprint not in _fingerprints(self._request)",
        "False",
        ["test_request_id_reused_for_a_different_admin_write_gets_422"],
    ),
    Mutant(
        "stale-leader-refuses-a-repeat",
        "A rejection is final only if a leader that is confirmed current has no receipt.",
        f"{WRITE}.run",
        "await self._services.confirm_current()",
        "pass",
        ["test_lagging_leader_checks_for_a_receipt_before_rejecting_a_repeated_write"],
    ),
    Mutant(
        "receipts-below-their-level",
        "No receipt is proposed, or promised, below feature level 2.",
        "cluster/api/writes/admin.py::_request_id",
        " and services.state.level >= feature_levels.RECEIPTS",
        "",
        ["test_below_feature_level_2_admin_writes_are_not_deduplicated"],
    ),
    Mutant(
        "forwarded-write-is-resent",
        "A forwarding node sends a write once.",
        "cluster/api/pipeline/forwarder.py::Forwarder._send",
        "(_never_resend,) if write else ()",
        "()",
        ["test_forwarded_write_is_not_resent_when_its_response_is_lost"],
    ),
)
