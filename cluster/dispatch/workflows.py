"""Keeps entries coming while workflows have work left that did not fit the last entry."""

from __future__ import annotations

from collections.abc import Sequence

from timeball.cluster.dispatch.config import DispatchSettings
from timeball.cluster.dispatch.interfaces import Commit, Instruments
from timeball.cluster.dispatch.outbox import Outbox
from timeball.cluster.runtime.timers import Timers
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import ContinueWorkflows


class WorkflowDriver:
    """Proposes one `ContinueWorkflows` at a time, for one leader term."""

    def __init__(
        self,
        state: StateMachine,
        commit: Commit,
        timers: Timers,
        settings: DispatchSettings,
        instruments: Instruments,
    ) -> None:
        self._state = state
        self._proposed = False
        self._outbox: Outbox[None] = Outbox(
            "workflows", commit, timers, settings, instruments,
            build=lambda _: ContinueWorkflows(), wanted=self._is_wanted, settled=self._settled,
        )  # fmt: skip

    def check(self) -> None:
        """Propose an entry if there is work and none is on its way."""
        if self._state.workflows.busy and not self._proposed:
            self._proposed = True
            self._outbox.put(None)

    def close(self) -> None:
        """Stop at the end of the term."""
        self._outbox.close()

    def _is_wanted(self, _item: None) -> bool:
        """The outbox forgets an item that is not wanted, and retries one that is."""
        self._proposed = bool(self._state.workflows.busy)
        return self._proposed

    def _settled(self, _items: Sequence[None], _results: Sequence[object]) -> None:
        self._proposed = False
        self.check()
