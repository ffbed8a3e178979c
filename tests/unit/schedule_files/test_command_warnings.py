"""Commands say when a name is new, and what a deletion undoes."""

import pytest

from support.commands_on_files import timeball
from timeball.client import App, Every, Worker, use_client
from timeball.client.messages import NotificationJob


def run(words, code=0):
    return timeball(*words.split(), "--url", "http://127.0.0.1:1", code=code)


@pytest.mark.parametrize("command", ["pause", "drain", "set --max-concurrency 1"])
def test_changing_a_queue_that_nothing_has_used_says_that_it_is_new(cluster, command):
    client, app = cluster.client(), App("shop", queue="served")
    app.task(name="send")(lambda: None)
    with cluster.working(lambda client: Worker(client, tasks=app)):
        cluster.advance(seconds=1)
    client.create(queue="mail")
    client.cancel(client.create(queue="finished").job_id)
    cluster.advance(seconds=10)
    assert "queue 'zebra' is new" in run(f"queue {command} zebra")
    for used in ("mail", "finished", "served"):
        assert "is new" not in run(f"queue {command} {used}")


@pytest.mark.usefixtures("cluster")
def test_setting_an_unknown_limit_says_that_it_is_new():
    assert "limit 'zebra' is new" in run("limits set zebra --max-concurrency 1")
    assert "is new" not in run("limits set zebra --max-concurrency 2")


def test_deleting_a_limit_first_names_its_paused_keys_and_its_app(cluster):
    app = App("shop")
    app.limit("tenant", max_concurrency=1)
    app.task(name="send")(lambda: None)
    with cluster.working(lambda client: Worker(client, tasks=app)):
        cluster.advance(seconds=1)
        run("limits pause tenant --key acme")
        run("limits set tenant --key other --max-concurrency 2")
        asked = run("limits delete tenant", code=1)
        assert asked.index("app 'shop' declares") < asked.index("Delete limit tenant")
        assert asked.index("key 'acme' is paused") < asked.index("Delete limit tenant")
        assert "key 'acme' is paused" in run("limits delete tenant --yes")
    run("limits set plain --max-concurrency 1")
    assert run("limits delete plain --yes") == "deleted limit plain"


def test_deleting_a_notification_rule_names_its_owner(cluster):
    job = NotificationJob(queue="alerts")
    cluster.client().put_notification_rule("dead", "job_died", job, owner="crontab")
    assert "'crontab' manages rule dead" in run("notify delete dead")


def test_cancelling_a_declared_schedule_says_what_starts_it_again(cluster, schedule):
    app = App("shop")
    app.task(name="report", schedule=Every(interval_ms=3_600_000))(lambda: None)
    with cluster.working(lambda client: Worker(client, tasks=app)):
        cluster.advance(seconds=1)
    [declared] = cluster.client().schedules()
    assert "starts again when that code changes" in run(f"job cancel {declared.job_id}")
    text = 'owner = "ops"\n[schedules.nightly]\nevery = "1h"\ntask = "report"'
    schedule("apply s.toml", text)
    assert "'ops' manages schedule nightly" in run("job cancel --name nightly")
    schedule("apply s.toml", text)
    assert cluster.client().job_by_name("nightly").state == "active"


def test_cancelling_the_schedule_of_a_user_does_not_claim_that_a_deploy_restores_it(cluster):
    remind = App("shop").task(name="remind")(lambda: None)
    with use_client(cluster.client()):
        job_id = remind.put_schedule("ann", Every(interval_ms=3_600_000)).job_id
    ended = "Schedule default.ann has ended, and gets no further runs."
    assert run(f"job cancel {job_id}") == f"job {job_id} is cancelled {ended}"


def test_only_a_bulk_move_says_how_a_schedule_moves(cluster):
    cluster.client().create(queue="mail", schedule=Every(interval_ms=3_600_000))
    cancelled = run("job cancel --queue mail --dry-run")
    assert "cancel the schedule" in cancelled
    assert "moves" not in cancelled
    assert "moves with its task" in run("job move --queue mail --to post --dry-run")


@pytest.mark.usefixtures("cluster")
def test_backup_into_a_missing_directory_says_to_create_it(tmp_path):
    refused = run(f"cluster backup {tmp_path}/backups/", code=1)
    assert f"there is no directory {tmp_path}/backups; create or mount it" in refused
