"""A diagnosis or a chart that has left something out says so, and no other does."""

import pytest

from support import stuck
from support.stuck import DAY, QUEUE, SECOND, Site
from timeball.client import Every, NewJob
from timeball.client.messages import OWNER_TAG, LimitUse
from timeball.client.testing import VirtualCluster
from timeball.cluster.archive import backlog
from timeball.cluster.health import diagnosis
from timeball.cluster.state.machine import StateMachine

NOTE = "not all waiting jobs were checked"


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setattr(diagnosis, "MAX_EXAMINED", 1)
    async with VirtualCluster() as cluster, Site(cluster, tmp_path) as site:
        yield site


async def findings(site):
    return [one for one in (await site.client.findings()).findings if one.subject != "cluster"]


async def paused_schedule(site, name, **options):
    job = await site.client.put_job(name, queue=QUEUE, schedule=Every(DAY), **options)
    await site.client.pause_job(job.job_id)


LISTS = {
    "groups": lambda site, name: site.client.create(queue=QUEUE, requires=[name]),
    "lanes": lambda site, name: site.client.create(queue=QUEUE, limits=[LimitUse("api", name)]),
    "keys": lambda site, name: site.client.create(queue=QUEUE, concurrency_key=name),
    "jobs": lambda site, _: stuck.job_paused(site),
    "schedules": paused_schedule,
}


@pytest.mark.parametrize("kind", LISTS)
async def test_diagnosis_says_when_a_list_is_too_long(site, kind):
    await site.client.update_queue(QUEUE, max_concurrency_per_key=2)
    for name, is_partial in ("ann", False), ("bob", True):
        await LISTS[kind](site, name)
        await site.cluster.advance(40 * SECOND)
        [reason], [finding] = (await site.client.queue(QUEUE)).wait_reasons, await findings(site)
        assert [NOTE in reason.text, NOTE in finding.detail] == [is_partial] * 2
    if reason.stuck:
        assert NOTE in str(await site.notifications())


async def test_unchecked_jobs_are_mentioned_only_once_they_have_waited_for_long(site):
    recent = await site.client.create(queue=QUEUE)  # its group comes first, and stays young
    await site.client.create(queue=QUEUE, requires=["gpu"])
    for expected in [], [("info", f"Not all waiting jobs of queue {QUEUE} were checked")]:
        await site.cluster.advance(20 * SECOND)
        earlier = recent
        recent = await site.client.create(queue=QUEUE)
        await site.client.cancel(earlier.job_id)
        assert [(one.severity, one.title) for one in await findings(site)] == expected


async def test_paused_schedules_of_users_hide_no_other_and_are_no_finding(site):
    for number in range(12):
        await paused_schedule(site, f"user{number}", tags=[OWNER_TAG + "task:order"])
    await site.cluster.advance(40 * SECOND)
    assert await findings(site) == []
    await site.client.put_job("user11", queue=QUEUE, schedule=Every(DAY), tags=[OWNER_TAG + "ops"])
    [reason] = (await site.client.queue(QUEUE)).wait_reasons
    assert (reason.cause, reason.jobs, NOTE in reason.text) == ("schedule_paused", 1, False)
    loaded = StateMachine()
    loaded.load(list(site.node.group.state.dump()))
    assert [job.recurrence.name for job in loaded.paused_by_hand(QUEUE)] == ["user11"]


async def test_statistics_say_which_queue_was_not_sampled(site, monkeypatch):
    monkeypatch.setattr(backlog, "BACKLOG_QUEUES", 1)
    for queues, is_partial in (["full"] * 2, False), (["small"], True):
        await site.client.create_many([NewJob(queue) for queue in queues])
        await site.cluster.advance(12 * SECOND)
        found = [await site.client.statistics(queue=queue) for queue in (None, "full", "small")]
        assert [one.series[0].backlog_is_partial for one in found] == [False, False, is_partial]
    assert [one.name for one in (await site.client.statistics(group_by="queue")).series] == ["full"]
