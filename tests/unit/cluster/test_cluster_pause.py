"""The pause of the whole cluster, as operators, workers and monitoring see it."""

import asyncio
import io
from contextlib import suppress
from datetime import timedelta

import click
import pytest

from support import stuck
from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from support.stuck import DAY, HOUR, QUEUE, SECOND, Site, order
from support.workflows.durable_driver import DurableDriver
from timeball.client import (
    Conflict,
    Every,
    NewJob,
    NotificationCondition,
    NotificationJob,
    RetryLater,
    Snooze,
    Success,
    Worker,
    current_execution,
    task,
)
from timeball.client.cli import main
from timeball.client.messages import WATCH_CHECKPOINT, CheckpointWrite, WaitWatch
from timeball.client.testing import SyncVirtualCluster, VirtualCluster
from timeball.cluster.backup.restore import fence_old_cluster, load_backup
from timeball.cluster.state.schema.durable import Activity
from timeball.cluster.state.schema.operations import SetClusterPaused

PAUSE, RESUME = "/v1/cluster/pause", "/v1/cluster/resume"
CALL = {"task": "order", "args": {}}
MINUTE = 60 * SECOND


@pytest.fixture
async def site(tmp_path):
    async with VirtualCluster() as cluster, Site(cluster, tmp_path) as site:
        yield site


class Handler:
    """Sleeps for its payload in seconds."""

    def __init__(self):
        self.started = self.ended = 0

    async def __call__(self, context):
        self.started += 1
        await asyncio.sleep(context.payload)
        self.ended += 1


async def test_jobs_of_new_queues_are_accepted_and_wait_for_the_resume(site):
    assert (await site.client.pause_cluster()).status == "changed"
    await site.start_worker()
    job = await site.submit()
    await site.cluster.advance(MINUTE)
    assert (await site.client.execution(job.id)).state == "scheduled"
    reason = await site.client.wait_reason(job.id)
    assert (reason.cause, reason.stuck) == ("cluster_paused", False)
    assert (await site.client.resume_cluster()).pause is None
    await job.result(wait=SECOND)
    assert (await site.client.resume_cluster()).status == "unchanged"


async def test_repeated_pause_keeps_its_time_and_other_pauses_are_untouched(site):
    await site.client.pause_queue("mail")
    schedule = await stuck.schedule_paused(site)
    first = await site.client.pause_cluster()
    await site.cluster.advance(MINUTE)
    second = await site.client.pause_cluster()
    assert (second.status, second.pause) == ("unchanged", first.pause)
    assert (await site.client.queue(QUEUE)).state == "active"
    await site.client.resume_cluster()
    assert (await site.client.queue("mail")).state == "paused"
    assert (await site.client.job(schedule.job_id)).timetable.paused is not None


@pytest.mark.parametrize("prefetch", [0, 5])
async def test_wait_returns_when_nothing_runs_and_no_prefetched_job_starts(site, prefetch):
    handler = Handler()
    await site.client.create_many([NewJob(payload=20)] * 10)
    worker = Worker(site.client, queue="default", handler=handler, concurrency=2, prefetch=prefetch)
    await site.enter_async_context(worker)
    await site.cluster.advance(SECOND)
    assert (await site.client.pause_cluster()).pause.running == 2 + prefetch
    assert (await site.client.pause_cluster(wait=True)).pause.running == 0
    assert (handler.started, handler.ended) == (2, 2)
    await site.cluster.advance(MINUTE)
    assert handler.started == 2
    await site.client.resume_cluster()
    await site.cluster.advance(2 * MINUTE)
    assert (handler.started, handler.ended) == (10, 10)


async def test_command_that_a_failed_wait_advises_has_all_its_arguments(site):
    await site.start_worker()
    await order.submit(site.client, hangs=True)
    await site.cluster.advance(SECOND)
    with pytest.raises(TimeoutError) as raised:
        await site.client.pause_cluster(wait=5 * SECOND)
    _, group, name, *arguments = str(raised.value).split("`")[1].split()
    context = click.Context(main)
    command = main.get_command(context, group).get_command(context, name)
    command.make_context(name, arguments)  # raises if an argument is missing


