"""Workers against real nodes in real time: blocked loops, threads, child processes and crashes."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from integration.client.worker_handlers import crash_with_child, square_in_pool, start_children

from support.api_keys import APP, DEVELOPER, WORKER, real_worker
from timeball.client import After, NewJob, Retry, task
from timeball.client.worker import watchdog

pytestmark = pytest.mark.asyncio(loop_scope="session")

ONCE = Retry(max_attempts=1)


@pytest.fixture
def queue(request):
    return f"worker-live-{abs(hash(request.node.name))}"


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 (it observes other processes)
            await asyncio.sleep(0.02)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def pids_in(path):
    return [int(word) for word in path.read_text().split()] if path.exists() else []


async def test_leases_survive_a_handler_that_blocks_the_loop(shared_cluster, queue, caplog):
    """One neighbour is running, another becomes due while the loop is blocked."""

    @task(queue=queue)
    async def block() -> None:
        time.sleep(4.5)  # noqa: ASYNC251

    @task(queue=queue)
    async def neighbour() -> None:
        await asyncio.sleep(0.1)

    async with APP.client(shared_cluster.urls) as client:
        jobs = [await neighbour.submit(client), await block.submit(client)]
        jobs.append(await neighbour.with_options(schedule=After(delay_ms=400)).submit(client))
        late = await neighbour.with_options(timeout_ms=2_500, retry=ONCE, priority=9).submit(client)
        async with real_worker(client, tasks=[block, neighbour], lease_ms=4_000, prefetch=0):
            views = [await client.wait(job.execution_id) for job in jobs]
            timed_out = await client.wait(late.execution_id)
    assert [(view.state, view.attempts_used) for view in views] == [("succeeded", 1)] * 3
    assert timed_out.reason == "attempts_exhausted:timed_out"
    [warning] = [one.message for one in caplog.records if "task 'block'" in one.message]
    assert f"(execution {jobs[1].execution_id}, attempt 1 of 5) has blocked the event" in warning
    assert "time.sleep(4.5)" in warning


async def test_idle_worker_rarely_checks_its_loop_but_gives_up_its_claim_if_that_blocks(
    shared_cluster, queue, monkeypatch
):
    checks, post, claimed = [], watchdog.post, []
    monkeypatch.setattr(watchdog, "_IDLE_AFTER_MS", 0)
    monkeypatch.setattr(
        watchdog, "post", lambda *call: checks.append(time.monotonic()) or post(*call)
    )

    async def take_over():
        async with (
            APP.client(shared_cluster.urls) as app,
            WORKER.client(shared_cluster.urls) as own,
        ):
            await app.create(queue=queue)
            claimed.extend((await own.claim(worker="b", queue=queue, wait_ms=30_000)).executions)

    async with (
        APP.client(shared_cluster.urls) as client,
        real_worker(client, queue, print, lease_ms=60_000),
    ):
        await until(lambda: len(checks) >= 3)
        assert checks[2] - checks[0] > 0.9
        other = threading.Thread(target=lambda: asyncio.run(take_over()))
        other.start()
        other.join()
    assert claimed


async def test_blocked_worker_releases_its_prefetched_jobs(shared_cluster, queue):
    taken_over = threading.Event()

    async def block(context):
        other.start()
        assert taken_over.wait(30)

    async def take_over():
        async with WORKER.client(shared_cluster.urls) as client:
            claimed = await client.claim(worker="other", queue=queue, wait_ms=30_000)
            if claimed.executions:
                taken_over.set()

    other = threading.Thread(target=lambda: asyncio.run(take_over()))
    async with APP.client(shared_cluster.urls) as client:
        first, _ = await client.create_many([NewJob(queue=queue, partition_key="k")] * 2)
        async with real_worker(client, queue, block, concurrency=1, prefetch=1, lease_ms=60_000):
            assert (await client.wait(first.execution_id)).state == "succeeded"
    other.join()


@pytest.mark.parametrize("ending", ["returns", "times out", "crashes"])
async def test_the_children_of_a_process_task_end_with_it(shared_cluster, queue, tmp_path, ending):
    path = tmp_path / "pids"
    handler = crash_with_child if ending == "crashes" else start_children
    async with (
        APP.client(shared_cluster.urls) as client,
        real_worker(client, queue, handler, run_in="process", concurrency=1),
    ):
        if ending == "times out":  # start the process first: that can take long
            await client.wait((await client.create(queue=queue)).execution_id)
        job = await client.create(
            queue=queue,
            payload={"path": str(path), "hang": ending == "times out"},
            retry=ONCE,
            timeout_ms=3_000 if ending == "times out" else None,
        )
        view = await client.wait(job.execution_id, wait_ms=60_000)
        assert view.attempts[0].outcome == {
            "returns": "succeeded", "times out": "timed_out", "crashes": "failed",
        }[ending]  # fmt: skip
        assert pids_in(path)
        await until(lambda: not any(map(is_running, pids_in(path))))


async def test_a_process_task_may_use_multiprocessing(shared_cluster, queue):
    async with APP.client(shared_cluster.urls) as client:
        job = await client.create(queue=queue, payload=[1, 2, 3], retry=ONCE)
        async with real_worker(client, queue, square_in_pool, run_in="process"):
            assert (await client.wait(job.execution_id, wait_ms=60_000)).result == [1, 4, 9]


@pytest.mark.parametrize("run_in", ["thread", "process"])
async def test_a_task_can_terminate_a_child_that_it_has_forked(shared_cluster, queue, run_in):
    program = Path(__file__).with_name("worker_handlers.py")
    command = [sys.executable, program, ",".join(shared_cluster.urls), queue]
    async with APP.client(shared_cluster.urls) as client:
        job = await client.create(queue=queue, retry=ONCE)
        command += ["terminate_forked_child", run_in]
        with subprocess.Popen(command, env=WORKER.environment(shared_cluster.urls)) as worker:  # noqa: ASYNC220
            try:
                view = await client.wait(job.execution_id, wait_ms=60_000)
            finally:
                worker.terminate()
    assert (view.result, worker.returncode) == (-signal.SIGTERM, 0)


async def test_a_killed_worker_leaves_no_child_and_its_unstarted_jobs_all_run(
    shared_cluster, queue, tmp_path
):
    path = tmp_path / "pids"
    job = NewJob(queue=queue, payload={"path": str(path), "hang": True}, retry=ONCE)
    program = Path(__file__).with_name("worker_handlers.py")
    async with DEVELOPER.client(shared_cluster.urls) as client:
        jobs = await client.create_many([job] * 6)
        command = [sys.executable, program, ",".join(shared_cluster.urls), queue]
        with subprocess.Popen(command, env=WORKER.environment(shared_cluster.urls)) as doomed:  # noqa: ASYNC220
            try:
                await until(lambda: pids_in(path))
                assert (await client.queue(queue, consistency="strong")).leased == 6
            finally:
                doomed.kill()
        async with real_worker(client, queue, lambda context: None):
            states = [(await client.wait(one.execution_id)).state for one in jobs]
    assert sorted(states) == ["dead"] + ["succeeded"] * 5
    await until(lambda: not any(map(is_running, pids_in(path))))


async def test_a_worker_runs_in_a_thread_and_is_stopped_from_another(shared_cluster, queue):
    async with APP.client(shared_cluster.urls) as client:
        worker = real_worker(client, queue, lambda context: "done")
        running = asyncio.create_task(asyncio.to_thread(asyncio.run, worker.run()))
        job = await client.create(queue=queue)
        assert (await client.wait(job.execution_id)).result == "done"
        await worker.stop()
        await running


async def test_all_workers_stop_on_a_signal_without_the_calls_that_windows_lacks(
    shared_cluster, queue, monkeypatch
):
    def unavailable(*_):
        raise NotImplementedError

    loop, before = asyncio.get_running_loop(), signal.getsignal(signal.SIGTERM)
    for name in ("add_signal_handler", "remove_signal_handler", "add_reader"):
        monkeypatch.setattr(loop, name, unavailable)
    monkeypatch.delattr("os.pidfd_open", raising=False)  # some builds for Linux lack it too
    for name in ("select.poll", "os.killpg", "os.setsid", "os.WNOHANG"):
        monkeypatch.delattr(name)
    async with APP.client(shared_cluster.urls) as client:
        workers = [real_worker(client, queue, lambda context: "done") for _ in range(2)]
        running = asyncio.gather(*(worker.run() for worker in workers))
        job = await client.create(queue=queue)
        assert (await client.wait(job.execution_id)).result == "done"
        os.kill(os.getpid(), signal.SIGTERM)
        await running
    assert signal.getsignal(signal.SIGTERM) == before
