"""Rules for changes of members above consensus."""

from mutants.mutant import Mutant

ENDPOINTS = "cluster/api/endpoints/members.py"
FORWARDER = "cluster/api/pipeline/forwarder.py::Forwarder"
HISTORY = "cluster/api/endpoints/members.py"
MONITOR = "cluster/health/node_health.py::HealthMonitor"

WITHDRAWAL = "test_stopping_node_withdraws_a_claim_at_its_leader_before_the_client_can_retry"

RULES = (
    Mutant(
        "members-promoted-at-a-wrong-address",
        "A new node gets its vote only once every live voter has reached its HTTP address.",
        "cluster/raft/core/changes.py::Changes.tick",
        " and engine.may_promote(member)",
        "",
        ["test_new_node_has_no_vote_while_one_follower_cannot_reach_it"],
    ),
    Mutant(
        "members-any-response-is-the-node",
        "An address counts only if the node itself responds there.",
        "cluster/health/probes.py::AddressProbe._is_target",
        "response.body == expected",
        "True",
        ["test_new_node_has_no_vote_while_its_http_address_is_wrong"],
    ),
    Mutant(
        "members-forwarded-to-another-program",
        "No request or key is forwarded to an address at which something else responds.",
        "cluster/server/group.py::RaftGroup.leader_url",
        " or self.roster.health.is_foreign(leader)",
        "",
        ["test_follower_is_ready_only_while_it_can_forward"],
    ),
    Mutant(
        "members-unreachable-leader-keeps-leading",
        "A leader to which no node can forward hands over.",
        f"{MONITOR}._hand_over",
        "if failures and best",
        "if False and best",
        ["test_leader_whose_address_stops_working_hands_over_and_may_not_lead_again"],
    ),
    Mutant(
        "members-new-cluster-serves-at-the-first-level",
        "A new cluster raises its feature level before it serves.",
        "cluster/maintenance/upgrade.py::FeatureLevelUpgrader._serve_unless_raising",
        "may_wait and _awaited",
        "False and _awaited",
        ["test_new_cluster_has_every_feature_once_its_leader_is_ready"],
    ),
    Mutant(
        "members-change-below-their-level",
        "Members change only once every node can read the change.",
        f"{ENDPOINTS}::_changing",
        "feature_levels.MEMBERSHIP_CHANGES",
        "feature_levels.FIRST_LEVEL",
        ["test_members_do_not_change_before_every_node_is_upgraded"],
    ),
    Mutant(
        "members-moved-leader-keeps-leading",
        "A leader hands over before its address changes.",
        f"{ENDPOINTS}::move_member",
        "moves_leader and _successor(services)",
        "False",
        ["test_leader_hands_over_before_its_address_changes"],
    ),
    Mutant(
        "members-promoted-without-history",
        "A new node gets its vote only once it has the history.",
        "cluster/server/group.py::RaftGroup._has_history",
        "self.archive is None or self.archive.has_settled()",
        "True",
        ["test_new_node_has_no_vote_and_is_not_ready_until_it_has_the_history"],
    ),
    Mutant(
        "members-ready-without-vote",
        "A node is not ready before its promotion.",
        "cluster/server/group.py::RaftGroup.ready",
        "not self.roster.votes(self._name)",
        "False",
        ["test_new_node_has_no_vote_and_is_not_ready_until_it_has_the_history"],
    ),
    Mutant(
        "members-first-peer-decides-history",
        "A new node does not settle for history with holes while its other peers connect.",
        "cluster/archive/gaps.py::GapFiller._best_piece",
        "if connecting else",
        "if False else",
        ["test_new_node_waits_for_its_other_peers_before_it_copies_history_with_holes"],
    ),
    Mutant(
        "members-removal-ignores-history",
        "The only node with a complete archive is not removed.",
        f"{HISTORY}::_lack",
        'archive.state != "complete"',
        "False",
        [
            "test_only_node_with_the_history_is_removed_only_on_request",
            "test_failing_archive_delays_the_vote_but_keeps_the_other_node",
        ],
    ),
    Mutant(
        "members-removal-ignores-holes",
        "A node whose archive covers a hole in the others' is not removed.",
        f"{HISTORY}::_lack",
        "has_all_from < archive.complete_since_at",
        "False",
        ["test_node_that_covers_a_hole_in_the_others_history_is_not_removed"],
    ),
    Mutant(
        "members-grown-node-trusts-its-clock",
        "A node that began alone stops following its own clock steps once it has peers.",
        "cluster/server/group.py::RaftGroup.on_members",
        "len(members.nodes) > 1",
        "False",
        ["test_node_that_was_alone_ignores_its_own_clock_step_once_it_has_peers"],
    ),
    Mutant(
        "join-marker-is-ignored",
        "An emptied node whose cluster has changed starts no new one, whatever its file says.",
        "cluster/cli/server.py::_run_node",
        "replace(settings, join=True) if marked else settings",
        "settings",
        ["test_emptied_first_node_with_its_original_file_starts_no_second_cluster"],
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
    Mutant(
        "members-store-a-wildcard",
        "The first change stores no address that other nodes cannot connect to.",
        f"{ENDPOINTS}::_require_no_wildcards",
        "address.is_wildcard",
        "False",
        ["test_first_change_does_not_store_a_wildcard_address"],
    ),
)