async def test_wait_fails_at_its_limit_and_when_the_cluster_is_resumed(site):
    await site.start_worker()
    await order.submit(site.client, hangs=True)
    await site.cluster.advance(SECOND)
    with pytest.raises(TimeoutError, match="timeball workers running"):
        await site.client.pause_cluster(wait=5 * SECOND)
    assert (await site.client.cluster()).pause.running == 1
    waiting = asyncio.create_task(site.client.pause_cluster(wait=True))
    await site.cluster.advance(SECOND)
    await site.client.resume_cluster()
    with pytest.raises(Conflict, match="was resumed"):
        await waiting
    with pytest.raises(TypeError, match="timedelta"):
        await site.client.pause_cluster(wait=30)
    assert (await site.client.cluster()).pause is None


async def test_sleeping_run_neither_delays_the_wait_nor_wakes_in_the_pause(site):
    await site.start_worker()
    job = await site.submit("", 60)
    await site.cluster.advance(SECOND)
    await site.client.pause_cluster(wait=timedelta(0))
    await site.cluster.advance(2 * MINUTE)
    assert (await site.client.wait_reason(job.id)).cause == "cluster_paused"
    await site.client.resume_cluster()
    await job.result(wait=SECOND)


@task(queue=QUEUE)
async def waits_in_its_worker() -> None:
    """Behind an event, the worker cannot tell that the run is at rest."""
    done = asyncio.Event()
    sleep = asyncio.ensure_future(current_execution().sleep("sleep", MINUTE))
    sleep.add_done_callback(lambda _: done.set())
    await done.wait()
    await sleep


async def test_run_that_waits_in_its_worker_neither_delays_the_wait_nor_goes_on(site):
    await site.start_worker(waits_in_its_worker)
    job = await waits_in_its_worker.submit(site.client)
    await site.cluster.advance(10 * SECOND)
    await site.client.pause_cluster(wait=timedelta(0))
    await site.cluster.advance(MINUTE)
    assert [one.is_idle for one in site.node.group.state.leased.values()] == [True]
    await site.client.resume_cluster()
    await job.result(wait=SECOND)


def test_idle_lease_stays_idle_until_the_cluster_is_resumed():
    driver = DurableDriver()
    run = driver.submit()
    driver.receive(run, "go")
    driver.write(run, "$watch", activity=Activity.IDLE)
    for paused, expected in (True, Activity.IDLE), (False, Activity.ACTIVE):
        driver.apply(SetClusterPaused(paused))
        assert driver.write(run, "$watch", activity=Activity.RETURNING).activity is expected
        driver.check()


@pytest.mark.parametrize(("heeds", "expected"), [(True, Activity.IDLE), (False, Activity.ACTIVE)])
def test_pause_keeps_a_lease_idle_only_if_its_worker_heeds_it(heeds, expected):
    driver = DurableDriver()
    run = driver.submit()
    driver.receive(run, "go")
    driver.write(run, "$watch", activity=Activity.IDLE)
    driver.apply(SetClusterPaused(True))
    written = driver.write(run, "$watch", activity=Activity.ACTIVE, heeds_pause=heeds)
    assert written.activity is expected
    driver.check()


def test_pause_does_not_hold_the_idle_lease_of_a_worker_of_ones_own():
    with SyncVirtualCluster() as cluster:
        client = cluster.client()
        client.create()
        (lease,) = client.claim(worker="w", lease_ms=MINUTE).executions
        hold = lease.execution_id, lease.token

        def is_idle_after(activity):
            write = CheckpointWrite(*hold, WATCH_CHECKPOINT, watch=WaitWatch(("go",), activity))
            return client.write_checkpoints([write])[0].idle

        client.write_checkpoints([CheckpointWrite(*hold, "go", "receive")])
        assert is_idle_after("idle")
        client.pause_cluster()
        assert not is_idle_after("active")


