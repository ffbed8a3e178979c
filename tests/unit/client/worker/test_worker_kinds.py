"""Handlers in threads and processes: real ones, against scripted peers, in real time."""

import asyncio
import multiprocessing
import os
import sys
import threading
import time

import pytest

from support.handler_kinds import (
    describe,
    mark_then_hang,
    misbehave,
    obedient,
    outlast_the_lease,
    outlive_a_signal,
    print_then_hang,
    run_unchecked,
    stubborn,
)
from support.tasks import rounding
from timeball.client import Client, Worker
from timeball.client.handlers import process_tree
from timeball.client.testing import VirtualCluster

CLAIMS = "/v1/claims"
BEAT = "/v1/executions/heartbeat"
COMPLETE = "/v1/executions/complete"
FAIL = "/v1/executions/fail"
RELEASE = "/v1/executions/release"


async def work(kit, handler, *grants, then, stop_ms=5_000, **options):
    """Run a worker on scripted claims until `then(peer, worker)` returns. Return the peer."""
    options = {"lease_ms": 3_000, "wait_ms": 200, **options}
    async with kit.peers(1) as [peer], Client(peer.url) as client:
        peer.then(CLAIMS, *grants)
        async with asyncio.timeout(30):
            worker = Worker(client, "default", handler, **options)
            worker.start()
            await then(peer, worker)
            await worker.stop(grace_ms=stop_ms)
        return peer, worker


def seen(path, count=1):
    async def wait(peer, _):
        await peer.until(lambda: sum(len(s.body["items"]) for s in peer.to(path)) >= count)

    return wait


def items(peer, path):
    return [item for request in peer.to(path) for item in request.body["items"]]


async def test_a_plain_function_runs_in_threads_of_a_bounded_pool(kit) -> None:
    together = threading.Barrier(3)

    def handler(context):
        together.wait(10)  # the barrier opens only if three run at once
        return describe(context)

    grant = kit.granted(*[kit.delivery(n) for n in range(9)])
    peer, _ = await work(kit, handler, grant, then=seen(COMPLETE, 9), concurrency=3, prefetch=6)
    results = [item["result"] for item in items(peer, COMPLETE)]
    assert {pid for pid, *_ in results} == {os.getpid()}
    idents = {ident for _, ident, *_ in results}
    assert len(idents) == 3
    assert threading.get_ident() not in idents
    assert sorted(payload["number"] for _, _, payload, *_ in results) == list(range(9))


async def test_process_handlers_run_in_separate_reused_processes(kit) -> None:
    grant = kit.granted(*[kit.delivery(n) for n in range(6)])
    peer, _ = await work(
        kit, describe, grant, then=seen(COMPLETE, 6), concurrency=2, prefetch=4, run_in="process"
    )
    results = [item["result"] for item in items(peer, COMPLETE)]
    pids = {pid for pid, *_ in results}
    assert os.getpid() not in pids
    assert 1 <= len(pids) <= 2
    assert sorted(token for *_, token, _ in results) == list(range(1_000, 1_006))


@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_exceptions_control_the_next_attempt_from_threads_and_processes(kit, run_in) -> None:
    payloads = ["later", "poison", "leaves", "unkept", "fine"]
    grant = kit.granted(*[kit.delivery(n, payload=what) for n, what in enumerate(payloads)])

    async def then(peer, worker):
        await seen(FAIL, 4)(peer, worker)
        await seen(COMPLETE, 1)(peer, worker)

    few = {"concurrency": 1, "prefetch": 5}
    peer, _ = await work(kit, misbehave, grant, then=then, run_in=run_in, **few)
    reported = {item["token"] - 1_000: item for item in items(peer, FAIL)}
    assert (reported[0]["error_type"], reported[0]["retry_after_ms"]) == ("RetryLater", 250)
    assert (reported[1]["non_retryable"], reported[1]["message"]) == (True, "never")
    assert "SystemExit" in reported[2]["error_type"] + reported[2]["message"]
    assert "result" in reported[3]["message"]
    assert items(peer, COMPLETE)[0]["result"][1] == "fine"


@pytest.mark.parametrize(("what", "how"), [("dies", "SIGKILL"), ("exits", "exit code 139")])
async def test_handler_that_kills_its_process_fails_and_the_worker_survives(kit, what, how) -> None:
    first, second = (
        kit.granted(kit.delivery(1, payload=what)),
        kit.granted(kit.delivery(2, payload="fine")),
    )
    peer, worker = await work(
        kit, misbehave, first, second, then=seen(COMPLETE), concurrency=1, run_in="process"
    )
    [failure] = items(peer, FAIL)
    assert failure["error_type"] == "ProcessDied"
    assert how in failure["message"]
    assert "non_retryable" not in failure
    assert worker.counts == {"claimed": 2, "failed": 1, "completed": 1}


