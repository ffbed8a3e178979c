"""`Prefer: wait=`: which requests wait, for how long, and what wakes them."""

import asyncio

import pytest

from timeball.cluster.api.encoding.handler_results import preferred_wait_s
from timeball.cluster.services import completion_waiters as waiting
from timeball.cluster.services.completion_waiters import CompletionWaiters
from timeball.cluster.state.schema.operations import CancelJobs, Change, UpdateJob


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        *(("wait=10", 10), ("wait=0", 0), ("wait=60", 60), ("wait=61", 60), ("Wait = 7", 7)),
        *(('respond-async, wait="5"; x=y', 5), ("wait=3, wait=9", 3), ("", 0), ("wait", 0)),
        *(("wait=-1", 0), ("wait=1.5", 0), ("wait=soon", 0), ("waiting=5", 0), ("wait=²", 0)),
        ("wait=" + "9" * 5_000, 0),
    ],
)
def test_prefer_wait_header_is_parsed_or_ignored_if_invalid(header: str, seconds: int) -> None:
    assert preferred_wait_s(header) == seconds


async def start_waiting_read(api, hold, prefer: str = "wait=60"):
    """Start a request, and return its task once it waits for the execution."""
    path = f"/v1/executions/{hold[0]}-{hold[1]}"
    pending = asyncio.ensure_future(api.request("GET", path, prefer=prefer))
    for _ in range(3):
        await asyncio.sleep(0)
    return pending


async def test_waiting_read_returns_as_soon_as_the_execution_completes(api, log) -> None:
    hold, token = log.claimed()
    pending = await start_waiting_read(api, hold)
    log.claimed()
    await api.request("POST", f"/v1/executions/{hold[0]}-{hold[1]}/start", {"token": token})
    await asyncio.sleep(0)
    assert not pending.done()
    done = {"token": token, "result": 5}
    await api.request("POST", f"/v1/executions/{hold[0]}-{hold[1]}/complete", done)
    reply = await pending
    assert (reply.status, reply.body["state"], reply.body["result"]) == (200, "succeeded", 5)
    assert reply.headers["Preference-Applied"] == "wait=60"
    assert api.completion_waiters._waiting == {}


async def test_waiting_read_ignores_a_retry_and_returns_at_once_for_a_finished_execution(
    api, log
) -> None:
    hold, token = log.claimed()
    pending = await start_waiting_read(api, hold)
    fail = {"token": token, "error_type": "Boom"}
    await api.request("POST", f"/v1/executions/{hold[0]}-{hold[1]}/fail", fail)
    await asyncio.sleep(0)
    assert not pending.done()
    await api._propose(CancelJobs([hold[0]]))
    assert (await pending).body["state"] == "cancelled"
    again = await start_waiting_read(api, hold)
    assert again.done()


async def test_waiting_read_gets_404_when_its_execution_is_removed(api, log) -> None:
    hold = log.create(first_ms=log.now_ms + 5_000)
    pending = await start_waiting_read(api, hold)
    await api._propose(UpdateJob(hold[0], 0, Change(first_ms=log.now_ms + 9_000)))
    assert (await pending).status == 404


async def test_waiting_read_returns_the_current_state_at_its_timeout(api, log, monkeypatch) -> None:
    wait = api.completion_waiters.wait
    monkeypatch.setattr(
        api.completion_waiters, "wait", lambda one, seconds: wait(one, seconds / 1_000)
    )
    reply = await (await start_waiting_read(api, log.create()))
    assert reply.body["state"] == "scheduled"
    assert api.completion_waiters._waiting == {}


async def test_disconnected_waiting_read_leaves_no_waiter_behind(api, log) -> None:
    hold = log.create()
    first, second = await start_waiting_read(api, hold), await start_waiting_read(api, hold)
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
    assert api.completion_waiters._count == 1
    second.cancel()
    await asyncio.gather(second, return_exceptions=True)
    assert (api.completion_waiters._count, api.completion_waiters._waiting) == (0, {})


async def test_read_does_not_wait_beyond_the_waiter_limit_or_on_a_stopping_node(
    api, log, monkeypatch
) -> None:
    hold = log.create()
    monkeypatch.setattr(waiting, "MAX_WAITING", 1)
    pending = await start_waiting_read(api, hold)
    other = await start_waiting_read(api, hold)
    assert other.done()
    assert "Preference-Applied" not in other.result().headers
    api.completion_waiters.close()
    assert (await pending).body["state"] == "scheduled"
    assert (await start_waiting_read(api, hold)).done()


async def test_installing_a_snapshot_wakes_all_waiting_reads(api, log) -> None:
    pending = await start_waiting_read(api, log.create())
    api.completion_waiters.on_installed(9)
    assert (await pending).body["state"] == "scheduled"


async def test_applied_entry_is_not_inspected_when_no_read_is_waiting() -> None:
    class Untouched:
        """An object that has no attributes to read."""

    CompletionWaiters().on_entry(1, Untouched())
