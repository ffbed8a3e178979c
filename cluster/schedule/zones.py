"""Time zones as periods of constant UTC offset, read from the bundled tzdata package.

Zone names come from one fixed, case-sensitive list that is the same on every host. Paths, offsets
and the host's `localtime` are not accepted. Times are whole seconds: `instant` is UTC since the
epoch, and `wall` is local time counted as if it were UTC.
"""

import datetime
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

import tzdata

from timeball.cluster.schedule.errors import TimetableError

_DATA: Final = Path(tzdata.__file__).parent
_NOT_PLACES: Final = frozenset({"localtime", "posixrules", "Factory"})
_MAX_NAME_LENGTH: Final = 64

_MAX_SHIFT_S: Final = 2 * 86_400
"""More than the difference between any two UTC offsets."""

_SAMPLE_S: Final = 3 * 86_400
"""No zone of the data has changed its offset and back within six days since 1970."""


class OffsetPeriod(NamedTuple):
    """The period `start_s` <= t < `end_s`, during which the UTC offset is constant.

    `before_s` is the offset before `start_s`. It equals `offset_s` if nothing changed there.
    """

    start_s: int
    end_s: int
    offset_s: int
    before_s: int

    def until(self, instant_s: int, wall_s: int) -> int:
        """Return an instant before which local time certainly has not reached `wall_s`.

        From `instant_s`, which is in this period, up to the result, local time stays between its
        value at `instant_s` and `wall_s`. Periods in between are skipped, so a distant time is
        cheap.
        """
        shown_s = wall_s - self.offset_s
        if shown_s <= self.end_s:
            return shown_s
        if self.end_s - instant_s < _MAX_SHIFT_S:
            return self.end_s  # right after it, local times may repeat
        return max(self.end_s, shown_s - _MAX_SHIFT_S)


def data_version() -> str:
    """Return this node's tzdata version. Nodes with other versions may plan other times."""
    return str(tzdata.__version__)


@lru_cache(maxsize=1)
def zone_names() -> frozenset[str]:
    """The names accepted as time zones: those of the shipped data that name a place or UTC."""
    text = (_DATA / "zones").read_text(encoding="ascii")
    return frozenset(
        name
        for name in text.split()
        if name not in _NOT_PLACES and not name.startswith(("posix/", "right/"))
    )


class Zone:
    """One time zone, as a sequence of offset periods."""

    def __init__(self, name: str) -> None:
        """Load the zone; raises `TimetableError` for a name that is not on the list."""
        # The name comes from a request and becomes a path, so only listed ones are opened.
        if name not in zone_names():
            raise TimetableError(
                "time_zone",
                f"{name[:_MAX_NAME_LENGTH]!r} is not a known IANA time zone name, "
                "such as 'Europe/Berlin' or 'UTC'",
            )
        # `ZoneInfo(name)` would prefer the host's data, which may differ from node to node.
        with _DATA.joinpath("zoneinfo", *name.split("/")).open("rb") as data:
            self._info = ZoneInfo.from_file(data, key=name)
        self._changes: dict[int, list[tuple[int, int, int]]] = {}
        self._latest = OffsetPeriod(0, 0, 0, 0)
        """The period returned last. The next lookup usually wants the same one."""

    def offset(self, instant_s: int) -> int:
        """Seconds to add to UTC to get wall time."""
        offset = datetime.datetime.fromtimestamp(instant_s, self._info).utcoffset()
        assert offset is not None
        return int(offset.total_seconds())

    def day_bounds(self, day: datetime.date) -> tuple[int, int]:
        """Return the first and the last second of a day."""
        # These folds also give the right result where the clocks change at midnight.
        first = datetime.datetime.combine(day, datetime.time(fold=0), self._info)
        last = datetime.datetime.combine(day, datetime.time(23, 59, 59, fold=1), self._info)
        return int(first.timestamp()), int(last.timestamp())

    def period(self, instant_s: int) -> OffsetPeriod:
        """Return the period that contains an instant, clipped to the adjacent years."""
        if not self._latest.start_s <= instant_s < self._latest.end_s:
            self._latest = self._period(instant_s)
        return self._latest

    def _period(self, instant_s: int) -> OffsetPeriod:
        year = datetime.datetime.fromtimestamp(instant_s, datetime.UTC).year
        # With the adjacent years, a change at New Year is seen from both sides.
        changes = self._of_year(year - 1) + self._of_year(year) + self._of_year(year + 1)
        start = _year_start(year - 1)
        end = _year_start(year + 2)
        before = offset = self.offset(instant_s)
        for at, was, _ in changes:
            if at > instant_s:
                end = at
                break
            start = at
            before = was
        return OffsetPeriod(start, end, offset, before)

    def _of_year(self, year: int) -> list[tuple[int, int, int]]:
        """The changes of one year: (first instant, offset before, offset from then on)."""
        found = self._changes.get(year)
        if found is None:
            found = self._find_changes(_year_start(year), _year_start(year + 1))
            # A request may ask about any of 8,000 years, and zones stay cached.
            if len(self._changes) >= 128:
                self._changes.clear()
            self._changes[year] = found
        return found

    def _find_changes(self, start: int, end: int) -> list[tuple[int, int, int]]:
        # `zoneinfo` does not reveal a zone's transitions, so they are found by sampling offsets.
        changes = []
        # A change at the year's first second shows only against the second before it.
        at = start - 1
        offset = self.offset(start - 1)
        while at < end - 1:
            step = min(at + _SAMPLE_S, end - 1)
            then = self.offset(step)
            if then != offset:
                # The offset changes in (low, high].
                low = at
                high = step
                while high - low > 1:
                    middle = (low + high) // 2
                    if self.offset(middle) == offset:
                        low = middle
                    else:
                        high = middle
                changes.append((high, offset, then))
            at = step
            offset = then
        return changes


@lru_cache(maxsize=1024)
def zone(name: str) -> Zone:
    """The zone of that name; raises `TimetableError` for a name that is not on the list."""
    return Zone(name)


def _year_start(year: int) -> int:
    return int(datetime.datetime(year, 1, 1, tzinfo=datetime.UTC).timestamp())
