"""Long work for one request yields to the rest of the event loop."""

import asyncio
from itertools import pairwise
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from support.fixtures import call_handler
from timeball.cluster.config import parse_settings
from timeball.cluster.http.messages import Request
from timeball.cluster.runtime import time_slice as slices
from timeball.cluster.services.node import Services
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations

CONFIG = """
name = "x"
[[nodes]]
name = "a"
raft = "127.0.0.1:7101"
http = "127.0.0.1:7001"
"""
NOW_MS = 1_780_000_000_000


@pytest.fixture
def services(tmp_path: Any, services_with: Any) -> Services:
    state = StateMachine()

    def decide(operation: operations.AnyOperation) -> Any:
        entry = operations.encode_entry(NOW_MS, [operation])
        return state.apply(state.applied_index + 1, entry).results[0]

    return services_with(
        settings=parse_settings(CONFIG, tmp_path / "timeball.toml"),
        state=state,
        replica=SimpleNamespace(applied_index=1),
        decide=decide,
        congested=lambda: False,
        serving=lambda: False,
        wall_clock_ms=lambda: NOW_MS,
    )


async def count_yields(services: Services, jobs: list[dict[str, Any]]) -> int:
    """How often other callbacks run while these jobs are created."""
    body = msgspec.json.encode({"jobs": jobs})
    request = Request(method="POST", path="/v1/jobs/batch", body=body, body_format="json")
    creating = asyncio.ensure_future(call_handler(services, request))
    others = 0
    while not creating.done():
        await asyncio.sleep(0)
        others += 1
    answer = cast("Any", creating.result().message)
    assert [result.status for result in answer.results] == ["created"] * len(jobs)
    return others


async def test_batch_create_yields_after_each_expensive_job_and_every_few_cheap_ones(
    services: Services, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slices, "SLICE_S", 0.0)
    monkeypatch.setattr(slices, "LONG_S", 3600.0)  # a stall of the host must add no iterations
    schedule = {"type": "cron", "expression": "0 0 29 2 *", "time_zone": "Europe/Berlin"}
    timetables = await count_yields(services, [{"schedule": schedule}] * 50)
    assert timetables >= 2 * 50, "once per job parsed, and once per job rendered"
    assert await count_yields(services, [{"payload": "x" * 2_000}] * 15) >= 15
    quick = await count_yields(services, [{}] * 160)
    assert 2 * 10 <= quick <= 2 * 10 + 5, "once per 16 jobs parsed, and once per 16 rendered"


async def test_batch_within_its_time_slice_does_not_yield(
    services: Services, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slices, "SLICE_S", 3600.0)
    body = msgspec.json.encode({"jobs": [{}] * 50})
    request = Request(method="POST", path="/v1/jobs/batch", body=body, body_format="json")
    ran: list[int] = []
    asyncio.get_running_loop().call_soon(ran.append, 1)
    await call_handler(services, request)
    assert not ran


async def test_requests_in_one_loop_iteration_share_one_time_slice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s = 0.0
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
    shared = slices.TimeSlice()
    began: list[str] = []

    async def work(name: str) -> None:
        await shared.begin()
        began.append(name)

    await shared.begin()
    assert shared.clock() < shared.ends_s
    await work("in time")
    now_s += slices.SLICE_S
    assert shared.clock() >= shared.ends_s
    asyncio.get_running_loop().call_soon(began.append, "others")
    await work("late")
    assert began == ["in time", "others", "late"]
    assert shared.clock() < shared.ends_s


async def test_yielding_starts_a_new_time_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
    shared = slices.TimeSlice()
    await shared.begin()
    now_s += slices.SLICE_S
    await shared.yield_now()
    assert shared.clock() < shared.ends_s


async def test_the_loop_runs_several_times_between_long_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now_s, iterations = 0.0, 0
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: now_s)
    shared = slices.TimeSlice()
    steps: list[int] = []

    async def work() -> None:
        nonlocal now_s
        for _ in range(2):
            await shared.begin()
            now_s += 2 * slices.LONG_S
            steps.append(iterations)

    working = asyncio.gather(work(), work(), work())
    while not working.done():
        await asyncio.sleep(0)
        iterations += 1
    assert min(later - earlier for earlier, later in pairwise(steps)) > 4


async def test_large_single_create_waits_for_a_time_slice(services: Services) -> None:
    body = msgspec.json.encode({"payload": "x" * 300_000})
    request = Request(method="POST", path="/v1/jobs", body=body, body_format="json")
    services.state.apply(1, operations.encode_entry(NOW_MS, [operations.RaiseLevel(1, 12)]))
    await services.time_slice.begin()
    services.time_slice.ends_s = 0.0
    created: list[int] = []
    asyncio.get_running_loop().call_soon(lambda: created.append(len(services.state.pending)))
    assert (await call_handler(services, request)).status == 201
    assert created == [0]
