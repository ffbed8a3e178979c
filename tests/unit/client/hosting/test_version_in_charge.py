"""Whose declarations apply while the versions of an app are deployed, drained and resumed."""

import asyncio
from datetime import timedelta

import pytest
from msgspec.structs import replace

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import App, Conflict, Every, PermissionDenied, Worker, messages
from timeball.client.cli.declarations import Deploy, changes_of
from timeball.client.tasks import periodic, queues
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.discovery import discover
from timeball.cluster.api.writes.declarations import handover
from timeball.cluster.services.node import HOLD_S
from timeball.cluster.state.features import app_versions
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.declarations import MAX_RECORDED_VERSIONS

HOUR_MS = 3_600_000


def release(version, number, extra=False):
    """Each kind of declaration has `number`. `extra` adds a task, a schedule and a queue."""
    app = App("shop", version=version)
    app.queue("default", max_concurrency=number)
    app.limit("api", max_concurrency=number)

    async def run() -> None: ...

    app.task(name="report", schedule=Every(interval_ms=number * HOUR_MS), priority=number)(run)
    if extra:
        app.queue("extra", max_concurrency=1)
        app.task(name="extra", queue="extra", schedule=Every(interval_ms=HOUR_MS))(run)
    return app


@pytest.fixture
async def api():
    async with VirtualCluster() as cluster:
        yield cluster.client()


async def run_workers(api, *apps, seconds=0.2):
    for app in apps:
        async with Worker(api, tasks=app):
            await asyncio.sleep(seconds)


async def expect(api, number, extra=False):
    jobs = {view.job.task: view.job async for view in api.schedules()}
    tasks = {view.name: view.definition async for view in api.tasks()}
    assert [
        (await api.limit("api")).max_concurrency,
        (await api.queue("default")).max_concurrency,
        jobs["report"].schedule.interval_ms // HOUR_MS,
        tasks["report"]["options"]["priority"],
    ] == [number] * 4
    is_limited = (await api.queue("extra")).max_concurrency == 1
    assert ["extra" in jobs, "extra" in tasks, is_limited] == [extra] * 3


async def in_charge(api):
    return [view.name for view in await api.versions() if view.in_charge]


async def apply(api, app, **options):
    return await Deploy(discover([app]), **options).send(api)


async def test_draining_version_declares_nothing_while_the_current_one_has_no_worker(api):
    old = release("1", 1, extra=True)
    await run_workers(api, old)
    await apply(api, release("2", 2), prune=True, queues=("extra",))
    await api.drain_version("shop@1")
    await run_workers(api, old, seconds=HOLD_S + 20)
    await expect(api, 2)
    assert await in_charge(api) == ["shop@2"]


@pytest.mark.parametrize("steps", ["resume 1, drain 2", "drain 2, resume 1"])
async def test_rollback_restores_the_declarations_of_a_version_without_workers(api, steps):
    bad = release("2", 2, extra=True)
    await run_workers(api, release("1", 1), bad)
    await api.drain_version("shop@1")
    await expect(api, 2, extra=True)
    for verb, version in map(str.split, steps.split(", ")):
        await getattr(api, f"{verb}_version")(f"shop@{version}")
    await expect(api, 1)
    await run_workers(api, bad, seconds=HOLD_S + 20)
    await expect(api, 1)
    assert await in_charge(api) == ["shop@1"]
    await api.resume_version("shop@2")
    await expect(api, 2, extra=True)


async def test_draining_a_canary_returns_to_the_version_before_it(api):
    await run_workers(api, release("1", 1), release("2", 2, extra=True))
    changes = {
        x.name: x.description or x.status for x in (await api.drain_version("shop@2")).changes
    }
    assert (changes["limit api"], changes["task extra"]) == ("max_concurrency 2 -> 1", "removed")
    await expect(api, 1)


