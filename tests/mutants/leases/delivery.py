"""A lease reaches one worker, or is released."""

from mutants.mutant import Mutant

SCHEDULER = "cluster/dispatch/scheduler.py"
AHEAD = "cluster/dispatch/claims/lease_ahead.py"
CLAIMS = "cluster/dispatch/claims/matcher.py"
LEASES = "cluster/dispatch/leases/tracker.py"
APP = "cluster/api/pipeline/app.py"
WITHDRAWALS = "cluster/api/pipeline/claim_release.py"
FORWARD = "cluster/api/pipeline/forwarder.py"
TLS = "cluster/http/tls.py::TlsLayer"
WITHDRAWAL = "test_stopping_node_withdraws_a_claim_at_its_leader_before_the_client_can_retry"
FORWARDER = "cluster/api/pipeline/forwarder.py::Forwarder"

RULES = (
    Mutant(
        "one-execution-for-two-claims",
        "An execution bound to a claim in flight is offered to no other claim.",
        f"{SCHEDULER}::Scheduler._place",
        "if execution in places and not self._remove(execution):",
        "if False:",
        ["test_new_leader_loading_buckets_does_not_offer_a_claimed_execution_twice"],
    ),
    Mutant(
        "cancelled-job-is-delivered",
        "An execution that is cancelled before it is due is not delivered.",
        f"{AHEAD}::LeaseAhead.still_wanted",
        " or (execution.cancel_requested and not execution.cleans_up):",
        ":",
        ["test_job_cancelled_after_lease_ahead_is_not_delivered"],
    ),
    Mutant(
        "disconnect-after-grant-leaks-a-lease",
        "A client that disconnects before it gets its response leaves no lease behind.",
        f"{CLAIMS}::_Caller.abandon",
        "self._claims.release_undelivered(self._result, self.forward_id)",
        "pass",
        ["test_disconnect_between_commit_and_response_releases_the_lease"],
    ),
    Mutant(
        "disconnect-before-grant-leaks-a-lease",
        "A lease granted to a disconnected client is released at once.",
        f"{CLAIMS}::ClaimMatcher._respond",
        "if not listeners:",
        "if False:",
        ["test_disconnect_while_a_claim_is_being_committed_releases_the_lease"],
    ),
    Mutant(
        "shared-lease-is-released-early",
        "A lease that another response may still deliver is not released.",
        f"{LEASES}::LeaseTracker.release_undelivered",
        "lease.answers > 0 or ",
        "",
        ["test_concurrent_claims_with_one_request_id_share_one_lease"],
    ),
    Mutant(
        "inherited-lease-is-released-early",
        "A lease that an earlier leader may have delivered is not released.",
        f"{LEASES}::LeaseTracker.release_undelivered",
        " or token <= self._last_inherited_token",
        "",
        ["test_worker_keeps_a_lease_of_the_previous_leader_when_a_late_request_is_lost"],
    ),
    Mutant(
        "undelivered-lease-uses-an-attempt",
        "A lease whose latest response was lost, and that no worker starts, uses no attempt.",
        f"{LEASES}::LeaseTracker.release_undelivered",
        "lease.may_be_undelivered = True",
        "pass",
        ["test_lease_that_may_be_undelivered_is_released_at_its_deadline"],
    ),
    Mutant(
        "follower-withdraws-the-whole-claim",
        "A follower withdraws only the request that it forwarded, not the repeats of its claim.",
        "cluster/api/endpoints/claims.py::_withdraw",
        "if forward_id:",
        "if False:",
        ["test_stalled_follower_does_not_take_the_lease_that_a_repeated_claim_has_delivered"],
    ),
    Mutant(
        "refused-claims-lose-their-work",
        "Executions that a claim was not granted become ready again.",
        f"{CLAIMS}::ClaimMatcher.not_granted",
        "self._requeue(taken)",
        "pass",
        ["test_execution_is_ready_again_after_its_claim_proposal_is_rejected"],
    ),
    Mutant(
        "dropped-response-counts-as-delivered",
        "A response that is dropped to save memory is undelivered.",
        "cluster/http/connection.py::Connection.abort",
        "self.report_undelivered()",
        "self._undelivered = None",
        ["test_write_is_never_repeated_and_its_dropped_response_is_reported_undelivered"],
    ),
    Mutant(
        "disconnect-keeps-the-future",
        "A client disconnect abandons the future that its request waits for.",
        f"{APP}::RequestTask.cancel",
        "deferred.future.abandon()",
        "pass",
        ["test_disconnect_before_a_deferred_response_abandons_its_future"],
    ),
    Mutant(
        "unsent-response-counts-as-delivered",
        "A response that was rendered but not sent is undelivered.",
        f"{APP}::RequestTask.cancel",
        "_drop(rendered)",
        "pass",
        ["test_error_while_rendering_deferred_responses_aborts_their_connections"],
    ),
    Mutant(
        "cancelled-response-counts-as-delivered",
        "A response to a cancelled caller is undelivered.",
        f"{APP}::RequestTask.abandon",
        "_drop(self._result)",
        "pass",
        ["test_response_to_a_cancelled_caller_is_marked_undelivered"],
    ),
    Mutant(
        "sliced-response-keeps-leases",
        "A claim that is abandoned while its response is encoded releases its leases.",
        f"{APP}::RequestTask._render_in_slices",
        '_drop(self._response(result, b""))',
        "pass",
        ["test_claim_abandoned_during_response_encoding_releases_its_leases"],
    ),
    Mutant(
        "failed-withdrawal-is-forgotten",
        "A withdrawal that the leader did not accept is retried.",
        f"{WITHDRAWALS}::Withdrawals._send_batch",
        "self._pending = {**kept, **self._pending}",
        "pass",
        ["test_failed_withdrawal_is_retried"],
    ),
    Mutant(
        "repeated-claim-is-withdrawn",
        "Repeating a claim cancels the pending withdrawal of its first attempt.",
        f"{FORWARD}::Forwarder._claim",
        'self._withdrawals.forget(request_id, claim.headers.get(AUTHORIZATION, ""))',
        "pass",
        ["test_repeating_a_forwarded_claim_cancels_its_pending_withdrawal"],
    ),
    Mutant(
        "repeated-claim-gets-an-ending-lease",
        "A lease that is being released is not delivered.",
        "cluster/dispatch/claims/matcher.py::ClaimMatcher._recover_grant",
        "if not lease.ending",
        "if True",
        ["test_repeated_claim_does_not_get_a_lease_that_is_being_released"],
    ),
    Mutant(
        "rejected-withdrawal-is-dropped",
        "A withdrawal that the leader rejects stays pending.",
        f"{WITHDRAWALS}::Withdrawals._send_batch",
        "if response.status in (200, 401, 403):",
        "if True:",
        ["test_failed_withdrawal_is_retried"],
    ),
    Mutant(
        "response-crosses-close-notify",
        "A response that is written after the client sent close_notify is undelivered.",
        f"{TLS}._decrypt",
        "preceded or ",
        "",
        ["test_tls_response_racing_with_a_client_close_is_reported_undelivered"],
    ),
    Mutant(
        "close-notify-before-the-response-arrives",
        "A response that had not arrived when the client sent close_notify is undelivered.",
        f"{TLS}._decrypt",
        " or self._unacknowledged_bytes()",
        "",
        ["test_tls_close_notify_during_a_response_marks_it_undelivered"],
    ),
    Mutant(
        "close-notify-provokes-a-reset",
        "The reset that the server's own close_notify provokes releases no lease.",
        f"{TLS}.close",
        "self._connection.stop_watching()",
        "pass",
        ["test_tls_response_that_was_read_is_never_reported_undelivered"],
    ),
    Mutant(
        "close-notify-follows-a-watched-response",
        "No close_notify follows a response with leases, because a client may leave it unread.",
        f"{TLS}.write_eof",
        "if not self._watching:",
        "if True:",
        ["test_tls_response_that_was_read_is_never_reported_undelivered"],
    ),
    Mutant(
        "stopping-follower-keeps-its-claims",
        "A stopping follower withdraws the claims that it has forwarded.",
        f"{FORWARDER}._claim",
        "self._withdraw(claim)\n            if not self._closing:",
        "if not self._closing:",
        [WITHDRAWAL],
    ),
    Mutant(
        "retry-overtakes-the-withdrawal",
        "A stopping follower withdraws a claim before its client can retry at another node.",
        f"{FORWARDER}._claim",
        "await self._withdrawals.wait_until_sent(WITHDRAW_TIMEOUT_S)",
        "pass",
        [WITHDRAWAL],
    ),
)
