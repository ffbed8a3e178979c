"""Who may call the API, and what a key that is limited to queues can see and change."""

from mutants.mutant import Mutant

AUTHENTICATOR = "cluster/api/auth/authenticator.py::Authenticator"
FRESHNESS = "cluster/api/auth/revocation.py::KeyFreshness"
PRINCIPAL = "cluster/api/auth/permissions.py"
TASK = "cluster/api/pipeline/app.py::RequestTask"
CALL = "cluster/api/calls/call.py"
ENDPOINTS = "cluster/api/endpoints"

ROLES = ["test_every_endpoint_requires_a_valid_api_key_with_the_right_role"]
HIDDEN = ["test_api_key_for_another_queue_cannot_read_or_change_anything"]
COLLISIONS = ["test_request_ids_and_idempotency_keys_do_not_collide_across_queue_scopes"]
CUT_OFF = ["test_partitioned_node_stops_accepting_replicated_api_keys"]
OPEN = ["test_open_long_polls_and_streams_end_when_their_api_key_does"]
DELIVERY = ["test_long_poll_gets_401_and_no_delivery_after_its_api_key_is_revoked"]

RULES = (
    Mutant(
        "auth-role-unchecked",
        "A key needs one of the endpoint's roles.",
        f"{AUTHENTICATOR}.check",
        "principal.require(permission)",
        "pass",
        ROLES,
    ),
    Mutant(
        "auth-role-unchecked-after-catching-up",
        "The role is also checked after a node has caught up.",
        f"{AUTHENTICATOR}._check_when_current",
        "principal.require(permission)",
        "pass",
        ["test_new_api_key_works_immediately_on_a_lagging_node"],
    ),
    Mutant(
        "auth-revoked-key-works",
        "A revoked key is rejected.",
        f"{AUTHENTICATOR}._valid_key",
        "if key.revoked_ms:",
        "if False:",
        ROLES,
    ),
    Mutant(
        "auth-expired-key-works",
        "An expired key is rejected.",
        f"{AUTHENTICATOR}._valid_key",
        "key.expires_ms <= self._services.now_ms()",
        "False",
        ROLES,
    ),
    Mutant(
        "auth-default-allows",
        "A route without a permission is denied.",
        f"{AUTHENTICATOR}.check",
        "if permission is PUBLIC:",
        "if permission is PUBLIC or permission is None:",
        ["test_a_route_without_a_permission_is_denied_to_everyone"],
    ),
    Mutant(
        "auth-new-key-rejected",
        "A node catches up before it calls a key unknown.",
        f"{AUTHENTICATOR}._check_when_current",
        "await self._freshness.confirm()",
        "pass",
        ["test_new_api_key_works_immediately_on_a_lagging_node"],
    ),
    Mutant(
        "auth-stale-keys-honoured",
        "A cut-off node stops honouring replicated keys.",
        f"{FRESHNESS}.is_fresh",
        "return age_s <= MAX_AGE_S",
        "return True",
        CUT_OFF,
    ),
    Mutant(
        "auth-failed-read-confirms",
        "Only a successful read confirms a node's keys.",
        f"{FRESHNESS}._finished",
        "if succeeded:",
        "if True:",
        CUT_OFF,
    ),
    Mutant(
        "auth-limited-key-is-cluster-wide",
        "A key limited to queues cannot act on the cluster.",
        f"{PRINCIPAL}::Principal.has",
        "permission.cluster_wide and",
        "False and",
        HIDDEN,
    ),
    Mutant(
        "auth-name-is-a-prefix",
        "A pattern without a star matches one queue only.",
        "cluster/state/schema/api_keys.py::in_scope",
        "queue in names",
        "queue.startswith(tuple(names))",
        HIDDEN,
    ),
    Mutant(
        "auth-foreign-queue-named",
        "A request that names another queue is denied.",
        "cluster/services/scope.py::ScopedCall.require_access",
        "self.scope.require(queue, prefix)",
        "pass",
        HIDDEN,
    ),
    Mutant(
        "auth-foreign-create",
        "A job cannot be created in another queue.",
        "cluster/services/scope.py::QueueScope.confine",
        "self.require(job.queue, prefix)",
        "pass",
        HIDDEN,
    ),
    Mutant(
        "auth-foreign-job-found",
        "Another queue's job is not found by id or name.",
        "cluster/services/scope.py::ScopedCall.may_see",
        "is_visible(job, self.scope.allows)",
        "True",
        HIDDEN,
    ),
    Mutant(
        "auth-foreign-id-proposed",
        "Another queue's job id never enters an operation.",
        "cluster/services/scope.py::ScopedCall.accessible_id",
        "else NO_JOB",
        "else job_id",
        HIDDEN,
    ),
    Mutant(
        "auth-foreign-records-listed",
        "Lists and events leave out other queues.",
        "cluster/services/scope.py::ScopedCall.visible",
        "else self.scope.allows",
        "else None",
        HIDDEN,
    ),
    Mutant(
        "auth-request-ids-collide",
        "Keys for different queues have separate request ids.",
        f"{CALL}::ApiCall.scoped",
        "self.scope.request_id_prefix + ",
        "",
        COLLISIONS,
    ),
    Mutant(
        "auth-idempotency-keys-collide",
        "A limited key's idempotency keys are local to the queue.",
        "cluster/services/scope.py::QueueScope.confine",
        "return replace(job, idempotency=rule)",
        "return job",
        COLLISIONS,
    ),
    Mutant(
        "auth-names-probed",
        "A limited key cannot probe for job names.",
        "cluster/api/parsing/job_changes.py::require_name_prefix",
        'if call.scope is not None and not name.startswith(f"{queue}."):',
        "if False:",
        ["test_job_name_does_not_reveal_whether_another_queue_uses_it"],
    ),
    Mutant(
        "auth-long-poll-outlives-key",
        "A long poll ends with its key.",
        "cluster/api/auth/revocation.py::OpenRequests._check",
        "request.interrupt(error)",
        "pass",
        OPEN,
    ),
    Mutant(
        "auth-event-names-the-target-of-a-move",
        "The event of a bulk move needs both queues.",
        "cluster/state/features/bulk/steps.py::_end",
        "if request.to_queue:",
        "if False:",
        ["test_event_of_a_bulk_move_needs_both_queues"],
    ),
    Mutant(
        "auth-stream-outlives-key",
        "An event stream ends with its key.",
        f"{ENDPOINTS}/events.py::_Subscription.parts",
        "self._require_valid_key()",
        "pass",
        OPEN,
    ),
    Mutant(
        "auth-delivered-to-revoked-key",
        "A long poll's key is checked again on delivery.",
        f"{TASK}._lost_access",
        "self._watched_for.revalidate()",
        "pass",
        DELIVERY,
    ),
    Mutant(
        "auth-revoked-claim-keeps-lease",
        "Leases granted to a revoked key are released.",
        f"{TASK}.resume",
        "deferred.future.abandon()",
        "pass",
        DELIVERY,
    ),
    Mutant(
        "auth-withdrawal-under-another-key",
        "A withdrawal carries the key of its own claim.",
        "cluster/api/pipeline/claim_release.py::Withdrawals._send_batch",
        "if item[0][0] == authorization",
        "",
        ["test_claim_withdrawal_is_sent_with_the_api_key_of_its_claim"],
    ),
)
