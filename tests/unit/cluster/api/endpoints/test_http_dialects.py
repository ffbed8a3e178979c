"""Schedules as users of other schedulers write them: accepted, warned of, or translated."""

import re
from datetime import UTC, datetime

import pytest

from timeball.cluster.schedule import zones
from timeball.cluster.schedule.cron.expression import CronExpression

SECONDS = 1_900_000_000
THIRTIETH = {"type": "cron", "expression": "0 9 30 * *"}


async def preview(api, expression="@daily", zone="UTC"):
    schedule = {"type": "cron", "expression": expression, "time_zone": zone}
    return await api.request("POST", "/v1/schedules/preview", {"schedule": schedule, "count": 30})


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("0 0 * * sat-sun", "0 0 * * 6,0"),
        ("0 0 * * FRI-MON", "0 0 * * 5,6,0,1"),
        ("0 0 * * mon-sun", "0 0 * * *"),
        ("0 0 * * 6-0", "0 0 * * 6,0"),
        ("0 0 * * 7-2", "0 0 * * 0,1,2"),
        ("0 0 * * fri-tue/2", "0 0 * * 5,0,2"),
        ("0 22-2 * * *", "0 22,23,0,1,2 * * *"),
        ("0 21-5/4 * * *", "0 21,1,5 * * *"),
        ("0 0 30-2 nov-feb *", "0 0 30,31,1,2 11,12,1,2 *"),
        ("*/60 * * * *", "0 * * * *"),
        ("5/60 */24 * */12 *", "5 0 * 1 *"),
        ("0-59/60 * * * * *", "0 * * * * *"),
        ("0 0 */31 * *", "0 0 1 * *"),
        ("0 0 * * monday", "0 0 * * 1"),
        ("0 0 * Sept,December Tues-Thursday", "0 0 * 9,12 2-4"),
        ("0 0 * * fridayL,Monday#2", "0 0 * * 5L,1#2"),
        ("0 0 * * *\n", "0 0 * * *"),
        ("\ufeff0\u00a00 1, 15 * *\r\n", "0 0 1,15 * *"),
        ("'@daily'\n", "0 0 * * *"),
    ],
)
async def test_common_cron_spellings_give_the_same_times_as_their_standard_form(
    api, written, meant
):
    reply = await preview(api, written)
    assert reply.status == 200, reply.body
    assert reply.body["fires"] == (await preview(api, meant)).body["fires"]
    assert "warnings" not in reply.body


async def test_cron_spellings_are_normalised_before_they_are_written_to_the_log(api):
    window = {"type": "window", "expression": "* 22-5 * * *\n"}
    schedule = {"expression": "0 9 * * saturday-sunday", "time_zone": "europe/berlin"}
    await api.create({"type": "cron", **schedule, "exclude": [window]})
    timetable = api.proposed[0].jobs[0].timetable
    for part in (*timetable.rules, *timetable.exclusions):
        CronExpression(part.expression)
        assert part.time_zone in zones.zone_names()
    assert timetable.rules[0].expression == "0 9 * * 6,0"


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("CRON_TZ=Asia/Tokyo 0 6 * * *", r"robfig.*'0 6 \* \* \*'.*time_zone to 'Asia/Tokyo'"),
        ("cron(0 12 ? * 2-6 *)", r"AWS.*use '0 12 \? \* mon-fri'"),
        ("0 12 * * ? 2030", r"AWS.*use '0 12 \* \* \?', and limit it to 2030"),
        ("rate(5 minutes)", "AWS.*interval_ms 300000"),
        ("0 15 10 ? * 6#3 *", r"Quartz.*use '0 15 10 \? \* fri#3'"),
        ("H/15 H(2-4) * * *", r"Jenkins.*'\*/15 2 \* \* \*'.*jitter_ms"),
        ("Mon..Fri 09:00", "systemd"),
        ("*-*-* 01:35:00", r"systemd.*use '35 1 \* \* \*'"),
        ("OnCalendar=Sat..Sunday 10:00:05 UTC", r"'5 0 10 \* \* sat-7' with the time_zone 'UTC'"),
        ("*:0/15", r"use '0/15 \* \* \* \*'"),
        ("Mon *-*-01..07 04:00", r"use '0 4 \* \* mon#1'"),
        ("2035-*~01", r"use '0 0 L \* \*', and limit it to 2035"),
        ("quarterly", r"use '0 0 1 1,4,7,10 \*'"),
        ("Fri *-*-13 12:00", "systemd.*no equivalent"),
        ("0 0 12 ? * 2", r"Quartz.*'0 0 12 \? \* mon' for those of Quartz.*'0 0 12 \? \* tue'"),
        ("0 5 * * * Europe/Amsterdam", r"'0 5 \* \* \*' and set time_zone to 'Europe/Amsterdam'"),
        ("0 0 5 * * monday UTC", r"'0 0 5 \* \* monday' and set time_zone to 'UTC'"),
        ("@daily America/New_York", r"'@daily' and set time_zone to 'America/New_York'"),
        ("0 5 * * * bin/backup", r"crontab line.*'0 5 \* \* \*'"),
        ("daily", "use '@daily'"),
        ("0 5 * * * /usr/bin/backup", r"crontab line.*'0 5 \* \* \*'"),
        ("0 9 * * 1-5 backup", r"crontab line, leave out the command: '0 9 \* \* 1-5'"),
        ("0 9 * * monday monitor --all", r"leave out the command: '0 9 \* \* monday'"),
        ("*/90 * * * *", "type every"),
        ("0 0 */31 * mon", "out of range"),
    ],
)
async def test_foreign_cron_dialect_is_rejected_with_its_name_and_an_equivalent(
    api, written, message
):
    reply = await preview(api, written)
    assert reply.field == "schedule.expression"
    assert re.search(message, reply.body["detail"]), reply.body["detail"]


