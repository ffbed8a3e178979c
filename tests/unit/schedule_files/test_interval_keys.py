"""The options of an interval in schedule files and on the command line."""

import pytest

ZONE = 'time_zone = "Europe/Berlin"'
EXCLUDE = "exclude = [{ dates = [2030-12-24] }]"
FILE = f"""
owner = "shop"
[schedules.sprint]
every = "2w"
start = 2030-01-01T09:00:00+01:00
{ZONE}
[schedules.bill]
months = 1
start = 2030-01-31T09:00:00+01:00
{ZONE}
[schedules.poll]
every = "5m"
after_end = true
immediately = true
[schedules.daily]
every = "1d"
calendar = true
{ZONE}
{EXCLUDE}
"""


def test_file_with_intervals_is_applied_and_exported_without_a_change(schedule):
    created = schedule("apply s.toml", FILE).stdout
    assert "Every 2 weeks on Tuesday at 09:00 (Europe/Berlin)" in created
    assert "Every month on day 31 (or the last day) at 09:00 (Europe/Berlin)" in created
    assert "5 minutes after the previous run ends, and once when it is created" in created
    assert "daily: Every day at " in created
    assert "4 unchanged" in schedule("apply s.toml").stdout
    assert "4 unchanged" in schedule("apply out.toml", schedule("export").stdout).stdout


@pytest.mark.parametrize(("key", "zone"), [("", "Europe/Berlin"), ("calendar = false", None)])
def test_zone_beside_exclusions_is_that_of_whole_days_too(schedule, jobs, key, zone):
    assert schedule("apply s.toml", FILE.replace("calendar = true", key)).stderr == ""
    assert getattr(jobs()["daily"].schedule, "time_zone", None) == zone


@pytest.mark.parametrize(
    ("words", "shown"),
    [
        ("--every 2w --start 2030-03-19T08:00Z --tz Europe/Berlin", "2030-04-02T09:00:00+02:00"),
        ("--months 1 --start 2030-01-31T08:00Z --tz Europe/Berlin", "2030-02-28T09:00:00+01:00"),
        ("--every 1d --calendar --tz Asia/Tokyo --exclude-date 2030-12-24", "+09:00"),
        ("--every 1d --tz Asia/Tokyo --exclude-date 2030-12-24", "every 1d (Asia/Tokyo)"),
        ("--every 5m --after-end --immediately", "count from the end of the previous run"),
    ],
)
def test_command_line_previews_an_interval(schedule, words, shown):
    assert shown in schedule(f"preview {words}").output


def test_command_line_refuses_options_of_an_interval_for_other_schedules(schedule):
    assert "with one --every" in schedule("preview --cron @daily --after-end", code=2).output
    assert "cannot be combined" in schedule("preview --every 1d --months 1", code=2).output
