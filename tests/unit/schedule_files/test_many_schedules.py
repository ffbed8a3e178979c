"""Finding one schedule among many, and the counts and errors that many schedules affect."""

import msgspec
import pytest
from click.testing import CliRunner

from timeball.client import App, Cron, Every, Failure, NewJob, Overloaded, Retry, messages
from timeball.client.cli import main
from timeball.client.cli.top import overview
from timeball.client.definitions.job_names import schedule_job_name
from timeball.client.notifications import formats
from timeball.cluster.api.endpoints import schedules
from timeball.cluster.archive import backlog
from timeball.cluster.health import schedule_scan, unhealthy_schedules

NINE, HOUR = Cron("0 9 * * *"), 3_600_000


@pytest.fixture
def remind(cluster):
    @App("shop").task(name="remind")
    def remind() -> None: ...

    return remind


def put_many(client, count, **job):
    put = messages.JobPut(schedule=NINE, **job)
    jobs = tuple(messages.NamedJob(f"a{number:03}", put) for number in range(count))
    client.apply_schedules(messages.ScheduleApply(jobs))


def titles(client):
    return [each.title for each in client.findings().findings if each.subject == "schedules"]


@pytest.mark.parametrize("name", ["ann@example.com", "user:42", "Zoë", "x" * 70 + "y"])
def test_schedule_is_shown_found_and_paused_by_its_given_name(cluster, schedule, remind, name):
    remind.put_schedule(name, NINE)
    remind.put_schedule("other", NINE)
    [found] = cluster.client().schedules(search=name[1:].upper(), task="remind")
    assert found.given_name == name
    assert not list(cluster.client().schedules(search=name, task="another"))
    assert name[:20] in schedule(f"list --search {name}").stdout
    schedule(f"pause {name}")
    assert remind.get_schedule(name).paused
    remind.with_options(queue="eu").put_schedule(name, NINE)
    assert "several schedules are named" in schedule(f"resume {name}", code=1).output


def test_schedule_of_an_older_client_is_found_by_its_whole_name(cluster):
    job = cluster.client().put_job(schedule_job_name("default", "user:42"), schedule=NINE)
    assert [each.job_id for each in cluster.client().schedules(search="user:42")] == [job.job_id]


def test_forecast_prints_the_command_that_lists_its_busiest_minute(cluster, schedule, remind):
    for name, hour in (("ann", 9), ("bob", 9), ("cy", 7)):
        remind.put_schedule(name, Cron(f"0 {hour} * * *"))
    put_many(cluster.client(), 3)
    text = schedule("forecast --task remind").stdout
    assert "T09:00:00Z, with 2:" in text
    assert [line.count("#") for line in sorted(text.splitlines(), key=len) if "#" in line] == [
        20,
        40,
    ]
    listed = schedule(text.rpartition("timeball schedule ")[2]).stdout
    assert [name in listed for name in ("ann", "bob", ".cy", "a000")] == [True, True, False, False]


def test_soonest_schedule_is_shown_wherever_its_name_sorts(cluster, schedule, monkeypatch):
    put_many(cluster.client(), 3)
    cluster.client().put_job("zebra", schedule=Every(interval_ms=1_000))
    assert "zebra" in schedule("list --sort next_run --limit 1").stdout
    monkeypatch.setattr(overview, "MAX_ROWS", 2)
    read = cluster._run(overview.read_overview(cluster._cluster.client()))
    assert read.schedules[0].name == "zebra"


def test_list_that_stops_at_its_default_limit_says_so(cluster):
    put_many(cluster.client(), 51)
    assert "more than these 50" in CliRunner().invoke(main, ["job", "list"]).stderr
    assert not CliRunner().invoke(main, ["job", "list", "--limit", "60"]).stderr


