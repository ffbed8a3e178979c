"""Schedules as users of other schedulers write them: each works, warns, or gets its spelling."""

import warnings
from datetime import UTC, datetime, timedelta

import pytest
from dateutil import rrule

from timeball import Cron, Every, task
from timeball.client import (
    At,
    AtRule,
    CronRule,
    EveryRule,
    InvalidRequest,
    ScheduleWarning,
    Union,
    WindowExcluded,
    validate_schedule,
)
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)


@task
def remind(): ...


@pytest.fixture
async def client():
    async with VirtualCluster(start="2027-01-01T00:00:00Z") as cluster:
        yield cluster.client()


def warning_of(expression):
    with warnings.catch_warnings(action="ignore"):
        return "".join(validate_schedule(Cron(expression)))


@pytest.mark.parametrize(
    ("expression", "remedy"),
    [
        ("0 9 1-7 * tue", "use '0 9 * * tue#1'"),
        ("0 9 8-14,22-28 1,7 Friday", "use '0 9 * 1,7 fri#2,fri#4'"),
        ("0 9 25-31 * 5", "use '0 9 * * friL'"),
        ("0 9 2-8 * mon", "a weekday such as tue"),
        (
            "0 9 30 * *",
            "skipped: February. To use the last day of such a month, use Every(months=1",
        ),
        ("0 9 15,29 * *", "February, except in leap years"),
        ("0 9 31 */3 *", "skipped: April."),
    ],
)
def test_surprising_days_get_a_warning_with_the_remedy(expression, remedy):
    assert remedy in warning_of(expression)


def test_days_that_mean_what_they_say_get_no_warning():
    days = (
        "28-31 * *",
        "*/10 * *",
        "31 12 *",
        "29 2 *",
        "31 1,3 *",
        "L * *",
        "1,15 * 5",
        "1-7 * *",
    )
    assert not any(warning_of(f"0 9 {each}") for each in (*days, "1-7 * */7", "* * tue#1"))
    assert not validate_schedule(Cron("@daily", exclude=[WindowExcluded("* * 31 * *")]))


async def test_put_and_preview_warn_in_python_and_in_their_responses(client):
    for expression, remedy in (("0 9 1-7 * tue", "tue#1"), ("0 9 30 * *", "months=1")):
        with pytest.warns(ScheduleWarning, match=remedy):
            responses = [
                await client.put_job("billing", schedule=Cron(expression)),
                await client.preview_schedule(Cron(expression)),
            ]
        assert all(remedy in response.warnings[0] for response in responses)


async def test_crons_idiom_for_the_first_monday_is_read(client):
    preview = await client.preview_schedule(Cron("0 9 */100,1-7 * 1"), count=2)
    assert [fire.local[:10] for fire in preview.fires] == ["2027-01-04", "2027-02-01"]


def test_union_takes_whole_schedules():
    union = Union([Cron("0 9 * * *", "Asia/Tokyo"), Every(HOUR), At(5)], overlap="skip")
    assert union.schedules == [CronRule("0 9 * * *", "Asia/Tokyo"), EveryRule(HOUR), AtRule([5])]


@pytest.mark.parametrize(
    ("arguments", "remedy"),
    [
        (([Cron("@daily", max_runs=3)],), "Union([...], max_runs=...)"),
        ((["@daily"],), "Cron('@daily')"),
        (([Every(months=1)],), "a job of its own"),
        ((Cron("@daily"), Cron("@hourly")), "takes one list"),
    ],
)
def test_union_of_anything_else_gets_the_spelling(arguments, remedy):
    with pytest.raises(TypeError) as refused:
        Union(*arguments)
    assert remedy in str(refused.value)


@pytest.mark.parametrize(
    ("bare", "spelling"),
    [
        ("0 9 * * *", "use Cron('0 9 * * *')"),
        (HOUR, "use Every(timedelta(seconds=3600))"),
        ([Cron("@daily")], "use Union([...])"),
        ("FREQ=WEEKLY;INTERVAL=2", "use Every(timedelta(weeks=2), start="),
        (
            rrule.rrule(rrule.MONTHLY, datetime(2027, 1, 5, 9), byweekday=rrule.TU(1)),
            "0 9 * * tue#1",
        ),
    ],
)
async def test_bare_value_gets_its_spelling_wherever_a_schedule_goes(client, bare, spelling):
    with pytest.raises(TypeError) as put:
        remind.put_schedule("x", bare)
    with pytest.raises(TypeError) as declared:
        task(schedule=bare)(lambda: None)
    with pytest.raises(InvalidRequest) as sent:
        await client.put_job("x", schedule=bare)
    assert all(spelling in str(refused.value) for refused in (put, declared, sent))


@pytest.mark.parametrize(
    ("rule", "spelling"),
    [
        ("RRULE:FREQ=WEEKLY;INTERVAL=2;BYDAY=TU", "Every(timedelta(weeks=2), start=..., time_zone"),
        ("FREQ=YEARLY;COUNT=3", "Every(months=12, start=..., time_zone=..., max_runs=3)"),
        ("FREQ=MINUTELY;INTERVAL=90", "Every(timedelta(minutes=90))"),
        ("FREQ=WEEKLY;BYDAY=MO,WE;BYHOUR=9;BYMINUTE=30", "Cron('30 9 * * mon,wed'"),
        ("DTSTART:20270101T071500Z\nRRULE:FREQ=MONTHLY;BYMONTHDAY=1,-1", "Cron('15 7 1,L * *'"),
        ("FREQ=MONTHLY;BYDAY=MO,TU,WE,TH,FR;BYSETPOS=-1", "Cron('0 0 LW * *'"),
        ("FREQ=YEARLY;BYMONTH=11;BYDAY=4TH", "Cron('0 0 * 11 thu#4'"),
        ("FREQ=MONTHLY;BYDAY=FR;BYMONTHDAY=13", "no equivalent"),
        ("FREQ=MONTHLY;INTERVAL=2;BYDAY=1MO", "no equivalent"),
        ("FREQ=YEARLY;BYWEEKNO=20", "no equivalent"),
    ],
)
def test_rrule_is_refused_with_its_spelling(rule, spelling):
    with pytest.raises(InvalidRequest, match="RRULE") as refused:
        validate_schedule(Cron(rule))
    assert spelling in str(refused.value)


async def test_check_without_a_cluster_refuses_what_a_node_refuses_in_the_same_words(client):
    for schedule in (
        *map(Cron, ("61 * * * *", "0 0 30 2 *", "", "daily", "0 9 * * * backup.sh")),
        Cron("@daily", "Europe/Berln"),
        Cron("@daily", max_runs=0),
        Union([Cron("@daily"), Cron("* * *")]),
        Every(HOUR, exclude=[WindowExcluded("* 24 * * *")]),
        Every(HOUR, time_zone="Europe/Berlin"),
        Every(months=1, start=datetime(2027, 1, 31)),
    ):
        with pytest.raises(InvalidRequest) as local:
            validate_schedule(schedule)
        with pytest.raises(InvalidRequest) as remote:
            await client.preview_schedule(schedule)
        assert local.value.errors == remote.value.errors


def test_check_without_a_cluster_accepts_the_spellings_that_a_node_accepts():
    assert validate_schedule(Cron(" 0 22-2 * * Saturday ", "asia/calcutta")) == []
    assert validate_schedule(Every(months=1, start=datetime(2027, 1, 31, tzinfo=UTC))) == []
