"""Lays an overview out for a terminal of a given size. All text is escaped and clipped here."""

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import NamedTuple

from timeball.client.cli import health, output
from timeball.client.cli.columns import clip
from timeball.client.cli.top.overview import MAX_ROWS, RANGE_MS, STEP_MS, Overview
from timeball.client.messages import Severity, StatisticsBucket
from timeball.client.messages.cluster import LONG_WAIT_MS

_BARS = "▁▂▃▄▅▆▇█"
_CHART_LEFT = 24
"""The columns of a chart's name and latest value, before its bars."""
_MIN_SECTION_LINES = 4
"""A section is not shortened below its heading, two rows and the count of the others."""
_COLOURS: dict[Severity, str | None] = {"critical": "red", "warning": "yellow", "info": None}


class Line(NamedTuple):
    """One line of the screen, without control characters."""

    text: str
    colour: str | None = None
    bold: bool = False


def render(overview: Overview, width: int, height: int | None, notice: str = "") -> list[Line]:
    """Return at most `height` lines of at most `width` columns. `notice` goes below the title."""
    view = overview.cluster
    time = datetime.fromtimestamp(overview.time_ms / 1_000).astimezone()
    up = f"{sum(node.connected for node in view.nodes)}/{len(view.nodes)} nodes"
    title = f"{time:%H:%M:%S}  {view.cluster}  leader {view.leader or 'none'}  {up}"
    head = [Line(title, bold=True)]
    attention = _attention(overview)
    if notice:  # the overview is stale, so it must not say that nothing needs attention
        head.append(Line(notice, "red", bold=True))
    elif not attention:
        attention = [_without_findings(overview)]
    sections = [
        attention,
        _charts(overview, width),
        _queues(overview, width),
        _workers(overview, width),
        _schedules(overview, width),
    ]
    lines = head + _stack([each for each in sections if each], height and height - len(head))
    return [line._replace(text=clip(line.text, width)) for line in lines[:height]]


def _stack(sections: list[list[Line]], height: int | None) -> list[Line]:
    """Put a blank line before each section. Shorten the longest, then drop the last, to fit."""
    sizes = [len(section) for section in sections]
    while height is not None and sum(sizes) + len(sizes) > height and sizes:
        longest = max(sizes)
        if longest > _MIN_SECTION_LINES:
            # Of equally long sections, the lowest on the screen gives up a line.
            lowest = max(at for at, size in enumerate(sizes) if size == longest)
            sizes[lowest] -= 1
        elif len(sizes) > 1:
            sizes.pop()
        else:
            break
    lines: list[Line] = []
    for section, size in zip(sections, sizes, strict=False):
        if size < len(section):
            section = [*section[: size - 1], Line(f"and {len(section) - size + 1} more")]
        lines += [Line(""), *section]
    return lines


def _attention(overview: Overview) -> list[Line]:
    lines = [Line(f"! Cannot read {k}: {v}", "yellow") for k, v in overview.errors.items()]
    # If the findings could not be read, the cluster's view still shows the worst problems.
    if overview.attention is None:
        return [Line(f"! {text}", "red") for text in health.problems(overview.cluster)] + lines
    findings = overview.attention.findings
    total = overview.attention.total
    if total > len(findings):
        lines.append(Line(f"! {total - len(findings):,} less urgent findings are left out"))
    listed = []
    for each in findings:
        text = f"{each.title}. {each.detail}" if each.detail else each.title
        listed.append(Line(f"! {text}", _COLOURS[each.severity]))
    return listed + lines


def _without_findings(overview: Overview) -> Line:
    """The table of queues marks one as stuck before its wait is long enough for a finding."""
    for queue in overview.queues or ():
        reason = queue.wait_reason
        if reason is not None and reason.stuck and reason.waited_ms < LONG_WAIT_MS:
            return Line(f"Queue {queue.name} may be stuck, but it is too early to tell.")
    return Line("Nothing needs attention.", "green")


