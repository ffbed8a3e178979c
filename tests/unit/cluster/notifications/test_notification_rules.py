"""Notification rules on whole nodes in virtual time, through the public client."""

import asyncio
from datetime import timedelta

import msgspec
import pytest

from support.auth_nodes import ADMIN
from support.raft_harness import virtual
from timeball.client import (
    Conflict,
    Every,
    Failure,
    InvalidRequest,
    NewJob,
    NotFound,
    Notification,
    Overloaded,
    PermissionDenied,
    Retry,
    Success,
    task,
)
from timeball.client import NotificationCondition as When
from timeball.client import NotificationJob as Job
from timeball.client.messages import DeclaredTask, Hold, NewStep, TaskDeclarations, TaskDefinition
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.endpoints import notifications as views
from timeball.cluster.background import conditions, notifier
from timeball.cluster.health import diagnosis
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import notifications

pytestmark = pytest.mark.slow

TELL = Job("tell")
ONCE = Retry(max_attempts=1)


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch):
    monkeypatch.setattr(conditions, "WORKERS_KNOWN_MS", 4_000)
    monkeypatch.setattr(views, "LATE_MS", 2_000)


async def claim(client, queue="notifications", wait_ms=0):
    claimed = await client.claim(worker="w", queue=queue, max_executions=100, wait_ms=wait_ms)
    return claimed.executions


async def receive(client, after_s=2.5, queue="notifications"):
    """Deliver the notifications that exist after a while."""
    await asyncio.sleep(after_s)
    leases = await claim(client, queue)
    if leases:
        await client.complete([Success(one.execution_id, one.token) for one in leases])
    return [msgspec.convert(one.payload["args"]["notification"], Notification) for one in leases]


async def fail_all(client, queue, message="boom", output=""):
    leases = await claim(client, queue, 2_000)
    await client.fail(
        [
            Failure(one.execution_id, one.token, "Oops", message, non_retryable=True, output=output)
            for one in leases
        ]
    )
    return [one.execution_id for one in leases]


async def kill(client, count=1, queue="mail", **job):
    await client.create_many([NewJob(queue=queue, **job)] * count)
    return await fail_all(client, queue)


async def put(client, condition="job_died", job=TELL, name="r", **options):
    return await client.put_notification_rule(name, condition, job, **{"group_ms": 1_000} | options)


async def only_rule(client):
    (rule,) = await client.notification_rules(consistency="strong")
    return rule


async def titles(client):
    return [one.title for one in (await client.findings()).findings]


@virtual
async def test_first_death_is_reported_at_once_and_a_flood_is_grouped_and_cleared(history_nodes):
    client = await history_nodes(keep=100).ready()
    await put(client, group_ms=timedelta(seconds=4), ui_url="https://jobs.example.com/ui")
    (first_id,) = await kill(client, payload={"task": "charge", "args": {"order": 1042}})
    (first,) = await receive(client, 1.1)
    assert (first.title, first.count, first.status) == ("1 job died: charge", 1, "firing")
    assert first.url == "https://jobs.example.com/ui/#/dead?queue=mail&task=charge"
    (example,) = first.examples
    assert (example.id, example.error_type, example.message) == (first_id, "Oops", "boom")
    assert example.arguments == "order=1042"

    await kill(client, 50, task="charge")
    await kill(client, task="nightly")
    assert await receive(client, 1) == []
    rule = await only_rule(client)
    assert (rule.state, rule.count, rule.unreported) == ("firing", 52, 51)
    (second,) = await receive(client, 4)
    assert (second.title, second.total) == ("51 more jobs died: charge, nightly", 52)
    assert [one.count for one in second.examples] == [1, 1, 48, 1]
    (cleared,) = await receive(client, 20)
    assert (cleared.status, cleared.count, cleared.total) == ("cleared", 0, 52)
    rule = await only_rule(client)
    assert (rule.state, rule.last_notification.state) == ("ok", "succeeded")


@virtual
async def test_pause_between_notifications_grows_while_deaths_go_on(history_nodes):
    client = await history_nodes().ready()
    await put(client)
    received = []
    for _ in range(20):
        await kill(client)
        received += await receive(client, 1)
    assert len(received) <= 6
    received += await receive(client, 7)
    assert sum(one.count for one in received) == 20