@pytest.mark.parametrize("overlap", ["allow", "skip", "buffer_one"])
async def test_schedule_has_the_same_runs_as_when_workers_are_away(overlap):
    async def runs(*, paused):
        async with VirtualCluster(start="2026-03-02T09:00:10Z") as cluster:
            client = cluster.client()
            job = await client.put_job("sync", schedule=Every(MINUTE, overlap=overlap), payload=0)
            if paused:
                await client.pause_cluster()
            else:
                await cluster.advance(5.5 * MINUTE)
            async with Worker(client, queue="default", handler=Handler()):
                if paused:
                    await cluster.advance(5.5 * MINUTE)
                    await client.resume_cluster()
                await cluster.advance(2 * MINUTE)
            found = [one async for one in client.executions(job=job.job_id)]
            return [(one.nominal_at, one.state) for one in found]

    assert await runs(paused=True) == await runs(paused=False) != []


async def test_maintenance_is_one_finding_and_raises_no_notification(site):
    await site.start_worker()
    await site.client.put_job("sync", queue=QUEUE, schedule=Every(MINUTE), payload=CALL)
    for condition in (
        NotificationCondition("schedule_overdue", for_ms=65_000, schedules=("sync",)),
        NotificationCondition("queue_stuck", for_ms=10_000, queues=(QUEUE,)),
    ):
        await site.client.put_notification_rule(condition.kind, condition, NotificationJob("tell"))
    await site.cluster.advance(2 * MINUTE)
    await site.client.pause_cluster()
    await site.submit()
    await site.cluster.advance(10 * MINUTE)
    (finding,) = [one for one in (await site.client.findings()).findings if one.cause]
    assert (finding.severity, finding.cause) == ("info", "cluster_paused")
    assert await site.alarms() == []
    (view,) = [one async for one in site.client.schedules()]
    assert (view.health.status, view.health.cause) == ("paused", "The cluster is paused")
    assert [x.value for x in await site.samples() if x.name == "timeball_cluster_paused"] == [1]
    await site.client.resume_cluster()
    await site.cluster.advance(3 * MINUTE)
    assert [rule.last_notification for rule in await site.client.notification_rules()] == [None] * 2


async def test_maintenance_clears_no_alarm_and_a_waiting_notification_is_no_fault(site):
    condition = NotificationCondition("queue_stuck", for_ms=10_000, queues=(QUEUE,))
    await site.client.put_notification_rule("r", condition, NotificationJob("tell"), group_ms=1_000)
    await stuck.no_worker(site)
    await site.cluster.advance(MINUTE)
    (sent,) = (await site.client.claim(worker="n", queue="notifications")).executions
    await site.client.complete([Success(sent.execution_id, sent.token)])
    await site.client.pause_cluster()
    await site.cluster.advance(5 * MINUTE)
    assert [rule.subjects for rule in await site.client.notification_rules()] == [(QUEUE,)]
    await site.client.send_test_notification("r")
    await site.cluster.advance(MINUTE)
    assert await site.alarms() == []


async def test_forgotten_pause_is_one_warning_for_all_queues_and_schedules(site):
    await site.client.pause_cluster()
    await site.client.put_job("sync", queue=QUEUE, schedule=Every(12 * HOUR))
    await site.client.create(queue="other")
    await site.cluster.advance(DAY + MINUTE)
    assert [(x.severity, x.cause) for x in await site.alarms()] == [("warning", "cluster_paused")]


async def test_backup_restores_a_paused_cluster(site):
    await site.client.pause_cluster()
    file = io.BytesIO()
    await site.client.backup(file)
    _, state = load_backup(io.BytesIO(file.getvalue()))
    fence_old_cluster(state, 1)
    assert state.cluster_paused_ms == site.node.group.state.cluster_paused_ms > 0


