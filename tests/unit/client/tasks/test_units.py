"""A number is a duration only under a keyword that names its unit."""

import copy
import pickle
from datetime import timedelta

import pytest

from timeball.client import (
    After,
    Backoff,
    Batch,
    Debounce,
    Every,
    EveryRule,
    Idempotency,
    Interval,
    Retry,
    RetryLater,
    Snooze,
    TaskFailed,
    Worker,
    current_execution,
    task,
)

FORMS = [
    (Every, (), "interval_ms"),
    (Interval, (), "interval_ms"),
    (EveryRule, (), "interval_ms"),
    (After, (), "delay_ms"),
    (Debounce, ("key",), "delay_ms"),
    (Idempotency, (), "window_ms"),
    (Retry, (3,), "initial_ms"),
    (Batch, (10,), "wait_ms"),
    (RetryLater, (), "after_ms"),
    (Snooze, (), "delay_ms"),
]


@pytest.mark.parametrize("number", [240, 1_500, 0.5])
@pytest.mark.parametrize(("kind", "before", "_keyword"), FORMS)
def test_number_without_a_unit_is_refused(kind, before, _keyword, number):
    with pytest.raises(TypeError, match=rf"{kind.__name__}: .*timedelta\(seconds={number}\)"):
        kind(*before, number)


@pytest.mark.parametrize(("kind", "before", "keyword"), FORMS)
def test_keyword_that_names_the_unit_takes_a_number(kind, before, keyword):
    made = kind(*before, **{keyword: 240})
    assert getattr(made, keyword) == 240
    if kind is not RetryLater:  # it reaches the worker as a report, not as an object
        for each in copy.deepcopy(made), pickle.loads(pickle.dumps(made)):
            assert (type(each), getattr(each, keyword)) == (kind, 240)
    kind(*before, timedelta(seconds=240))
    kind(*before, 0)


@pytest.mark.parametrize("method", ["sleep", "timeout"])
async def test_durable_wait_refuses_a_number(timeball_cluster, method):
    @task(retry=Retry(max_attempts=1))
    async def pause() -> None:
        call = getattr(current_execution(), method)("pause", 240)
        await (call if method == "sleep" else call.__aenter__())

    async with Worker(timeball_cluster.client(), tasks=[pause]):
        with pytest.raises(TaskFailed, match=r"timedelta\(seconds=240\)"):
            await (await pause.aenqueue()).result()


async def test_hold_refuses_a_number(timeball_cluster):
    with pytest.raises(TypeError, match=r"timedelta\(seconds=240\)"):
        await timeball_cluster.client().hold_limit("api", 240)


async def test_worker_refuses_a_number_as_its_grace(timeball_cluster):
    async with Worker(timeball_cluster.client(), tasks=[task(name="idle")(lambda: None)]) as worker:
        with pytest.raises(TypeError, match=r"timedelta\(seconds=30\)"):
            await worker.stop(30)
        await worker.stop(timedelta(seconds=30))


def test_backoff_takes_a_number_only_by_keyword():
    with pytest.raises(TypeError, match="timedelta"):
        Backoff(1, 30)
    expected = Backoff(base_ms=1_000, cap_ms=30_000)
    assert Backoff(timedelta(seconds=1), timedelta(seconds=30)) == expected
    assert Backoff(0, 0).bound_ms(5) == 0
