"""A run that waits longer than the history lasts knows what it knew, and ends as it would have."""

from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from types import SimpleNamespace

import pytest

from support.tasks.long_waits import done, in_process
from support.tasks.replays import HOUR
from timeball.client import (
    Conflict,
    DuplicateJob,
    Ending,
    Every,
    Idempotency,
    JobFailed,
    NewJob,
    NotFound,
    Retry,
    TimeballError,
    Workflow,
    current_execution,
    task,
)
from timeball.client.durable.base.read_log import ReadLog
from timeball.testing import VirtualCluster

REJECT = Idempotency(on_duplicate="reject")
ONCE = Retry(max_attempts=1)


@task(queue="orders", sensitive=["card"])
async def order(card: str = "") -> None:
    run = current_execution()
    with suppress(TimeoutError):
        await (await run.receive_request("price", timeout=HOUR)).reply(7)
    await run.sleep("rest", HOUR)


FLOW = Workflow(done.step(), name="flow")
OPEN_FLOW = Workflow(order.step(), name="open")
EXPIRED, SAME, NEW = "an error that names the expiry", "the same as before", "a new effect"

# Each call, and its outcome after the wait: if it is made for the first time, and for the second.
# `x.done` has succeeded before the wait, and `x.open` and `x.late` end during it.
CALLS = {
    "lookup": (lambda x: order.job(x.open.id), NotFound, NotFound),
    "lookup of another task": (lambda x: done.job(x.open.id), None, SAME),
    "lookup of no job": (lambda x: done.job("1-1"), SAME, SAME),
    "state of an ended job": (lambda x: x.done.state(), SAME, SAME),
    "state": (lambda x: x.open.state(), EXPIRED, EXPIRED),
    "progress": (lambda x: x.done.progress(), EXPIRED, EXPIRED),
    "result": (lambda x: x.done.result(), EXPIRED, SAME),
    "get_result": (lambda x: done.get_result(x.done.id), EXPIRED, EXPIRED),
    "stream": (lambda x: list(x.done.stream("news")), EXPIRED, EXPIRED),
    "start of a stream": (lambda x: next(iter(x.done.stream("news"))), EXPIRED, EXPIRED),
    "cancel of a handle": (lambda x: x.open.cancel(), False, False),
    "pause_execution": (lambda x: x.done.pause(), False, False),
    "resume_execution": (lambda x: x.open.resume(), False, False),
    "reschedule": (lambda x: x.late.reschedule(delay=HOUR), False, False),
    "run_now": (lambda x: x.late.run_now(), False, False),
    "send_message": (lambda x: x.open.send_message("paid"), Conflict, Conflict),
    "retry_execution": (lambda x: x.done.retry(), Conflict, Conflict),
    "retry_workflow": (lambda x: x.flow.retry(), Conflict, Conflict),
    "end_sleep": (lambda x: x.done.end_sleep(), Conflict, Conflict),
    "cancel_execution": (lambda x: x.client.cancel_execution(x.late.id), Conflict, Conflict),
    "late message": (lambda x: x.done.send_message("paid"), Conflict, Conflict),
    "message by key": (
        lambda x: x.client.send_message(None, "m", idempotency_key=x.key),
        NotFound,
        NotFound,
    ),
    "wait_for_reply": (lambda x: x.open.ask("price"), Conflict, Conflict),
    "send_request": (lambda x: x.run.ask("ask", x.open, "price"), Conflict, Conflict),
    "wait_for": (lambda x: x.run.wait_for("wait", x.done), EXPIRED, EXPIRED),
    "call": (lambda x: x.run.call("child", done.step()), SAME, SAME),
    "cancel in a checkpoint": (lambda x: x.run.checkpoint("stop", x.open.cancel), False, False),
    "continue_execution": (lambda x: x.done.continue_from(), NotFound, NotFound),
    "enqueue": (lambda x: done.enqueue(), NEW, NEW),
    "duplicate": (lambda x: x.keyed.enqueue(), NEW, NEW),
    "rejected duplicate": (lambda x: x.keyed.with_options(idempotency=REJECT).enqueue(), NEW, NEW),
    "reused key": (lambda x: x.keyed.enqueue(2), NEW, NEW),
    "batch": (
        lambda x: (
            x.client.create_many(
                [NewJob(queue="orders", payload=done.envelope(2), idempotency_key=x.key)]
            )[0].status
        ),
        "created",
        "created",
    ),
    "put_schedule": (lambda x: done.put_schedule(x.key, Every(HOUR, max_runs=1)), None, None),
    "lookup of a workflow": (lambda x: FLOW.job(x.flow.id), NotFound, NotFound),
    "workflow": (lambda x: (x.flow.state(), x.flow.progress()), EXPIRED, SAME),
    "wait_for_workflow": (lambda x: x.flow.result(), EXPIRED, SAME),
    "cancel_workflow": (lambda x: x.open_flow.cancel(), False, False),
    "message to a step": (
        lambda x: x.open_flow.send_message("m", step="order"),
        Conflict,
        Conflict,
    ),
    "execution": (lambda x: x.client.execution(x.done.id), EXPIRED, EXPIRED),
    "wait": (lambda x: x.client.wait(x.done.id), EXPIRED, EXPIRED),
    "wait_reason": (lambda x: x.client.wait_reason(x.late.id), EXPIRED, EXPIRED),
    "job": (lambda x: x.client.job(x.done.job_id), EXPIRED, EXPIRED),
    "executions": (lambda x: list(x.client.executions(job=x.done.job_id)), EXPIRED, EXPIRED),
    "checkpoints": (lambda x: list(x.client.checkpoints(x.done.id)), EXPIRED, EXPIRED),
    "unread_messages": (lambda x: list(x.client.unread_messages(x.open.id)), EXPIRED, EXPIRED),
    "cancel": (lambda x: x.client.cancel(x.open.job_id).status, "finished", "finished"),
    "update_job": (lambda x: x.client.update_job(x.late.job_id, priority=9), Conflict, Conflict),
    "rerun": (lambda x: x.client.rerun(x.done.job_id), NotFound, NotFound),
}


