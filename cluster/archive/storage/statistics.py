"""Statistics: counts and histograms per queue and task, in buckets of several widths.

Each row is counted once into a *cell* of every width, when it is archived. Cells can be added to
one another, so a query may combine any queues, tasks and buckets. That is why a cell has
histograms, and not percentiles. A *series* is one pair of queue and task. A *sample* has the
numbers of waiting and leased executions over a span of time; cells keep the highest of those.
"""

import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby
from operator import attrgetter

import msgspec

from timeball.cluster.archive.commands import MAX_SAMPLE_MS, CellKey, ListNames, Names, Sample
from timeball.cluster.archive.queries import (
    MAX_BUCKETS,
    OTHER,
    RESOLUTIONS,
    Bucket,
    Percentiles,
    Series,
    Statistics,
    StatisticsQuery,
)
from timeball.cluster.archive.rows import FINISHED, REPLAYED, SUCCEEDED, Group, Item, separate
from timeball.cluster.archive.storage.terms import in_scope

TOTAL, SERIES, BACKLOG, STEADY_TOTAL, STEADY_BACKLOG = _KINDS = range(5)
"""The kinds of cell: of everything, of one queue and task, and the backlog of one queue. A steady
cell has only samples, which hold for several buckets."""
_STEADY = (STEADY_TOTAL, STEADY_BACKLOG)
MAX_SERIES = 1_000
"""Pairs of queue and task in a day. Further tasks count as `OTHER`; so do queues at twice this."""
MAX_CELLS_READ = 100_000
_DAY_MS = 86_400_000
_NAMED_CELLS = 10_000
_DELETE_STEP = 2_000
_COUNTED = (*FINISHED, REPLAYED)
_KEY = "width_ms, kind, start_ms, queue, task"
_Measures = tuple[str, str, int, int, int, int]
_measures_of = attrgetter("queue", "task", "state", "failed_attempts", "lag_ms", "duration_ms")


class Histogram(msgspec.Struct, array_like=True, gc=False):
    """Counts of milliseconds: exact below 32, and in 16 bins per doubling above."""

    bins: dict[int, int] = {}
    highest: int = 0

    def record(self, value: int, count: int) -> None:
        # A bin is the value's five highest bits and their place: at most 1/16 of it wide.
        shift = max(value.bit_length() - 5, 0)
        place = (shift << 4) + (value >> shift)
        self.bins[place] = self.bins.get(place, 0) + count
        self.highest = max(self.highest, value)

    def add(self, other: Histogram) -> None:
        bins = self.bins | other.bins
        for place in self.bins.keys() & other.bins.keys():
            bins[place] += self.bins[place]
        self.bins = bins
        self.highest = max(self.highest, other.highest)

    def percentiles(self) -> Percentiles | None:
        """Estimate the percentiles; None if nothing was counted."""
        total = sum(self.bins.values())
        seen = 0
        found = []
        wanted = [0.5, 0.95, 0.99]
        for place, count in sorted(self.bins.items()):
            seen += count
            # The inverse of `record`, which gives the bin's lowest value, plus half of its width.
            shift = max((place >> 4) - 1, 0)
            middle = ((place - (shift << 4)) << shift) + ((1 << shift) - 1) / 2
            while wanted and seen >= wanted[0] * total:
                found.append(min(middle, float(self.highest)))
                del wanted[0]
        return Percentiles(found[0], found[1], found[2], float(self.highest)) if total else None


class Cell(msgspec.Struct, array_like=True, gc=False):
    """The statistics of one bucket. Part of archive schema 1."""

    states: dict[int, int] = {}
    failed_attempts: int = 0
    lag: Histogram = msgspec.field(default_factory=Histogram)
    duration: Histogram = msgspec.field(default_factory=Histogram)
    scheduled: int = -1
    leased: int = -1
    suspended: int = -1
    backlog: int = -1
    """The highest samples; -1 without one."""
    repeats: int = 0
    """The number of further buckets for which a steady cell holds."""
    due: int = -1

    def add(self, other: Cell) -> None:
        for state, count in other.states.items():
            self.states[state] = self.states.get(state, 0) + count
        self.failed_attempts += other.failed_attempts
        self.lag.add(other.lag)
        self.duration.add(other.duration)
        self.scheduled = max(self.scheduled, other.scheduled)
        self.leased = max(self.leased, other.leased)
        self.suspended = max(self.suspended, other.suspended)
        self.backlog = max(self.backlog, other.backlog)
        self.due = max(self.due, other.due)
        self.repeats = max(self.repeats, other.repeats)

    def bucket(self, start_ms: int) -> Bucket:
        """Return the cell as an answer."""
        succeeded, dead, cancelled, skipped, replayed = (self.states.get(s, 0) for s in _COUNTED)
        return Bucket(
            start_ms=start_ms,
            succeeded=succeeded,
            dead=dead,
            cancelled=cancelled,
            skipped=skipped,
            replayed=replayed,
            failed_attempts=self.failed_attempts,
            fire_lag_ms=self.lag.percentiles(),
            duration_ms=self.duration.percentiles(),
            scheduled=None if self.scheduled < 0 else self.scheduled,
            leased=None if self.leased < 0 else self.leased,
            suspended=None if self.suspended < 0 else self.suspended,
            backlog=None if self.backlog < 0 else self.backlog,
            due=None if self.due < 0 else self.due,
        )


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Cell).decode


