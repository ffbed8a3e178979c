"""Each way to be stuck shows in every place, and what an operator has asked for is no alarm."""

import asyncio
import json
import re

import pytest

from support import stuck
from support.alert_rules import RULES
from support.archive.history_nodes import history_nodes as history_nodes
from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from support.stuck import HOUR, QUEUE, SCENARIOS, SECOND, Site, order
from timeball.client import (
    NotificationCondition,
    NotificationJob,
    Success,
    Workflow,
    current_execution,
    task,
)
from timeball.client.cli.commands.queues import _format_details as queue_show
from timeball.client.messages import LimitUse, RateLimit, ServedQueue, StoreProblem
from timeball.client.testing import VirtualCluster
from timeball.cluster.api import routes
from timeball.cluster.background import conditions
from timeball.cluster.health import diagnosis
from timeball.cluster.health.wait_causes import STUCK_CAUSES, Cause
from timeball.cluster.services.scope import QueueScope, ScopedCall
from timeball.cluster.services.wait_reasons import reason_of_execution
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.wire.ids import decode_execution_id

pytestmark = pytest.mark.slow


def dashboard_query():
    panels = json.loads(RULES.with_name("grafana-dashboard.json").read_text())["panels"]
    (query,) = [one["targets"][0]["expr"] for one in panels if one["title"].startswith("Stuck")]
    return query.replace("$job", "timeball").replace("$queue", QUEUE)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    (tmp_path / "store").mkdir()
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path / "store"))
    async with (
        VirtualCluster(temporary_store=False, check_replays=False) as cluster,
        Site(cluster, tmp_path) as site,
    ):
        yield site


async def assert_no_alarm(site):
    assert await site.alarms() == []
    assert not any(one.stuck for one in (await site.client.queue(QUEUE)).wait_reasons)
    assert await site.notifications() == []
    await site.assert_queries({stuck.ALERTS: []})


@pytest.mark.parametrize("cause", STUCK_CAUSES, ids=lambda cause: cause.label)
async def test_each_way_to_be_stuck_is_reported_everywhere(site, cause):
    assert cause.label in SCENARIOS, "add its scenario to tests/support/stuck.py"
    job, left_ms = await SCENARIOS[cause.label](site), cause.stuck_after_ms
    if cause.is_intended:
        await site.cluster.advance(HOUR / 6)
        await assert_no_alarm(site)
        left_ms -= (await site.client.queue(QUEUE)).wait_reasons[0].waited_ms
    await site.cluster.advance(seconds=left_ms / 1_000 + 65)

    queue = await site.client.queue(QUEUE)
    reason = own = queue.wait_reason
    if cause is not Cause.SCHEDULE_PAUSED:  # which has no execution
        own = await site.client.wait_reason(job.execution_id)
        with pytest.raises(TimeoutError, match=re.escape(own.advice)):
            await order.result(site.client, job.execution_id, wait_ms=1_000)
    for one in reason, own:
        assert (one.cause, one.stuck, one.remedy) == (cause.label, True, cause.remedy)
    assert reason.advice in queue_show(queue)
    (finding,) = await site.alarms()
    assert (finding.cause, finding.severity) == (cause.label, cause.severity)
    messages = await site.notifications()
    assert len(messages) == (cause is not Cause.CLUSTER_PAUSED), "that pause stops them too"
    for text in finding.detail, *messages:
        assert text.startswith(reason.text)
        assert cause.remedy in text
    label = {"cause": cause.label}
    alert = {"alertname": "TimeballQueueStuck", "severity": cause.severity, "remedy": cause.remedy}
    alerts = [alert | label]
    if cause is Cause.KEY_HELD_BY_DEAD:
        alerts.append({"alertname": "TimeballDeadLetters", "severity": "warning"})
    await site.assert_queries(
        {stuck.ALERTS: alerts, f"count by (cause) ({dashboard_query()})": [label]}
    )


def test_the_reference_lists_every_cause_with_its_severity_and_remedy():
    page = (RULES.parents[1] / "docs/reference/stuck-jobs.md").read_text()
    rows = re.findall(r"(?m)^\| `(\w+)` \| .+ \| (\w+) \| (.+)\. \|$", page)
    assert rows == [(one.label, one.severity or "backlog", one.remedy) for one in Cause]


async def test_version_with_sleeping_runs_may_scale_to_zero(site):
    await stuck.missing_version(site, sleep_s=3_600)
    await assert_no_alarm(site)


async def test_key_that_is_paused_after_its_job_came_due_needs_no_worker(site):
    await site.client.set_limit("api", max_concurrency=1)
    await stuck.use_limit(site)
    await site.client.pause_limit("api", key="ann")
    await site.cluster.advance(HOUR)
    await assert_no_alarm(site)


async def test_queue_at_its_rate_may_scale_to_zero_and_is_a_backlog(site):
    await site.client.update_queue(QUEUE, rate_limit=RateLimit(executions=1, per=HOUR))
    worker = await site.start_worker()
    await (await site.submit()).result()
    await worker.stop()
    await site.submit()
    await site.cluster.advance(HOUR / 6)
    alert = {"alertname": "TimeballBacklogOld", "severity": "warning"}
    await site.assert_queries({stuck.ALERTS: [alert]})


