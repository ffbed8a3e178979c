"""A check finds the pending jobs that new code could not run."""

from dataclasses import make_dataclass

import pytest

from support.archive.durable_runs import Run
from support.deploy_checks import DAY, findings, release, report, started, work
from support.raft_harness import virtual
from timeball.client import App, Every, NewJob, Workflow, current_execution

Address = make_dataclass("Address", [("zip", str, "")])
Renamed = make_dataclass("Renamed", [("postcode", str, "")])


async def order(number: int, to: Address):
    await current_execution().receive("paid")


async def with_default(number: int, to: Address, note: str = ""): ...
async def with_required(number: int, to: Address, note: str): ...
async def without_one(number: int): ...
async def with_other_type(number: str, to: Address): ...
async def with_renamed_field(number: int, to: Renamed): ...


@pytest.mark.parametrize(
    ("function", "options", "expected"),
    [
        (order, {}, ""),
        (with_default, {}, ""),
        (order, {"name": "buy", "aliases": ["order"]}, ""),
        (order, {"name": "buy"}, "no such task"),
        (order, {"queue": "other"}, "only in queue 'other'"),
        (with_required, {}, "order.note: required field is missing"),
        (without_one, {}, "order.to: unknown field"),
        (with_other_type, {}, "order.number: Expected"),
        (with_renamed_field, {}, "has no field"),
    ],
)
async def test_pending_jobs_need_their_task_and_arguments(client, function, options, expected):
    await work(client, old := release(order))
    await old.submit_many(client, [(n, Address("x")) for n in range(5)])
    found = await report(client, release(function, **options))
    assert (found.checked, found.hurts) == (5, bool(expected))
    assert [(x.count, expected in x.detail) for x in found.findings] == [(5, True)] * found.hurts


async def test_job_in_a_queue_that_its_caller_chose_is_judged_by_its_task(client):
    await work(client, old := release(order))
    await old.with_options(queue="host-7").submit(client, 1, Address())
    assert not (await report(client, release(order))).hurts
    assert "order.to: unknown field" in await findings(client, release(without_one))


async def test_jobs_of_other_programs_are_not_checked(client):
    await started(client, release(order, App("blog"), name="post"), 1, Address())
    await client.create(payload={"no": "task"})
    found = await report(client, release(without_one))
    assert (found.checked, found.findings) == (0, [])


async def test_job_of_another_app_with_the_same_task_name_is_no_error(client):
    await work(client, blog := release(order, App("blog")))
    await blog.submit(client, 1, Address())
    assert "--tag of-app:blog" in await findings(client, release(without_one))  # if it is renamed
    assert not (await report(client, release(without_one))).hurts
    await work(client, release(order, name="other"))
    assert not await findings(client, release(without_one))
    await release(order, App("crm")).submit(client, 1, Address())
    assert (await findings(client, release(without_one))).startswith("warning: unless app 'crm'")


async def test_only_its_own_version_can_hurt_a_pinned_run(client):
    await started(client, release(order, App("shop", version="1"), pinned=True), 1, Address())
    found = await report(client, release(without_one, App("shop", version="2")))
    assert (found.pinned_elsewhere, found.findings) == (1, [])
    assert (await report(client, release(without_one, App("shop", version="1")))).hurts


async def test_workflow_steps_get_their_inputs_and_need_their_tasks(client):
    async def first() -> int:
        return 7

    async def second(number: int) -> int:
        assert number == 7
        await current_execution().sleep("nap", DAY)

    app = App("shop")
    one, two, three = (release(x, app, name=x.__name__) for x in (first, second, without_one))
    await Workflow(three.step(two.step(one.step().output).output)).submit(client)
    await work(client, one, two, three)
    found = await report(client, one, two, three)
    assert (found.sampled[0].replayed_runs, found.findings) == (1, [])
    assert "error: the new code has no such task" in await findings(client, one, two)


async def test_steps_of_a_scheduled_workflow_need_their_tasks_and_arguments(client):
    await work(client, old := release(order))
    await client.put_job("etl", schedule=Every(DAY), steps=Workflow(old.step(1, Address())).steps)
    assert not await findings(client, old)
    assert "no such task" in await findings(client, release(order, name="buy"))
    assert "order.to: unknown field" in await findings(client, release(without_one))


async def test_paused_schedule_needs_its_task(client):
    await work(client, old := release(without_one))
    job = await client.put_job("sync", schedule=Every(DAY), payload=old.envelope(1))
    await client.pause_job(job.job_id)
    assert not await findings(client, old)
    assert "no such task" in await findings(client, release(order, name="buy"))


@virtual
async def test_check_gets_sensitive_arguments_only_on_request_and_is_audited(history_nodes):
    async def leaking(number: int, to: Address):
        raise ValueError(f"bad card {number}")

    async def audited():
        return len([each async for each in admin.audit_log()])

    admin = await (nodes := history_nodes()).ready()
    reader = nodes.client(key=await nodes.create_key("ci", "read"))
    await started(admin, release(order, sensitive=["number"]), 41111111, Address())
    new, before = release(leaking, sensitive=["number"]), await audited()
    assert "pass --show-sensitive" in await findings(reader, new)
    assert "needs the role submit" in await findings(reader, new, show_sensitive=True)
    assert await audited() == before
    deployer = nodes.client(key=await nodes.create_key("deploy", "read", "submit"))
    assert "ValueError: bad card ***" in await findings(deployer, new, show_sensitive=True)
    assert await audited() == before + 1


@virtual
async def test_run_with_a_child_that_the_key_may_not_see_is_unchecked(history_nodes):
    admin = await (nodes := history_nodes()).ready()
    reader = nodes.client(key=await nodes.create_key("ci", "read", queues=["mail"]))
    await (task := release(without_one, queue="mail")).submit(admin, 1)
    await (await Run.claim(admin)).wait_for("pay", "call", job=NewJob(queue="payments"))
    assert "unchecked: the run cannot be read" in await findings(reader, task)


@virtual
async def test_run_that_has_read_a_job_is_replayed_unless_the_key_is_limited(history_nodes):
    other = release(without_one, App("bank"), name="pay", queue="payments")

    async def reading():
        await (await other.aenqueue(1)).state()
        await current_execution().receive("paid")

    admin = await (nodes := history_nodes()).ready()
    await started(admin, task := release(reading, queue="mail"))
    reader = nodes.client(key=await nodes.create_key("ci", "read"))
    assert await findings(reader, task) == ""
    limited = nodes.client(key=await nodes.create_key("mail", "read", queues=["mail"]))
    assert "unchecked: the run cannot be read" in await findings(limited, task)
