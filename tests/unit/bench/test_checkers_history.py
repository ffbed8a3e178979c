"""The history survives its writer being killed, and nominal times are enumerated correctly."""

from pathlib import Path

import msgspec
import pytest

from timeball.bench.verify.checkers import nominal_times
from timeball.bench.verify.history import (
    HandlerStarted,
    HistoryReader,
    JobAcknowledged,
    Recorder,
    read_history,
)
from timeball.bench.verify.run import instant_ms
from timeball.client.messages import At, Cron, DatesExcluded, Every, Schedule

T0 = 1_764_480_000_000


def started(at_us: int, source: str = "w1") -> HandlerStarted:
    return HandlerStarted(at_us=at_us, source=source, execution_id="1-1", token=7)


def test_history_files_are_merged_by_time_and_keep_every_field(tmp_path: Path) -> None:
    ack = JobAcknowledged(
        at_us=2,
        source="client",
        request_id="r",
        job_id="1",
        status="created",
        sent_us=1,
        schedule=Every(interval_ms=500, anchor=T0),
    )
    with Recorder(tmp_path / "a", "w1") as one, Recorder(tmp_path / "b", "client") as two:
        one.record(started(1))
        one.record(started(3))
        two.record(ack)
    assert read_history([tmp_path / "b", tmp_path / "a"]) == [started(1), ack, started(3)]


def test_history_ignores_a_torn_last_line_but_rejects_other_corruption(tmp_path: Path) -> None:
    path = tmp_path / "a"
    with Recorder(path, "w1") as recorder:
        recorder.record(started(1))
    whole = path.read_bytes()
    path.write_bytes(whole + whole[:20])
    assert read_history([path]) == [started(1)]
    path.write_bytes(whole[:20] + b"\n" + whole)
    with pytest.raises(msgspec.DecodeError):
        read_history([path])


def test_history_reader_returns_only_new_complete_events(tmp_path: Path) -> None:
    path = tmp_path / "a"
    reader = HistoryReader(path)
    assert reader.read() == []
    with Recorder(path, "w1") as recorder:
        recorder.record(started(1))
        assert reader.read() == [started(1)]
        assert reader.read() == []
        recorder.record(started(2))
        assert reader.read() == [started(2)]


def test_history_event_is_written_before_record_returns(tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "a", "w1")
    recorder.record(started(1))
    assert read_history([tmp_path / "a"]) == [started(1)]
    recorder.close()


def creation(
    schedule: Schedule | None, sent_ms: int = T0, fires: list[str] | None = None
) -> JobAcknowledged:
    return JobAcknowledged(
        job_id="1",
        request_id="r",
        status="created",
        schedule=schedule,
        sent_us=sent_ms * 1000,
        at_us=sent_ms * 1000 + 1,
        next_fires=fires or [],
    )


@pytest.mark.parametrize(
    ("schedule", "sent", "until", "expected"),
    [
        (Every(interval_ms=400, anchor=T0), T0, T0 + 1_300, [400, 800, 1_200]),
        (Every(interval_ms=400, anchor=T0 - 100), T0, T0 + 900, [300, 700]),
        (Every(interval_ms=400, anchor=T0 + 1_000), T0, T0 + 1_500, [1_000, 1_400]),
        (
            Every(interval_ms=400, anchor="2025-11-30T05:20:00Z", until=T0 + 900),
            T0,
            T0 + 5_000,
            [400, 800],
        ),
        (Cron("* * * * * *"), T0, T0 + 3_000, [1_000, 2_000, 3_000]),
        (Cron("* * * * * *"), T0 + 1, T0 + 1_999, [1_000]),
        (Cron("*/2 * * * * *"), T0 + 1_000, T0 + 6_000, [2_000, 4_000, 6_000]),
        (Cron("0 * * * * *"), T0 - 1, T0 + 60_000, [0, 60_000]),
        (Cron("* * * * * *", until=T0 + 1_500), T0, T0 + 9_000, [1_000]),
        (Cron("* * * * *", "Asia/Kathmandu"), T0, T0 + 130_000, [60_000, 120_000]),
    ],
)
def test_nominal_times_are_enumerated_for_each_schedule_type(
    schedule: Schedule, sent: int, until: int, expected: list[int]
) -> None:
    assert [n - T0 for n in nominal_times(creation(schedule, sent), until)] == expected


def test_interval_without_an_anchor_starts_at_the_time_the_cluster_returned() -> None:
    job = creation(Every(interval_ms=500), fires=["2025-11-30T05:20:00.507Z"])
    assert [n - T0 for n in nominal_times(job, T0 + 1_600)] == [507, 1_007, 1_507]


@pytest.mark.parametrize(
    "schedule",
    [
        None,
        At(T0),
        Every(interval_ms=500),
        Cron("0 0 1 * *"),
        Cron("0 * * * *", "Europe/Berlin"),
        Every(interval_ms=500, anchor=T0, start=T0 + 5),
        Every(interval_ms=500, anchor=T0, max_runs=3),
        Cron("* * * * * *", exclude=[DatesExcluded(["2025-11-30"])]),
    ],
)
def test_unsupported_schedule_is_rejected(schedule: Schedule | None) -> None:
    with pytest.raises(ValueError, match="cannot enumerate"):
        list(nominal_times(creation(schedule), T0 + 1_000))


def test_timestamp_without_a_utc_offset_is_rejected() -> None:
    assert instant_ms("2025-11-30T05:20:00.507+00:00") == T0 + 507
    with pytest.raises(ValueError, match="no offset"):
        instant_ms("2025-11-30T05:20:00")