async def test_drain_does_not_return_to_an_old_version_that_was_never_drained(api):
    for number in (1, 2, 3):
        await apply(api, release(str(number), number))
    await api.drain_version("shop@2")
    assert "no version of shop is in charge" in (await api.drain_version("shop@3")).warnings[-1]
    await expect(api, 3)
    assert await in_charge(api) == []


async def test_new_version_that_reverts_a_change_applies_at_once(api):
    await run_workers(api, release("1", 1), release("2", 2), release("3", 1), release("2", 2))
    await expect(api, 1)
    assert await in_charge(api) == ["shop@3"]


async def test_earlier_active_version_is_in_charge_only_while_the_later_has_no_workers(api):
    old, new = release("1", 1), release("2", 2)
    await run_workers(api, old, new, old)
    await expect(api, 2)
    await run_workers(api, old, seconds=HOLD_S + 20)
    await expect(api, 1)
    assert await in_charge(api) == ["shop@1"]
    await run_workers(api, new)
    await expect(api, 2)


async def test_old_worker_does_not_undo_a_change_within_one_version(api):
    await run_workers(api, release("0", 1), release("1", 1), release("1", 2), release("1", 1))
    await expect(api, 2)


async def test_apply_puts_an_earlier_version_in_charge_unless_it_is_draining(api):
    old, new = release("1", 1), release("2", 2)
    await run_workers(api, old, new)
    await apply(api, old)
    await run_workers(api, new)
    await api.drain_version("shop@2")
    with pytest.raises(Conflict, match="versions resume shop@2"):
        await apply(api, new)
    await expect(api, 1)


async def test_version_whose_workers_have_not_all_started_keeps_the_other_declarations(api):
    await run_workers(
        api, release("1", 1, extra=True), [release("2", 1, extra=True).tasks["extra"]]
    )
    await api.drain_version("shop@1")
    await expect(api, 1, extra=True)
    await apply(api, release("3", 3, extra=True))
    await api.resume_version("shop@2")
    await expect(api, 1, extra=True)


async def test_deploy_and_rollback_keep_what_an_operator_did(api):
    await apply(api, release("1", 1, extra=True))
    jobs = {view.job.task: view.job_id async for view in api.schedules()}
    await api.cancel(jobs["extra"])
    await api.pause_job(jobs["report"])
    await api.set_limit("api", max_concurrency=9)
    await api.update_queue("default", max_concurrency=9)
    await apply(api, release("2", 2, extra=True), prune=True)
    await api.resume_version("shop@1")
    assert [(x.job_id, x.state) async for x in api.schedules()] == [(jobs["report"], "paused")]
    assert (await api.limit("api")).max_concurrency == 9
    assert (await api.queue("default")).max_concurrency == 9


@pytest.mark.parametrize("restored_by", ["resume", "deploy"])
async def test_schedule_that_a_rollback_removes_comes_back_with_its_pause(api, restored_by):
    async def extra():
        return [view async for view in api.schedules() if view.job.task == "extra"]

    await run_workers(api, release("1", 1), release("2", 2, extra=True))
    await api.pause_job((await extra())[0].job_id, reason="it deletes orders")
    await api.resume_version("shop@1")
    assert not await extra()
    if restored_by == "resume":
        await api.resume_version("shop@2")
    else:
        await apply(api, release("3", 3, extra=True))
    [view] = await extra()
    assert view.state == "paused"
    assert view.job.timetable.paused.reason == "it deletes orders"
    await api.resume_job(view.job_id)
    for version in ("shop@1", "shop@2"):
        await api.resume_version(version)
    assert (await extra())[0].state != "paused"


async def test_rollback_leaves_what_another_app_has_taken_over(api):
    await run_workers(api, release("1", 1), release("2", 2))
    other = App("crm")
    other.limit("api", max_concurrency=7)
    other.task(name="other", queue="crm")(lambda: None)
    await apply(api, other)
    await api.resume_version("shop@1")
    assert (await api.limit("api")).max_concurrency == 7


