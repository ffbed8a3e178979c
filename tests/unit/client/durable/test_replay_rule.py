"""A replay that differs is refused if the code has changed, and else goes on with one warning."""

import asyncio
import uuid
from contextlib import suppress

import pytest

from support.deploy_checks import findings, work
from support.tasks.replays import HOUR, result_of, started
from timeball.client import (
    App,
    CheckpointMismatch,
    ReceiveTimeout,
    TaskFailed,
    Worker,
    current_execution,
    current_sync_client,
    task,
)
from timeball.client.agents import checkpointed
from timeball.testing import RecordingCluster, VirtualCluster

REMINDERS = """
    from datetime import timedelta

    import world
    from timeball.client import App, Retry, current_execution

    app = App("shop", retry=Retry(initial_ms=10**6, max_ms=10**6))

    async def remind(run):
        while True:
            await run.checkpoint("remind", world.effects.append, "reminded")
            await run.receive("changed")
            if world.is_paid:
                break
        run.write("news", "paid")
        await run.checkpoint("ship", world.effects.append, "shipped")

    @app.task
    async def main():
        await remind(current_execution())

    @app.task
    async def other():
        return 1
"""
RELATED = "tasks", '"shipped"', '"sent"'


def reminded_twice(checkout, cluster):
    checkout.write(tasks=REMINDERS)
    checkout.world.is_paid = False
    job = checkout.deploy().enqueue()
    send(cluster, job, "changed")
    return job


def send(cluster, job, name, value=None):
    job.send_message(name, value)
    cluster.run_due()
    return job.state()


def warnings_of(job):
    return current_sync_client().execution(job.execution_id).warnings


@pytest.fixture
def cluster():
    with RecordingCluster(raise_errors=False) as cluster:
        yield cluster


def test_a_loop_that_ends_with_live_data_survives_a_deploy_of_other_code(checkout, cluster):
    job = reminded_twice(checkout, cluster)
    checkout.edit("tasks", "return 1", "return 2")
    checkout.deploy()
    checkout.world.is_paid = True
    assert send(cluster, job, "changed") == "succeeded", cluster.errors
    assert checkout.world.effects == ["reminded", "reminded", "shipped"]
    assert list(job.stream("news", follow=False)) == ["paid"]
    [warning] = warnings_of(job)
    assert "The replay goes on" in warning


def test_changed_code_is_refused_in_each_attempt_until_a_rollback(checkout, cluster):
    job = reminded_twice(checkout, cluster)
    roll_back = checkout.edit(
        "tasks", "while True:", 'await run.checkpoint("new", int)\n    while 1:'
    )
    checkout.deploy()
    checkout.world.is_paid = True
    send(cluster, job, "changed")
    cluster.advance(HOUR / 2)
    assert [type(each) for each in cluster.errors[:2]] == [CheckpointMismatch] * 2
    assert "The task's code has changed" in str(cluster.errors[0])
    roll_back()
    checkout.deploy()
    cluster.run_until_idle()
    assert checkout.world.effects == ["reminded", "reminded", "shipped"]


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_code_that_has_replayed_a_run_becomes_its_own(checkout, cluster, is_rolled_back):
    job = reminded_twice(checkout, cluster)
    roll_back = checkout.edit(*RELATED)
    checkout.deploy()
    assert send(cluster, job, "changed") == "suspended"
    if is_rolled_back:
        roll_back()
        checkout.deploy()
    checkout.world.is_paid = True
    assert send(cluster, job, "changed") == ("retry" if is_rolled_back else "succeeded")


def test_files_that_change_under_a_worker_are_no_deploy(checkout, cluster):
    checkout.write(tasks=REMINDERS)
    checkout.world.is_paid = False
    main, undo = checkout.deploy(), checkout.edit(*RELATED)
    send(cluster, job := main.enqueue(), "changed")
    undo()
    checkout.deploy()
    checkout.world.is_paid = True
    assert send(cluster, job, "changed") == "succeeded", cluster.errors


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('App("shop", ', 'App("shop", strict_replay=True, '),
        ("task\nasync def main", "task(strict_replay=True)\nasync def main"),
    ],
    ids=["app", "task"],
)
def test_strict_replay_refuses_a_difference_with_the_same_code(checkout, cluster, old, new):
    job = reminded_twice(checkout, cluster)
    checkout.edit("tasks", old, new)
    checkout.deploy()
    checkout.world.is_paid = True
    assert send(cluster, job, "changed") == "retry"
    assert "code has changed" not in str(cluster.errors)


def test_strict_replay_must_be_a_bool():
    with pytest.raises(TypeError, match="strict_replay is a bool, got 'no'"):
        App("shop", strict_replay="no").task(name="a")(lambda: None)


@pytest.mark.parametrize(("is_changed", "verdict"), [(False, "warning"), (True, "error")])
async def test_a_deploy_check_predicts_the_worker(checkout, is_changed, verdict):
    checkout.write(tasks=REMINDERS)
    checkout.world.is_paid = False
    async with VirtualCluster(patience_s=60) as cluster:
        job = await (main := checkout.load().main).submit(client := cluster.client())
        await job.send_message("changed")
        await work(client, main)
        if is_changed:
            checkout.edit(*RELATED)
        checkout.world.is_paid, main = True, checkout.load().main
        assert (await findings(client, main)).startswith(verdict)
        await job.send_message("changed")
        await work(client, main)
        assert await job.state() == ("retry" if is_changed else "succeeded")


