"""Raises the cluster's feature level, and rejects proposals that need a higher one.

The level never goes down. So the leader waits until every member is connected and reports support
for a higher level; an absent member blocks the raise. Until then any node can be downgraded.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from timeball.cluster.raft.errors import LevelTooLow
from timeball.cluster.raft.interface import Replica
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL
from timeball.cluster.state.schema.operations import Operation, RaiseLevel

_log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 0.1
"""How often a leader checks the members' levels while the cluster is below its own."""


def common_level(own_level: int, replica: Replica) -> int | None:
    """Return the highest level that all members support, or None if one has not reported it.

    Only the leader knows this.
    """
    levels = [peer.level for peer in replica.peers()]
    reported = [level for level in levels if level is not None]
    return min([own_level, *reported]) if len(reported) == len(levels) else None


class FeatureLevelUpgrader:
    """Raises the feature level while this node is the leader."""

    def __init__(
        self,
        state: StateMachine,
        replica: Replica,
        propose: Callable[[Operation], asyncio.Future[object]],
    ) -> None:
        self._state = state
        self._replica = replica
        self._propose = propose
        self._timer: asyncio.TimerHandle | None = None
        self._proposed: asyncio.Future[object] | None = None

    def start(self) -> asyncio.Future[object] | None:
        """Start checking the members' levels, until `stop`.

        Returns the result of the raise if it could be proposed at once.
        """
        self.stop()
        self._check()
        return self._proposed

    def stop(self) -> None:
        """Stop checking, because this node is no longer the leader."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._proposed = None

    def _check(self) -> None:
        level = self._state.level
        if level == self._state.supported_level:
            return
        self._timer = asyncio.get_running_loop().call_later(CHECK_INTERVAL_S, self._check)
        common = common_level(self._state.supported_level, self._replica)
        if common is not None and common > level and self._proposed is None:
            self._proposed = self._propose(RaiseLevel(level, common))
            self._proposed.add_done_callback(self._done)

    def _done(self, result: asyncio.Future[object]) -> None:
        error = result.exception()
        if error is not None:
            _log.warning("could not raise the feature level, retrying: %s", error)
        elif result.result():
            _log.info("the cluster is now at feature level %d", self._state.level)
        if self._proposed is result:
            self._proposed = None


def level_check(state: StateMachine) -> Callable[[Operation], LevelTooLow | None]:
    """Return a function that gives the error for an operation above the current level, or None."""

    def check(operation: Operation) -> LevelTooLow | None:
        level = state.level
        needed = level if level >= SUPPORTED_LEVEL else operation.required_level()
        if needed <= level:
            return None
        return LevelTooLow(type(operation).__name__, needed, level)

    return check
