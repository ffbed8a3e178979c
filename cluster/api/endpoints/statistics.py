"""The endpoint that reports statistics over time."""

from typing import Annotated, Final, cast, get_args

from msgspec import Meta
from msgspec.structs import asdict

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.archive import queries
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.history.lookups import history_status
from timeball.cluster.wire.query import QUEUE, TASK_OR_EMPTY, Parameter, number_parameter
from timeball.cluster.wire.timestamps import render_timestamp

endpoints = Endpoints("history")

_MINUTE_MS = 60_000
_HOUR_MS = 3_600_000
_DAY_MS = 86_400_000
STEPS_MS: Final = (
    *(1_000, 5_000, 10_000, 30_000),
    *(_MINUTE_MS * n for n in (1, 2, 5, 10, 30)),
    *(_HOUR_MS * n for n in (1, 3, 6, 12)),
    *(_DAY_MS * n for n in (1, 2, 5, 10)),
)
"""The steps to choose from if the request names none."""
DEFAULT_BUCKETS: Final = 180
MAX_CELLS: Final = 20_000
"""The most buckets in a response, over all series."""
_STEP: Final = Parameter(
    "step_ms",
    Annotated[int, Meta(ge=1_000, le=10 * _DAY_MS, multiple_of=1_000)],
    f"The length of a bucket. Default: one that gives about {DEFAULT_BUCKETS} or fewer.",
)
_TRUNCATED: Final = "the oldest buckets were left out: ask for a longer step, or for one queue"
_SERIES = number_parameter("limit", range(1, 101), "Maximum number of series.", 20)


@endpoints.get(
    "/v1/history/statistics",
    summary="Get counts by outcome, fire lag, duration and backlog over time",
    description="""
    Each series has one bucket per step, and a `total`. A step is whole seconds, up to 10 days, and
    is aligned to the epoch, so days are UTC days. A series has at most 2,000 buckets, and a
    response at most 20,000. There is no series if the archive cannot be read.
    docs/reference/archive.md says how far back each step reaches.

    A bucket counts the executions that ended in it, and their `failed_attempts`. A dead letter that
    is `replayed` counts once more when it ends, so subtract that number from the outcomes to get
    the number of executions. `fire_lag_ms` and `duration_ms` are percentiles, within 4 %, of each
    execution's last attempt or resumption.

    `scheduled` and `leased` are the highest numbers of such executions, and `suspended` and
    `backlog` those of the scheduled ones that are and are not suspended. `due` counts those whose
    time had come. While over 1,000 are due, a queue's figure may include its delayed jobs. All are
    null without a sample, and for a task. Only the 100 fullest queues are sampled, and the series
    of any other has `backlog_is_partial`.
    """,
    permission=permissions.READ,
    parameters=(
        Parameter("after", messages.Instant, "The range's start. Default: an hour before its end."),
        Parameter("before", messages.Instant, "The range's end. Default: now."),
        _STEP,
        QUEUE,
        TASK_OR_EMPTY,
        Parameter("group_by", messages.StatisticsGroup, "Return a series per queue or per task."),
        _SERIES,
    ),
    replies={200: Reply(messages.Statistics, "The series, the busiest first.")},
)
async def get_statistics(call: ApiCall) -> messages.Statistics:
    services = call.services
    await call.wait_until_fresh()
    now_ms = services.now_ms()
    query = _parse(call, now_ms)
    call.require_access(query.queue)
    try:
        found = await services.archive.statistics(query)
        status = history_status(call, from_ms=query.from_ms)
    except ArchiveUnavailable as error:
        # Only the archive has statistics. The response is then empty, and `history` says why.
        found = queries.Statistics(query.from_ms, query.before_ms, [])
        status = history_status(call, str(error))
    if found.truncated:
        status = messages.HistoryStatus(state="incomplete", detail=_TRUNCATED)
    elif status.state == "complete" and not _is_kept(query.step_ms, now_ms - query.from_ms):
        kept = f"{_kept_ms(query.step_ms) // _HOUR_MS:,} hours"
        detail = f"statistics in steps of {query.step_ms} ms reach back {kept}; older are empty"
        status = messages.HistoryStatus(state="incomplete", detail=detail)
    return messages.Statistics(
        start_at=render_timestamp(found.from_ms),
        # Rounding up to a whole step may have passed the last time that can be rendered.
        end_at=render_timestamp(min(found.before_ms, messages.MAX_INSTANT_MS)),
        step_ms=query.step_ms,
        series=[await _series_view(call, series) for series in found.series],
        history=status,
        applied_index=services.applied_index,
        warnings=call.query.warnings(),
    )


