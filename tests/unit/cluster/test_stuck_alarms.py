"""Ordinary operation raises no alarm, and finding the cause of a wait has a bounded cost."""

import asyncio

import pytest

from support import stuck
from support.stuck import DAY, HOUR, QUEUE, SECOND, Site, order
from timeball.client import (
    Cron,
    Every,
    NewJob,
    NotificationCondition,
    NotificationJob,
    Workflow,
    current_execution,
    task,
)
from timeball.client.messages import OWNER_TAG, LimitUse
from timeball.client.testing import VirtualCluster
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.health import diagnosis
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import RewindLogTime

CALL = {"task": "order", "args": {}}
ANN = LimitUse("api", "ann")
IN_ORDER = {"concurrency_key": "ann", "hold_key": True}
PAUSES = {
    "queue": lambda client: client.pause_queue(QUEUE),
    "limit": lambda client: client.pause_limit("api"),
    "key": lambda client: client.pause_limit("api", key="ann"),
}
each_pause = pytest.mark.parametrize("pause", PAUSES.values(), ids=PAUSES)


@pytest.fixture
async def site(tmp_path):
    cluster = VirtualCluster(start="2026-03-02T09:00:50Z")
    async with cluster, Site(cluster, tmp_path) as site:
        await site.client.set_limit("api", max_concurrency=1)
        yield site


async def causes(site):
    return [(one.cause, one.jobs) for one in (await site.client.queue(QUEUE)).wait_reasons]


async def health(site):
    (view,) = [each async for each in site.client.schedules()]
    return view.health.status


@each_pause
async def test_pause_is_forgotten_a_day_after_it_began_whatever_the_age_of_its_jobs(site, pause):
    old = await stuck.use_limit(site)
    await site.cluster.advance(2 * DAY)
    await pause(site.client)
    await site.cluster.advance(23 * HOUR)
    assert await site.alarms() == []
    await site.client.cancel(old.job_id)
    await stuck.use_limit(site)
    await pause(site.client)
    await site.client.update_queue(QUEUE, max_concurrency=5)
    await site.cluster.advance(HOUR)
    assert [one.title for one in await site.alarms()] == ["Queue shop is stuck"]


async def test_times_of_pauses_are_in_snapshots_and_follow_a_repair_of_log_time(site):
    for pause in PAUSES.values():
        await pause(site.client)
    state, loaded, to_ms = site.node.group.state, StateMachine(), site.cluster.now_ms - 5
    await site.node.group.services.propose(RewindLogTime(to_ms)).wait()
    loaded.load(list(state.dump()))
    assert loaded.configured[QUEUE].paused_ms == to_ms
    assert loaded.limits.paused_ms == {"api": {None: to_ms, "ann": to_ms}}
    await site.client.resume_queue(QUEUE)
    await site.client.resume_limit("api")
    assert state.limits.paused_ms == {"api": {"ann": to_ms}}
    await site.client.delete_limit("api")
    assert not state.limits.paused_ms


@each_pause
@pytest.mark.parametrize("options", [{}, {"expires_after_ms": 1_000}], ids=["waits", "expires"])
async def test_schedule_behind_a_pause_raises_no_alarm_until_that_is_forgotten(
    site, pause, options
):
    await pause(site.client)
    daily = Cron("1 9 * * *")
    await site.client.put_job("sync", queue=QUEUE, schedule=daily, limits=[ANN], **options)
    await site.cluster.advance(HOUR)
    assert (await health(site), await site.alarms()) == ("paused", [])
    await site.cluster.advance(DAY)
    assert await health(site) == "late"
    assert {one.severity for one in await site.alarms()} == {"warning"}


@task(queue="parents")
async def parent() -> None:
    await current_execution().call("child", order.step())


async def test_schedule_whose_run_waits_for_a_child_in_a_paused_queue_raises_no_alarm(site):
    await site.client.pause_queue(QUEUE)
    await site.start_worker(parent)
    call, schedule = {"task": parent.name, "args": {}}, Every(interval_ms=20_000, overlap="skip")
    await site.client.put_job("sync", queue="parents", schedule=schedule, payload=call)
    await site.cluster.advance(90 * SECOND)
    assert (await health(site), await site.alarms()) == ("paused", [])


@pytest.mark.parametrize("options", [{"requires": ["gpu"]}, {"limits": [LimitUse("missing")]}])
async def test_any_fault_blocks_a_schedule_before_and_after_its_first_run_is_due(site, options):
    await site.start_worker()
    daily = Cron("2 9 * * *")
    await site.client.put_job("sync", queue=QUEUE, schedule=daily, payload=CALL, **options)
    for _ in range(2):
        await site.cluster.advance(60 * SECOND)
        assert await health(site) == "blocked"


async def test_workers_may_scale_to_zero_before_the_first_run_of_a_schedule(site):
    await site.client.put_job("sync", queue=QUEUE, schedule=Cron("0 3 * * *"), payload=CALL)
    await (await site.start_worker()).stop()
    await site.cluster.advance(HOUR)
    assert await site.alarms() == []


async def test_paused_schedule_is_reported_until_it_is_resumed_unless_it_is_a_users(site):
    own = await site.client.put_job(
        "ann", queue=QUEUE, schedule=Every(DAY), tags=[OWNER_TAG + "task:order"]
    )
    await site.client.pause_job(own.job_id)
    job = await stuck.schedule_paused(site)
    await site.cluster.advance(DAY)
    assert await causes(site) == [("schedule_paused", 1)]
    await site.client.resume_job(job.job_id)
    assert await causes(site) == []