@asynccontextmanager
async def serving(*tasks):
    async with VirtualCluster(patience_s=60, tasks=[done, order, *tasks]) as cluster:
        yield cluster


async def outlast_history(cluster, *gone):
    await cluster.advance(days=9)
    await cluster.client().compact()
    for each in gone:
        with pytest.raises(NotFound):
            await cluster.client().execution(each)


def outcome_of(call, subjects):
    try:
        return call(subjects)
    except (TimeballError, JobFailed) as error:
        return error


def is_same(one, other):
    return isinstance(one, type(other)) if isinstance(other, Exception) else one == other


def fits(after, expected, before):
    if expected == EXPIRED:
        return isinstance(after, NotFound | JobFailed) and "archive_keep" in str(after)
    if expected == NEW:
        return getattr(after, "status", "") == "created" and after != before
    if isinstance(expected, type):
        return isinstance(after, expected)
    return expected is None or is_same(after, before if expected == SAME else expected)


@pytest.mark.slow
async def test_each_call_survives_a_wait_that_outlasts_the_history_and_the_keys():
    @task(retry=ONCE)
    def caller(name: str, is_repeat: bool, ids: list[str]) -> None:
        run, key = current_execution(), f"{list(CALLS).index(name)}-{is_repeat}"
        x = SimpleNamespace(run=run.sync, client=run.sync_client, key=key)
        x.keyed = done.with_options(idempotency_key=key)
        owners = {"done": done, "open": order, "late": done, "flow": FLOW, "open_flow": OPEN_FLOW}
        vars(x).update({k: v.job(one) for (k, v), one in zip(owners.items(), ids, strict=True)})
        if is_repeat:
            before.setdefault(name, []).append(outcome_of(CALLS[name][0], x))
        run.sync.receive("go")
        after[name, is_repeat] = outcome_of(CALLS[name][0], x)

    before, after, jobs = {}, {}, []
    async with serving(caller) as cluster:
        for number, name in enumerate(CALLS):
            keyed = done.with_options(idempotency_key=f"{number}-True")
            owners = keyed, order, done.with_options(delay=2 * HOUR), FLOW, OPEN_FLOW
            ids = [(await each.aenqueue()).id for each in owners]
            later = caller.with_options(delay=timedelta(seconds=1))
            jobs += [await later.aenqueue(name, is_repeat, ids) for is_repeat in (False, True)]
        await outlast_history(cluster, *ids[:3])
        for job in jobs:
            await job.send_message("go")
            await job.result()
    assert {name: x for name, x in before.items() if not is_same(x[-1], x[0]) or len(x) < 2} == {}
    wrong = {
        (name, is_repeat): outcome
        for (name, is_repeat), outcome in after.items()
        if not fits(outcome, CALLS[name][1 + is_repeat], before[name][0])
    }
    assert wrong == {}
    refused = {name for name, x in before.items() if isinstance(x[0], Exception)}
    assert refused == {
        "batch",
        "lookup of another task",
        "lookup of no job",
        "late message",
        "retry_execution",
        "retry_workflow",
        "end_sleep",
        "message by key",
        "rejected duplicate",
        "reused key",
    }


