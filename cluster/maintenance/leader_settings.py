"""Writes the leader's `[limits]` to the log, without those on dead letters if need be.

Dead letters leave memory because the archive has them. While the leader's archive is off, failing
or incomplete, memory therefore keeps them all, and its budget refuses new jobs in the end.
"""

import asyncio
from collections.abc import Callable

from msgspec.structs import replace

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.bounds import MAX_SETTING
from timeball.cluster.state.schema.operations import Lead, Operation
from timeball.cluster.state.schema.settings import ClusterSettings


class LeaderSettings:
    """Proposes the settings at the start of a term, and again when they must change."""

    def __init__(
        self,
        state: StateMachine,
        propose: Callable[[Operation], asyncio.Future[object]],
        configured: Callable[[], Lead],
        archives_dead_letters: Callable[[], bool],
    ) -> None:
        self._state = state
        self._propose = propose
        self._configured = configured
        self._archives_dead_letters = archives_dead_letters
        self._keeps_all = False
        """What the latest proposal says, unless it has failed."""
        self._died = 0

    def propose(self) -> asyncio.Future[object]:
        self._keeps_all = not self._archives_dead_letters()
        lead = self._configured()
        if self._keeps_all:
            lead = replace(lead, settings=_keeping_all_dead(lead.settings))
        return self._propose(lead)

    def applied(self) -> None:
        """Follow the archive's condition. Most entries add no dead letter, and need not ask."""
        died = self._state.counters.died
        if died == self._died and not self._keeps_all:
            return
        self._died = died
        if self._keeps_all == self._archives_dead_letters():
            self.propose().add_done_callback(self._done)

    def _done(self, result: asyncio.Future[object]) -> None:
        if result.exception() is not None:
            self._keeps_all = self._state.settings.keep_dead == MAX_SETTING


def _keeping_all_dead(settings: ClusterSettings) -> ClusterSettings:
    return replace(settings, keep_dead=MAX_SETTING, keep_dead_bytes=MAX_SETTING)