def _charts(overview: Overview, width: int) -> list[Line]:
    if overview.statistics is None:
        return []
    history = overview.statistics.history
    lines = [Line(history.detail, "yellow")] if history.state in ("incomplete", "degraded") else []
    if not overview.statistics.series:
        return lines
    buckets = overview.statistics.series[0].buckets[-RANGE_MS // STEP_MS :]
    step_s = overview.statistics.step_ms / 1_000
    measures: dict[str, tuple[Callable[[StatisticsBucket], float], Callable[[float], str]]] = {
        "succeeded": (lambda b: b.succeeded / step_s, "{:,.1f}/s".format),
        "failures": (lambda b: b.failed_attempts / step_s, "{:,.1f}/s".format),
        "p99 lag": (lambda b: b.fire_lag_ms.p99 if b.fire_lag_ms else 0, _length),
        "due": (lambda b: b.waiting or 0, "{:,.0f}".format),
    }
    for name, (measure, show) in measures.items():
        columns = max(width - _CHART_LEFT, 1)
        values = [measure(bucket) for bucket in buckets[-columns:]] or [0]
        top = max(values) or 1
        bars = "".join(_BARS[round(value / top * 7)] if value else " " for value in values)
        text = f"{name:<10}{show(values[-1]):>12}  {bars if width > _CHART_LEFT else ''}"
        lines.append(Line(text.rstrip()))
    return lines


def _queues(overview: Overview, width: int) -> list[Line]:
    if overview.queues == []:  # None means that they could not be read
        return [Line("No job is waiting or running. Submit one: timeball job create")]
    rows = []
    for queue in sorted(overview.queues or (), key=lambda q: (-(q.ready or 0), -q.leased)):
        due_ms = queue.oldest_due_ms
        oldest = None if due_ms is None else _length(max(overview.time_ms - due_ms, 0))
        counts = (queue.ready, queue.leased, queue.dead, oldest, queue.scheduled)
        rows.append((queue.name, *counts, health.queue_state(queue)))
    return _table(("queue", "due", "running", "dead", "oldest", "waiting", "state"), rows, width)


def _workers(overview: Overview, width: int) -> list[Line]:
    rows = [
        (each.name, each.running, each.concurrency, each.instruction or "active", each.queues)
        for each in sorted(overview.workers or (), key=lambda each: -each.running)
    ]
    return _table(("worker", "running", "slots", "state", "queues"), rows, width)


def _schedules(overview: Overview, width: int) -> list[Line]:
    rows = []
    # "~" sorts after every timestamp, so the schedules without a next run come last.
    for each in sorted(overview.schedules or (), key=lambda each: each.next_at or "~"):
        following: str = each.state
        if each.next_at is not None:
            next_ms = datetime.fromisoformat(each.next_at).timestamp() * 1_000
            following = f"in {_length(max(next_ms - overview.time_ms, 0))}"
        last = (each.recent[0].state or each.recent[0].fate) if each.recent else None
        rows.append((each.shown_name or each.job_id, following, last, each.description))
    return _table(("schedule", "next", "last", "runs"), rows, width)


def _table(headings: Sequence[str], rows: Sequence[Sequence[object]], width: int) -> list[Line]:
    if not rows:
        return []
    named = [(clip(str(name), max(width // 3, 8)), *rest) for name, *rest in rows]
    heading, *lines = output.table(headings, named, width=width).split("\n")
    partial = f"Only {MAX_ROWS} {headings[0]}s were read; there may be more."
    # The note precedes the table, because `_stack` shortens a section from its end.
    notes = [Line(partial, "yellow")] if len(rows) >= MAX_ROWS else []
    return [*notes, Line(heading, bold=True), *map(Line, lines)]


def _length(length_ms: float) -> str:
    for unit, size_ms in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)):
        if length_ms >= 2 * size_ms:  # from one unit on, 119 s would show as "1m"
            return f"{length_ms // size_ms:.0f}{unit}"
    return f"{length_ms:.0f}ms"
