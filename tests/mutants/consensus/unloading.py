"""A follower that gives up its state for a snapshot loses nothing, and serves no empty state."""

from mutants.mutant import Mutant

FOLLOWER = "cluster/raft/core/follower.py::Follower"
CANDIDACY = "cluster/raft/core/candidate.py::Candidacy"
MACHINE = "cluster/state/machine.py::StateMachine"
CONSISTENCY = "cluster/api/calls/consistency.py"
NO_ELECTION = ["test_unloaded_node_votes_by_its_log_and_does_not_run_for_election"]
NO_JOBS = ["test_unloaded_node_shows_its_status_but_no_jobs_until_it_has_the_snapshot"]

RULES = (
    Mutant(
        "two-states-without-room",
        "A node unloads its state unless memory holds both.",
        f"{FOLLOWER}._install",
        "if not engine.machine.fits_beside(snapshot.size):",
        "if False:",
        ["test_state_is_unloaded_before_the_snapshot_is_loaded"],
    ),
    Mutant(
        "packed-bytes-fit-by-their-count",
        "Whether two states fit goes by what packed bytes take, not by what they count.",
        f"{MACHINE}.fits_beside",
        "2 * self.memory.used",
        "self.memory.used",
        ["test_packed_bytes_count_half_but_take_their_whole_room_beside_a_snapshot"],
    ),
    Mutant(
        "unloads-for-a-damaged-snapshot",
        "A node verifies the whole snapshot before it unloads.",
        f"{FOLLOWER}._install",
        "for _ in snapshot.chunks():",
        "for _ in ():",
        ["test_snapshot_that_does_not_arrive_intact_costs_no_state"],
    ),
    Mutant(
        "unloads-for-an-overtaken-snapshot",
        "A node does not unload for a snapshot that its log has overtaken.",
        f"{FOLLOWER}._install",
        "await self._is_still_needed(message):\n                        return",
        "True:\n                        return",
        ["test_state_is_not_unloaded_if_the_log_overtakes_the_snapshot_while_it_is_verified"],
    ),
    Mutant(
        "unloaded-node-acknowledges",
        "An unloaded node accepts no entry, since the install would delete it.",
        f"{FOLLOWER}._on_append",
        " or engine.machine.is_unloaded:",
        ":",
        ["test_unloaded_node_answers_a_new_leader_but_accepts_none_of_its_entries"],
    ),
    Mutant(
        "unloaded-node-drops-its-snapshot",
        "No other transfer cancels the install of an unloaded node.",
        f"{FOLLOWER}._on_chunk",
        "if engine.machine.is_unloaded:",
        "if False:",
        ["test_unloaded_node_does_not_drop_its_snapshot_for_that_of_a_new_leader"],
    ),
    Mutant(
        "unloaded-node-applies",
        "An unloaded node applies no entry.",
        "cluster/raft/core/engine.py::Engine._apply_committed",
        "self.machine.is_unloaded",
        "False",
        ["test_unloaded_node_applies_no_entry"],
    ),
    Mutant(
        "unloaded-node-takes-a-snapshot",
        "An unloaded node takes no snapshot, which would replace its journal by nothing.",
        "cluster/raft/core/snapshotter.py::Snapshotter.begin",
        "if self._engine.machine.is_unloaded:",
        "if False:",
        ["test_unloaded_node_takes_no_snapshot"],
    ),
    Mutant(
        "snapshot-of-a-dismantled-state",
        "A snapshot in progress is abandoned before its state is freed.",
        f"{FOLLOWER}._install",
        "engine.snapshotter.abandon()",
        "pass",
        ["test_snapshot_in_progress_is_abandoned_before_the_state_is_unloaded"],
    ),
    Mutant(
        "unloaded-node-runs-for-election",
        "An unloaded node does not run for election.",
        f"{CANDIDACY}._start_pre_vote",
        "if engine.machine.is_unloaded:",
        "if False:",
        NO_ELECTION,
    ),
    Mutant(
        "unloaded-node-takes-over",
        "An unloaded node accepts no transfer of leadership.",
        f"{CANDIDACY}.receive",
        "if self._engine.machine.is_unloaded:",
        "if False:",
        NO_ELECTION,
    ),
    Mutant(
        "unloaded-node-gives-up-on-a-full-disk",
        "An unloaded node waits for space, instead of dropping its snapshot.",
        f"{FOLLOWER}._install",
        "await self._clear_mark_once_there_is_space()",
        "pass",
        ["test_unloaded_node_waits_for_space_to_finish_the_install"],
    ),
    Mutant(
        "unloaded-node-goes-on-without-a-state",
        "An unloaded node halts if it cannot load the snapshot.",
        f"{FOLLOWER}._install",
        "as error:\n                if engine.machine.is_unloaded:",
        "as error:\n                if False:",
        ["test_unloaded_node_halts_if_the_snapshot_cannot_be_loaded_and_restarts_as_it_was"],
    ),
    Mutant(
        "unloaded-node-serves-reads",
        "A read of jobs waits while the state is unloaded.",
        f"{CONSISTENCY}::CatchUp.wait",
        "if self._state.is_unloaded:",
        "if False:",
        NO_JOBS,
    ),
    Mutant(
        "unloaded-node-has-a-digest",
        "An unloaded state is no source of a digest or a backup.",
        f"{MACHINE}.is_source_of",
        " and not self.is_unloaded",
        "",
        NO_JOBS,
    ),
    Mutant(
        "read-goes-on-in-an-unloaded-state",
        "A read fails if the state was unloaded while it waited.",
        f"{CONSISTENCY}::refusing_after_unload",
        "if state.unloads != unloads:",
        "if False:",
        ["test_read_that_began_before_the_state_was_unloaded_gets_503"],
    ),
)
