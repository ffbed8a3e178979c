"""Commands that change one part of a schedule, and their warnings about days and times."""

import pytest

from support.commands_on_files import timeball
from timeball import Cron

KEPT = "--tz Asia/Tokyo --overlap skip --catch-up all --exclude-date 2040-12-24 --max-runs 9"
OPTIONS = "--cron @daily --tz Asia/Tokyo --overlap skip --catch-up all"
HEAD = 'owner = "ops"\n[schedules.a]\n'


def run(words, code=0):
    return timeball(*words.split(), "--url", "http://127.0.0.1:1", code=code)


def test_option_alone_changes_nothing_else(jobs):
    run(f"job create --name a {OPTIONS}")
    for option in ("--exclude-date 2040-12-24", "--exclude-date 2040-12-31", "--max-runs 9"):
        assert "Warning" not in run(f"job update --name a {option}")
    saved = jobs()["a"].schedule
    assert (saved.overlap, saved.catch_up, saved.max_runs) == ("skip", "all", 9)
    (exclusion,) = saved.exclude
    assert (exclusion.dates, exclusion.time_zone) == (["2040-12-24", "2040-12-31"], "Asia/Tokyo")


@pytest.mark.parametrize("times", ["--every 7d", "--months 1", "--every 7d --after-end"])
def test_exclusion_alone_keeps_the_times_of_an_interval(cluster, jobs, times):
    run(f"job create --name a {times}")
    before = jobs()["a"].next_fires
    cluster.advance(hours=1)
    run("job update --name a --exclude-date 2040-12-24")
    assert jobs()["a"].next_fires == before


@pytest.mark.parametrize(
    ("before", "edit", "after"),
    [
        (f"--cron @daily {KEPT}", "--cron @hourly", f"--cron @hourly {KEPT}"),
        (f"--cron @daily {KEPT}", "--cron @hourly --cron @daily", None),
        (f"--cron @daily {KEPT}", "--months 2", None),
        (f"--every 7d --immediately {KEPT}", "--every 14d", f"--every 14d --immediately {KEPT}"),
        (f"--cron @daily {KEPT}", "--tz Asia/Seoul", f"--cron @daily {KEPT} --tz Asia/Seoul"),
        (f"--every 7d {KEPT}", "--tz Asia/Seoul", f"--every 7d {KEPT} --tz Asia/Seoul"),
        (
            f"--cron @daily {KEPT}",
            "--every 1h --overlap allow",
            f"--every 1h {KEPT} --overlap allow",
        ),
        (
            "--every 1h --after-end --max-runs 3",
            "--every 2h",
            "--every 2h --after-end --max-runs 3",
        ),
        ("--every 1h --overlap buffer_all", "--every 1h --after-end", "--every 1h --after-end"),
    ],
)
def test_update_keeps_what_it_does_not_name(jobs, before, edit, after):
    run(f"job create --name a {before}")
    assert "Warning" not in run(f"job update --name a {edit}")
    run(f"job create --name b {after or f'{edit} {KEPT}'}")
    assert jobs()["a"].schedule == jobs()["b"].schedule


def test_whole_schedule_removes_options(cluster, jobs):
    run(f"job create --name a --cron @daily {KEPT}")
    run("job update --name a --schedule " + '{"type":"cron","expression":"@hourly"}')
    assert jobs()["a"].schedule == Cron("@hourly", "Asia/Tokyo", overlap="skip", catch_up="all")
    once = cluster.client().create().job_id
    assert "recurring" in run(f"job update {once} --exclude-date 2040-12-24", code=2)


def test_schedule_is_skipped_and_paused_by_its_name(cluster, jobs):
    run("job create --name a --cron @daily")
    second = cluster.client().job_by_name("a").next_fires[1]
    run("schedule skip a")
    assert jobs()["a"].next_fires == [second]
    assert "2040-01-01" in run("schedule pause a --until 2040-01-01T00:00Z")
    assert "paused until 2040-01-01" in run("schedule list")


@pytest.mark.parametrize(("option", "catch_up"), [("", "all"), ("--catch-up one", "one")])
def test_buffer_all_survives_an_export(schedule, jobs, option, catch_up):
    run(f"job create --name a --cron @daily --overlap buffer_all {option}")
    assert "1 unchanged" in schedule("apply s.toml", schedule("export").stdout).stdout
    assert (jobs()["a"].schedule.overlap, jobs()["a"].schedule.catch_up) == ("buffer_all", catch_up)


@pytest.mark.filterwarnings("default::timeball.client.UsageWarning")
def test_months_from_another_day_in_utc_get_a_warning(schedule):
    start = "2035-03-01T00:00:00+01:00"
    file = f"{HEAD}months = 1\nstart = {start}\n"
    assert "s.toml: a: start: months count in UTC" in schedule("apply s.toml", file).stderr
    assert schedule("apply s.toml", file + 'time_zone = "UTC"').stderr == ""
    assert run(f"job create --months 1 --start {start}").count("day 28 and not day 1") == 1


@pytest.mark.parametrize(
    ("keys", "zone"),
    [
        ('every = "14d"', "Europe/Berlin"),
        ('every = "14d"\ncalendar = false', None),
        ('every = "14d"\nafter_end = true', None),
        ('every = "12h"', None),
    ],
)
def test_whole_days_from_a_start_follow_the_default_zone(schedule, jobs, keys, zone):
    start = "start = 2035-03-01T09:00:00+01:00"
    file = f'{HEAD}{keys}\n{start}\n[defaults]\ntime_zone = "Europe/Berlin"'
    assert schedule("apply s.toml", file).stderr == ""
    assert getattr(jobs()["a"].schedule, "time_zone", None) == zone