def _parse(call: ApiCall, now_ms: int) -> queries.StatisticsQuery:
    query = call.query
    before_ms = query.timestamp("before")
    after_ms = query.timestamp("after")
    if before_ms is None:
        # The end is exclusive, and the range must include the present millisecond.
        before_ms = max(now_ms, after_ms or 0) + 1
    if after_ms is None:
        after_ms = max(before_ms - _HOUR_MS, 0)
    if after_ms >= before_ms:
        raise InvalidRequest.at("after", "the range is empty: it must be earlier than `before`")
    step_ms = query.number(_STEP) or _step_ms(after_ms, before_ms, now_ms)
    if step_ms % 1_000:
        raise InvalidRequest.at("step_ms", f"expected whole seconds, got {step_ms} ms")
    # Stored buckets are aligned to the epoch and cannot be split, so the range is widened.
    from_ms = after_ms - after_ms % step_ms
    before_ms = before_ms + -before_ms % step_ms
    group_by = query.choice("group_by", get_args(messages.StatisticsGroup))
    limit = query.number(_SERIES)
    buckets = (before_ms - from_ms) // step_ms
    most = min(queries.MAX_BUCKETS, MAX_CELLS // (limit if group_by else 1))
    if buckets > most:
        remedy = "a shorter range or a longer step" + (", or a lower limit" if group_by else "")
        detail = f"that gives {buckets:,} buckets, and the maximum is {most:,}: ask for {remedy}"
        raise InvalidRequest.at("step_ms" if "step_ms" in query else "after", detail)
    return queries.StatisticsQuery(
        from_ms=from_ms,
        before_ms=before_ms,
        step_ms=step_ms,
        queue=query.queue(),
        task=query.text(TASK_OR_EMPTY),
        scope=call.patterns,
        group_by=cast("messages.StatisticsGroup | None", group_by),
        limit=limit,
    )


def _step_ms(after_ms: int, before_ms: int, now_ms: int) -> int:
    """Choose the shortest step that gives few enough buckets, and that is kept long enough."""
    for step_ms in STEPS_MS:
        fits = (before_ms - after_ms) // step_ms <= DEFAULT_BUCKETS
        # Aligning the range may move its start back by up to one step.
        if fits and _is_kept(step_ms, now_ms - after_ms + step_ms):
            return step_ms
    return STEPS_MS[-1]


def _is_kept(step_ms: int, age_ms: int) -> bool:
    return age_ms <= _kept_ms(step_ms)


def _kept_ms(step_ms: int) -> int:
    # A step can be added up only from stored buckets whose width divides it.
    return max(kept for width, kept in queries.RESOLUTIONS.items() if step_ms % width == 0)


async def _series_view(call: ApiCall, series: queries.Series) -> messages.StatisticsSeries:
    await call.services.time_slice.begin()
    buckets = [_bucket_view(bucket) for bucket in series.buckets]
    total = _bucket_view(series.total)
    return messages.StatisticsSeries(
        name=series.name, total=total, buckets=buckets, backlog_is_partial=series.backlog_is_partial
    )


def _bucket_view(bucket: queries.Bucket) -> messages.StatisticsBucket:
    fields = asdict(bucket)
    fields["start_at"] = render_timestamp(fields.pop("start_ms"))
    fields["backlog"] = bucket.scheduled if bucket.backlog is None else bucket.backlog
    for name in ("fire_lag_ms", "duration_ms"):
        fields[name] = fields[name] and messages.Percentiles(**asdict(fields[name]))
    return messages.StatisticsBucket(**fields)