@pytest.mark.parametrize(
    ("written", "name"),
    [
        ("europe/berlin", "Europe/Berlin"),
        ("America/New York\n", "America/New_York"),
        ("utc", "UTC"),
        ("Z", "UTC"),
        ("+00:00", "UTC"),
    ],
)
async def test_time_zone_names_are_case_insensitive(api, written, name):
    assert (await preview(api, zone=written)).body["schedule"]["time_zone"] == name


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("UTC+2", "'Etc/GMT-2' for always 2 h ahead of UTC"),
        ("-05:00", "'Etc/GMT+5' for always 5 h behind UTC"),
        ("+05:30", "name a place"),
        ("Berlin", "did you mean 'Europe/Berlin'"),
        ("Europe/Berln", "did you mean 'Europe/Berlin'"),
    ],
)
async def test_utc_offset_or_misspelled_time_zone_is_rejected_with_a_suggestion(
    api, written, message
):
    reply = await preview(api, zone=written)
    assert reply.field == "schedule.time_zone"
    assert message in reply.body["detail"]


async def test_every_response_warns_of_surprising_days(api):
    body = {"schedule": THIRTIETH}
    previewed = (await api.request("POST", "/v1/schedules/preview", body)).body
    created = (await api.request("POST", "/v1/jobs", body)).body
    changed = (await api.request("PATCH", f"/v1/jobs/{created['job_id']}", body)).body
    batch = await api.request(
        "POST", "/v1/jobs/batch", {"jobs": [{}, body]}, prefer="return=minimal"
    )
    [second] = batch.body["results"]
    for answer in (previewed, created, changed, (await api.put("bill", THIRTIETH)).body, second):
        [warning] = answer["warnings"]
        assert "schedule.expression: a month without day 30" in warning


@pytest.mark.parametrize(
    ("expression", "is_refused"),
    [
        ("0 0 12 * * 6#3", True),
        ("0 12 ? * 6L", True),
        ("0 0 12 ? * MON-FRI", False),
        ("0 0 12 ? * fri#3", False),
        ("0 0 12 ? * 0-4", False),
        ("0 0 12 ? * */2", False),
        ("0 0 12 * * 2-6", False),
        ("0 12 * * 2-6", False),
    ],
)
async def test_expression_is_refused_only_if_quartz_would_read_it_differently(
    api, expression, is_refused
):
    assert (await preview(api, expression)).status == (400 if is_refused else 200)


async def test_timestamp_in_epoch_seconds_causes_a_warning_in_every_time_field(api):
    job = await api.create({"type": "cron", "expression": "@yearly"})
    union = {"type": "union", "schedules": [{"type": "at", "times": [SECONDS * 1000, SECONDS]}]}
    every = {"type": "every", "interval_ms": 1_000, "start": SECONDS}
    for method, target, body, field in [
        ("POST", "/v1/jobs", {"schedule": {"type": "at", "time": SECONDS}}, "schedule.time"),
        ("POST", "/v1/jobs", {"expires_at": SECONDS}, "expires_at"),
        ("POST", "/v1/jobs", {"schedule": union}, "schedule.schedules[0].times[1]"),
        ("POST", "/v1/schedules/preview", {"schedule": every}, "schedule.start"),
        ("POST", f"/v1/jobs/{job}/backfill", {"start": 1, "until": SECONDS}, "until"),
        ("POST", "/v1/dead/purge-matching", {"died_before": SECONDS}, "died_before"),
        ("GET", f"/v1/jobs?created_after={SECONDS}", None, "created_after"),
        ("GET", f"/v1/executions?due_before={SECONDS}", None, "due_before"),
        ("GET", f"/v1/dead?died_after={SECONDS}", None, "died_after"),
    ]:
        [warning] = (await api.request(method, target, body)).body["warnings"]
        assert warning.startswith(f"{field}: {SECONDS} looks like epoch seconds")
        assert warning.endswith(f"use {SECONDS}000")


async def test_timestamp_formats_of_other_languages_are_accepted(api):
    noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
    for time, form in [(noon, "msgpack"), ("2030-01-01T13:00+01:00[Europe/Berlin]", "json")]:
        body = {"schedule": {"type": "at", "time": time}}
        reply = await api.request("POST", "/v1/jobs", body, form=form)
        assert reply.body["next_fires"] == ["2030-01-01T12:00:00.000Z"]
    unescaped = await api.request("GET", "/v1/jobs?created_before=2099-01-01T13:00:00+01:00")
    assert len(unescaped.body["jobs"]) == 2


async def test_msgpack_timestamp_in_a_payload_is_returned_as_text_in_json(api):
    body = {"payload": {"at": datetime(2030, 1, 1, 12, tzinfo=UTC)}}
    job = (await api.request("POST", "/v1/jobs", body, form="msgpack")).body["job_id"]
    view = (await api.request("GET", f"/v1/jobs/{job}")).body
    assert view["payload"] == {"at": "2030-01-01T12:00:00Z"}


async def test_a_json_body_may_have_a_byte_order_mark(api):
    assert (await api.request("POST", "/v1/jobs", b'\xef\xbb\xbf{"priority": 1}')).status == 201
