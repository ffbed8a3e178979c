"""Rules by which a write takes effect once, and reports its true outcome."""

from mutants.mutant import Mutant

RECEIPTS = "cluster/state/apply/receipts.py"
WRITE = "cluster/api/idempotency.py::Write"
REPEATED = "test_a_repeated_write_has_no_effect_and_gets_the_first_response"

RULES = (
    Mutant(
        "receipts-are-not-consulted",
        "An operation whose request id has a receipt is not applied.",
        f"{RECEIPTS}::apply_once",
        "if recorded is None:",
        "if True:",
        [REPEATED, "test_a_delayed_attempt_does_not_undo_a_later_write"],
    ),
    Mutant(
        "receipt-for-a-full-cluster",
        "A write that was rejected for capacity leaves no receipt.",
        f"{RECEIPTS}::_is_final",
        " not in _RETRYABLE",
        " is not None",
        ["test_a_write_that_found_no_room_can_be_tried_again"],
    ),
    Mutant(
        "receipt-for-an-outdated-backfill",
        "A backfill that is planned again leaves no receipt.",
        f"{RECEIPTS}::_is_final",
        "return False",
        "return True",
        ["test_a_backfill_is_planned_again_under_its_id_after_an_edit"],
    ),
    Mutant(
        "receipts-are-kept-for-ever",
        "Receipts are bounded by number and by age.",
        "cluster/state/apply/retention.py::trim",
        "store.receipts.trim(",
        "store.requests.trim(",
        ["test_receipts_are_forgotten_by_number_and_by_age"],
    ),
    Mutant(
        "receipt-of-another-request",
        "A receipt answers only the request that it was made for.",
        f"{WRITE}._read",
        "recorded.fingerprint != _fingerprint(self._request)",
        "False",
        ["test_an_id_that_belongs_to_another_request_is_refused"],
    ),
    Mutant(
        "stale-leader-refuses-a-repeat",
        "A rejection is final only if a leader that is confirmed current has no receipt.",
        f"{WRITE}.run",
        "await self._services.confirm_current()",
        "pass",
        ["test_a_leader_that_is_behind_looks_for_a_receipt_before_it_refuses"],
    ),
    Mutant(
        "receipts-below-their-level",
        "No receipt is proposed, or promised, below feature level 2.",
        "cluster/api/idempotency.py::_request_id",
        " and services.state.level >= feature_levels.RECEIPTS",
        "",
        ["test_below_level_two_a_write_is_proposed_as_before_and_not_marked"],
    ),
    Mutant(
        "forwarded-write-is-resent",
        "A forwarding node sends a write once.",
        "cluster/api/forwarding/forwarder.py::Forwarder._send",
        "(_never_resend,) if write else ()",
        "()",
        ["test_forwarded_write_is_not_resent_when_its_response_is_lost"],
    ),
)
