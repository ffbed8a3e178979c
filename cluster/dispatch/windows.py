"""Unpacks the first jobs of each line before claims need them (decision 0059).

A line's *window* is its jobs that were unpacked, are due soon, and have not been leased. The
scheduler treats them like any others. Claims take a line's jobs by due time and id, so priorities
and turns are exact while each window has more jobs than claims take during one commit.

A line without room is *stalled*: its started jobs may wait for a message from a packed one. So a
few more are let through whenever the stall has doubled in length, as in `last_resort`.
"""

# Compiled with mypyc.

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

from timeball.cluster.dispatch.config import PackingSettings
from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.state.indexes.packed_jobs import Line, line_name
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.schema.operations import UnpackJobs

_STEPS_IN_FLIGHT: Final = 4
_STALL_MS: Final = 5_000
_LET_THROUGH: Final = 4


class _Window:
    def __init__(self, line: Line) -> None:
        self.line = line
        self.jobs: dict[Execution, None] = {}
        self.latest_ms = 0
        """No job in it is due later."""
        self.asked = 0
        """How many more are on their way."""
        self.stalled_ms: int | None = None
        """Since when it has been empty for lack of room, on the monotonic clock."""
        self.let_through: set[int] = set()
        """The ids of the jobs that were unpacked since then."""

    def to_let_through(self, out: dict[int, Line], monotonic_ms: int) -> int:
        """Return how many may go beyond the line's room. One that ends passes its place on."""
        if self.jobs:
            return 0  # these wait for something else
        since_ms = self.stalled_ms
        if since_ms is None:
            self.stalled_ms = monotonic_ms
            self.let_through.clear()
            return 0
        self.let_through = {job_id for job_id in self.let_through if job_id in out}
        doublings = ((monotonic_ms - since_ms) // _STALL_MS).bit_length()
        return _LET_THROUGH * doublings - len(self.let_through)

    def count_by(self, due_ms: int) -> int:
        """An edit can put a packed job ahead of those in the window, which then do not count."""
        if due_ms >= self.latest_ms:
            return len(self.jobs)
        self.latest_ms = max([one.due_ms for one in self.jobs], default=0)
        return len([one for one in self.jobs if one.due_ms <= due_ms])


class PackedBacklog:
    """The due jobs of one line that are packed."""

    def __init__(self, count: int, first: Execution, lacks_room: bool) -> None:
        self.count = count
        self.first = first
        """A due job of the line, which waits for what they all will. It may be a copy."""
        self.lacks_room = lacks_room
        """Whether the window is empty, and stays so until a job that is out has ended."""


class Windows:
    """The windows of one leader term."""

    def __init__(
        self, context: Context, settings: PackingSettings, now_ms: Callable[[], int]
    ) -> None:
        self._context = context
        self._state = context.state
        self._settings = settings
        self._now_ms = now_ms
        # It unpacks for two more fifths of `ahead_ms` at once, or each job would cost an entry.
        self._lead_ms = settings.ahead_ms * 3 // 5
        self._windows: dict[Line, _Window] = {}
        self._members: dict[Execution, _Window] = {}
        self._to_fill: dict[Line, None] = {}
        self._target = settings.window
        self._asked = 0
        self._closed = False
        self.next_ms: int | None = None
        """When to call `advance` next; None without lines."""

    def start(self) -> None:
        """Find the windows that earlier leaders have left, and fill them."""
        now_ms = self._now_ms()
        # A failing campaign has too many jobs out for one step, but windows were unpacked last. One
        # that is missed is merely filled a second time.
        latest = list(islice(reversed(self._state.packed.out), self._settings.all_windows))
        for job_id in reversed(latest):
            job = self._state.job_object(job_id)
            assert job is not None
            assert isinstance(job.executions, Execution)
            self._note(job.executions, now_ms)
        self.advance(now_ms)

    def close(self) -> None:
        """Stop at the end of the term."""
        self._closed = True
        self._windows.clear()
        self._members.clear()

    def applied(self, touched: Iterable[Execution | Job]) -> None:
        """Follow an entry."""
        now_ms = self._now_ms()
        for record in touched:
            if isinstance(record, Execution):
                self._note(record, now_ms)
        self._to_fill.update(self._state.packed.changed)
        self._fill(now_ms)

    def _note(self, execution: Execution, now_ms: int) -> None:
        window = self._members.pop(execution, None)
        if window is not None:
            del window.jobs[execution]
            self._to_fill[window.line] = None
        job = execution.job
        line = self._state.packed.out.get(job.id)
        # One that was edited or paused may wait for something else than the rest of its line.
        if (
            line is not None
            and self._state.may_pack(execution)
            and execution.due_ms <= now_ms + self._settings.ahead_ms
            and line_name(job, execution.due_ms) == line.name
        ):
            window = self._window_of(line)
            window.jobs[execution] = None
            window.latest_ms = max(window.latest_ms, execution.due_ms)
            self._members[execution] = window
            if window.stalled_ms is not None:
                window.let_through.add(job.id)

    def _window_of(self, line: Line) -> _Window:
        window = self._windows.get(line)
        if window is None:
            window = self._windows[line] = _Window(line)
        return window

    def advance(self, now_ms: int) -> None:
        """Look at every line, because time has passed, or other work may have freed room."""
        packed = self._state.packed
        self.next_ms = None
        near = 0
        for line in packed.lines.values():
            unpack_ms = packed.first_due_ms(line) - self._lead_ms
            self._look_again(unpack_ms, now_ms)
            if unpack_ms <= now_ms:
                self._to_fill[line] = None
                near += 1
        self._target = self._settings.window_among(near)
        self._fill(now_ms)

    def _look_again(self, at_ms: int, now_ms: int) -> None:
        # There may be thousands of lines, so looks are spaced.
        at_ms = max(at_ms, now_ms + self._settings.ahead_ms // 10)
        self.next_ms = at_ms if self.next_ms is None else min(self.next_ms, at_ms)

    def _fill(self, now_ms: int) -> None:
        """Lines take turns, one step at a time."""
        while self._to_fill and self._asked < _STEPS_IN_FLIGHT * self._settings.step:
            line = next(iter(self._to_fill))
            del self._to_fill[line]
            if not (line.count or line.out):
                self._windows.pop(line, None)
            elif line.count and self._ask(self._window_of(line), now_ms):
                self._to_fill[line] = None

    def _ask(self, window: _Window, now_ms: int) -> bool:
        """Propose to unpack the next jobs of a line, if it needs some. Return whether it did."""
        packed = self._state.packed
        line = window.line
        first_ms = packed.first_due_ms(line)
        self._look_again(first_ms - self._lead_ms, now_ms)
        if first_ms > now_ms + self._lead_ms:
            return False
        missing = self._target - window.count_by(first_ms) - window.asked
        if missing < max(min(self._settings.step, self._target // 4), 1):
            return False
        room = self._state.room_to_unpack(line)
        is_stalled = not room
        if is_stalled:
            wanted = window.to_let_through(packed.out, self._context.timers.monotonic_ms())
            room = min(wanted, self._state.room_to_unpack(line, is_stalled=True))
        else:
            window.stalled_ms = None
        count = min(missing, self._settings.step, room - window.asked)
        until_ms = now_ms + self._settings.ahead_ms
        if count > 0:
            count = len(packed.first(line, until_ms, window.asked + count)) - window.asked
        if count <= 0:
            return False
        window.asked += count
        self._asked += count
        result = self._context.commit.propose(
            UnpackJobs(line.number, until_ms, count, is_stalled), weight=count
        )
        result.add_done_callback(partial(self._on_result, window, count))
        return True

    def _on_result(self, window: _Window, count: int, result: asyncio.Future[object]) -> None:
        error = result.exception()
        if self._closed:
            return
        window.asked -= count
        self._asked -= count
        if error is not None:  # `advance` tries again
            self._context.instruments.proposal_failed("unpacking", count)
            return
        self._to_fill[window.line] = None
        self._fill(self._now_ms())

    def backlogs(self, queue: str) -> list[PackedBacklog]:
        """Return the due jobs of a queue that are packed, by line."""
        packed = self._state.packed
        now_ms = self._now_ms()
        found: list[PackedBacklog] = []
        for line in packed.lines_of(queue):
            count = packed.due_count(line, now_ms)
            if not count:
                continue
            window = self._windows.get(line)
            first = None if window is None else next(iter(window.jobs), None)
            lacks_room = first is None and not self._state.room_to_unpack(line)
            if first is None or first.due_ms > now_ms:
                job = packed.copy_of(packed.first(line, now_ms, 1)[0][1])
                assert job is not None
                first = self._state.executions_of(job)[0]
            found.append(PackedBacklog(count, first, lacks_room))
        return found
