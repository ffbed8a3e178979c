"""`task.job(id)` in a queue that is not the task's: one that it has left, or another tenant's."""

import asyncio
from datetime import timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball import App, NotFound, current_execution
from timeball.client import Worker, use_client
from timeball.client.messages import ServedQueue, TaskDeclarations
from timeball.client.tasks.declarations import own_queues, task_declarations
from timeball.client.testing import VirtualCluster


async def export() -> str:
    return "private"


def tenant(app_queue="default", name="export", **options):
    return App("shop", queue=app_queue).task(name=name, **options)(export)


def release(queue, mail_queue):
    """Return a task whose app has another one."""
    task = tenant(queue=queue)
    task.app.task(name="mail", queue=mail_queue)(lambda: None)
    return task


@pytest.fixture
async def client():
    async with VirtualCluster() as cluster:
        with use_client(cluster.client()):
            yield cluster.client()


async def finished(task):
    job = await task.aenqueue()
    await job.result()
    return job


@pytest.mark.parametrize(
    ("owner", "reader"),
    [
        ({"queue": "acme"}, {"queue": "bolt"}),
        ({"queue": "default"}, {"queue": "bolt"}),
        ({"app_queue": "acme"}, {"app_queue": "default"}),
        ({"app_queue": "acme"}, {"app_queue": "shop"}),
    ],
)
async def test_tenant_does_not_find_the_job_of_another(client, owner, reader):
    owner, reader = tenant(**owner), tenant(**reader)
    async with Worker(client, tasks=[owner]), Worker(client, tasks=[reader]):
        job = await finished(owner)
        with pytest.raises(NotFound):
            await reader.ajob(job.id)
        assert await owner.ajob(job.id) == job


async def test_only_its_own_fleet_finds_a_job_that_was_sent_to_another_queue(client):
    owner, reader = release("acme", "urgent"), release("bolt", "bolt")
    async with Worker(client, tasks=owner.app), Worker(client, tasks=reader.app):
        job = await finished(owner.with_options(queue="urgent"))
        assert await owner.ajob(job.id) == job
        with pytest.raises(NotFound):
            await reader.ajob(job.id)


@pytest.mark.parametrize("mail_queue", ["old", "new"])
async def test_task_finds_its_job_in_a_former_queue_once_the_old_workers_stop(client, mail_queue):
    old, new = release("old", mail_queue), release("new", mail_queue)
    async with Worker(client, tasks=old.app):
        job = await finished(old)
    other_app = App("blog").task(name="export", queue="old")(export)
    async with Worker(client, tasks=new.app), Worker(client, tasks=[other_app]):
        await asyncio.sleep(1)
        assert await (await new.ajob(job.id)).result() == "private"


@pytest.mark.parametrize(("first", "found"), [("old", [True, True]), ("new", [False, False])])
async def test_replay_repeats_its_lookup_although_the_task_has_moved(client, first, found):
    releases = {queue: tenant(queue=queue) for queue in ("old", "new")}
    deployed, answers = iter([first, "new"]), []

    @App("site").task
    async def follow(job_id: str) -> None:
        try:
            answers.append(bool(await releases[next(deployed)].ajob(job_id)))
        except NotFound:
            answers.append(False)
        await current_execution().sleep("wait", timedelta(minutes=5))

    async with Worker(client, tasks=[releases["old"], follow]):
        job = await finished(releases["old"])
        await (await follow.aenqueue(job.id)).result(wait=timedelta(minutes=10))
    assert answers == found


@pytest.mark.parametrize("owns", [True, False])
@virtual
async def test_lookup_with_a_submit_key_waits_until_a_new_leader_knows_the_workers(owns):
    nodes = await AuthNodes().start()
    worker, reader = nodes.client(), tenant(queue="acme" if owns else "bolt")
    with use_client(nodes.client(await nodes.create_key("web", "submit"))):
        job = await reader.with_options(queue="urgent").aenqueue()
        claim = {"worker": "w", "queue": "urgent", "tasks": ["export"]}
        await nodes.admin("POST", "/v1/claims", claim, prefer="apps=shop")
        lookup = asyncio.create_task(reader.ajob(job.id))
        await asyncio.sleep(5)
        assert not lookup.done()
        served = ServedQueue(
            queue="urgent", tasks=("export",), apps=("shop",), own_queues={"export": "acme"}
        )
        await worker.describe_worker("w", [served])
        [found] = await asyncio.gather(lookup, return_exceptions=True)
    assert found == job if owns else isinstance(found, NotFound)


@pytest.mark.parametrize("queue", ["urgent", "acme"])
async def test_worker_of_an_earlier_release_is_another_fleet_only_in_a_declared_queue(
    client, queue
):
    owner = tenant(queue="acme")
    reader = owner if queue == "urgent" else tenant(queue="bolt")
    for task in (owner, reader):
        declared = tuple(task_declarations([task]))
        await client.declare_tasks(TaskDeclarations(declared, own_queues=own_queues([task])))
    await client.describe_worker("w", [ServedQueue(queue=queue, tasks=("export",), apps=("shop",))])
    job = await owner.with_options(queue=queue).aenqueue()
    [found] = await asyncio.gather(reader.ajob(job.id), return_exceptions=True)
    assert found == job if reader is owner else isinstance(found, NotFound)
