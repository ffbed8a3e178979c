"""The schedules of `put_schedule` through deploys and rollbacks, with real workers."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

from support.auth_nodes import AuthNodes
from support.deploy_checks import findings, report
from support.old_states import upgraded
from support.raft_harness import virtual
from support.sim.checks.sizes import check_sizes
from timeball.client import (
    App,
    Cron,
    Ending,
    Every,
    NonRetryable,
    PermissionDenied,
    Retry,
    Worker,
    current_execution,
    task,
    use_client,
)
from timeball.client.cli.declarations import Deploy
from timeball.client.definitions.job_names import schedule_job_name
from timeball.client.tasks import schedules
from timeball.client.testing import VirtualCluster
from timeball.client.worker import declarer
from timeball.client.worker.hosting.discovery import Discovered
from timeball.cluster.api.writes.task_schedules import follower
from timeball.cluster.services.node import HOLD_S
from timeball.cluster.state.machine import StateMachine

MINUTELY, YEARLY = Cron("* * * * *"), Cron("0 0 1 7 *")
TWELVE = Retry(max_attempts=12)
NAMES = ("ann", "bob@example.com")


@pytest.fixture
async def api():
    async with VirtualCluster(start="2026-03-02T09:00:30Z") as cluster:
        with use_client(client := cluster.client()):
            yield client
        state = cluster._node.group.state
        check_sizes(state)
        (twin := StateMachine()).load(state.dump())
        assert twin.queues == state.queues


def release(ran=None, version=None, name="remind", body=None, app=None, **options):
    async def remind(user: str) -> None:
        run = current_execution()
        if ran is not None:
            ran.append((user, run.nominal_ms // 60_000 % 60, run.queue))
        if body is not None:
            await body(run)

    return (app or App("shop", version=version)).task(name=name, **options)(remind)


async def work(api, *tasks, seconds=1):
    async with Worker(api, tasks=tasks):
        await asyncio.sleep(seconds)


async def declare(client, *tasks):
    await Deploy(Discovered(list(tasks)))._send_tasks(client)
    await asyncio.sleep(1)


async def job_of(api, remind, name="ann"):
    return await api.job((await remind.aget_schedule(name)).job_id)


async def put_as_released(api, remind, name, schedule=YEARLY):
    """Send what a client sent before schedules followed their tasks."""
    job = schedules._job(remind, schedule, (name,), {})
    return await api.put_job(schedule_job_name(remind.queue, name), **job)


async def test_schedules_move_to_the_tasks_new_queue_and_can_be_edited_and_deleted(api):
    old, new = release(ran := []), release(ran, queue="mail")
    ids = [(await old.aput_schedule(name, MINUTELY, name)).job_id for name in NAMES]
    await old.aput_schedule("paused", MINUTELY, "paused")
    await (await old.aget_schedule("paused")).pause()
    await work(api, old, seconds=60)
    await asyncio.sleep(60)  # a run comes due while no worker is there
    assert await findings(api, new) == ""
    await work(api, new, seconds=60)
    runs = [(1, "default"), (2, "mail"), (3, "mail")]
    assert sorted(ran) == [(name, *run) for name in NAMES for run in runs]
    listed = [(x.name, x.queue, x.paused) for x in await new.alist_schedules()]
    assert listed == [(name, "mail", name == "paused") for name in (*NAMES, "paused")]
    for name, job_id in zip(NAMES, ids, strict=True):
        changed = await new.aput_schedule(name, YEARLY, name)
        assert (changed.status, changed.job_id) == ("changed", job_id)
        assert await new.adelete_schedule(name)
    assert [view.state async for view in api.schedules()] == ["paused"]


async def test_put_in_a_new_queue_edits_the_schedule_before_any_worker_has_declared_the_task(api):
    old, new = release(), release(queue="mail")
    first = await old.aput_schedule("ann", YEARLY, "ann")
    assert (await new.aput_schedule("ann", MINUTELY, "ann")).job_id == first.job_id
    await work(api, new)
    assert [(x.name, x.queue) for x in await new.alist_schedules()] == [("ann", "mail")]


async def test_schedules_follow_each_option_except_those_that_the_put_gave(api):
    old = release(retry=Retry(max_attempts=5), priority=3, tags=["old"])
    await old.aput_schedule("ann", YEARLY, "ann")
    own = old.with_options(retry=Retry(max_attempts=5), queue="default")  # the same values
    await own.aput_schedule("bob", YEARLY, "bob")
    await work(api, old)
    app, hour = App("shop"), timedelta(hours=1)
    options = {"timeout": hour, "deadline": hour, "expires_after": hour, "requires": ["eu"]}
    options |= {"concurrency_key": "k", "partition_key": "p", "queue": "mail", "retry": TWELVE}
    new = release(app=app, limits=[app.limit("smtp", max_concurrency=1).per("user")], **options)
    await work(api, new)
    ann, bob = await job_of(api, new), await job_of(api, new, "bob")
    assert (ann.queue, ann.retry.max_attempts) == ("mail", 12)
    assert (bob.queue, bob.retry.max_attempts) == ("default", 5)
    for user, job in (("ann", ann), ("bob", bob)):
        assert (job.priority, job.tags, job.requires) == (5, ("managed-by:task:remind",), ("eu",))
        assert (job.concurrency_key, job.partition_key) == ("k", "p")
        assert job.timeout_ms == job.deadline_ms == job.expires_after_ms == 3_600_000
        assert [(use.name, use.key) for use in job.limits] == [("smtp", user)]
    assert (await new.aput_schedule("ann", YEARLY, "ann")).status == "unchanged"


async def test_limit_with_a_computed_key_keeps_the_key_of_the_put(api):
    def version(**options):
        limit = (app := App("shop")).limit("smtp", max_concurrency=1)
        return release(app=app, limits=[limit.per(lambda user: user.upper())], **options)

    await work(api, old := version())
    await old.aput_schedule("ann", YEARLY, "ann")
    await work(api, version(retry=TWELVE))
    job = await job_of(api, old)
    assert (job.retry.max_attempts, job.limits[0].key) == (12, "ANN")


async def test_schedules_get_and_lose_the_on_end_of_their_task(api):
    ended, app = [], App("shop")

    @app.task
    async def record(ending: Ending) -> None:
        ended.append(ending.state)

    await work(api, old := release())
    await old.aput_schedule("ann", MINUTELY, "ann")
    await work(api, new := release(app=app, on_end=record), record, seconds=60)
    assert (await new.aput_schedule("ann", MINUTELY, "ann")).status == "unchanged"
    await work(api, release(priority=1), record, seconds=60)
    assert ended == ["succeeded"]


async def test_operators_edit_outlasts_a_deploy(api):
    await work(api, old := release())
    created = await old.aput_schedule("ann", YEARLY, "ann")
    await api.update_job(created.job_id, priority=9)
    await work(api, release(retry=TWELVE, priority=1))
    job = await api.job(created.job_id)
    assert (job.priority, job.retry.max_attempts) == (9, 12)


@pytest.mark.parametrize("first", ["workers", "web"])
async def test_old_and_new_web_processes_share_one_schedule_during_a_deploy(api, first):
    old, new = release(), release(name="nudge", aliases=["remind"], queue="mail", retry=TWELVE)
    await work(api, old)
    await old.aput_schedule("ann", YEARLY, "ann")
    if first == "workers":
        await work(api, new)
    for name in ("ann", *NAMES):
        await new.aput_schedule(name, YEARLY, name)
        assert (await old.aput_schedule(name, YEARLY, name)).status == "unchanged"
    await old.aput_schedule("cy", YEARLY, "cy")
    await new.aput_schedule("gone", YEARLY, "gone")
    assert await old.adelete_schedule("gone")
    async with Worker(api, tasks=[new]):
        await asyncio.sleep(1)
        await work(api, old)  # an old worker restarts
    jobs = [view.job async for view in api.schedules()]
    assert [(x.task, x.queue, x.retry.max_attempts) for x in jobs] == [("nudge", "mail", 12)] * 3
    assert [x.name for x in await old.alist_schedules()] == [*NAMES, "cy"]
    assert {x.timetable.planned_at[:10] for x in jobs} == {"2026-07-01"}


async def test_alias_can_be_removed_after_one_deploy(api):
    old, last = release(ran := []), release(ran, name="nudge")
    await old.aput_schedule("ann", MINUTELY, "ann")
    await work(api, old)
    await work(api, release(ran, name="nudge", aliases=["remind"]))
    assert await findings(api, last) == ""
    await work(api, last, release(), seconds=60)  # another task takes the old name
    assert ran == [("ann", 1, "default")]
    assert await last.adelete_schedule("ann")


@pytest.mark.parametrize("by", ["old workers", "deploy apply", "resume"])
async def test_rollback_takes_back_the_schedules_and_those_that_were_put_since(api, by):
    old = release(version="1")
    new = release(version="2", name="nudge", aliases=["remind"], queue="mail", retry=TWELVE)
    await old.aput_schedule("ann", YEARLY, "ann")
    await work(api, old)
    await work(api, new)
    await new.aput_schedule(NAMES[1], YEARLY, "bob")
    if by == "resume":
        await api.resume_version("shop@1")
    elif by == "deploy apply":
        await Deploy(Discovered([old])).send(api)
    else:
        await work(api, old, seconds=HOLD_S + 20)
    await asyncio.sleep(1)
    for name in NAMES:
        job = await job_of(api, old, name)
        assert (job.payload["task"], job.queue, job.retry.max_attempts) == ("remind", "default", 5)


async def test_name_that_was_rolled_back_belongs_to_the_old_task_until_a_task_has_it(api):
    renamed, own = release(name="nudge", aliases=["remind"]), release(name="nudge")
    await declare(api, renamed)
    await declare(api, release())
    await declare(api, old := release(retry=TWELVE))
    late = await renamed.aput_schedule("ann", YEARLY, "ann")
    await declare(api, old, own)
    other = await own.aput_schedule("bob", YEARLY, "bob")
    assert [(await api.job(each.job_id)).task for each in (late, other)] == ["remind", "nudge"]


async def test_schedule_moves_after_its_running_run_with_its_dead_and_sleeping_ones(api):
    async def body(run):
        if len(ran) == 1:
            raise NonRetryable("the first run dies")
        if len(ran) == 2:
            with run.unchecked():  # its replay has another count
                await run.sleep("nap", timedelta(seconds=130))
        if len(ran) == 3:
            await asyncio.sleep(20)

    old, new = release(ran := [], body=body), release(ran, body=body, queue="mail")
    await old.aput_schedule("ann", Cron("* * * * *", overlap="allow"), "ann")
    async with Worker(api, tasks=[old]):
        await asyncio.sleep(155)
        async with Worker(api, tasks=[new]):
            await asyncio.sleep(5)
            assert (await job_of(api, new)).queue == "default"
            await asyncio.sleep(15)
            (dead,) = [each async for each in api.dead(queue="mail")]
            await api.replay([dead.execution_id])
            await asyncio.sleep(60)
    assert [run[1:] for run in ran[3:]] == [(1, "mail"), (4, "mail"), (2, "mail")]


async def test_schedule_stays_with_the_version_of_its_pinned_run_until_that_ends(api):
    async def body(run):
        await run.sleep("nap", timedelta(seconds=40))

    old = release(version="1", body=body, pinned=True)
    new = release(version="2", body=body, pinned=True, queue="mail")
    await old.aput_schedule("ann", MINUTELY, "ann")
    async with Worker(api, tasks=[old]):
        await asyncio.sleep(45)
        await work(api, new)
        assert (await job_of(api, new)).queue == "default"
        await asyncio.sleep(30)
    job = await job_of(api, new)
    assert (job.queue, job.execution_counts["succeeded"]) == ("mail", 1)


async def test_last_run_of_a_schedule_moves_too(api):
    async def body(run):
        if len(ran) == 1:
            raise ConnectionError

    options = {"ran": (ran := []), "body": body, "retry": Retry(initial_ms=60_000)}
    old, new = release(**options), release(**options, queue="mail")
    await old.aput_schedule("retried", Every(interval_ms=10_000, max_runs=1), "retried")
    await old.aput_schedule("due", Every(interval_ms=20_000, max_runs=1), "due")
    await work(api, old, seconds=15)
    await asyncio.sleep(10)  # between the old workers and the new
    assert await findings(api, new) == ""
    await work(api, new, seconds=90)
    assert [(user, queue) for user, _, queue in ran[1:]] == [("due", "mail"), ("retried", "mail")]


@pytest.mark.parametrize("seconds", [1, 60], ids=["ends after the rename", "ends before it"])
async def test_ended_schedule_stays_ended_through_a_rename_and_a_move(api, seconds):
    old, once = release(ran := []), Cron("* * * * *", max_runs=1)
    await old.aput_schedule("ann", once, "ann")
    await work(api, old, seconds=seconds)
    for aliases in (["remind"], []):
        await work(
            api, new := release(ran, name="nudge", aliases=aliases, queue="mail"), seconds=60
        )
        assert (await new.aput_schedule("ann", once, "ann")).status == "unchanged"
    assert len(ran) == 1


async def test_schedule_waits_until_its_new_queue_stops_draining(api):
    await work(api, old := release())
    await old.aput_schedule("ann", YEARLY, "ann")
    await api.drain_queue("mail")
    await work(api, release(queue="mail"))
    assert (await job_of(api, old)).queue == "default"
    await api.resume_queue("mail")
    await asyncio.sleep(follower.REFUSED_RETRY_S)
    assert (await job_of(api, old)).queue == "mail"


async def test_worker_that_serves_a_task_in_another_queue_takes_no_schedules(api):
    await work(api, remind := release())
    await remind.aput_schedule("ann", YEARLY, "ann")
    await work(api, remind.with_options(queue="eu", priority=9))
    job = await job_of(api, remind)
    assert (job.queue, job.priority) == ("default", 5)


@pytest.mark.parametrize("workers_first", [False, True])
async def test_task_without_an_app_takes_its_schedules_along_on_request(api, workers_first):
    def version(**options):
        return task(name="remind", **options)(release().function)

    await work(api, old := version())
    await old.aput_schedule("ann", YEARLY, "ann")
    await work(api, version(retry=TWELVE))
    new = version(queue="mail")
    if workers_first:
        await work(api, new)
    job = await job_of(api, old)
    assert (job.queue, job.retry.max_attempts) == ("default", 12)
    assert "--prune --queue default`" in await findings(api, new)
    await Deploy(Discovered([new]), prune=True, queues=("default",)).send(api)
    await asyncio.sleep(1)
    assert (await job_of(api, new)).queue == "mail"
    assert (await new.aput_schedule("ann", YEARLY, "ann")).status == "unchanged"


async def test_deploy_check_finds_the_schedules_that_stay_or_do_not_fit(api):
    await work(api, old := release())
    await old.aput_schedule("ann", YEARLY, "ann")
    await (await old.aget_schedule("ann")).pause()
    await old.with_options(queue="default").aput_schedule("bob", YEARLY, "bob")

    @App("shop").task(name="remind", queue="mail")
    async def new(user: str, text: str) -> None: ...

    found = await report(api, new)
    stays, misfit = found.findings
    assert "delete them with_options(queue='default')" in stays.detail
    assert misfit.detail.startswith("once it is resumed: the arguments do not fit")
    assert found.moving_schedules == 1


async def test_step_changes_a_bounded_number_of_schedules(api, monkeypatch):
    steps, propose = [], follower.ScheduleFollower._propose
    monkeypatch.setattr(follower, "STEP_SCHEDULES", 4)
    monkeypatch.setattr(
        follower.ScheduleFollower,
        "_propose",
        lambda self, step: steps.append(len(step.items)) or propose(self, step),
    )
    await work(api, old := release())
    for number in range(10):
        await old.aput_schedule(str(number), YEARLY, "ann")
    await work(api, release(queue="mail"))
    assert (max(steps), sum(steps)) == (4, 10)
    await work(api, release(queue="mail", sensitive=["user"]))  # which changes no schedule
    assert sum(steps) == 10


# --- schedules of older clients -------------------------------------------------------------------


@contextlib.contextmanager
def released_workers(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(declarer, "own_queues", lambda _: {})
        yield


async def test_older_clients_schedules_keep_what_differs_from_the_code_of_their_time(
    api, monkeypatch
):
    old = release(priority=3)
    with released_workers(monkeypatch):
        await work(api, old)
    await put_as_released(api, old, NAMES[1])
    await put_as_released(api, old.with_options(priority=9), "urgent")
    await put_as_released(api, old.with_options(queue="eu"), "abroad")
    assert await findings(api, release(queue="mail"), old.with_options(queue="eu")) == ""
    await work(api, release(queue="mail", priority=9))
    await work(api, new := release(queue="mail", priority=1, retry=TWELVE))
    await put_as_released(api, old, "late")  # by a web process that is still running
    await put_as_released(api, old, NAMES[1], MINUTELY)
    await asyncio.sleep(1)
    jobs = [await job_of(api, new, name) for name in (NAMES[1], "late", "urgent")]
    assert [(x.queue, x.priority) for x in jobs] == [*[("mail", 1)] * 2, ("mail", 9)]
    assert {x.retry.max_attempts for x in jobs} == {12}
    abroad = await job_of(api, new.with_options(queue="eu"), "abroad")
    assert abroad.priority == 3, "it may be another deployment's"
    stand_in = (await new.alist_schedules())[0].name
    assert (await new.aget_schedule(stand_in)).job_id == jobs[0].job_id
    assert (await new.aput_schedule(NAMES[1], YEARLY, "bob")).job_id == jobs[0].job_id
    assert (await new.alist_schedules())[0].name == NAMES[1]


@pytest.mark.parametrize("options", [{}, {"queue": "mail"}])
@pytest.mark.parametrize("name", NAMES)
async def test_first_repeat_of_an_older_clients_put_changes_nothing(api, name, options):
    await work(api, old := release())
    created = await put_as_released(api, old, name)
    await work(api, new := release(**options))
    repeat = await new.aput_schedule(name, YEARLY, name)
    assert (repeat.status, repeat.version) == ("unchanged", created.version)
    assert [each.name for each in await new.alist_schedules()] == [name]


async def test_schedule_that_an_older_client_has_left_behind_is_not_revived(api, monkeypatch):
    """Its user may have been given a second schedule since, or may have unsubscribed."""
    with released_workers(monkeypatch):
        await work(api, old := release())
        left = await put_as_released(api, old, "ann")
        await work(api, release(queue="mail"))
    await work(api, release(queue="mail", retry=TWELVE))
    assert (await api.job(left.job_id)).queue == "default"


# --- several deployments of one app ---------------------------------------------------------------


def deployed(queue, ran=None, **options):
    return release(ran, app=App("shop", queue=queue), **options)


@pytest.mark.parametrize("queue", ["default", "prod"])
async def test_deployments_of_one_app_keep_their_own_schedules(api, queue):
    prod, staging = deployed(queue, ran := []), deployed("staging", ran, retry=TWELVE)
    await work(api, prod)
    ours = await prod.aput_schedule("ann", MINUTELY, "ours")
    await staging.aput_schedule("ann", MINUTELY, "theirs")
    await work(api, staging)  # while production has no worker
    await prod.aput_schedule("bob", YEARLY, "bob")
    async with Worker(api, tasks=[prod]):
        await work(api, staging, seconds=60)
    assert sorted(ran) == [("ours", 1, queue), ("theirs", 1, "staging")]
    assert not await staging.adelete_schedule("bob")
    assert [x.queue for x in await staging.alist_schedules()] == ["staging"]
    assert (await api.job(ours.job_id)).retry.max_attempts == 5

    await work(api, prod := release(app=App("shop", queue=queue), queue="mail"))
    assert [x.queue for x in await prod.alist_schedules()] == ["mail", "mail"]
    assert [x.queue for x in await staging.alist_schedules()] == ["staging"]


@pytest.mark.parametrize("upgraded", ["prod", "staging"])
async def test_upgrade_of_one_deployment_leaves_the_others_schedules(api, monkeypatch, upgraded):
    jobs = {}
    with released_workers(monkeypatch):
        for queue in ("prod", "staging"):
            await work(api, deployed(queue))
            jobs[queue] = (await put_as_released(api, deployed(queue), "ann")).job_id
    for priority in (1, 2):
        await work(api, deployed(upgraded, priority=priority))
    (other,) = jobs.keys() - {upgraded}
    assert [(await api.job(job_id)).queue for job_id in jobs.values()] == list(jobs)
    assert (await api.job(jobs[other])).priority == 5


@pytest.mark.parametrize("queues", [("eu", "us"), ("default", "us"), ("us", "default")])
async def test_regions_keep_their_schedules_if_the_upgrade_gives_each_app_its_tasks_queue(queues):
    """At level 17, each queue had a worker of `release(queue=…)`, and a yearly schedule "ann"."""
    async with upgraded("regions-" + "-".join(queues)) as cluster:
        api = cluster.client()
        jobs = {job.queue: job.job_id async for job in api.jobs()}
        with use_client(api):
            for priority, queue in enumerate(queues * 2):
                new = deployed(queue, priority=priority)
                assert (await new.aput_schedule("ann", YEARLY, queue)).job_id == jobs[queue]
                await new.aput_schedule("bob", YEARLY, queue)
                await work(api, new)
            for queue in queues:
                listed = await deployed(queue).alist_schedules()
                assert [(x.queue, x.args["user"]) for x in listed] == [(queue, queue)] * 2


async def test_task_moves_between_two_queues_of_its_own_after_an_upgrade(api, monkeypatch):
    with released_workers(monkeypatch):
        await work(api, old := release(queue="mail"))
    created = await put_as_released(api, old, "ann")
    await work(api, old)
    await work(api, release(queue="urgent"))
    assert (await api.job(created.job_id)).queue == "urgent"


@pytest.mark.parametrize("workers_first", [False, True])
async def test_app_takes_its_schedules_to_a_new_default_queue_on_request(api, workers_first):
    await work(api, old := release())
    await old.aput_schedule("ann", YEARLY, "ann")
    await put_as_released(api, old, "bob")
    new = deployed("shop")
    assert "--prune --queue default`" in await findings(api, new)
    if workers_first:
        await work(api, new)
    await Deploy(Discovered([new]), prune=True, queues=("default",)).send(api)
    await asyncio.sleep(1)
    assert [x.queue for x in await new.alist_schedules()] == ["shop", "shop"]
    assert (await old.aput_schedule("ann", YEARLY, "ann")).status == "unchanged"
    await Deploy(Discovered([old])).send(api)
    await asyncio.sleep(1)
    assert [x.queue for x in await old.alist_schedules()] == ["default", "default"]


# --- API keys and failovers -----------------------------------------------------------------------


@virtual
async def test_limited_keys_move_schedules_only_between_their_own_queues():
    await (nodes := AuthNodes()).start()
    clients = {
        "-".join(queues): nodes.client(
            await nodes.create_key("-".join(queues), "work", "submit", queues=queues)
        )
        for queues in (["default"], ["mail"], ["other"], ["default", "mail"])
    }
    old, new, stranger = release(), release(queue="mail"), release(queue="other", retry=TWELVE)
    await declare(nodes.client(), old)
    with use_client(clients["other"]):
        theirs = await stranger.aput_schedule("ann", YEARLY, "theirs")
    with use_client(clients["default"]):
        ours = await old.aput_schedule("ann", YEARLY, "ann")
    await declare(clients["other"], stranger)
    await declare(clients["default-mail"], new)
    jobs = [await nodes.client().job(each.job_id) for each in (ours, theirs)]
    assert [(x.queue, x.retry.max_attempts) for x in jobs] == [("mail", 5), ("other", 12)]
    with use_client(clients["default"]):
        with pytest.raises(PermissionDenied, match="has moved with its task"):
            await old.adelete_schedule("ann")
        await old.aput_schedule("bob", YEARLY, "bob")
    await asyncio.sleep(1)
    with use_client(clients["mail"]):
        assert (await new.aput_schedule("ann", MINUTELY, "ann")).job_id == ours.job_id
        assert await new.adelete_schedule("bob")


@virtual
async def test_new_leader_finishes_a_move(monkeypatch):
    monkeypatch.setattr(follower, "STEP_SCHEDULES", 1)
    await (nodes := AuthNodes("abc")).start()
    old, leader = release(), await nodes.serving()
    with use_client(client := nodes.client()):
        await declare(client, old)
        for name in "abcdef":
            await old.aput_schedule(name, YEARLY, name)
        await Deploy(Discovered([release(queue="mail")]))._send_tasks(client)
        while "mail" not in leader.group.state.queues:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        assert "default" in leader.group.state.queues
        nodes.kill(next(name for name, node in nodes.nodes.items() if node is leader))
        await asyncio.sleep(5)
        assert {each.queue for each in await old.alist_schedules()} == {"mail"}
