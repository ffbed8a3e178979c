"""Plans the next runs of schedules again, if the leader's zone data gives them other times.

Zone data changes only with a restart, so each leader checks all schedules once. The planner checks
a time too, shortly before it comes, in case that pass has not reached it yet.
"""

import asyncio
from contextlib import suppress
from typing import Final

from timeball.cluster.dispatch.recurring import catchup
from timeball.cluster.health.schedule_scan import ScheduleScan
from timeball.cluster.raft.errors import ConsensusError
from timeball.cluster.services.node import Services
from timeball.cluster.state.schema.feature_levels import EARLIER_ZONE_TIMES
from timeball.cluster.state.schema.operations import Adjustment, AdjustTimetables

_BATCH: Final = 100
_CHECK_US: Final = 50
"""About how long it takes to check one schedule with a zone."""


class ZoneChanges:
    """Makes one pass in each term. Call `check` only on the active leader."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._task: asyncio.Task[None] | None = None

    def check(self) -> None:
        """Begin the pass, as soon as the feature level allows it."""
        if self._task is None and self._services.state.level >= EARLIER_ZONE_TIMES:
            self._task = asyncio.get_running_loop().create_task(self._run())

    def stop(self) -> None:
        """Stop at the end of the term."""
        if self._task is not None:
            self._task.cancel()
        self._task = None

    async def _run(self) -> None:
        found: list[Adjustment] = []
        scan = ScheduleScan(self._services.state)
        async for job in scan:
            if job.recurrence is None or not (job.recurrence.has_zone and job.recurrence.moves):
                continue
            scan.spent_us += _CHECK_US
            now_ms = self._services.now_ms()
            if change := catchup.adjustment(job, now_ms) or catchup.earlier_adjustment(job, now_ms):
                found.append(change)
            if len(found) == _BATCH:
                await self._apply(found)
                found = []
        if found:
            await self._apply(found)

    async def _apply(self, changes: list[Adjustment]) -> None:
        # The state ignores a change of a schedule that has been planned again meanwhile.
        with suppress(ConsensusError):  # the next leader makes its own pass
            await self._services.propose(AdjustTimetables(changes))
