"""Stored API keys, and the events of admin actions."""

from mutants.mutant import Mutant

APPLY = "cluster/state/features/api_keys.py"
ENDPOINTS = "cluster/api/endpoints/api_keys.py"
EVENTS = ["test_every_node_reports_admin_actions_with_the_api_key_name"]

RULES = (
    Mutant(
        "api-key-revocation-is-not-stored",
        "A revocation replaces the stored key.",
        f"{APPLY}::revoke_api_key",
        "store.api_keys.put(key)",
        "pass",
        ["test_created_api_key_works_until_it_is_revoked_or_expires"],
    ),
    Mutant(
        "api-key-revived-by-create",
        "Creating a key with the hash of a revoked key does not make it valid again.",
        f"{APPLY}::create_api_key",
        "(same := keys.with_digest(key.digest)) is not None",
        "same := None",
        ["test_revoked_api_key_cannot_be_created_again"],
    ),
    Mutant(
        "api-key-overwritten-by-name",
        "A new key never replaces an active one.",
        f"{APPLY}::create_api_key",
        "named is not None and named.is_active(now_ms)",
        "False",
        ["test_api_key_name_is_reusable_only_after_expiry_or_revocation"],
    ),
    Mutant(
        "active-api-key-evicted",
        "Only revoked and expired keys are removed to make room.",
        f"{APPLY}::create_api_key",
        " if not each.is_active(now_ms)",
        "",
        ["test_only_inactive_api_keys_are_evicted_for_new_ones"],
    ),
    Mutant(
        "api-keys-left-out-of-snapshots",
        "A snapshot contains the API keys.",
        f"{APPLY}::_records",
        "list(store.api_keys)",
        "iter(())",
        ["test_snapshot_has_the_api_keys_as_of_its_start"],
    ),
    Mutant(
        "repeated-create-shows-a-dead-secret",
        "A response shows a secret only if its hash is the stored one.",
        f"{ENDPOINTS}::create_api_key",
        "secret if result.key.digest == digest else None",
        "secret",
        ["test_repeated_api_key_create_makes_one_key_and_no_node_stores_its_secret"],
    ),
    Mutant(
        "static-key-seems-revoked",
        "Revoking a key of the configuration file fails, and says what to do.",
        f"{ENDPOINTS}::revoke_api_key",
        "static.name == name",
        "False",
        ["test_revoking_an_unknown_static_or_pasted_api_key_explains_the_error"],
    ),
    Mutant(
        "admin-action-not-recorded",
        "An admin action is proposed together with its event.",
        "cluster/api/calls/call.py::ApiCall.propose",
        "self.audited(operation)",
        "operation",
        EVENTS,
    ),
    Mutant(
        "admin-event-without-effect",
        "An admin action that changed nothing emits no event.",
        "cluster/state/features/audit.py::apply_audited",
        "wrapped is None or changed or count",
        "True",
        ["test_an_admin_action_emits_an_event_only_if_it_changed_something"],
    ),
    Mutant(
        "admin-event-below-level-3",
        "Below feature level 3, admin actions are proposed without an event.",
        "cluster/api/calls/auditing.py::Auditor.wrap",
        " and level >= feature_levels.ADMIN_EVENTS",
        "",
        ["test_api_key_creation_waits_for_the_upgrade_while_admin_actions_work"],
    ),
)
