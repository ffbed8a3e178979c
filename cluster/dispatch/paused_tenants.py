"""Keeps the due jobs of paused tenants out of the ready queues, where they would slow others.

A job that comes due during the pause is never made ready. After a pause or a resume, a *sweep* over
the due jobs has the scheduler place that tenant's again. Until then the state refuses their leases.
"""

# Compiled with mypyc.

from collections.abc import Iterable, Iterator
from itertools import islice

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Execution, ExecutionState, Job


class PausedTenants:
    """The held executions and the sweeps of one leader term."""

    def __init__(self, state: StateMachine) -> None:
        self._state = state
        self.known = state.paused_tenants
        self.held: dict[Execution, tuple[str, str]] = {}
        """Each with the queue and the tenant under which it is in `counts`."""
        self.counts: dict[str, dict[str, int]] = {}
        self.swept: set[str] = set()
        """The tenants of the present sweep; empty if there is none."""
        self._left: Iterator[Execution] = iter(())
        self._changed: set[str] = set()
        """Those of the next."""

    def hold(self, execution: Execution) -> bool:
        """Return whether a due execution's tenant is paused, and then count it."""
        job = execution.job
        if not self._state.is_held_by_tenant(execution):
            return False
        if execution not in self.held:
            self.held[execution] = job.queue, job.tenant
            add_count(self.counts.setdefault(job.queue, {}), job.tenant, 1)
        return True

    def forget(self, touched: Iterable[Execution | Job]) -> None:
        """Stop counting executions that have changed, or are about to be placed again."""
        for record in touched:
            if isinstance(record, Execution) and record in self.held:
                queue, tenant = self.held.pop(record)
                add_count(self.counts[queue], tenant, -1)
                if not self.counts[queue]:
                    del self.counts[queue]

    def follow_state(self, now_ms: int) -> None:
        """Note the pauses and resumes since `known`, and begin a sweep if none is in progress."""
        self._changed |= self.known.keys() ^ self._state.paused_tenants.keys()
        self.known = self._state.paused_tenants
        if self._changed and not self.swept:
            self.swept, self._changed = self._changed, self.swept
            self._left = self._due(now_ms)

    def _due(self, now_ms: int) -> Iterator[Execution]:
        for _, bucket in self._state.pending.upto(now_ms):
            yield from bucket

    def sweep(self, now_ms: int, step: int) -> list[Execution]:
        """Look at the next `step` due executions, and return those to place again."""
        found = list(islice(self._left, step))
        own = [one for one in found if one.job.tenant in self.swept]
        if not found:
            self.swept.clear()
            self.follow_state(now_ms)
        return [one for one in own if one.state is ExecutionState.SCHEDULED]
