"""Tasks with `*args` or positional-only parameters, on each way from a call to the function."""

from datetime import date, timedelta
from typing import ParamSpec, TypeVarTuple

import pytest

from support.tasks import limited
from timeball.client import (
    App,
    Debounce,
    Every,
    InvalidRequest,
    TaskFailed,
    Worker,
    Workflow,
    current_execution,
    task,
    use_client,
)
from timeball.client.testing import VirtualCluster

P, Ts = ParamSpec("P"), TypeVarTuple("Ts")
DAY = date(2026, 1, 2)
app = App("variadic")


@app.task
async def echo(*args, **kwargs) -> str:
    return repr((args, kwargs))


@app.task(soft_timeout=timedelta(minutes=1))
def days(first: int = 1, /, second: int = 2, *rest: date, last: int = 0) -> str:
    return repr((first, second, rest, last))


@app.task
async def total(*numbers: int) -> int:
    return sum(number * 10**at for at, number in enumerate(reversed(numbers)))


@pytest.mark.parametrize(
    ("args", "kwargs"), [((), {}), ((1, (b"x",), {DAY}), {"a": DAY, "kwargs": 1}), (([],), {})]
)
def test_any_call_arrives_as_it_was_made(args, kwargs, timeball_immediate):
    assert echo.enqueue(*args, **kwargs).result() == repr((args, kwargs))


def test_items_are_stored_under_the_parameters_name_and_checked(timeball_immediate):
    assert days.envelope(3, 4, DAY).args == {"first": 3, "second": 4, "rest": ["2026-01-02"]}
    assert days.enqueue(3, 4, DAY, last=5).result() == repr((3, 4, (DAY,), 5))
    assert days.enqueue(second=4).result() == repr((1, 4, (), 0))
    with pytest.raises(InvalidRequest, match=r"days\.rest\[1\]: "):
        days.enqueue(3, 4, DAY, 5)
    with pytest.raises(TypeError, match="'args' is also the name of a parameter"):
        echo.enqueue(args=[1])


def test_variadic_annotations_allow_any_value(timeball_immediate):
    def by_spec(*args: P.args, **kwargs: P.kwargs): ...
    def by_tuple(*args: *Ts): ...
    def by_text(*args: "*tuple[int, str]"): ...  # noqa: F722

    for function in (by_spec, by_tuple, by_text):
        assert task(function).envelope(1, "a").args == {"args": [1, "a"]}


def test_outputs_of_steps_take_their_places_among_the_items(timeball_immediate):
    one, two = total.step(1).output, total.step(2).output
    assert Workflow(total.step(two, one)).enqueue().result() == 21
    assert Workflow(total.step(7, one, 8, two)).enqueue().result() == 7182
    assert Workflow(echo.step([one, two], DAY)).enqueue().result() == repr((([1, 2], DAY), {}))


def test_assertions_compare_items_and_keywords(timeball_recording):
    echo.enqueue(1, 2, to="ann")
    timeball_recording.assert_enqueued(echo, 1, 2, to="ann")
    timeball_recording.assert_enqueued(echo, args=(1, 2))
    timeball_recording.assert_not_enqueued(echo, 1, 3)
    with pytest.raises(AssertionError, match="to is 'ann', not 'bob'"):
        timeball_recording.assert_enqueued(echo, to="bob")


def test_debounce_and_limits_use_the_items(timeball_recording):
    limit = App("keys").limit("per-items", max_concurrency=1).per("numbers")
    merging = total.with_options(debounce=Debounce(delay=timedelta(1), per="numbers"))
    ids = [merging.enqueue(*each).id for each in ((1, 2), (1, 2), (1,), (), ())]
    assert [ids.index(each) for each in ids] == [0, 0, 2, 3, 3]
    total.with_options(limits=[limit]).enqueue(4, 5)
    assert timeball_recording.assert_enqueued(total, 4, 5).job.limits[0].key == "4/5"


@pytest.mark.timeball(raise_errors=False)
def test_sensitive_items_are_masked(timeball_immediate):
    @task(sensitive=["cards"])
    def charge(order: int, *cards: str) -> None:
        raise ValueError(f"{cards[1]} of {order}")

    with pytest.raises(TaskFailed, match=r"\*\*\* of 7"):
        charge.enqueue(7, "4242424242", "5555555555").result()


async def test_calls_by_name_children_and_schedules():
    @task
    async def parent() -> int:
        return await current_execution().call("child", total.step(4, 2))

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[total, parent]):
            job = await parent.submit(client)
            assert await job.result() == 42
            called = await client.enqueue_task(total.name, {"numbers": [1, 2]})
            assert await total.result(client, called.execution_id) == 12
            with pytest.raises(InvalidRequest, match=r"args\.numbers\.0"):
                await client.enqueue_task(total.name, {"numbers": ["a"]})
            with use_client(client):
                await total.aput_schedule("hourly", Every(timedelta(seconds=5)), 9, 9)
            await cluster.advance(seconds=6)
            found = client.executions(state="succeeded", task=total.name)
            assert {each.result async for each in found} == {42, 12, 99}


@pytest.mark.slow
async def test_a_process_gets_the_items():
    chosen = [limited.add_in_process]
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=chosen):
        assert await (await limited.add_in_process.submit(client, 1, 2, 3)).result() == 6
