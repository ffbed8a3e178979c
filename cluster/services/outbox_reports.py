"""What relays have reported to the leader of the rows that have no job yet.

A bulk action or an erase cannot reach such rows, so it says how many it may have missed. Each
active relay reports every second, and a count waits for reports that are newer than its request.
The last report of a stopped relay counts until another serves its outbox, because its rows stay.
"""

import asyncio
from collections.abc import Iterator
from typing import Final, NamedTuple

from timeball.client.messages import OutboxReport, UnsentRows
from timeball.cluster.archive.queries import Filter

_SILENCE_S: Final = 5.0
"""After this long without a report, a relay counts as stopped."""
_KEEP_S: Final = 3_600.0
_POLL_S: Final = 0.05
_MAX_GROUPS: Final = 100_000
_MAX_PREVIEWS: Final = 1_000


class _Received(NamedTuple):
    report: OutboxReport
    time_s: float


class OutboxReports:
    """The latest report of each relay, oldest first."""

    def __init__(self) -> None:
        self._latest: dict[str, _Received] = {}
        self.previews: dict[int, int] = {}
        """The counts of the latest previews of bulk actions, by a hash of each."""
        self._term = 0
        self._complete_s = 0.0
        """When all relays should have found the leader of that term."""

    def add(self, report: OutboxReport, term: int) -> None:
        """Replace a relay's report, and those of the stopped relays of its outbox."""
        now_s = self._now_s(term)
        self._latest.pop(report.relay, None)
        groups = 0
        for relay, (other, time_s) in reversed(list(self._latest.items())):
            groups += 1 + len(other.unsent)
            # Two outboxes can have one name, as in two schemas, so a running relay's report stays.
            keep_s = _SILENCE_S if other.outbox == report.outbox else _KEEP_S
            if now_s - time_s > keep_s or groups > _MAX_GROUPS:
                del self._latest[relay]
        self._latest[report.relay] = _Received(report, now_s)

    def note_preview(self, key: int, count: int) -> None:
        self.previews[key] = count
        if len(self.previews) > _MAX_PREVIEWS:
            del self.previews[next(iter(self.previews))]

    async def wait_for_news(self, term: int, *, may_lack_relays: bool) -> None:
        """Wait until each running relay has looked at its outbox since this call."""
        asked_s = now_s = self._now_s(term)
        while now_s < asked_s + _SILENCE_S and (
            (may_lack_relays and now_s < self._complete_s)
            or any(
                time_s - report.age_ms / 1_000 < asked_s and now_s < time_s + _SILENCE_S
                for report, time_s in self._latest.values()
            )
        ):
            await asyncio.sleep(_POLL_S)
            now_s = self._now_s(term)

    def matching(self, wanted: Filter) -> Iterator[tuple[str, UnsentRows]]:
        """Yield the rows whose jobs may match a filter, each with the name of its outbox."""
        if wanted.job is not None or wanted.label or wanted.worker or wanted.error_type:
            return
        now_s = self._now_s(self._term)
        served = {x.outbox for x, time_s in self._latest.values() if now_s < time_s + _SILENCE_S}
        for report, time_s in self._latest.values():
            if now_s < time_s + (_SILENCE_S if report.outbox in served else _KEEP_S):
                yield from ((report.outbox, x) for x in report.unsent if _may_match(x, wanted))

    def _now_s(self, term: int) -> float:
        now_s = asyncio.get_running_loop().time()
        if term != self._term:
            self._term = term
            self._complete_s = now_s + _SILENCE_S
        return now_s


def _may_match(rows: UnsentRows, wanted: Filter) -> bool:
    for own, asked in ((rows.queue, wanted.queue), (rows.task, wanted.task)):
        if own is not None and asked not in (None, own):
            return False
    # A term without values is an id or an error, which no row has. Arguments are not reported.
    return any(
        all(x.values and (x.place != "tenant" or rows.tenant in (None, x.typed)) for x in terms)
        for terms in wanted.content or [()]
    )