async def test_paused_keys_hide_no_fault_in_their_queue(site, monkeypatch):
    monkeypatch.setattr(diagnosis, "MAX_EXAMINED", 1)
    await stuck.limit_paused(site)
    await site.client.create(queue=QUEUE, limits=[LimitUse("missing")])
    await site.submit()
    await site.cluster.advance(2 * SECOND)
    causes = [one.cause for one in (await site.client.queue(QUEUE)).wait_reasons]
    assert causes == ["limit_undeclared", "unknown_task", "limit_paused"]


async def test_paused_job_is_found_after_a_snapshot_until_it_is_resumed(site):
    job, loaded = await stuck.job_paused(site), StateMachine()
    loaded.load(list(site.node.group.state.dump()))
    assert [str(one.job.id) for one in loaded.durable.paused[QUEUE]] == [job.job_id]
    await job.resume()
    assert not site.node.group.state.durable.paused


async def test_hanging_jobs_that_fill_a_concurrency_limit_stall_their_queue(site):
    await site.client.update_queue(QUEUE, max_concurrency=1)
    job = await stuck.workers_stalled(site, concurrency=5)
    await site.cluster.advance(61 * SECOND)
    reason = await site.client.wait_reason(job.id)
    assert (reason.cause, reason.stuck) == ("workers_stalled", False)
    assert (await site.notifications())[0].startswith("At its limit of 1 running, and no job")


@task(queue="parents")
async def parent(acquires: bool = False) -> None:
    if acquires:
        await current_execution().acquire("quota", "missing")
    await current_execution().call("child", order.step())


async def test_timeout_names_the_stuck_child_but_only_to_a_caller_that_may_see_it(site):
    await site.start_worker(parent)
    job = await parent.submit(site.client)
    with pytest.raises(
        TimeoutError, match=r"It waits for \S+ in queue shop. No worker has the task"
    ):
        await job.result(wait=5 * SECOND)
    services = site.node.group.services
    execution = services.state.execution(*decode_execution_id(job.execution_id))
    assert reason_of_execution(ScopedCall(services, QueueScope(["parents"])), execution) is None


async def test_task_that_acquires_an_undeclared_limit_is_stuck(site):
    await site.start_worker(parent)
    job = await parent.submit(site.client, True)
    for wait in SECOND / 10, 90 * SECOND:
        with pytest.raises(TimeoutError, match="Limit 'missing' is not declared"):
            await job.result(wait=wait)
    assert [one.cause for one in await site.alarms()] == ["limit_undeclared"]


async def test_timeouts_of_requests_and_workflows_have_the_cause(site):
    with pytest.raises(TimeoutError, match="No worker has the task order"):
        await (await site.submit()).ask("status", wait=SECOND)
    with pytest.raises(TimeoutError, match="No worker has the task order"):
        await (await Workflow(order.step()).submit(site.client)).result(wait=SECOND)


async def test_result_still_times_out_on_an_older_server(monkeypatch):
    older = [each for each in routes.ENDPOINTS if not each.path.endswith("/wait-reason")]
    monkeypatch.setattr(routes, "ENDPOINTS", older)
    async with VirtualCluster() as cluster:
        with pytest.raises(TimeoutError, match=r"attempts used$"):
            await (await order.submit(cluster.client())).result(wait=SECOND)


@virtual
async def test_limited_key_gets_the_cause_without_the_name_of_a_limit(monkeypatch):
    monkeypatch.setattr(conditions, "WORKERS_KNOWN_MS", 0)
    nodes = await AuthNodes().start()
    tenant = nodes.client(await nodes.create_key("tenant", "admin", queues=[QUEUE, "alerts"]))
    job = await nodes.client().create(queue=QUEUE, limits=[LimitUse("secret")])
    condition = NotificationCondition("queue_stuck", for_ms=1_000)
    await tenant.put_notification_rule("r", condition, NotificationJob("tell", queue="alerts"))
    await asyncio.sleep(31)
    for shown in (
        await tenant.wait_reason(job.execution_id),
        await tenant.queue(QUEUE),
        await tenant.findings(),
        await tenant.claim(worker="w", queue="alerts"),
    ):
        assert "A named limit is not declared" in repr(shown)
        assert "secret" not in repr(shown)


@virtual
async def test_failover_does_not_clear_a_fault_whose_start_the_new_leader_has_missed(
    history_nodes, monkeypatch
):
    monkeypatch.setattr(conditions, "WORKERS_KNOWN_MS", 2_000)
    nodes = history_nodes("abc")
    client = await nodes.ready()
    condition = NotificationCondition("queue_stuck", for_ms=6_000)
    await client.put_notification_rule("r", condition, NotificationJob("tell"), group_ms=1_000)

    async def notified_within(wait_ms):
        problem = StoreProblem("/values", "down")
        await client.describe_worker("w", [ServedQueue(queue=QUEUE)], store_problem=problem)
        return (await client.claim(worker="n", queue="notifications", wait_ms=wait_ms)).executions

    (firing,) = await notified_within(9_000)
    await client.complete([Success(firing.execution_id, firing.token)])
    nodes.kill((await nodes.serving()).group.services.me.name)
    await nodes.serving()
    assert not await notified_within(5_000)
