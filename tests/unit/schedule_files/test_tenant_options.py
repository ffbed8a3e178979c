"""The command line and schedule files name a tenant as Python does."""

from support.commands_on_files import timeball
from timeball.client import Failure
from timeball.client.messages import Suspension


def run(words):
    return timeball(*words.split(), "--url", "http://127.0.0.1:1")


def test_commands_select_the_jobs_of_a_tenant(cluster):
    client = cluster.client()
    own, other = (client.create(tenant=tenant) for tenant in (42, 420))
    run("job create --tenant 42")
    assert "tenant 42 " in run(f"job get {own.job_id}").replace(":", "")
    found = run("execution search --tenant 42")
    assert (own.job_id in found, other.job_id in found) == (True, False)
    exported = run("execution export --tenant 42 --format jsonl")
    assert exported.count('"tenant":"42"') == exported.count('"tenant":') == 2
    run("job cancel --tenant 42 --yes")
    states = [(job.tenant, job.state) for job in client.jobs()]
    assert states == [("42", "cancelled"), ("420", "active"), ("42", "cancelled")]


def test_lists_show_tenants_if_they_have_any(cluster):
    client = cluster.client()
    lists = ["job list", "execution list", "execution search --state any"]
    client.create(queue="shared")
    assert not any("TENANT" in run(command) for command in lists)
    job = client.create(tenant="acme")
    [held] = client.claim(worker="w", queue="default").executions
    client.fail([Failure(held.execution_id, held.token, non_retryable=True)])
    run("job create --every 1h --name hourly --tenant acme")
    for command in [*lists, "dead list", "schedule list", f"execution get {job.execution_id}"]:
        assert {"tenant", "acme"} <= set(run(command).lower().split()), command


def test_commands_count_waiting_and_due_jobs_alike(cluster):
    client = cluster.client()
    client.create(tenant="acme")
    [held] = client.claim(worker="w", queue="default").executions
    client.suspend([Suspension(held.execution_id, held.token, delay_ms=60_000)])
    client.create(tenant="acme")
    run("job create --tenant acme --after 1h")
    assert "WAITING DUE RUNNING PAUSED SINCE acme 3 1 0" in run("tenant list")
    assert "waiting 3 suspended 1 due 1 running 0" in run("queue show default")
    assert "default active 3 1 0" in run("queue list")
    assert "default 3 1 0" in run("cluster")


def test_steps_of_a_file_get_the_tenant_of_their_schedule(cluster, tmp_path):
    file = tmp_path / "schedules.toml"
    file.write_text(
        'owner = "ops"\n[schedules.a]\nevery = "1m"\ntenant = 42\n'
        '[schedules.a.steps.one]\npayload = 1\n[schedules.a.steps.all]\npayload = 2\ntenant = ""\n'
    )
    run(f"schedule apply {file}")
    assert "a" in run("schedule list --tenant 42").split()
    file.write_text(run("schedule export"))
    assert "unchanged" in run(f"schedule apply {file}")
    cluster.advance(seconds=61)
    steps = {(job.payload, job.tenant) for job in cluster.client().jobs() if job.payload}
    assert steps == {(1, "42"), (2, None)}