@virtual
async def test_pause_survives_failovers_and_restarts_and_the_nodes_stay_ready():
    nodes = await AuthNodes("abc").start()
    pause = (await nodes.admin("POST", PAUSE))["pause"]
    await nodes.admin("POST", "/v1/jobs", {"queue": "q"})
    claim = {"queue": "q", "worker": "w", "wait_ms": 1_000}
    for _ in range(3):
        leader = (await nodes.serving()).me.name
        await nodes.admin("POST", "/v1/cluster/snapshot")
        await asyncio.sleep(1)
        nodes.kill(leader)
        await asyncio.sleep(3)
        assert (await nodes.admin("GET", "/v1/cluster"))["pause"] == pause
        assert (await nodes.admin("POST", "/v1/claims", claim))["executions"] == []
        assert (await nodes.ask(ADMIN, "GET", "/readyz")).status == 200
        await nodes.start(leader)
    await nodes.admin("POST", RESUME)
    assert len((await nodes.admin("POST", "/v1/claims", claim))["executions"]) == 1


@virtual
async def test_only_an_admin_of_all_queues_may_switch_and_each_change_is_audited():
    nodes = await AuthNodes().start()
    operator = await nodes.create_key("on-call", "operate")
    limited = await nodes.create_key("shop", "admin", queues=("shop",))
    admin = await nodes.create_key("ann", "admin")
    for path in PAUSE, PAUSE, RESUME, PAUSE:
        replies = [await nodes.ask(key, "POST", path) for key in (operator, limited, admin)]
        assert [reply.status for reply in replies] == [403, 403, 200]
    entries = (await nodes.admin("GET", "/v1/audit?actor=ann"))["entries"]
    assert [x["action"] for x in entries] == ["pauseCluster", "resumeCluster", "pauseCluster"]
    assert (await nodes.ask(limited, "GET", "/v1/cluster")).body["pause"]["running"] is None


@virtual
async def test_late_repeat_of_a_resume_does_not_end_the_next_pause():
    nodes = await AuthNodes().start()
    for path, request_id in (PAUSE, "1"), (RESUME, "2"), (PAUSE, "3"), (RESUME, "2"):
        await nodes.admin("POST", path, **{"timeball-request-id": request_id})
    assert (await nodes.admin("GET", "/v1/cluster"))["pause"] is not None


def test_sync_client_waits_for_a_running_job():
    with SyncVirtualCluster() as cluster:
        client = cluster.client()
        client.create()
        client.claim(worker="w", lease_ms=MINUTE)
        with pytest.raises(TimeoutError, match="still running"):
            client.pause_cluster(wait=SECOND)
        assert client.pause_cluster(wait=True).pause.running == 0


async def start(site, function, **options):
    """Run a function as a task for a second, and return its job."""
    declared = task(name="subject", **options)(function)
    await site.enter_async_context(Worker(site.client, tasks=[declared]))
    job = await declared.submit(site.client)
    await site.cluster.advance(SECOND)
    return job


@pytest.mark.parametrize("branches", [1, 2])
async def test_loop_with_short_sleeps_suspends_only_in_a_pause(site, branches):
    steps, calls = [], []

    async def poll(run, branch):
        for number in range(30):
            await run.checkpoint(f"poll {branch} {number}", steps.append, (branch, number))
            await run.sleep(f"rest {branch} {number}", (2 + branch / 3) * SECOND)

    async def polls():
        calls.append(None)
        await asyncio.gather(*(poll(current_execution(), branch) for branch in range(branches)))

    job = await start(site, polls)
    await site.cluster.advance(10 * SECOND)
    assert len(calls) == 1
    await site.client.pause_cluster(wait=3 * SECOND)
    before = len(steps)
    await site.cluster.advance(MINUTE)
    assert len(steps) == before
    await site.client.resume_cluster()
    await job.result(wait=2 * MINUTE)
    assert (len(steps), len(calls)) == (30 * branches, 2)


