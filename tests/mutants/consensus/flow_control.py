"""Rules of flow control between a leader and its followers."""

from mutants.mutant import Mutant

ONE_COPY = "test_a_snapshot_crosses_a_slow_link_once_and_at_its_rate"
LEADING = "cluster/raft/core/leader.py::Leadership"
BACKLOG = "test_a_backlog_of_entries_does_not_flood_a_slow_link"
PROGRESS = "cluster/raft/core/progress.py::FollowerProgress"
LARGE_ENTRY = "test_an_entry_that_takes_seconds_to_send_causes_no_election"
FOLLOWING = "cluster/raft/core/follower.py::Follower"
OUTLASTS = "test_snapshot_transfer_that_outlasts_newer_snapshots_continues_with_entries"

RULES = (
    Mutant(
        "chunks-ignore-the-window",
        "Snapshot chunks are sent only while the window has capacity.",
        f"{LEADING}._send_chunks",
        " and window.has_room",
        "",
        [ONE_COPY],
    ),
    Mutant(
        "entries-ignore-the-window",
        "Entries are sent only while the window has capacity.",
        f"{PROGRESS}.may_replicate",
        " and self.window.has_room",
        "",
        [BACKLOG],
    ),
    Mutant(
        "lost-chunks-are-not-sent-again",
        "A response to a query that shows no progress rewinds the transfer.",
        f"{LEADING}._on_snapshot_reply",
        " or progress.snapshot_queried",
        "",
        ["test_lost_snapshot_chunk_causes_at_most_one_window_to_be_resent"],
    ),
    Mutant(
        "long-message-starts-an-election",
        "The parts of a message from the leader count as heartbeats.",
        f"{FOLLOWING}.receiving",
        "engine.timer.heard_leader(engine.clock())",
        "pass",
        [LARGE_ENTRY],
    ),
    Mutant(
        "long-message-deposes-the-leader",
        "A follower tells its leader that a long message is still arriving.",
        f"{FOLLOWING}.receiving",
        "self._reassure(peer)",
        "pass",
        [LARGE_ENTRY],
    ),
    Mutant(
        "any-member-delays-elections",
        "Only the leader's bytes count as heartbeats.",
        f"{FOLLOWING}.receiving",
        "engine.leader != peer or ",
        "",
        ["test_partial_messages_from_a_non_leader_do_not_count_as_heartbeats"],
    ),
    Mutant(
        "log-is-not-kept-for-a-transfer",
        "The entries after a snapshot that is being sent are kept.",
        f"{PROGRESS}.become_installing",
        "self.catching_up = True",
        "pass",
        [OUTLASTS],
    ),
    Mutant(
        "log-is-kept-without-bound",
        "The log that is kept for a follower is bounded.",
        f"{LEADING}.retained_index",
        " if bytes_after(index) <= settings.max_catch_up_bytes",
        "",
        ["test_the_log_kept_for_a_follower_is_bounded"],
    ),
)