@virtual
async def test_pause_of_a_removed_schedule_is_in_the_snapshot():
    nodes = await AuthNodes().start()
    api, twin = nodes.client(), StateMachine()
    await apply(api, release("1", 1, extra=True))
    async for view in api.schedules():
        await api.pause_job(view.job_id)
    await apply(api, release("2", 1), prune=True, queues=("extra",))
    twin.load(nodes.nodes["a"].group.state.dump())
    assert {x.name: x.pause for x in twin.declarations} == {
        "default.report": None,
        "extra.extra": "",
    }


@virtual
async def test_records_are_shared_and_bounded_and_confirmations_write_nothing():
    nodes = await AuthNodes().start()
    api, state = nodes.client(), nodes.nodes["a"].group.state
    await apply(api, release("0", 2))
    for version in range(1, MAX_RECORDED_VERSIONS + 1):
        await apply(api, release(str(version), 1))
    assert len(state.declarations.versions.of_app("shop")) == 4
    before = state.applied_index
    await apply(api, release(str(MAX_RECORDED_VERSIONS), 1))
    assert state.applied_index == before
    assert "no record of what shop@0 declares" in (await api.resume_version("shop@0")).warnings[-1]
    await run_workers(api, release("0", 2))
    await expect(api, 2)


@virtual
async def test_oldest_records_make_room_and_a_lack_of_room_stops_no_deploy(monkeypatch):
    nodes = await AuthNodes().start()
    api, state = nodes.client(), nodes.nodes["a"].group.state
    for number in (1, 2, 3):
        await apply(api, release(str(number), number))
    monkeypatch.setattr(
        app_versions, "_PART", state.memory.limit // state.declarations.versions.size
    )
    await apply(api, release("4", 4))
    assert not state.declarations.versions.is_recorded("shop@1")
    await api.resume_version("shop@3")
    await expect(api, 3)
    monkeypatch.setattr(app_versions, "_PART", state.memory.limit)
    await apply(api, release("5", 6))
    await expect(api, 6)


@pytest.mark.parametrize("fits_name", [False, True])
async def test_old_version_whose_record_had_no_room_is_not_taken_for_new(
    api, monkeypatch, fits_name
):
    def leave_room(room):
        monkeypatch.setattr(app_versions, "fits_control", lambda _store, size: size <= room)

    leave_room(app_versions.VERSION_BYTES if fits_name else 0)
    await run_workers(api, release("1", 1))
    monkeypatch.undo()
    await run_workers(api, release("2", 2))
    if not fits_name:
        leave_room(0)
    await run_workers(api, release("1", 1))
    await expect(api, 2)
    warning = "no record of what shop@1" if fits_name else "no version of shop is in charge"
    assert warning in (await api.drain_version("shop@2")).warnings[-1]


@virtual
async def test_rollback_is_completed_after_a_failover_in_its_middle(monkeypatch):
    nodes = await AuthNodes("abc").start()
    api = nodes.client()
    await apply(api, release("1", 1))
    await apply(api, release("2", 2, extra=True))

    async def kill_leader(rule, *rest):
        monkeypatch.undo()
        nodes.kill(rule.call.services.me.name)
        return await handover.declare_queue(rule, *rest)

    monkeypatch.setattr(handover, "declare_queue", kill_leader)
    assert "limit api" not in [one.name for one in (await api.resume_version("shop@1")).changes]
    await asyncio.sleep(1)
    await expect(api, 1)


@virtual
async def test_check_needs_only_the_role_read_and_changes_nothing():
    nodes = await AuthNodes().start()
    await apply(nodes.client(), release("1", 1, extra=True))
    reader = nodes.client(await nodes.create_key("reader", "read"))
    outsider = nodes.client(await nodes.create_key("outsider", "read", queues=["other"]))
    state, new = nodes.nodes["a"].group.state, release("2", 2)
    before = state.digest()
    assert await changes_of(Deploy(discover([release("2", 1, extra=True)])), reader) == []
    changes = await changes_of(Deploy(discover([new]), prune=True, queues=("extra",)), reader)
    assert sorted(one.status for one in changes) == ["changed"] * 4 + ["removed"] * 3
    forced = replace(queues.queue_declarations(list(new.tasks.values())), force=True)
    await reader.check_declarations(messages.DeclarationsCheck(queues=forced))
    assert state.digest() == before
    assert await in_charge(outsider) == []
    with pytest.raises(PermissionDenied):
        await changes_of(Deploy(discover([new])), outsider)