@virtual
async def test_filters_select_the_deaths_that_a_rule_counts(history_nodes):
    client = await history_nodes().ready()
    filters = {"queues": ["ma*"], "tasks": ["a"], "tags": ["vip"], "schedules": ["nightly"]}
    for name, patterns in filters.items():
        await put(client, When("job_died", **{name: patterns}), name=name)
    await kill(client, 1, "mail")
    await kill(client, 2, "other", task="a")
    await kill(client, 3, "other", task="ab", tags=("vip", "x"))
    job = await client.put_job("nightly", queue="other", schedule=Every(interval_ms=3_600_000))
    await client.trigger_job(job.job_id)
    await fail_all(client, "other")
    counts = {rule.name: rule.count for rule in await client.notification_rules()}
    assert counts == {"queues": 1, "tasks": 2, "tags": 3, "schedules": 1}


@pytest.mark.parametrize(
    ("old", "new", "state", "reported"),
    [
        ({"queues": ["mail", "shop"]}, {"queues": ["billing"]}, "ok", []),
        ({"tasks": ["a", "b"]}, {"tasks": ["c*"]}, "ok", []),
        ({}, {"queues": ["shop"]}, "firing", ["2 more jobs died: b"]),
        ({"queues": ["mail", "shop"]}, {"tasks": ["a"]}, "firing", ["1 more job died: a"]),
        ({"queues": ["mail"]}, {"queues": ["m*", "shop"]}, "firing", ["1 more job died: a"]),
    ],
)
@virtual
async def test_edited_rule_reports_only_what_it_still_watches(
    history_nodes, old, new, state, reported
):
    client = await history_nodes().ready()
    await put(client, When("job_died", **old), group_ms=5_000)
    await kill(client, 1, "mail", task="a")
    assert len(await receive(client, 1.1)) == 1
    await kill(client, 1, "mail", task="a")
    await kill(client, 2, "shop", task="b")
    await put(client, When("job_died", **new), group_ms=5_000)
    assert (await only_rule(client)).state == state
    assert [one.title for one in await receive(client, 6)] == reported


@virtual
async def test_moved_rule_forgets_a_stuck_queue_and_its_undelivered_notification(history_nodes):
    client = await history_nodes().ready()
    await put(client, When("queue_stuck", queues=["old"], for_ms=1_000))
    await client.create(queue="old")
    await asyncio.sleep(8)
    assert (await only_rule(client)).subjects == ("old",)
    await put(client, When("queue_stuck", queues=["new"], for_ms=1_000))
    assert (await only_rule(client)).state == "ok"
    assert await receive(client) == []


