"""Tuning parameters of consensus and group commit. Times are in seconds, sizes in bytes."""

import msgspec

from timeball.cluster.raft.errors import NO_SPACE_TO_LEAD

MAX_ENTRY_WEIGHT = 4096
"""Numbered items in one entry: item numbers are `index * 4096 + position`."""

MIN_SECRET_BYTES = 16

ELECTION_MIN_S = 0.4
# A leader relies on this: if a majority has responded within it, no other leader can exist yet.
BROKEN_LINK_MIN_S = 0.08
"""No member runs for election sooner after it has heard its leader, whatever its settings."""
MAX_PING_INTERVAL_S = 0.75
"""It does not grow with `idle_timeout_s`, because a peer may have a shorter one."""


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise ValueError(message)


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Equal on all members, except as in `with_election_timeout`. The defaults suit a LAN."""

    cluster: str = "timeball"
    """Peers of another cluster are refused, and so is another cluster's data directory."""

    tick_s: float = 0.02
    """How often election timeouts, heartbeats and the quorum are checked.

    While all is well, a node sleeps for up to `heartbeat_s` instead.
    """

    heartbeat_s: float = 0.06
    election_min_s: float = ELECTION_MIN_S
    election_max_s: float = 0.8
    """A follower starts an election after a random silence between these two."""

    broken_link_min_s: float = BROKEN_LINK_MIN_S
    broken_link_max_s: float = 0.32
    """The election timeout after the connection to the leader breaks: its process has likely died.

    A leader also counts a disconnected follower towards its quorum only for the longer of the two.
    """

    leader_fallback_s: float = 1.0
    """A leader steps down when a majority has not responded for this long.

    By then, followers that cannot hear it have elected another. Its clients' requests wait until it
    steps down.
    """

    probe_retry_s: float = 0.2
    """An unanswered probe or vote request is repeated after this."""

    commit_notice_s: float = 0.01
    """If no new entry carries a commit to the followers, a separate message does after one to two
    times this.

    Each such message costs the follower a wakeup. The value is also how far reads on a follower lag
    when no further entry arrives. An idle leader does not wait; see `Replica.announce_commit`.
    """

    sync_every_s: float = 0.1
    sync_every_bytes: int = 512 * 1024
    """A busy leader whose followers form the majority syncs its journal at either limit."""

    follower_wait_s: float = 0.004
    """How long a busy leader lets a commit wait for a slow follower before it syncs its own copy
    instead (see `journal_sync`).
    """

    read_deadline_s: float = 2.0
    """How long a read waits for its index to be confirmed and applied."""

    max_waiting_reads: int = 4_096

    transfer_timeout_s: float = 1.0
    """How long a stopping leader tries to hand leadership over."""

    max_entry_bytes: int = 4 * 1024 * 1024
    max_append_entries: int = 512
    max_append_bytes: int = 1024 * 1024
    """Limits of one message. It always carries at least one entry."""

    min_inflight_bytes: int = 16 * 1024
    max_inflight_bytes: int = 8 * 1024 * 1024
    """Entries or snapshot data in flight to one follower; the link's rate decides between the two
    (see `flow_control`)."""

    max_apply_per_iteration: int = 256
    max_apply_s: float = 0.002
    """The most entries, and the most time, spent on applying in one loop iteration."""

    segment_bytes: int = 64 * 1024 * 1024
    journal_step_bytes: int = 256 * 1024
    """The last journal segment is preallocated with zeros in steps of this size."""

    min_free_bytes: int = 256 * 1024 * 1024
    """With less free disk space, a node leads only to pass on its log and hand over.

    It continues as a follower down to a quarter of this.
    """
    no_space_error: str = NO_SPACE_TO_LEAD
    """What a caller gets while that leaves the cluster without a leader."""

    disk_check_s: float = 1.0
    """How often free disk space is checked and a full disk is retried."""

    mark_after_s: float = 1.0
    mark_every_s: float = 10.0
    """The log's high-water mark is stored after the first of these without a write, and at least as
    often as the second.
    """

    snapshot_entries: int = 30_000
    """Each member takes a snapshot every this many entries.

    The members' offsets are spread evenly, so they take turns. A saturated leader writes about 500
    entries a second and a busy one 200, which gives each of three members 20 to 50 s. At startup,
    all entries since the last snapshot are replayed from the journal.
    """

    snapshot_bytes: int = 256 * 1024 * 1024
    """A snapshot is also taken when the log has grown by this much since the last one."""

    snapshot_replay_s: float = 5.0
    """A snapshot is also taken when load ends, if a restart would replay the log for this long."""

    snapshot_share: float = 0.1
    """The share of event loop time that a snapshot may use. A million jobs take half a minute."""

    trailing_entries: int = 1_000
    """Entries kept before a snapshot's index, so that a slightly slow follower needs no snapshot.
    """

    max_catch_up_bytes: int = 1024 * 1024 * 1024
    """A leader keeps up to this much journal for a follower that is receiving a snapshot, or the
    entries after it."""

    log_memory_bytes: int = 8 * 1024 * 1024
    """The approximate memory for the newest entries. Older ones are read from the journal.

    Serving a follower that lags further, or replaying at startup, reads a bounded amount per loop
    iteration. A saturated leader writes 4 MB a second, so a follower may be silent for two seconds
    without causing a read.
    """

    snapshot_chunk_bytes: int = 256 * 1024
    snapshot_window_chunks: int = 4
    max_snapshot_bytes: int = 64 * 1024 * 1024 * 1024

    max_frame_bytes: int = 32 * 1024 * 1024
    """Must hold a piece of an archive, which may end with an execution's record of over 20 MiB."""
    max_send_buffer_bytes: int = 64 * 1024 * 1024
    """Messages to a peer whose unsent bytes exceed this are dropped; Raft sends again."""

    handshake_timeout_s: float = 3.0
    max_unauthenticated: int = 32
    """The limit on incoming connections that are still in the handshake; the oldest are closed."""

    redial_min_s: float = 0.05
    redial_max_s: float = 0.5
    idle_timeout_s: float = 3.0
    """A connection that is silent for this long is closed. Pings keep live connections open."""

    def with_election_timeout(self, timeout_s: float) -> RaftSettings:
        """Stretch every wait for a peer by the ratio of `timeout_s` to the default.

        Members may differ in this. No safety rule depends on these times, and heartbeats and pings
        keep their intervals, so a patient member never looks silent to an impatient one.
        """
        factor = timeout_s / ELECTION_MIN_S
        extra_s = (factor - 1) * self.election_max_s
        return msgspec.structs.replace(
            self,
            election_min_s=factor * self.election_min_s,
            election_max_s=self.election_max_s + extra_s,
            broken_link_min_s=factor * self.broken_link_min_s,
            broken_link_max_s=factor * self.broken_link_max_s,
            transfer_timeout_s=factor * self.transfer_timeout_s,
            leader_fallback_s=self.leader_fallback_s + extra_s,
            handshake_timeout_s=self.handshake_timeout_s + extra_s,
            idle_timeout_s=self.idle_timeout_s + extra_s,
        )

    def validate(self) -> None:
        """Check the fields and the relations between them. Raises ValueError."""
        for name in self.__struct_fields__:
            value = getattr(self, name)
            _require(bool(value) and (isinstance(value, str) or value > 0), f"{name} must be > 0")
        _require(len(self.cluster) <= 64, "cluster must be at most 64 characters")
        _require(self.tick_s <= self.heartbeat_s, "tick_s must not exceed heartbeat_s")
        # One or two late heartbeats must not start an election.
        _require(
            self.heartbeat_s * 3 <= self.election_min_s, "election_min_s must be >= 3 x heartbeat_s"
        )
        # Without a random spread, candidates would split the votes again and again.
        _require(
            self.election_min_s < self.election_max_s, "election_max_s must exceed election_min_s"
        )
        _require(
            self.broken_link_min_s < self.broken_link_max_s <= self.election_max_s,
            "broken_link_min_s < broken_link_max_s <= election_max_s must hold",
        )
        _require(
            # A leader must not give up while its followers still wait for it.
            self.leader_fallback_s >= self.election_max_s,
            "leader_fallback_s must be at least election_max_s",
        )
        _require(
            # A message may exceed `max_append_bytes` by one entry, and has a header too.
            self.max_frame_bytes
            >= max(self.max_entry_bytes + self.max_append_bytes, self.snapshot_chunk_bytes) + 65536,
            "max_frame_bytes must hold max_entry_bytes + max_append_bytes and a snapshot chunk",
        )
        _require(
            self.max_send_buffer_bytes >= 2 * self.max_frame_bytes,
            "max_send_buffer_bytes must hold two frames",
        )
        _require(self.mark_after_s <= self.mark_every_s, "mark_every_s must be >= mark_after_s")
        _require(
            self.log_memory_bytes >= self.max_entry_bytes,
            "log_memory_bytes must be at least max_entry_bytes",
        )
        _require(self.snapshot_share < 1, "snapshot_share must be less than 1")
        _require(self.redial_min_s <= self.redial_max_s, "redial_max_s must be >= redial_min_s")


class CommitSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How operations are batched into entries."""

    spacing_s: float = 0.007
    """The minimum time between two entries, or two fifths of it after an almost empty or a full
    entry. An idle cluster writes at once, also after an entry with a single item.
    """

    max_in_flight: int = 3
    """Entries written but not yet applied: one in transit, one being synced, one being applied."""

    max_entry_bytes: int = 1024 * 1024
    """The maximum size of an entry with several operations."""
    max_operation_bytes: int = 4 * 1024 * 1024
    """The maximum size of an entry with one: a completion has a result, jobs and steps."""
    entry_weight: int = MAX_ENTRY_WEIGHT
    """The maximum number of items in an entry. A heavier operation gets an entry of its own."""
    catch_up_weight: int = 0
    """Further items that an entry may hold for work in progress and for sources, never for new
    work. With these, finishing work outpaces new work on a leader that is short of CPU time.
    """
    min_entry_weight: int = 250
    """The adaptive entry size never falls below this, unless `entry_weight` is lower."""
    entry_apply_s: float = 0.004
    """Within those limits, entries are sized to apply in this time.

    Applying blocks the event loop of every node.
    """

    max_pending: int = 65_536
    max_pending_bytes: int = 64 * 1024 * 1024
    """Limits on the operations waiting for an entry. More are rejected with Overloaded."""

    max_wait_s: float = 0.5
    """New work is rejected while the oldest operation has waited longer than this for its result.

    A burst that commits within this time is accepted. At twice the node's capacity the wait is a
    little over twice this, because the oldest operation reflects the backlog behind it late.
    """

    deadline_s: float = 5.0

    def validate(self) -> None:
        """Check the fields. Raises ValueError."""
        for name in self.__struct_fields__:
            minimum = 0 if name in ("spacing_s", "catch_up_weight") else 1e-9
            _require(getattr(self, name) >= minimum, f"{name} must be > 0")
        # New work must be refused before the queued proposals begin to run out of time.
        _require(self.max_wait_s < self.deadline_s, "max_wait_s must be less than deadline_s")