@pytest.mark.parametrize("has_log", [True, False], ids=["today", "suspended by 0.20.0"])
async def test_a_message_to_a_job_that_was_looked_up_is_replayed(monkeypatch, has_log):
    @task(retry=ONCE)
    async def pay(order_id: str) -> str:
        await (await order.ajob(order_id)).send_message("paid")
        await current_execution().sleep("returns", timedelta(days=10))
        return "closed"

    if not has_log:
        monkeypatch.setattr(ReadLog, "take_unstored", lambda *_: [])
    async with serving(pay) as cluster:
        job = await pay.aenqueue(order_id := (await order.aenqueue()).id)
        await outlast_history(cluster, order_id)
        assert await job.result() == "closed"
        assert not (await cluster.client().execution(job.id)).warnings


@task(retry=ONCE)
async def poll() -> list[object]:
    run, job = current_execution(), await done.with_options(delay=20 * HOUR).aenqueue(5)
    while await job.state() != "succeeded":
        with run.unchecked():
            await run.sleep("poll", HOUR)
    seen = [await job.result(), *[item async for item in job.stream("news")]]
    await run.receive("go")
    return seen


async def test_a_task_that_polls_sees_each_change_and_keeps_one_record():
    async with serving(poll) as cluster:
        job = await poll.aenqueue()
        await outlast_history(cluster)
        names = [each.name async for each in cluster.client().checkpoints(job.id)]
        assert sum(name.startswith("$learned-") for name in names) == 1
        await job.send_message("go")
        assert await job.result() == [5, "packed"]


@pytest.mark.slow
async def test_a_task_in_a_process_keeps_what_it_has_learned():
    async with serving(in_process) as cluster:
        job = await in_process.aenqueue()
        await outlast_history(cluster)
        assert await job.result() == [5, "packed", "succeeded", False]


async def test_a_reaction_keeps_the_result_and_the_arguments_of_its_step():
    @task(retry=ONCE)
    async def ended(ending: Ending) -> None:
        result = await ending.aresult()
        await current_execution().sleep("long", timedelta(days=10))
        seen.append((ending.args, result))

    seen = []
    async with serving(ended) as cluster:
        await Workflow(done.with_options(on_end=ended).step(done.step(5).output)).aenqueue()
        await outlast_history(cluster)
        await cluster.advance(days=2)
    assert seen == [({"number": 5}, 5)]


@pytest.mark.parametrize("waits", [False, True], ids=["retry", "loop"])
async def test_a_task_may_try_a_reserved_key_until_it_is_free(waits):
    @task(retry=Retry(initial_delay=HOUR, max_delay=HOUR, max_attempts=20))
    async def insist() -> str:
        while True:
            try:
                return (await single.aenqueue()).status
            except DuplicateJob:
                with current_execution().unchecked():
                    await current_execution().checkpoint("alert", int)
                if not waits:
                    raise
                await current_execution().sleep("again", HOUR)

    rule = Idempotency(on_duplicate="reject", until="job_ends")
    single = order.with_options(idempotency_key="only", idempotency=rule)
    async with serving(insist):
        await single.aenqueue()
        assert await (await insist.aenqueue()).result(wait=24 * HOUR) == "created"


async def test_sensitive_arguments_of_another_job_are_not_stored():
    @task
    async def look(job_id: str) -> None:
        await current_execution().client.job(job_id, show_sensitive=True)
        await current_execution().receive("go")

    async with serving(look) as cluster:
        job = await look.aenqueue((await order.aenqueue("4242")).job_id)
        await cluster.advance(seconds=1)
        assert await job.state() == "suspended"
        assert not [x async for x in cluster.client().checkpoints(job.id) if "learned" in x.name]
