"""Schedules in English."""

import pytest

from timeball.cluster.api.views.schedules import describe_timetable
from timeball.cluster.schedule.cron.description import describe_expression
from timeball.cluster.state.schema.definitions import At, Cron, Every, Timetable, Window

DESCRIPTIONS = {
    "@daily": "at 00:00 every day",
    "@hourly": "every hour",
    "* * * * *": "every minute",
    "*/5 * * * *": "every 5 minutes",
    "*/45 * * * *": "at minutes 0 and 45 of every hour",
    "17 * * * *": "at minute 17 of every hour",
    "0 */2 * * *": "every 2 hours",
    "0 9-17 * * 1-5": "every hour from 09:00 to 17:00 on Monday to Friday",
    "*/10 0-5,22,23 * * *": "every 10 minutes from 00:00 to 05:59 and from 22:00 to 23:59",
    "5 */3 * * *": "at minute 5 in hours 0, 3, 6, 9, 12, 15, 18 and 21",
    "30 6,18 * * 6,7": "at 06:30 and 18:30 on Saturday and Sunday",
    "0 3 1,15 * fri": "at 03:00 on days 1 and 15 of the month, and also on Friday",
    "0 3 */10 * fri": "at 03:00 on days 1, 11, 21 and 31 of the month if it is Friday",
    "0 3 1-31 * fri": "at 03:00 every day",
    "0 3 * 6-8 *": "at 03:00 every day in June to August",
    "@yearly": "at 00:00 on day 1 of the month in January",
    "0 0 L,15W * *": "at 00:00 on the weekday nearest day 15 and the last day of the month",
    "0 0 * * 1#2,5L": "at 00:00 on the second Monday and the last Friday of the month",
    "*/15 * * * * *": "every 15 seconds",
    "*/15 5 * * * *": "every 15 seconds of minute 5 of every hour",
    "7 * * * * *": "at second 7 of every minute",
    "7 5 4 * * *": "at 04:05:07 every day",
}


@pytest.mark.parametrize("expression", DESCRIPTIONS)
def test_cron_expression_is_described_in_english(expression):
    assert describe_expression(expression) == DESCRIPTIONS[expression]


def test_schedule_description_lists_its_rules_and_bounds():
    rules = (Every(5_400_000, 0), Every(60_000, 0), Cron("0 3 * * *", "Asia/Tokyo"), At((0, 1)))
    timetable = Timetable(rules, max_runs=3, exclusions=(Window("* 0 * * *"),))
    assert describe_timetable(timetable) == (
        "Every 1 hour and 30 minutes; every minute; at 03:00 every day (Asia/Tokyo);"
        " at 1970-01-01T00:00:00.000Z and 1 later time, at most 3 times, with 1 exclusion"
    )


def test_unparsable_cron_expression_is_described_verbatim():
    assert describe_timetable(Timetable((Cron("soon"),))) == "Cron soon (UTC)"
