"""Limits and timing parameters of dispatch."""

from __future__ import annotations

import msgspec

from timeball.cluster.state.schema.limits import MAX_LOOKAHEAD_MS


class DispatchSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The bounds of a leader's work; every length in milliseconds."""

    horizon_ms: int = 2_000
    """How far ahead of their due time executions are taken from the buckets into the wheel."""
    step: int = 1_000
    """Records looked at in one turn of the loop before other work goes first."""
    plans_per_tick: int = 100
    """Timetables planned in one turn, of those with one rule, at some thirty microseconds each;
    others count for more (see `catchup.weight`)."""
    max_sleep_ms: int = 1_000
    """No wait is longer, so that what a step of the wall clock makes due is noticed."""
    partitions: int = 16
    """Of each ready queue."""
    max_waiting_claims: int = 10_000
    """Over all queues; one more is refused."""
    max_offers: int = 10_000
    """Different sets of tags that the claims which wait for one queue offer."""
    max_executions_per_claim: int = 1_000
    executions_per_entry: int = 1_000
    """Claims are bound for one entry until these are bound; the rest goes into the next ones,
    so that applying a mass of grants gives way to other work."""
    lookahead_ms: int = 20
    """How long before its due time an execution may be leased to a claim that waits, so that
    the lease is committed by then; 0: not before. It should cover a commit."""
    lookahead_growth: int = 2
    """A busy node adds up to so many times that, as far as the state grants it. Its commits take
    longer, and what misses its lead takes the dearer way through the ready queue."""
    lookahead_span_ms: int = 1
    """Executions leased ahead go to one claim if their due times lie no further apart: it is
    answered at the last of them. So far on a node with little to do …"""
    lookahead_span_max_ms: int = 5
    """… and so far on a busy one, where a claim is dear."""
    no_wait_timeout_ms: int = 100
    """How long a claim that does not want to wait has for its entry, when there is work."""
    catch_up_grace_ms: int = 10_000
    """An outage is dealt with by the catch-up rule if a nominal time came to be later than this;
    after a shorter one each has an execution of its own."""
    catch_up_step: int = 100
    """Occurrences of one job created by one operation."""
    items_per_operation: int = 1_000
    retry_ms: int = 100
    """The pause before an operation of the leader's own that failed is proposed again, and
    between looks at the budget of runs of the past while timetables wait for it."""

    progress_ms: int = 1_000
    """How often the progress of what runs is written to the log, at most."""

    def validate(self) -> None:
        """Raise ValueError unless every bound is positive and they fit each other."""
        for name in self.__struct_fields__:
            least = 0 if name.startswith("lookahead_") else 1
            if getattr(self, name) < least:
                raise ValueError(f"{name} must be at least {least}")
        if self.lookahead_span_max_ms < self.lookahead_span_ms:
            raise ValueError("lookahead_span_max_ms must be at least lookahead_span_ms")
        if self.lookahead_ms > MAX_LOOKAHEAD_MS:
            raise ValueError(
                f"lookahead_ms must be at most {MAX_LOOKAHEAD_MS}, or leases are refused"
            )
        if self.horizon_ms <= self.max_sleep_ms:
            raise ValueError("horizon_ms must exceed max_sleep_ms, or executions come late")
        if self.catch_up_step > self.items_per_operation:
            raise ValueError("catch_up_step must not exceed items_per_operation")
