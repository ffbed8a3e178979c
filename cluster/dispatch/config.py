"""Limits and timing parameters of dispatch."""

import msgspec

from timeball.cluster.state.schema.bounds import MAX_DURATION_MS, MAX_LOOKAHEAD_MS


class PackingSettings(msgspec.Struct, frozen=True, kw_only=True):
    """When the leader packs and unpacks; see `packer` and `windows`. Only tests change these."""

    budget_part: int = 16
    min_bytes: int = 8 * 1024 * 1024
    """Jobs, or keys, are packed once they take the budget divided by that, and at least this."""
    min_line: int = 128
    """The jobs that a new line needs. They save more than it takes."""
    far_ms: int = 60_000
    """Jobs that are due later than this are packed. So are the due ones beyond their window."""
    ahead_ms: int = 5_000
    """How long before their due time jobs are unpacked. It covers a failover."""
    window: int = 4_000
    min_window: int = 24
    all_windows: int = 50_000
    step: int = 500
    """Jobs or keys in one operation."""
    key_step: int = 500
    """Keys are packed once there are this many objects."""
    pause_ms: int = 50

    def window_among(self, lines: int) -> int:
        """Return the size of each window, if this many lines have jobs that are due soon."""
        return min(max(self.all_windows // max(lines, 1), self.min_window), self.window)


PACKING = PackingSettings()


class DispatchSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on the leader's work. Durations are in milliseconds."""

    horizon_ms: int = 2_000
    """How long before their due time executions move from the time buckets into the wheel."""
    step: int = 1_000
    """Records processed per loop iteration before yielding to other work."""
    plans_per_tick: int = 300
    """Single-rule timetables planned per tick, at up to 10 µs each. Others count as several (see
    `catchup.weight`).
    """
    max_sleep_ms: int = 1_000
    """The longest sleep between ticks, so that a step of the wall clock is noticed."""
    max_batch_wait_ms: int = MAX_DURATION_MS
    """0 for tasks that a test runs inline: a batch is then whatever is due."""
    max_waiting_claims: int = 10_000
    """Across all queues. Further claims are rejected, unless work is due for them."""
    max_offers: int = 10_000
    """Distinct tag sets among the claims waiting on one queue."""
    crowded_leases_per_s: int = 3_000
    """From this rate on, the leader and its workers save requests; see `claims.crowding`."""
    admitted_per_iteration: int = 100
    """The requests for new work that an overrun leader accepts in one loop iteration."""
    max_executions_per_claim: int = 1_000
    executions_per_entry: int = 1_000
    """Executions bound per log entry, so that applying many grants does not block other work."""
    lookahead_ms: int = 20
    """How long before its due time an execution may be leased to a waiting claim, so that the lease
    is committed in time. It should cover one commit. 0 disables lease-ahead.
    """
    lookahead_growth: int = 2
    """A busy node adds up to this multiple of `lookahead_ms`, within the state machine's limit. Its
    commits take longer, and a missed lookahead takes the costlier path through the ready queue.
    """
    lookahead_span_ms: int = 1
    """On an idle node, the largest spread of due times leased ahead to one claim. The claim's
    response waits for the last of them.
    """
    lookahead_span_max_ms: int = 5
    """The same on a busy node, where each claim is expensive."""
    lookahead_batch_ms: int = 20
    """The same for a claim that accepts executions before they are due. Its worker starts each at
    its own time, so a wide span costs no lag.
    """
    no_wait_timeout_ms: int = 100
    """How long a claim with `wait_ms=0` waits for a log entry when there is work."""
    catch_up_grace_ms: int = 10_000
    """The catch-up rule applies once a nominal time is later than this. After a shorter outage
    every nominal time gets its execution.
    """
    catch_up_step: int = 100
    """Occurrences of one job created by one operation."""
    items_per_operation: int = 1_000
    retry_ms: int = 100
    """Delay before a failed leader operation is proposed again, and between checks of the catch-up
    budget while timetables wait for it.
    """

    progress_ms: int = 1_000
    """The minimum interval between writes of progress reports to the log."""
    packing: PackingSettings = PACKING
    packs: bool = True
    """False for a node whose tests read and move its waiting jobs directly."""

    def validate(self) -> None:
        """Raise ValueError if a setting is out of range or inconsistent with another."""
        for name in self.__struct_fields__:
            least = 0 if name.startswith(("lookahead_", "max_batch_wait")) else 1
            if not name.startswith("pack") and getattr(self, name) < least:
                raise ValueError(f"{name} must be at least {least}")
        if self.lookahead_span_max_ms < self.lookahead_span_ms:
            raise ValueError("lookahead_span_max_ms must be at least lookahead_span_ms")
        # `MAX_LOOKAHEAD_MS` is a replicated rule: the state grants no lease further ahead.
        if self.lookahead_ms > MAX_LOOKAHEAD_MS:
            raise ValueError(
                f"lookahead_ms must be at most {MAX_LOOKAHEAD_MS}, or leases are refused"
            )
        # A sleeping leader loads no bucket, so the wheel must hold all that is due during a sleep.
        if self.horizon_ms <= self.max_sleep_ms:
            raise ValueError("horizon_ms must exceed max_sleep_ms, or jobs fire late")
        # A step is one item of a batch, and weighs its occurrences. The batcher cannot split it.
        if self.catch_up_step > self.items_per_operation:
            raise ValueError("catch_up_step must not exceed items_per_operation")