def test_failing_schedule_is_found_behind_any_number_of_others(cluster, monkeypatch):
    monkeypatch.setattr(schedules, "MAX_SCANNED", 10)
    client = cluster.client()
    put_many(client, 120, queue="idle")
    client.put_job("zebra", schedule=Every(interval_ms=40_000), retry=Retry(max_attempts=1))
    cluster.advance(seconds=41)
    [run] = client.claim(worker="w").executions
    client.fail([Failure(run.execution_id, run.token)])
    expected = ["Schedule a000 and 119 more are blocked", "Schedule zebra is failing"]
    assert titles(client) == expected
    assert [each.name for each in client.schedules(health="failing")] == ["zebra"]

    monkeypatch.setattr(unhealthy_schedules, "MANY", 100)
    monkeypatch.setattr(schedule_scan, "MAX_SCAN_S", 0)
    assert titles(client)[-1] == "Not all schedules were checked"
    monkeypatch.setattr(schedule_scan, "MAX_SCAN_S", 6)
    assert titles(client) == expected


@pytest.mark.parametrize("examined", [1_000, 2])
def test_backlog_counts_only_what_is_due(cluster, monkeypatch, examined):
    monkeypatch.setattr(backlog, "MAX_EXAMINED", examined)
    client = cluster.client()
    put_many(client, 20, queue="users")
    client.create_many(
        [NewJob("mail")] * 4 + [NewJob("mail", schedule=messages.After(delay_ms=HOUR))]
    )
    cluster.advance(seconds=12)
    totals = [client.statistics(queue=queue).series[0].total for queue in (None, "mail", "users")]
    assert [(each.waiting, each.scheduled) for each in totals] == [(4, 25), (4, 5), (0, 20)]


def test_full_queue_names_its_schedules_if_they_fill_it(cluster, remind):
    client = cluster.client()
    client.update_queue("default", max_pending=3)
    put_many(client, 3)
    for refused in (client.create, lambda: client.put_job("more", schedule=NINE)):
        with pytest.raises(Overloaded, match="it has 3 schedules, and each always has its next"):
            refused()
    for view in list(client.schedules())[1:]:
        client.cancel(view.job_id)
        client.create()
    with pytest.raises(Overloaded, match="let jobs finish"):
        client.create()


def test_job_with_the_name_of_a_tasks_schedule_gets_a_warning(cluster, remind, caplog):
    def by_hand(name, task="remind"):
        return cluster.client().put_job(name, schedule=NINE, task=task).warnings

    remind.put_schedule("bob", NINE)
    remind.put_schedule("cy", NINE)
    assert "already has a schedule 'bob'" in by_hand("bob")[0]
    assert not by_hand("cy", "another")
    assert not by_hand("ann")
    remind.put_schedule("ann", NINE)
    assert "already has a schedule 'ann'" in caplog.text


def fail_a_run(cluster, remind):
    remind.put_schedule("ann@example.com", Every(interval_ms=40_000))
    cluster.advance(seconds=41)
    [run] = cluster.client().claim(worker="w", tasks=["remind"]).executions
    cluster.client().fail([Failure(run.execution_id, run.token, "Oops", "ill", non_retryable=True)])
    return run


@pytest.mark.parametrize(
    "when", [{"kind": "job_died"}, {"kind": "schedule_overdue", "for_ms": 1_000}]
)
def test_notification_shows_the_given_name_and_keeps_the_jobs(cluster, remind, when):
    client, condition = cluster.client(), messages.NotificationCondition(**when)
    client.put_notification_rule("r", condition, messages.NotificationJob(), group_ms=1_000)
    fail_a_run(cluster, remind)
    cluster.advance(seconds=10)
    [run] = client.claim(worker="w", queue="notifications").executions
    sent = msgspec.convert(run.payload["notification"], messages.Notification)
    assert sent.examples[0].name == schedule_job_name("default", "ann@example.com")
    assert sent.title.endswith(": ann@example.com")
    assert "\nann@example.com\n" in formats.plain_text(sent)
    assert ">ann@example.com</a>" in formats.html(sent)
    assert "`ann@\u200bexample.com`" in formats.slack_text(sent)


def test_kept_findings_do_not_quote_an_erased_error(cluster, remind, monkeypatch):
    monkeypatch.setattr(unhealthy_schedules, "MANY", 1)
    monkeypatch.setattr(schedule_scan, "MAX_SCAN_S", 0)
    client, run = cluster.client(), fail_a_run(cluster, remind)
    assert "Oops: ill" in str(client.findings())
    client.erase_jobs(run.execution_id)
    assert "Oops: ill" not in str(client.findings())
