"""Rules of flow control between a leader and its followers."""

from mutants.mutant import Mutant

FOLLOWING = "cluster/raft/core/follower.py::Follower"
LEADING = "cluster/raft/core/leader.py::Leadership"
PROGRESS = "cluster/raft/core/progress.py::FollowerProgress"
WINDOW = "cluster/raft/core/flow_control.py::SendWindow"
BACKLOG = "test_a_backlog_of_entries_does_not_flood_a_slow_link"
LARGE_ENTRY = "test_an_entry_that_takes_seconds_to_send_causes_no_election"
ONE_COPY = "test_a_snapshot_crosses_a_slow_link_once_and_at_its_rate"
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
        "messages-ignore-the-window",
        "A message holds a fraction of the window.",
        f"{LEADING}._entries_from",
        "min(max_bytes, settings.max_append_bytes)",
        "settings.max_append_bytes",
        [BACKLOG],
    ),
    Mutant(
        "silence-counts-as-loss",
        "Snapshot data is sent again only when the follower reports it missing.",
        f"{LEADING}._query_snapshot",
        "progress.snapshot_queried = True",
        "progress.snapshot_sent = progress.snapshot_acked",
        [ONE_COPY],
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
        "transfer-starts-over",
        "Data that a follower has from an earlier connection is not resent.",
        f"{PROGRESS}.snapshot_advanced",
        "max(self.snapshot_sent, received)",
        "self.snapshot_sent",
        ["test_snapshot_transfer_resumes_after_a_broken_connection"],
    ),
    Mutant(
        "unused-window-grows",
        "The window grows only as far as it was used.",
        f"{WINDOW}._adapt",
        "max(self.size, 2 * delivered)",
        "2 * self.size",
        [BACKLOG],
    ),
    Mutant(
        "window-never-grows",
        "The window doubles with each round trip of a fast link.",
        f"{WINDOW}._adapt",
        "max(self.size, 2 * delivered)",
        "self.size",
        ["test_high_latency_fast_link_is_saturated_within_a_few_round_trips"],
    ),
    Mutant(
        "window-never-shrinks",
        "The window shrinks when messages wait for longer than the horizon.",
        f"{WINDOW}._adapt",
        "min(self.size, int(delivered * horizon_s / elapsed_s))",
        "self.size",
        ["test_send_window_shrinks_when_the_link_slows_down"],
    ),
    Mutant(
        "slow-disk-counts-as-a-queue",
        "The round trip is measured again, and may rise.",
        f"{WINDOW}._adapt",
        "ahead < self._min_bytes or ",
        "",
        ["test_slow_follower_disk_does_not_shrink_the_send_window"],
    ),
    Mutant(
        "long-message-starts-an-election",
        "The parts of a message from the leader count as heartbeats.",
        f"{FOLLOWING}.receiving",
        "engine.timer.heard_leader(now)",
        "pass",
        [LARGE_ENTRY],
    ),
    Mutant(
        "long-message-deposes-the-leader",
        "A follower tells its leader that a long message is still arriving.",
        f"{FOLLOWING}.receiving",
        "if now >= self._reassure_at:",
        "if False:",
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