@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_thread_and_process_handlers_are_notified_of_a_lost_lease(kit, run_in) -> None:
    """Heartbeats get no response, and LeaseLost is still raised at the local deadline."""

    async def silent(seen):
        await asyncio.sleep(30)

    async def then(peer, worker):
        peer.usual[BEAT] = silent
        await peer.until(lambda: len(peer.to(CLAIMS)) == 2)
        assert worker.counts["lost"] == 1

    grant = kit.granted(kit.delivery(1, lease_ms=1_000))
    peer, _ = await work(kit, obedient, grant, then=then, run_in=run_in, concurrency=1)
    assert not peer.to(COMPLETE) + peer.to(FAIL) + peer.to(RELEASE)


@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_thread_and_process_handlers_are_notified_of_a_cancel(kit, run_in) -> None:
    async def cancel(seen):
        return kit.beats(seen, "cancel_requested")

    async def then(peer, worker):
        peer.usual[BEAT] = cancel
        await seen(RELEASE)(peer, worker)

    grant = kit.granted(kit.delivery(1, lease_ms=3_000))
    peer, worker = await work(kit, obedient, grant, then=then, run_in=run_in)
    assert not peer.to(COMPLETE) + peer.to(FAIL)
    assert worker.counts["released"] == 1


async def test_handler_process_that_ignores_cancellation_is_killed(kit, tmp_path) -> None:
    mark = tmp_path / "pid"

    async def cancel(seen):
        return kit.beats(seen, "cancel_requested")

    async def then(peer, worker):
        await asyncio.to_thread(_until_written, mark)
        peer.usual[BEAT] = cancel
        await seen(RELEASE)(peer, worker)

    grant = kit.granted(kit.delivery(1, lease_ms=3_000, payload=str(mark)))
    await work(kit, mark_then_hang, grant, then=then, run_in="process")
    with pytest.raises(ProcessLookupError):
        os.kill(int(mark.read_text()), 0)


async def interrupt_a_script(kit, directory, cause):
    """Cancel the job of `run_unchecked`, or end its worker's drain. Return the reports' paths."""

    async def cancel(seen):
        return kit.beats(seen, "cancel_requested")

    async def then(peer, worker):
        await asyncio.to_thread(_until_written, directory / "began")
        if cause == "cancel":
            peer.usual[BEAT] = cancel
            await peer.until(lambda: peer.to(RELEASE) + peer.to(COMPLETE))

    grant = kit.granted(kit.delivery(1, lease_ms=3_000, payload=str(directory)))
    peer, _ = await work(kit, run_unchecked, grant, then=then, stop_ms=0, run_in="process")
    return [path for path in (COMPLETE, FAIL, RELEASE) if peer.to(path)]


@pytest.mark.parametrize("cause", ["cancel", "drain"])
async def test_a_process_does_not_go_on_when_the_worker_kills_its_program(
    kit, tmp_path, monkeypatch, cause
) -> None:
    def on_a_busy_machine(*arguments, search=process_tree.descendants):
        time.sleep(0.2)
        return search(*arguments)

    monkeypatch.setattr(process_tree, "descendants", on_a_busy_machine)
    monkeypatch.setattr("timeball.client.worker.session.CANCEL_GRACE_MS", 20_000)
    assert await interrupt_a_script(kit, tmp_path, cause) == [RELEASE]
    assert not (tmp_path / "went-on").exists()


async def test_a_result_that_a_process_sends_during_its_kill_is_ignored(
    kit, tmp_path, monkeypatch
) -> None:
    def kill_only_programs(root):  # as if a thread of the process had not been stopped yet
        process_tree.kill_descendants(root)
        time.sleep(0.5)

    monkeypatch.setattr(process_tree, "kill", kill_only_programs)
    assert await interrupt_a_script(kit, tmp_path, "cancel") == [RELEASE]


async def test_print_in_a_process_shows_at_once(kit, tmp_path, capfd, monkeypatch) -> None:
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    mark = tmp_path / "pid"

    async def then(_peer, _worker):
        await asyncio.to_thread(_until_written, mark)

    grant = kit.granted(kit.delivery(1, lease_ms=60_000, payload=str(mark)))
    await work(kit, print_then_hang, grant, then=then, stop_ms=0, run_in="process")
    assert capfd.readouterr().out == "converting\n"