@pytest.mark.parametrize(("is_changed", "state"), [(False, "succeeded"), (True, "retry")])
async def test_the_rule_covers_a_handler_that_is_no_task(checkout, is_changed, state):
    async def serve():
        worker = Worker(client)
        worker.serve("default", checkout.load().remind)
        await client.send_message(job.execution_id, "changed")
        async with worker:
            await asyncio.sleep(0.3)

    checkout.write(tasks=REMINDERS)
    checkout.world.is_paid = False
    async with VirtualCluster(patience_s=60) as cluster:
        job = await (client := cluster.client()).create()
        await serve()
        if is_changed:
            checkout.edit(*RELATED)
        checkout.world.is_paid = True
        await serve()
        assert (await client.execution(job.execution_id)).state == state


@pytest.mark.parametrize("is_changed", [False, True])
def test_two_approvals_under_one_name_warn_only_after_a_deploy(checkout, cluster, is_changed):
    checkout.write(
        tasks="""
        from timeball.client import current_execution, task

        @task
        async def main():
            manager = await current_execution().receive("approval")
            finance = await current_execution().receive("approval")
        """
    )
    job = checkout.deploy().enqueue()
    cluster.run_due()
    if is_changed:
        checkout.edit("tasks", "manager", "legal")
        checkout.deploy()
    assert [send(cluster, job, "approval") for _ in range(2)] == ["suspended", "succeeded"]
    assert ["subject in the message's name" in x for x in warnings_of(job)] == [True] * is_changed


def pricing(effects, items, trace_id=str):
    @checkpointed
    async def price(item: str, _trace_id: object) -> str:
        effects.append(item)
        return f"price of {item}"

    async def body(run):
        prices = [await price(item, trace_id()) for item in items.pop(0)]
        with suppress(ReceiveTimeout):
            await run.receive("approval", timeout=HOUR)
        await run.checkpoint("buy", effects.append, "bought")
        await run.sleep("pause", HOUR)
        return prices

    return body


@pytest.mark.parametrize("items", ["a", "abc"])
async def test_a_checkpointed_function_may_get_a_trace_id(items):
    async with started(pricing(effects := [], [items] * 3, uuid.uuid4)) as execution:
        assert await execution.result() == [f"price of {item}" for item in items]
        assert len((await execution.view()).warnings) == 1
    assert effects == [*items, "bought"]


@pytest.mark.parametrize("later", ["ba", "b", "cab"], ids=["swapped", "lost", "inserted"])
async def test_swapped_answers_are_refused_with_the_same_code(later):
    with pytest.raises(TaskFailed, match="stored answer") as raised:
        await result_of(pricing(effects := [], ["ab"] + [later] * 9))
    assert (raised.value.error_type, effects) == ("CheckpointMismatch", ["a", "b"])


async def test_calls_that_all_get_the_latest_value_are_not_taken_for_swapped():
    assert await result_of(pricing([], ["ab", "bb", "bb"])) == ["price of a", "price of b"]


def test_check_replays_refuses_what_a_worker_tolerates():
    @task
    async def main():
        await pricing([], ["ab"], uuid.uuid4)(current_execution())

    with RecordingCluster(check_replays=True, raise_errors=False) as cluster:
        main.enqueue()
        cluster.run_until_idle()
        assert isinstance(cluster.errors[0], CheckpointMismatch)


async def test_a_run_stores_a_digest_only_if_it_needs_one_and_only_once():
    async def body(run):
        await run.checkpoint("step", int)
        await run.sleep("pause", HOUR)
        for _ in range(3):
            await run.receive("go")

    async def digests():
        listed = execution.client.checkpoints(execution.job.execution_id)
        return sum([each.name.startswith("$code-") async for each in listed])

    async with started(body) as execution:
        await asyncio.sleep(60)
        assert await digests() == 0
        for _ in range(3):
            await execution.cluster.advance(hours=1)
            await execution.send("go")
        await execution.result()
        assert await digests() == 1


@pytest.mark.parametrize(
    ("revisions", "mismatch"),
    [
        ((None, None), "give the task `revision=1`"),
        ((None, 2), ""),
        ((2, 2), ""),
        ((2, None), ""),
        ((0, 2), "`revision` has changed"),
        (("May 1", "May 2"), "`revision` has changed"),
        ((None, 1, 2), "`revision` has changed"),
    ],
)
def test_a_revision_replaces_the_digest(checkout, cluster, revisions, mismatch):
    job = None
    for number, revision in enumerate(revisions, 1):
        text = REMINDERS.replace("@app.task", f"@app.task(revision={revision!r})")
        checkout.write(tasks=text.replace("shipped", f"shipped {number}"))
        checkout.world.is_paid, main = number == len(revisions), checkout.deploy()
        state = send(cluster, job := job or main.enqueue(), "changed")
    assert state == ("retry" if mismatch else "succeeded")
    assert mismatch in str(cluster.errors)


def test_no_source_is_parsed_for_a_task_with_a_revision(checkout, cluster, monkeypatch):
    monkeypatch.delattr("timeball.client.definitions.code_digest._parsed")
    checkout.write(tasks=REMINDERS.replace('"shop", ', '"shop", revision=2, '))
    job = checkout.deploy().enqueue()
    for checkout.world.is_paid in False, True:
        send(cluster, job, "changed")
    assert (job.state(), cluster.errors) == ("succeeded", [])


@pytest.mark.parametrize("revision", [True, 1.5, [1]])
def test_a_revision_must_be_a_number_or_a_text(revision):
    with pytest.raises(TypeError, match="revision is an int or a str"):
        task(name="a", revision=revision)(lambda: None)