class Counting:
    """Adds rows and backlog samples to the statistics."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._day = -1
        self._known: set[tuple[str, str]] = set()
        """The series of that day."""

    def count(self, rows: Sequence[Item], backlog: Sequence[Sample] = ()) -> None:
        """Count rows that have not been counted before."""
        cells: defaultdict[CellKey, Cell] = defaultdict(Cell)
        for second, same_second in groupby(rows, lambda row: row.finished_ms // 1_000):
            # The order decides which series are tracked at the limit, so all nodes use the same.
            for series, cell in sorted(_cells_by_series(list(same_second)).items()):
                if cell.states:
                    queue, task = self._tracked(second * 1_000, *series)
                    _spread(cells, cell, SERIES, time_ms=second * 1_000, queue=queue, task=task)
                    _spread(cells, cell, TOTAL, time_ms=second * 1_000, queue="", task="")
        for width in RESOLUTIONS:
            for key, cell in _sampled(backlog, width):
                cells[key].add(cell)
        _store(self._db, cells)

    def _tracked(self, time_ms: int, queue: str, task: str) -> tuple[str, str]:
        """Return the series under which to count. Unique task names must not fill the disk."""
        day = time_ms - time_ms % _DAY_MS
        if day != self._day:
            sql = "SELECT queue, task FROM statistics WHERE (width_ms, kind, start_ms) = (?, ?, ?)"
            self._known = set(self._db.execute(sql, (_DAY_MS, SERIES, day)))
            self._day = day
        for series, limit in (((queue, task), MAX_SERIES), ((queue, OTHER), 2 * MAX_SERIES)):
            if series in self._known or len(self._known) < limit:
                self._known.add(series)
                return series
        return OTHER, OTHER


def _cells_by_series(items: list[Item]) -> dict[tuple[str, str], Cell]:
    rows, packs = separate(items)
    counted: dict[tuple[str, str], list[tuple[_Measures, int]]] = defaultdict(list)
    for measures, count in Counter(map(_measures_of, rows)).items():
        counted[measures[:2]].append((measures, count))
    packed: dict[tuple[str, str], list[Group]] = defaultdict(list)
    for pack in packs:
        for group in pack.groups:
            packed[pack.queue, group.row.task].append(group)
    return {series: _cell_of(counted[series], packed[series]) for series in {*counted, *packed}}


def _cell_of(counted: Iterable[tuple[_Measures, int]], groups: list[Group]) -> Cell:
    lags = Counter(chain.from_iterable([group.lags_ms for group in groups]))
    durations = Counter(chain.from_iterable([group.durations_ms for group in groups]))
    cell = Cell({SUCCEEDED: lags.total()} if groups else {})
    for (_, _, state, failed, lag_ms, duration_ms), count in counted:
        if state in _COUNTED:
            cell.states[state] = cell.states.get(state, 0) + count
            cell.failed_attempts += failed * count
            lags[lag_ms] = lags.get(lag_ms, 0) + count
            durations[duration_ms] = durations.get(duration_ms, 0) + count
    for histogram, values in ((cell.lag, lags), (cell.duration, durations)):
        for value, count in values.items():
            if value >= 0:  # -1 stands for an execution that never ran
                histogram.record(value, count)
    return cell


def _spread(
    cells: defaultdict[CellKey, Cell], cell: Cell, kind: int, time_ms: int, queue: str, task: str
) -> None:
    for width in RESOLUTIONS:
        cells[width, kind, time_ms - time_ms % width, queue, task].add(cell)


def _sampled(samples: Iterable[Sample], width: int) -> Iterator[tuple[CellKey, Cell]]:
    """Yield a cell for each end of a sample, which others may share, and one for all between."""
    for from_ms, through_ms, counts in samples:
        first = from_ms // width
        last = through_ms // width
        buckets = {first: 0, last: 0}  # each with its `Cell.repeats`
        # An idle archive writes one sample an hour, which would otherwise take a cell per second.
        if last > first + 1:
            buckets[first + 1] = last - first - 2
        for queue, scheduled, leased, suspended, due in counts:
            for bucket, repeats in buckets.items():
                cell = Cell(scheduled=scheduled, leased=leased, suspended=suspended, due=due)
                # A suspended execution counts as scheduled, but does not wait for a worker.
                cell.backlog = scheduled - suspended
                cell.repeats = repeats
                of_all, of_queue = _STEADY if repeats else (TOTAL, BACKLOG)
                yield (width, of_queue if queue else of_all, bucket * width, queue, ""), cell


def _store(db: sqlite3.Connection, cells: dict[CellKey, Cell]) -> None:
    for key, cell in cells.items():
        sql = f"SELECT cell FROM statistics WHERE ({_KEY}) = (?, ?, ?, ?, ?)"
        if stored := db.execute(sql, key).fetchone():
            cell.add(_decode(stored[0]))
    _insert(db, [(key, _encode(cell)) for key, cell in cells.items()])


def _insert(db: sqlite3.Connection, cells: Iterable[tuple[CellKey, bytes]]) -> None:
    sql = "INSERT OR REPLACE INTO statistics VALUES (?, ?, ?, ?, ?, ?)"
    db.executemany(sql, [(*key, cell) for key, cell in cells])


def names(db: sqlite3.Connection, wanted: ListNames) -> Names:
    """List the matching tasks and queues of the latest days."""
    latest = db.execute(
        "SELECT DISTINCT queue, task FROM (SELECT queue, task FROM statistics"
        " WHERE width_ms = ? AND kind = ? ORDER BY start_ms DESC LIMIT ?)",
        (_DAY_MS, SERIES, _NAMED_CELLS),
    )
    visible = in_scope(wanted.scope)
    series = [one for one in latest if wanted.queue in (None, one[0]) and visible(one[0])]
    queues = {queue for queue, _ in series} - {"", OTHER}
    tasks = {task for _, task in series} - {"", OTHER}
    return Names(
        [name for name in tasks if wanted.text in name.lower()],
        [name for name in queues if wanted.text in name.lower()],
    )


def rewind(db: sqlite3.Connection, now_ms: int) -> None:
    """Move the buckets that are later than `now_ms` into the present one: log time was set back."""
    cells: defaultdict[CellKey, Cell] = defaultdict(Cell)
    later = "FROM statistics WHERE width_ms = ? AND kind = ? AND start_ms > ?"
    for width in RESOLUTIONS:
        for kind in _KINDS:
            found = db.execute(f"SELECT queue, task, cell {later}", (width, kind, now_ms))
            for queue, task, stored in found:
                cells[width, kind, now_ms - now_ms % width, queue, task].add(_decode(stored))
            db.execute(f"DELETE {later}", (width, kind, now_ms))
    for cell in cells.values():
        cell.repeats = 0
    _store(db, cells)


def expire(db: sqlite3.Connection, now_ms: int) -> bool:
    """Delete some buckets that are too old. Return whether more may remain."""
    deleted = [
        _delete_oldest(db, width, kind, now_ms - keep_ms - width - _reach_ms(kind))
        for width, keep_ms in RESOLUTIONS.items()
        for kind in _KINDS
    ]
    return max(deleted) >= _DELETE_STEP


def evict(db: sqlite3.Connection) -> bool:
    """Delete the oldest of the narrowest buckets. Return False if there are none."""
    return any(
        sum(_delete_oldest(db, width, kind, before_ms=2**62, limit=100) for kind in _KINDS)
        for width in RESOLUTIONS
    )


def _reach_ms(kind: int) -> int:
    """Return for how long after its start a cell may hold: a steady one spans a whole sample."""
    return MAX_SAMPLE_MS if kind in _STEADY else 0


def _delete_oldest(
    db: sqlite3.Connection, width: int, kind: int, before_ms: int, limit: int = _DELETE_STEP
) -> int:
    older = "FROM statistics WHERE width_ms = ?1 AND kind = ?2 AND start_ms"
    newest = f"SELECT max(start_ms) FROM (SELECT start_ms {older} < ?3 ORDER BY 1 LIMIT ?4)"
    return db.execute(f"DELETE {older} <= ({newest})", (width, kind, before_ms, limit)).rowcount


def cells_after(db: sqlite3.Connection, after: CellKey, limit: int) -> list[tuple[CellKey, bytes]]:
    """Return stored cells in key order."""
    sql = f"SELECT {_KEY}, cell FROM statistics WHERE ({_KEY}) > (?, ?, ?, ?, ?)"
    found = db.execute(f"{sql} ORDER BY {_KEY} LIMIT ?", (*after, limit))
    return [(row[:5], row[5]) for row in found]


def replace(
    db: sqlite3.Connection, after: CellKey, cells: list[tuple[CellKey, bytes]], to_the_end: bool
) -> None:
    """Replace the cells above the key `after`, up to the last of `cells` or to the end."""
    sql = f"DELETE FROM statistics WHERE ({_KEY}) > (?, ?, ?, ?, ?)"
    if to_the_end:
        db.execute(sql, after)
    else:
        db.execute(f"{sql} AND ({_KEY}) <= (?, ?, ?, ?, ?)", (*after, *cells[-1][0]))
    _insert(db, cells)


def summarize(
    db: sqlite3.Connection, query: StatisticsQuery, unwritten: Sequence[Sample] = ()
) -> Statistics:
    """Answer a query from the stored cells and the `unwritten` samples."""
    step = query.step_ms
    before_ms = query.before_ms + -query.before_ms % step  # rounded up to a whole step
    from_ms = max(query.from_ms - query.from_ms % step, before_ms - MAX_BUCKETS * step)
    groups: dict[str | None, dict[int, Cell]] = {} if query.group_by else {None: defaultdict(Cell)}
    visible = in_scope(query.scope)
    truncated = False
    width = max(width for width in RESOLUTIONS if step % width == 0)  # needs the fewest cells
    partial_steps: set[int] = set()  # in which not all queues were sampled

    def merge(start_ms: int, queue: str, task: str, cell: Cell) -> None:
        first_ms = start_ms - start_ms % step
        end_ms = start_ms + cell.repeats * width + 1
        steps = range(max(first_ms, from_ms), min(end_ms, before_ms), step)
        # Only the fullest queues are sampled. A sample of `OTHER` says that some were left out.
        if queue == OTHER and cell.scheduled >= 0:
            partial_steps.update(steps)
        elif steps and visible(queue) and query.queue in (None, queue):
            name = None
            if query.group_by:
                name = queue if query.group_by == "queue" else task
            cells = groups.setdefault(name, defaultdict(Cell))
            for at_ms in steps:
                # A cell is used without a copy, unless it repeats: several steps would share it.
                if at_ms in cells or cell.repeats:
                    cells[at_ms].add(cell)
                else:
                    cells[at_ms] = cell

    for kind in _kinds_for(query):
        earliest_ms = from_ms - _reach_ms(kind)
        # A query for one queue's backlog also needs the samples of `OTHER`; see `merge`.
        also = query.queue if kind == SERIES else OTHER
        # A comparison with NULL is NULL, so `coalesce` skips each filter that is not given. The
        # newest come first, so that the limit cuts off the oldest.
        found = db.execute(
            "SELECT start_ms, queue, task, cell FROM statistics WHERE width_ms = ?1 AND kind = ?2"
            " AND start_ms >= ?3 AND start_ms < ?4 AND coalesce(queue IN (?5, ?8), 1)"
            " AND coalesce(task = ?6, 1) ORDER BY start_ms DESC LIMIT ?7",
            (width, kind, earliest_ms, before_ms, query.queue, query.task, MAX_CELLS_READ, also),
        )
        for read, (start_ms, queue, task, stored) in enumerate(found, 1):
            truncated = truncated or read == MAX_CELLS_READ
            merge(start_ms, queue, task, _decode(stored))
        for (_, its_kind, start_ms, queue, task), cell in _sampled(unwritten, width):
            if its_kind == kind:
                merge(start_ms, queue, task, cell)
    totals = {name: _sum(cells.values()) for name, cells in groups.items()}
    busiest = sorted(totals, key=lambda name: (-sum(totals[name].states.values()), name))
    series = [
        Series(
            name,
            totals[name].bucket(from_ms),
            [
                groups[name][start].bucket(start) if start in groups[name] else Bucket(start)
                for start in range(from_ms, before_ms, step)
            ],
            any(at not in groups[name] or groups[name][at].scheduled < 0 for at in partial_steps),
        )
        for name in busiest[: query.limit]
    ]
    return Statistics(from_ms, before_ms, series, truncated)


def _kinds_for(query: StatisticsQuery) -> tuple[int, ...]:
    # The backlog is sampled by queue, and never by task.
    if query.task is not None or query.group_by == "task":
        return (SERIES,)
    if query.queue is not None or query.group_by == "queue":
        return (SERIES, BACKLOG, STEADY_BACKLOG)
    # The highest samples of several queues cannot be added up.
    return (TOTAL, STEADY_TOTAL) if query.scope is None else (SERIES,)


def _sum(cells: Iterable[Cell]) -> Cell:
    total = Cell()
    for cell in cells:
        total.add(cell)
    return total