@pytest.mark.parametrize("answer", [None, "yes"])
async def test_time_limit_of_an_idle_run_starts_no_step_and_loses_no_message(site, answer):
    steps = []

    async def act_on_answer():
        run, got = current_execution(), None
        with suppress(TimeoutError):
            async with asyncio.timeout(20):
                got = await run.receive("answer")
        await asyncio.sleep(5)
        await run.checkpoint("act", steps.append, got)

    async def waits():
        await asyncio.gather(act_on_answer(), asyncio.sleep(90))  # so it cannot suspend

    job = await start(site, waits)
    await site.client.pause_cluster(wait=5 * SECOND)
    assert await job.state() == "running"
    if answer:
        await job.send_message("answer", answer)
    await site.cluster.advance(MINUTE)
    assert (steps, (await site.client.cluster()).pause.running) == ([], 0)
    await site.client.resume_cluster()
    await job.result(wait=MINUTE)
    assert steps == [answer]


@pytest.mark.parametrize("cancel_first", [False, True])
@pytest.mark.parametrize("has_worker", [True, False])
async def test_time_for_a_clean_up_stands_still_in_a_pause(site, has_worker, cancel_first):
    undone = []

    @task(cleanup_timeout=MINUTE)
    async def books():
        run = current_execution()
        try:
            await run.sleep("wait", DAY)
        except asyncio.CancelledError:
            await run.checkpoint("undo", undone.append, True)
            raise

    async with Worker(site.client, tasks=[books]):
        job = await books.submit(site.client)
        await site.cluster.advance(SECOND)
    steps = [site.client.pause_cluster, job.cancel]
    for step in reversed(steps) if cancel_first else steps:
        await step()
        await site.cluster.advance(20 * SECOND)
    await site.cluster.advance(10 * MINUTE)
    await site.client.resume_cluster()
    await site.cluster.advance((39 if cancel_first else 59) * SECOND)
    assert await job.state() != "cancelled"
    if has_worker:
        await site.enter_async_context(Worker(site.client, tasks=[books]))
    await site.cluster.advance(2 * SECOND)
    ended = await site.client.execution(job.id)
    expected = ("", [True]) if has_worker else ("cleanup_timed_out", [])
    assert (ended.state, ended.reason, undone) == ("cancelled", *expected)


@pytest.mark.parametrize("wait", [RetryLater, Snooze])
async def test_pause_does_not_end_the_backoff_of_a_clean_up_early(site, wait):
    tries = []

    async def books():
        run = current_execution()
        try:
            await run.sleep("wait", DAY)
        except asyncio.CancelledError:
            if not run.cleaning_up:
                raise
            tries.append(None)
            raise wait(HOUR) from None

    job = await start(site, books, cleanup_timeout=MINUTE)
    await job.cancel()
    await site.cluster.advance(10 * SECOND)
    await site.client.pause_cluster()
    await site.cluster.advance(30 * SECOND)
    await site.client.resume_cluster()
    await site.cluster.advance(MINUTE)
    assert (len(tries), (await site.client.execution(job.id)).reason) == (1, "cleanup_timed_out")


async def test_clean_up_that_is_woken_late_in_a_pause_goes_on_after_it(site):
    answers = []

    async def books():
        run = current_execution()
        try:
            await run.sleep("wait", DAY)
        except asyncio.CancelledError:
            if run.cleaning_up:
                answers.append(await run.receive("refunded"))
            raise

    job = await start(site, books, cleanup_timeout=MINUTE)
    await job.cancel()
    await site.cluster.advance(10 * SECOND)
    await site.client.pause_cluster()
    await site.cluster.advance(10 * MINUTE)
    await job.send_message("refunded", "yes")
    await site.client.resume_cluster()
    await site.cluster.advance(SECOND)
    assert answers == ["yes"]
