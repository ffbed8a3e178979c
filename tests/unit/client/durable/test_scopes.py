"""`run.scope`: prefixed names, and passive scopes around a library's helper tasks."""

import asyncio
import contextvars
from datetime import timedelta

import anyio
import pytest

from timeball.client import TaskFailed, Worker, current_execution, task
from timeball.client.messages import MAX_CHECKPOINT_NAME
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)


@task
async def double(n: int) -> int:
    return 2 * n


async def echo(value: str) -> str:
    return value


async def run_task(function, *messages):
    """Return the result, the names of the calls and the number of suspensions."""
    parent = task(function, name="parent")
    async with VirtualCluster(patience_s=60, temporary_store=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[parent, double]) as worker:
            job = await parent.submit(client)
            for name, value in messages:
                await asyncio.sleep(3_600)
                await job.send_message(name, value)
            result = await job.result()
            listed = client.checkpoints(job.execution_id)
            names = [each.name async for each in listed if each.name[0] != "$"]
            return result, names, worker.counts["suspended"]


async def test_a_function_with_constant_names_runs_twice_at_once():
    async def order(run, name):
        with run.scope(name):
            value = await run.checkpoint("charge", echo, name)
            await run.sleep("pause", HOUR)
            with run.scope("ship"):
                await asyncio.gather(run.call("parcel", double.step(1)))
            winner, _ = await run.first(run.sleep("late", HOUR), run.receive("never"))
            return [value, winner]

    async def both():
        run = current_execution()
        return await asyncio.gather(order(run, "a"), order(run, "b"))

    result, names, _ = await run_task(both)
    assert result == [["a", "late"], ["b", "late"]]
    calls = "charge", "late", "pause", "ship/parcel"
    assert sorted(names) == [f"{scope}/{call}" for scope in "ab" for call in calls]


async def test_a_scope_in_a_plain_task_does_not_rename_messages():
    def approve():
        run, answers = current_execution(), []
        for name in ("a", "b", "b"):
            with run.scope(name):
                answers.append(run.sync.receive("approval", str))
        return [*answers, run.sync.checkpoint("after", str, 1)]

    result, names, _ = await run_task(approve, *(("approval", text) for text in "xyz"))
    assert result == ["x", "y", "z", "1"]
    assert names == ["a/approval", "b/approval", "b/approval#2", "after"]


async def test_any_scope_name_gives_valid_and_distinct_names():
    long = "x" * 300
    scopes = [f"{long}1{long}", f"{long}2{long}", "$first", "first", "\ud83d", "\ud83e", "$" * 600]

    async def branch(run, scope, depth):
        with run.scope(scope):
            if depth:
                return await branch(run, "inner", depth - 1)
            await run.checkpoint("y" * 249, echo, "")
            return await run.checkpoint("y" * 249, echo, "")

    async def all_at_once():
        run = current_execution()
        await asyncio.gather(*(branch(run, x, depth) for x in scopes for depth in (0, 99, 100)))
        await run.sleep("pause", HOUR)

    _, names, _ = await run_task(all_at_once)
    assert len(names) == 2 * 3 * len(scopes) + 1
    assert max(map(len, names)) <= MAX_CHECKPOINT_NAME


@pytest.mark.parametrize(("name", "error"), [("", "ValueError"), (7, "TypeError")])
async def test_a_scope_needs_a_name(name, error):
    async def unnamed():
        with current_execution().scope(name):
            pass

    with pytest.raises(TaskFailed) as raised:
        await run_task(unnamed)
    assert raised.value.error_type == error


async def library(*tools):
    """Run tools as agent frameworks do: in helper tasks that report through a queue."""
    results = asyncio.Queue()

    async def report(tool):
        results.put_nowait(await tool())

    async with asyncio.TaskGroup() as group:
        for tool in tools:
            group.create_task(report(tool))
        return sorted([await results.get() for _ in tools])


async def test_a_passive_scope_suspends_once_its_nested_scopes_wait():
    requests = []

    async def agent():
        run = current_execution()

        async def waits_at_once():
            with run.scope("tool 1"):
                return await run.receive("first", str)

        async def asks_later():
            with run.scope("tool 2"):
                await asyncio.sleep(5)
                await run.checkpoint("ask", requests.append, run.suspending)
                return await run.receive("second", str)

        with run.scope("agent", passive=True):
            return await library(waits_at_once, asks_later)

    result, names, suspensions = await run_task(agent, ("second", "b"), ("first", "a"))
    assert (result, requests, suspensions) == (["a", "b"], [False], 2)
    assert names == ["agent/tool 1/first", "agent/tool 2/ask", "agent/tool 2/second"]


async def test_a_passive_scope_with_no_waiting_call_counts_as_work():
    async def connect(run):
        with run.scope("library", passive=True):
            await asyncio.sleep(5)
            await run.checkpoint("connected", echo, "")

    async def both():
        run = current_execution()
        await asyncio.gather(connect(run), run.receive("go"))

    _, names, suspensions = await run_task(both, ("go", 1))
    assert (names, suspensions) == (["go", "library/connected"], 1)


async def test_a_passive_scope_covers_the_task_to_which_a_library_copies_its_variables():
    async def agent():
        run, entered, finished = current_execution(), asyncio.Queue(), asyncio.Event()

        async def hook():
            with run.scope("agent", passive=True):
                entered.put_nowait(contextvars.copy_context())
                await finished.wait()

        async def tool():
            await run.sleep("pause", HOUR)
            finished.set()

        async with asyncio.TaskGroup() as group:
            group.create_task(hook())
            for variable, value in (await entered.get()).items():
                variable.set(value)
            group.create_task(tool())
            await finished.wait()

    assert await run_task(agent) == (None, ["agent/pause"], 1)


async def test_next_name_counts_in_each_scope_and_anew_in_each_replay():
    async def count():
        run = current_execution()
        names = [run.next_name(name) for name in ("turn", "turn 2", "turn", "turn")]
        with run.scope("inner"):
            names += [run.scope_name, run.next_name("turn")]
        await run.sleep("pause", HOUR)
        return names

    names, _, suspensions = await run_task(count)
    assert (names, suspensions) == (["turn", "turn 2", "turn 2 2", "turn 3", "inner", "turn"], 1)


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_passive_scope_suspends_in_the_event_loop_of_a_plain_task(in_thread):
    def plain():
        run = current_execution()

        async def tool():
            with run.scope("tool"):
                if in_thread:
                    return await anyio.to_thread.run_sync(run.sync.receive, "go", str)
                return await run.receive("go", str)

        async def agent():
            with run.scope("agent", passive=True):
                return await library(lambda: library(tool))

        return asyncio.run(agent())

    assert await run_task(plain, ("go", "a")) == ([["a"]], ["agent/tool/go"], 1)