@virtual
async def test_key_records_only_what_it_could_declare_or_what_is_in_effect():
    nodes = await AuthNodes().start()
    known = nodes.nodes["a"].group.state.declarations.versions
    await apply(nodes.client(), release(None, 1))
    worker = nodes.client(await nodes.create_key("worker", "work"))
    request = periodic.PeriodicTasks(list(release("1", 1).tasks.values())).request
    other_job = replace(request.jobs[0], job=replace(request.jobs[0].job, priority=9))
    await worker.declare_schedules(replace(request, jobs=(other_job,)))
    web = nodes.client(await nodes.create_key("web", "submit"))
    await web.declare_queues(queues.queue_declarations(list(release("1", 9).tasks.values())))
    assert not known.order
    await run_workers(worker, release("1", 1))
    assert len(known.of_version("shop@1")) == 4
    namesake = App("shop", version="2")
    namesake.task(name="other", queue="other")(lambda: None)
    await apply(nodes.client(await nodes.create_key("far", "admin", queues=["other"])), namesake)
    assert known.order == {"shop": ("shop@1",)}


async def unapplied(api):
    return [one.title for one in (await api.findings()).findings if "not in effect" in one.title]


async def test_attention_list_does_not_ask_to_resume_a_draining_version(api):
    old = release("1", 1)
    await run_workers(api, old, release("2", 2))
    await api.drain_version("shop@1")
    await run_workers(api, old)
    assert await unapplied(api) == []


async def test_attention_list_does_not_call_the_new_code_ineffective_after_a_deploy(api):
    old = release("1", 1)
    await run_workers(api, old, release("2", 2), old)
    assert {title.partition(" of ")[0] for title in await unapplied(api)} == {
        "Outdated declaration"
    }


async def test_rollback_ends_the_findings_about_what_it_has_restored(api):
    old = release("1", 1)
    await run_workers(api, old, release("2", 2), old)
    assert len(await unapplied(api)) == 4
    await api.resume_version("shop@1")
    assert await unapplied(api) == []


@pytest.mark.parametrize("is_draining", [False, True])
async def test_only_the_later_version_is_told_to_remove_what_it_lacks(api, caplog, is_draining):
    def with_own(version):
        app = release(version, 1)
        app.limit(f"own-{version}", max_concurrency=1)
        app.task(name=f"own-{version}", schedule=Every(interval_ms=HOUR_MS))(lambda: None)
        app.task(name="mail", queue=f"own-{version}")(lambda: None)
        app.task(name="sms", queue="own-2")(lambda: None)
        app.queue(f"own-{version}", max_concurrency=1)
        return app

    def undeclared():
        return [text for text in caplog.messages if "no longer declares" in text]

    caplog.set_level("INFO", "timeball.worker")
    await run_workers(api, with_own("1"), with_own("2"))
    assert len(undeclared()) == 2
    assert all("own-1" in text for text in undeclared())
    caplog.clear()
    if is_draining:
        await api.drain_version("shop@1")
    await run_workers(api, with_own("1"))
    assert undeclared() == []


async def test_move_says_that_it_leaves_the_jobs_that_only_the_draining_version_can_run(api):
    bad = release("2", 2)
    added = bad.task(name="added")(lambda: None)
    async with Worker(api, tasks=release("1", 1)), Worker(api, tasks=bad):
        await asyncio.sleep(1)
        await api.drain_version("shop@2")
        await added.with_options(delay=timedelta(hours=1)).aenqueue()
        [warning] = (await api.move_runs(version="shop@2", to="shop@1")).warnings
    assert warning.startswith("shop@2 keeps the jobs that no active version can run (1)")
