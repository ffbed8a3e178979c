"""Nodes of different releases apply the log alike."""

from mutants.mutant import Mutant

COMMIT = "cluster/raft/group_commit.py"
MACHINE = "cluster/state/machine.py"
LEVELS = "cluster/maintenance/upgrade.py"

RULES = (
    Mutant(
        "proposes-above-the-level",
        "A leader proposes nothing that needs a higher level than the state's.",
        f"{COMMIT}::GroupCommit.submit",
        "if error is not None:",
        "if error is op:",
        ["test_operation_that_may_not_be_proposed_fails_without_affecting_the_others"],
    ),
    Mutant(
        "sources-propose-above-the-level",
        "Operations from a source are checked against the feature level too.",
        f"{COMMIT}::GroupCommit._ask_sources",
        "if error is not None:",
        "if error is op:",
        ["test_operation_that_may_not_be_proposed_fails_without_affecting_the_others"],
    ),
    Mutant(
        "applies-above-the-level",
        "An operation above the state's level halts every node, even one that supports it.",
        "cluster/state/machine.py::check_level",
        "if needed > level:",
        "if needed > supported:",
        ["test_operation_above_the_feature_level_halts_old_and_new_releases_alike"],
    ),
    Mutant(
        "old-release-goes-on-after-a-raise",
        "A node stops at the raise to a level that its release does not support.",
        "cluster/state/machine.py::check_level",
        "and operation.level > supported",
        "and operation.level < 0",
        ["test_raise_to_an_unsupported_feature_level_halts_and_names_both_levels"],
    ),
    Mutant(
        "raise-from-any-level",
        "A raise applies only at the level that it names, and only upwards.",
        f"{MACHINE}::_raise_level",
        "store.level != operation.current or",
        "",
        ["test_feature_level_raise_is_conditional_and_applies_from_the_next_entry"],
    ),
    Mutant(
        "loads-above-its-level",
        "A state whose level a release does not support is not loaded.",
        "cluster/state/snapshot/loader.py::SnapshotLoader._header",
        "if header.level > self._supported_level:",
        "if False:",
        ["test_feature_level_is_part_of_the_state_and_its_snapshot"],
    ),
    Mutant(
        "newer-snapshot-is-treated-as-corrupted",
        "A snapshot of a newer release is not corruption: it is kept, and the node does not start.",
        "cluster/raft/storage/storage.py::Storage._load_snapshot",
        "except NotImplementedError as error:\n                raise Halted",
        "except NotImplementedError as error:\n                raise ValueError",
        ["test_old_release_does_not_start_from_a_snapshot_of_a_higher_feature_level"],
    ),
    Mutant(
        "absent-members-do-not-count",
        "The level rises only when every member has reported support for a higher one.",
        f"{LEVELS}::common_level",
        " if len(reported) == len(levels) else None",
        "",
        ["test_offline_member_keeps_the_feature_level_from_rising"],
    ),
    Mutant(
        "peer-level-survives-a-reconnect",
        "A member's level is reset on each connection, because it may run another release.",
        "cluster/raft/core/progress.py::FollowerProgress.restart",
        "self.level = None",
        "pass",
        ["test_leader_learns_feature_levels_from_replies_and_forgets_them_on_reconnect"],
    ),
    Mutant(
        "large-tables-at-a-lower-level",
        "Nodes of different releases refuse the same checkpoints.",
        "cluster/state/schema/durable.py::max_table_bytes",
        "level >= LARGE_VALUES",
        "True",
        ["test_journal_of_a_lower_level_replays_with_the_table_limit_of_its_time"],
    ),
    Mutant(
        "limits-rise-before-the-level",
        "A limit stays what older nodes enforce until the feature level is raised.",
        "cluster/state/schema/bounds.py::_at_level",
        "level >= feature_levels.HIGHER_LIMITS",
        "True",
        ["test_size_limits_rise_only_when_the_feature_level_is_raised"],
    ),
    Mutant(
        "archive-message-to-an-older-release",
        "Archive messages go only to nodes that have announced support for them.",
        "cluster/raft/consensus.py::Consensus.send_aside",
        " and engine.membership.accepts_asides(peer)",
        "",
        ["test_no_archive_message_is_sent_to_a_node_that_does_not_accept_it"],
    ),
)
