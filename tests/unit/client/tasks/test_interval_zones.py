"""Intervals whose day or time of day depends on a time zone, and the signature of `Every`."""

import inspect
from datetime import datetime, timedelta
from functools import partial
from zoneinfo import ZoneInfo

import pytest

from timeball.client import App, Cron, Every, UsageWarning, current_execution
from timeball.client.testing import RecordingCluster

BERLIN, FORTNIGHT = "Europe/Berlin", timedelta(weeks=2)
MIDNIGHT = datetime.fromisoformat("2035-03-01T00:00+01:00")
NINE = MIDNIGHT.replace(hour=9)

pytestmark = pytest.mark.filterwarnings("error::timeball.client.UsageWarning")


def local_times(zone, schedule):
    times = []

    @App("shop", time_zone=zone).task(name="bill")
    def bill():
        times.append(f"{current_execution().scheduled_at_local:%m-%d %H:%M}")

    with RecordingCluster(start="2035-02-28T00:00Z") as cluster:
        bill.put_schedule("ann", schedule)
        cluster.advance(days=35)
    return times


@pytest.mark.parametrize("first", [{"start": MIDNIGHT}, {"anchor": MIDNIGHT.isoformat()}])
def test_months_from_another_day_in_utc_keep_their_times_and_warn(first):
    with pytest.warns(UsageWarning, match="day 28 and not day 1.*time_zone"):
        assert local_times(None, Every(months=1, **first)) == ["02-28 23:00", "03-28 23:00"]


@pytest.mark.parametrize(
    ("zone", "first"),
    [
        (BERLIN, {"start": NINE}),
        (BERLIN, {"anchor": NINE.isoformat()}),
        (None, {"start": NINE.astimezone(ZoneInfo(BERLIN))}),
        ("America/New_York", {"start": NINE.astimezone(ZoneInfo(BERLIN))}),
    ],
)
def test_weeks_keep_their_time_of_day_in_the_zone_of_their_start_or_app(zone, first):
    times = local_times(zone, Every(FORTNIGHT, **first))
    assert times == ["03-01 09:00", "03-15 09:00", "03-29 09:00"]


@pytest.mark.parametrize("make", [partial(Every, FORTNIGHT), partial(Cron, "0 9 * * *")])
def test_schedule_of_a_plain_client_has_the_zone_of_its_start(make):
    with RecordingCluster(start="2035-02-28T00:00Z") as cluster:
        client = cluster.client()
        put = client.put_job("x", schedule=make(start=NINE.astimezone(ZoneInfo(BERLIN))))
        assert client.job(put.job_id).schedule.time_zone == BERLIN


@pytest.mark.parametrize(
    ("zone", "schedule", "last"),
    [
        (BERLIN, Every(months=1, start=MIDNIGHT), "04-01 00:00"),
        (None, Every(months=1, start=NINE), "04-01 08:00"),
        (BERLIN, Every(FORTNIGHT, start=NINE, time_zone=BERLIN), "03-29 09:00"),
        (BERLIN, Every(FORTNIGHT, start=NINE, time_zone="UTC"), "03-29 08:00"),
        (BERLIN, Every(FORTNIGHT, start=NINE.replace(second=7)), "03-29 10:00"),
        (BERLIN, Every(timedelta(hours=12), start=NINE), "04-03 22:00"),
        (BERLIN, Every(FORTNIGHT, start=NINE.astimezone(ZoneInfo("UTC"))), "03-29 10:00"),
        (BERLIN, Every(FORTNIGHT), "03-28 02:00"),
        ("Asia/Tokyo", Every(FORTNIGHT, start=NINE), "03-29 17:00"),
        (None, Every(FORTNIGHT, start=NINE), "03-29 08:00"),
    ],
)
def test_interval_that_loses_no_chosen_time_keeps_its_times(zone, schedule, last):
    assert local_times(zone, schedule)[-1] == last


def test_signatures_have_what_one_can_pass():
    assert {"interval", "months", "time_zone", "after_end", "immediately", "jitter"} <= set(
        inspect.signature(Every).parameters
    )
    assert inspect.signature(Every).bind(months=1).arguments == {"months": 1}
    assert {"jitter", "catch_up_window"} <= set(inspect.signature(Cron).parameters)