@pytest.mark.parametrize("has_worker", [True, False])
@pytest.mark.parametrize("cause", ["job_paused", "limit_paused"])
async def test_jobs_in_strict_order_share_the_pause_of_the_first(site, cause, has_worker):
    await site.client.update_queue(QUEUE, max_concurrency_per_key=1)
    first = await site.client.create(queue=QUEUE, payload=CALL, limits=[ANN], **IN_ORDER)
    if cause == "job_paused":
        await site.client.pause_execution(first.execution_id)
    else:
        await site.client.pause_limit("api", key="ann")
    second = await site.submit(**IN_ORDER)
    if has_worker:
        await site.start_worker()
    await site.cluster.advance(40 * SECOND)
    assert (await causes(site), await site.alarms()) == ([(cause, 2)], [])
    assert (await site.client.wait_reason(second.id)).cause == cause


async def test_workers_may_scale_to_zero_while_a_sleeping_job_holds_the_key(site):
    await site.client.update_queue(QUEUE, max_concurrency_per_key=1)
    worker = await site.start_worker()
    await site.submit("", 3_600, **IN_ORDER)
    await site.cluster.advance(SECOND)
    await worker.stop()
    second = await site.submit(**IN_ORDER)
    await site.cluster.advance(90 * SECOND)
    assert await causes(site) == [("queue_limit", 1)]
    assert not (await site.client.wait_reason(second.id)).stuck


async def test_timeout_names_the_stuck_job_that_has_to_get_the_key_first(site):
    await site.client.update_queue(QUEUE, max_concurrency_per_key=1)
    await site.start_worker()
    await site.submit(requires=["gpu"], **IN_ORDER)
    with pytest.raises(TimeoutError, match=r"It waits for .* No worker has the tags gpu"):
        await (await site.submit(**IN_ORDER)).result(wait=5 * SECOND)


async def test_notification_waits_for_its_period_although_the_jobs_are_older_than_the_fault(site):
    condition = NotificationCondition("queue_stuck", for_ms=60_000, queues=(QUEUE,))
    await site.client.put_notification_rule("r", condition, NotificationJob("tell"))
    await stuck.queue_paused(site)
    await site.cluster.advance(90 * SECOND)
    await site.client.resume_queue(QUEUE)
    for subjects in (), (QUEUE,):
        await site.cluster.advance(40 * SECOND)
        assert [one.subjects for one in await site.client.notification_rules()] == [subjects]


async def test_queue_with_one_long_job_is_not_stalled_while_a_claim_is_in_flight(site):
    await site.client.update_queue(QUEUE, max_concurrency=2)
    await site.client.create_many([NewJob(QUEUE)] * 3)
    await site.client.claim(worker="slow", queue=QUEUE, max_executions=1, lease_ms=200_000)
    await site.cluster.advance(70 * SECOND)
    claim, seen = asyncio.create_task(site.client.claim(worker="w", queue=QUEUE)), set()
    for _ in range(50):
        await asyncio.sleep(0)
        seen |= {x.subject for x in site.node.group.services.diagnosis().of_queue(QUEUE)}
    await claim
    assert {text for text in seen if "limit" in text} == {"limit of 2 running"}


async def test_new_leader_reports_missing_workers_only_once_it_would_know_them(site):
    await site.submit()
    await site.cluster.advance(60 * SECOND)
    site.node.group.on_failed(0)  # which rebuilds what only the leader knows
    for expected in [], ["unknown_task"]:
        await site.cluster.advance(20 * SECOND)
        assert [one.cause for one in await site.alarms()] == expected


async def test_paused_jobs_of_one_queue_hide_none_of_another(site, monkeypatch):
    monkeypatch.setattr(diagnosis, "MAX_EXAMINED", 1)
    for _ in range(10):
        await (await site.submit(queue="other")).pause()
    await stuck.job_paused(site)
    assert await causes(site) == [("job_paused", 1)]


async def test_limits_of_a_queue_share_the_number_of_lanes_that_are_examined(site, monkeypatch):
    monkeypatch.setattr(diagnosis, "MAX_EXAMINED", 10)
    uses = [LimitUse(f"limit{n % 5}", str(n)) for n in range(50)]
    await site.client.create_many([NewJob(QUEUE, limits=[use]) for use in uses])
    await site.cluster.advance(SECOND)
    assert await causes(site) == [("limit_undeclared", 2)] * 5


@pytest.mark.parametrize(("wait_s", "max_s"), [(0, 0), (2, 3)])
@pytest.mark.parametrize("work", [order, Workflow(order.step())], ids=["job", "workflow"])
async def test_timeout_is_prompt_although_the_cause_cannot_be_read(
    site, monkeypatch, work, wait_s, max_s
):
    handle, until_ms = await work.submit(site.client), site.cluster.now_ms + max_s * 1_000
    reads = []

    async def hang_after_first_read(call):
        reads.append(call)
        await asyncio.sleep(0 if call is reads[0] else 60)

    monkeypatch.setattr(ApiCall, "wait_until_fresh", hang_after_first_read)
    with pytest.raises(TimeoutError, match="has not"):
        await handle.result(wait=wait_s * SECOND)
    assert site.cluster.now_ms <= until_ms + 10
