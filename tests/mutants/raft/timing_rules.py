"""Mutants of timing rules: lease-ahead, the leader's syncs, and its timers."""

from mutants.mutant import Mutant

SYNCING = "cluster/raft/core/journal_sync.py::LeaderSyncPolicy"
LEADING = "cluster/raft/core/leader.py::Leadership"
SNAPSHOT = "cluster/raft/core/snapshotter.py::Snapshotter._sync_journal_to"
TIMERS = "cluster/runtime/timers.py::AlignedTimers"
KEEP_UP = "test_entries_commit_without_a_leader_sync_while_followers_keep_up"
STANDS_IN = "test_leader_syncs_every_entry_until_a_lagging_follower_catches_up"
REST = "test_idle_sleep_ends_before_the_election_deadline_and_keeps_the_extension"

RULES = (
    Mutant(
        "lead-never-grows",
        "A busy leader leases further ahead.",
        "cluster/dispatch/claims/lease_ahead.py::LeaseAhead.lookahead_ms",
        "(1 + growth)",
        "1",
        ["test_lookahead_grows_with_log_load"],
    ),
    Mutant(
        "leader-never-syncs",
        "A busy leader syncs periodically.",
        f"{SYNCING}.tick",
        "self.catch_up()",
        "pass",
        [KEEP_UP],
    ),
    Mutant(
        "leader-steps-in-for-nobody",
        "A commit ends the wait for the last follower.",
        f"{SYNCING}.counted",
        "self._stop_waiting()",
        "pass",
        [KEEP_UP],
    ),
    Mutant(
        "idle-leader-puts-off-its-sync",
        "A leader with little to do syncs at once.",
        f"{SYNCING}.written",
        "busy and followers_suffice",
        "followers_suffice",
        ["test_lightly_loaded_leader_syncs_immediately"],
    ),
    Mutant(
        "unsynced-bytes-pile-up",
        "The amount of unsynced data is bounded.",
        f"{SYNCING}.written",
        "+= size",
        "= size",
        ["test_leader_syncs_when_too_much_unsynced_data_accumulates"],
    ),
    Mutant(
        "leader-waits-for-the-slowest",
        "A leader syncs when a commit has waited for its copy.",
        f"{LEADING}.count",
        "once_synced > index",
        "False",
        [STANDS_IN],
    ),
    Mutant(
        "leader-relies-on-who-lags",
        "A follower that lags is not waited for again.",
        f"{LEADING}._followers_suffice",
        "progress.match >= engine.commit_index",
        "True",
        [STANDS_IN],
    ),
    Mutant(
        "former-leader-stays-unsynced",
        "A leader that steps down syncs its remaining entries.",
        f"{LEADING}.close",
        "self._sync_policy.catch_up()",
        "pass",
        ["test_leader_that_steps_down_syncs_its_remaining_entries"],
    ),
    Mutant(
        "snapshot-without-a-sync",
        "The journal is synced up to a snapshot.",
        SNAPSHOT,
        "engine.journal_sync.sync_now()",
        "pass",
        ["test_snapshot_is_never_ahead_of_the_durable_journal"],
    ),
    Mutant(
        "snapshot-ahead-of-a-full-journal",
        "No snapshot is published ahead of the durable journal.",
        SNAPSHOT,
        "raise DiskFull",
        "DiskFull",
        ["test_no_snapshot_covers_entries_that_a_full_disk_kept_out_of_the_journal"],
    ),
    Mutant(
        "rest-puts-off-the-sync",
        "An idle leader wakes up for its periodic sync.",
        f"{LEADING}.rest_until",
        "self._sync_policy.due_at()",
        'float("inf")',
        ["test_idle_leader_syncs_within_a_tick_of_its_sync_interval"],
    ),
    Mutant(
        "rest-uses-up-the-excuse",
        "A follower's planned sleep does not count as a stall.",
        "cluster/raft/core/election.py::ElectionTimer.rest",
        "now + rest_s - settings.tick_s",
        "now",
        [REST],
    ),
    Mutant(
        "rest-passes-the-deadline",
        "A follower does not sleep past its election timeout.",
        "cluster/raft/core/election.py::ElectionTimer.rest",
        "now + rest_s + settings.tick_s >= self.deadline",
        "False",
        [REST],
    ),
    Mutant(
        "timers-stay-out-of-step",
        "Timers follow a step of the wall clock.",
        f"{TIMERS}._fire",
        "self._realign()",
        "pass",
        ["test_aligned_timers_realign_after_a_clock_step_without_going_back"],
    ),
    Mutant(
        "hold-up-counts-as-a-step",
        "Clocks are compared only when they were read at one moment.",
        f"{TIMERS}._realign",
        "2 * (after_ns - before_ns) < _MARGIN_NS",
        "True",
        ["test_delay_between_two_clock_reads_is_not_mistaken_for_a_clock_step"],
    ),
)