async def test_a_process_keeps_the_decimal_context_but_no_variable_of_a_task_or_hook() -> None:
    async with VirtualCluster(tasks=rounding.app, patience_s=60):
        prices = [await (await rounding.price.aenqueue()).result() for _ in range(3)]
        tenants = [await (await rounding.tenant_of.aenqueue(x)).result() for x in ("ann", "")]
        tenants += [await (await rounding.work_for.aenqueue(x)).result() for x in ("bob", "")]
    assert (prices, tenants) == (["2.67"] * 3, ["ann", "nobody", "bob", "nobody"])


async def test_signal_to_the_process_group_kills_no_handler(kit) -> None:
    """The worker drains: its processes must not die of the same SIGTERM."""
    grant = kit.granted(kit.delivery(1))
    peer, _ = await work(kit, outlive_a_signal, grant, then=seen(COMPLETE), run_in="process")
    assert items(peer, COMPLETE)[0]["result"] == "drained"


async def test_stopping_worker_releases_the_unfinished_jobs_of_its_processes(kit) -> None:
    async def then(peer, worker):
        await peer.until(lambda: peer.to(BEAT))

    grant = kit.granted(kit.delivery(1, lease_ms=3_000))
    peer, worker = await work(kit, stubborn, grant, then=then, stop_ms=0, run_in="process")
    assert [item["token"] for item in items(peer, RELEASE)] == [1_001]
    assert worker.counts["released"] == 1


async def test_hanging_thread_is_abandoned_and_its_lease_is_not_released(kit) -> None:
    async def then(peer, worker):
        await peer.until(lambda: peer.to(BEAT))

    grant = kit.granted(kit.delivery(1, lease_ms=3_000))
    began = time.monotonic()
    peer, _ = await work(kit, stubborn, grant, then=then, stop_ms=0)
    assert time.monotonic() - began < 15
    assert not peer.to(RELEASE)


async def test_slot_is_freed_only_when_its_thread_returns(kit) -> None:
    """A lost lease does not end a thread: another handler must not run beyond the bound."""
    go, reported = threading.Event(), asyncio.Event()
    loop = asyncio.get_running_loop()

    def handler(context):
        if context.token == 1_001:
            assert context.lost.wait_in_thread(timeout_ms=20_000)
            loop.call_soon_threadsafe(reported.set)
            go.wait(20)

    async def lost(seen):
        return kit.beats(seen, "lost")

    async def then(peer, worker):
        peer.then(BEAT, lost)
        await reported.wait()
        for _ in range(20):
            await asyncio.sleep(0)
        assert (len(peer.to(CLAIMS)), worker.counts["lost"]) == (1, 0)
        go.set()
        await seen(COMPLETE)(peer, worker)

    first, second = (kit.granted(kit.delivery(n, lease_ms=3_000)) for n in (1, 2))
    peer, worker = await work(kit, handler, first, second, then=then, concurrency=1)
    assert [item["token"] for item in items(peer, COMPLETE)] == [1_002]
    assert worker.counts["lost"] == 1


async def test_sync_handler_that_returns_a_coroutine_fails_with_a_hint(kit) -> None:
    async def meant(context):
        return 1

    grant = kit.granted(kit.delivery(1))
    peer, _ = await work(kit, lambda context: meant(context), grant, then=seen(FAIL))
    assert "make it async" in items(peer, FAIL)[0]["message"]


def _until_written(path) -> None:
    while not (path.exists() and path.read_text()):
        time.sleep(0.005)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a process may always have programs")
async def test_process_that_ends_unaware_of_its_lost_lease_is_reported(kit, monkeypatch) -> None:
    monkeypatch.setattr("timeball.client.handlers.process_pool.END_GRACE_MS", 20_000)

    async def silent(_):
        await asyncio.sleep(30)

    async def then(peer, _):
        await peer.until(lambda: any(map(process_tree.descendants, children())))
        peer.usual[BEAT] = silent
        await seen(COMPLETE)(peer, _)

    def children():
        return [each.pid for each in multiprocessing.active_children()]

    ways = ["unaware", "signal", "program"]
    grant = kit.granted(*[kit.delivery(n, payload=way) for n, way in enumerate(ways)])
    peer, _ = await work(kit, outlast_the_lease, grant, then=then, run_in="process")
    assert [item["token"] for item in items(peer, COMPLETE)] == [1_000]