@virtual
async def test_notification_is_created_once_when_the_leader_changes(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    await put(client, send_cleared=False)
    received = []
    for delay_s in (0.0, 0.999, 1.001):  # before, while and after the leader reports them
        await kill(client, 7)
        await asyncio.sleep(delay_s)
        leader = (await nodes.serving()).group.services.me.name
        nodes.kill(leader)
        await kill(client, 3)
        await nodes.start(leader)
        received += await receive(client, 3)
    received += await receive(client, 6)
    assert sum(one.count for one in received) == 30
    await asyncio.sleep(0.5)
    assert len({node.group.state.digest() for node in nodes.nodes.values()}) == 1


@virtual
async def test_repeated_or_outdated_decision_creates_no_second_notification(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    await put(client, group_ms=60_000)
    services = (await nodes.serving()).group.services
    await kill(client, 2)
    decision = notifier.decide_events(services, services.state.notification_rules["r"])
    await kill(client, 3)  # after the leader has read the rule
    assert await services.propose(decision)
    assert [one.count for one in await receive(client, 0)] == [2]
    assert not await services.propose(decision)
    assert (await only_rule(client)).unreported == 3

    copy = StateMachine()
    copy.load(list(services.state.dump()))
    assert copy.notification_rules == services.state.notification_rules


@virtual
async def test_dead_notification_notifies_nobody_but_needs_attention(history_nodes):
    client = await history_nodes().ready()
    await put(client, name="r")
    await put(client, job=Job("tell", queue="second"), name="s")
    await kill(client)
    await asyncio.sleep(1.5)
    await fail_all(client, "notifications")
    await fail_all(client, "second")
    assert await receive(client, 8) + await receive(client, 0, "second") == []
    await kill(client, 6, tags=(notifications.NOTIFICATION_TAG,))  # pushes it out of memory
    assert await receive(client) == []  # the tag suffices, without the header of a real one
    assert "A notification of rule r has not been delivered" in await titles(client)
    await client.send_test_notification("r")
    assert [one.status for one in await receive(client, 0)] == ["test"]
    assert "A notification of rule r has not been delivered" not in await titles(client)


async def test_job_that_a_notification_enqueues_notifies_nobody():
    received = []

    @task(retry=ONCE)
    async def send(text: str) -> None:
        raise ConnectionError(text)

    @task(queue="notifications")
    async def page(notification: Notification) -> None:
        received.append(notification.count)
        await send.aenqueue(notification.title)

    async with VirtualCluster(tasks=[send, page]) as cluster:
        await put(cluster.client(), job=Job(page.name))
        await send.aenqueue("from-notification")
        await asyncio.sleep(10)
        assert (await cluster.client().queue("default")).dead == 2
    assert received == [1]


@virtual
async def test_undelivered_notifications_do_not_pile_up_and_go_to_a_new_receiver(history_nodes):
    client = await history_nodes().ready()
    await put(client)
    await put(client, When("queue_stuck", for_ms=1_000), Job("tell", queue="other"), "stuck")
    for _ in range(4):
        await kill(client)
        await client.send_test_notification("r")
        await asyncio.sleep(2)
    assert (await client.queue("notifications")).scheduled == 2
    assert "A notification of rule r has not been delivered" in await titles(client)
    assert await receive(client, 0, "other") == [], "only notifications wait in that queue"

    await put(client, job=Job("tell", queue="other"))
    assert [one.count for one in await receive(client, queue="other")] == [4]
    await client.delete_notification_rule("r")
    assert (await client.queue("notifications")).scheduled == 0


@pytest.mark.parametrize("mark", [{"sensitive": ["card"]}, {}], ids=["listed", "declared later"])
@virtual
async def test_sensitive_argument_is_in_no_notification(history_nodes, mark):
    client = await history_nodes(keep=50).ready()
    await put(client, include_output=True)
    await put(client, "workflow_failed", name="workflows")
    await put(client, When("schedule_overdue", for_ms=1_000), name="schedules")
    call = {"task": "pay", "args": {"card": "4111-x", "order": 7}, **mark}
    await client.create_workflow({"pay": NewStep(queue="mail", payload=call)}, name="checkout")
    job = await client.put_job(
        "renew", queue="mail", payload=call, schedule=Every(interval_ms=3_600_000)
    )
    await client.trigger_job(job.job_id)
    if not mark:
        task = DeclaredTask("pay", "mail", "1", "", TaskDefinition(sensitive=("card",)))
        await client.declare_tasks(TaskDeclarations((task,)))
    # No masking recognises a value that the task has changed.
    await fail_all(client, "mail", "card 4111-x, X-1114 declined", "trying 4111-x, X-1114")
    received = {one.condition: one for one in await receive(client, 8)}
    assert "4111-x" not in repr(received)
    assert "X-1114" not in repr(received)
    assert received["job_died"].examples[0].arguments == "card=***, order=7"
    assert received["workflow_failed"].title == "1 workflow failed: checkout"
    assert received["workflow_failed"].examples[0].error_type == "Oops"
    assert received["schedule_overdue"].title == "1 schedule is overdue: renew"


@virtual
async def test_dead_command_is_reported_with_the_end_of_its_output(history_nodes):
    client = await history_nodes().ready()
    await put(client, include_output=True)
    args = {"command": "/bin/backup --all", "env": {"PASSWORD": "hunter2"}}
    await client.create(queue="cron", payload={"task": "timeball.command", "args": args})
    await fail_all(client, "cron", output="é" * 3_000 + "disk full")
    ((example,),) = [one.examples for one in await receive(client)]
    assert example.arguments == "/bin/backup --all"
    assert example.output == "…" + "é" * 995 + "disk full"


@virtual
async def test_overdue_schedule_is_reported_with_its_cause_until_it_succeeds(history_nodes):
    client = await history_nodes().ready()
    await put(client, When("schedule_overdue", for_ms=2_000))
    await client.put_job("weekly", queue="other", schedule=Every(interval_ms=7 * 86_400_000))
    job = await client.put_job("nightly", queue="mail", schedule=Every(interval_ms=86_400_000))
    await client.trigger_job(job.job_id)
    await fail_all(client, "mail")
    (firing,) = await receive(client, 8)
    assert firing.title == "1 schedule is overdue: nightly"
    assert "Its last run failed: Oops: boom" in firing.examples[0].message
    assert firing.examples[0].url.endswith(f"/ui/#/schedules/{job.job_id}")
    assert await receive(client, 3) == []
    await client.trigger_job(job.job_id)
    (lease,) = await claim(client, "mail", 1_000)
    await client.complete([Success(lease.execution_id, lease.token)])
    (cleared,) = await receive(client)
    assert (cleared.status, cleared.cleared) == ("cleared", ("nightly",))


@virtual
async def test_rule_reports_a_schedule_that_it_names_and_that_is_gone(history_nodes):
    """A deploy that moves a scheduled task to another module renames its schedule."""
    client = await history_nodes().ready()
    names = ("backup", "paused", "later", "none-*")
    await put(client, When("schedule_overdue", for_ms=10_000, schedules=names))
    daily = {"queue": "mail", "schedule": Every(interval_ms=86_400_000)}
    backup = await client.put_job("backup", **daily)
    await client.pause_job((await client.put_job("paused", **daily)).job_id)
    await client.cancel(backup.job_id)
    assert await receive(client, 8) == []
    await client.pause_job((await client.put_job("later", **daily)).job_id)
    (firing,) = await receive(client, 10)
    assert firing.title == "1 schedule is overdue: backup"
    assert "No schedule has this name" in firing.examples[0].message
    await client.put_job("backup", **daily)
    (cleared,) = await receive(client)
    assert (cleared.status, cleared.cleared) == ("cleared", ("backup",))


@virtual
async def test_more_overdue_schedules_than_a_rule_stores_are_counted(history_nodes, monkeypatch):
    monkeypatch.setattr(notifier, "MAX_SUBJECTS", 2)
    client = await history_nodes().ready()
    await put(client, When("schedule_overdue", for_ms=1_000))
    await client.put_job("weekly", queue="other", schedule=Every(interval_ms=7 * 86_400_000))
    for name in "abc":
        job = await client.put_job(name, queue="mail", schedule=Every(interval_ms=86_400_000))
        await client.trigger_job(job.job_id)
    await fail_all(client, "mail")
    assert [one.title for one in await receive(client, 7)] == ["3 schedules are overdue: a, b, …"]
    assert await receive(client, 3) == []


@virtual
async def test_new_leader_neither_raises_nor_clears_a_stuck_queue_falsely(history_nodes):
    nodes = history_nodes("abc")
    client = await nodes.ready()
    await put(client, When("queue_stuck", for_ms=1_000))
    await client.create_many([NewJob(queue="abandoned"), *[NewJob(queue="served", task="a")] * 2])
    (lease,) = (await client.claim(worker="w", queue="served", lease_ms=60_000)).executions
    (firing,) = await receive(client, 6)
    assert firing.title == "1 queue is stuck: abandoned"

    nodes.kill((await nodes.serving()).group.services.me.name)
    await nodes.serving()
    await asyncio.sleep(3)  # the worker of `served` has not found the new leader yet
    await client.heartbeat([Hold(lease.execution_id, lease.token)])
    assert await receive(client, 4) == []
    assert (await only_rule(client)).subjects == ("abandoned",)
    await claim(client, "abandoned")
    assert [one.title for one in await receive(client)] == ["Cleared: no queue is stuck any more"]


@virtual
async def test_queue_is_stuck_if_its_workers_hang_or_lack_a_tag(history_nodes, monkeypatch):
    monkeypatch.setattr(diagnosis, "STALLED_MS", 3_000)
    client = await history_nodes().ready()
    await put(client, When("queue_stuck", for_ms=1_000))
    await client.create_many([NewJob(queue=name) for name in ("hung", "busy", "mixed")] * 12)
    await client.create(queue="mixed", requires=["gpu"])
    await client.create_many([NewJob(queue="paused")] * 2)

    async def start_one(queue):
        await client.claim(worker="w", queue=queue, max_executions=1, lease_ms=60_000)

    await start_one("hung")
    await start_one("paused")
    await client.pause_queue("paused")
    for _ in range(7):
        await start_one("busy")
        await start_one("mixed")
        await asyncio.sleep(1)
    (firing,) = await receive(client, 0)
    assert {one.name: one.message.partition(".")[0] for one in firing.examples} == {
        "hung": "All workers are busy, and no job has started lately",
        "mixed": "No worker has the tags gpu",
    }


@virtual
async def test_low_disk_is_reported_while_the_node_still_leads(history_nodes, monkeypatch):
    nodes = history_nodes()
    client = await nodes.ready()
    await put(client, "cluster_near_limit")
    assert await receive(client) == []
    replica = type((await nodes.serving()).group.services.replica)
    monkeypatch.setattr(replica, "free_bytes", 700 << 20)
    (firing,) = await receive(client)
    assert "has 700 MiB free; below 256 it stops leading" in firing.examples[0].message
    monkeypatch.setattr(replica, "free_bytes", 900 << 20)
    assert [one.status for one in await receive(client)] == ["cleared"]


@virtual
async def test_full_cluster_still_notifies(history_nodes):
    client = await history_nodes(limits="max_pending = 20\nqueue_share_pct = 100\n").ready()
    await put(client, "cluster_near_limit")
    created = await client.create_many([NewJob(queue="mail")] * 20)
    with pytest.raises(Overloaded):
        await client.create(queue="notifications")
    (firing,) = await receive(client)
    assert firing.title == "1 cluster warning: max_pending"
    for one in created[:6]:
        await client.cancel(one.job_id)
    assert await receive(client) == [], "70 % is not far enough below the threshold"
    await client.cancel(created[6].job_id)
    assert [one.status for one in await receive(client)] == ["cleared"]


@virtual
async def test_rule_stays_within_the_queues_of_its_api_key(history_nodes):
    nodes = history_nodes()
    admin = await nodes.ready()
    tenant = nodes.client(key=await nodes.create_key("tenant", "admin", queues=["shop*"]))
    own = Job("tell", queue="shop-alerts")
    await put(admin, name="all")
    for refused in (
        put(tenant),
        put(tenant, When("job_died", queues=["s*"]), own),
        put(tenant, "cluster_near_limit", own),
    ):
        with pytest.raises(PermissionDenied):
            await refused
    with pytest.raises(Conflict):
        await put(tenant, job=own, name="all")
    for hidden in (tenant.delete_notification_rule("all"), tenant.send_test_notification("all")):
        with pytest.raises(NotFound):
            await hidden
    for kind in ("job_died", "workflow_failed"):
        await put(tenant, kind, own, kind)
    await put(tenant, When("queue_stuck", for_ms=1_000), own, "stuck")
    await admin.create(queue="secret-stuck")
    await admin.create_workflow({"a": NewStep(queue="secret"), "b": NewStep(queue="shop")})
    await fail_all(admin, "secret")
    await fail_all(admin, "shop")
    received = await receive(tenant, 6, "shop-alerts")
    assert [(one.rule, one.count) for one in received] == [("job_died", 1)]
    assert "all" not in [rule.name for rule in await tenant.notification_rules()]
    reply = await nodes.ask(ADMIN, "GET", "/v1/events?after=oldest&follow=false")
    events = b"".join([part async for part in reply.response.stream.parts])
    assert events.count(b"putNotificationRule") == 4


@virtual
async def test_rule_that_could_not_work_is_refused(history_nodes, monkeypatch):
    client = await history_nodes().ready()
    mail = "timeball.notify.mail"
    for field, arguments in (
        ("condition.tasks", {"condition": When("queue_stuck", tasks=["a"])}),
        ("condition.for_ms", {"condition": When("job_died", for_ms=timedelta(hours=1))}),
        ("condition.tags", {"condition": When("job_died", tags=["*x"])}),
        ("job.args.notification", {"job": Job("tell", {"notification": 1})}),
        ("job.args", {"job": Job(mail, {"to": "ops@example.com"})}),
        ("job.args.to", {"job": Job(mail, {"to": ["a@example.com\nBcc: b@example.com"]})}),
        ("ui_url", {"ui_url": "javascript:alert(1)"}),
        ("name", {"name": "a b"}),
    ):
        with pytest.raises(InvalidRequest) as refused:
            await put(client, **arguments)
        assert refused.value.errors[0].field == field
    monkeypatch.setattr(notifications, "MAX_RULES", 1)
    assert [(await put(client)).status for _ in range(2)] == ["created", "unchanged"]
    with pytest.raises(Overloaded, match="limit of 1 notification rules"):
        await put(client, name="s")


@virtual
async def test_error_in_one_rule_does_not_silence_the_others(
    history_nodes, monkeypatch, view_failures
):
    def decide(services, rule, original=notifier.decide_events):
        if rule.definition.name == "broken":
            raise ValueError
        return original(services, rule)

    monkeypatch.setattr(notifier, "decide_events", decide)
    client = await history_nodes(keep=100).ready()
    await put(client, name="broken")
    await put(client, name="working")
    await kill(client)
    assert [one.rule for one in await receive(client)] == ["working"]
    assert "will be rebuilt: notifications" in view_failures.pop()
