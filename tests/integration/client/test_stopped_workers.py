"""Real workers are stopped, drained and killed while they run every kind of job.

`TIMEBALL_STOP_SEEDS=20` tries more seeds.
"""

import asyncio
import os
import random
import signal
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from support.api_keys import ADMIN, WORKER
from support.tasks import careless
from timeball.client import Retry
from timeball.client.runners.job_command import Command

pytestmark = [
    pytest.mark.asyncio(loop_scope="session"),
    pytest.mark.skipif(sys.platform != "linux", reason="reads /proc"),
]

TIMEBALL = Path(sys.executable).with_name("timeball")
TESTS = Path(__file__).resolve().parents[2]
KINDS = ("async", "plain", "deaf", "process", "batch", "async-batch", "command", "exec")
ONCE, OFTEN = Retry(max_attempts=1), Retry(max_attempts=50, initial_ms=50, max_ms=50)
EXEC = f"name=$(tr -d '\"'); {careless.SCRIPT}"


class Fleet:
    """Starts workers and jobs in a directory, and reads what the jobs have noted there."""

    def __init__(self, cluster, client, directory):
        self.client, self.directory = client, directory
        self.environment = WORKER.environment(cluster.urls) | {"PYTHONPATH": str(TESTS)}
        (directory / "notes").touch()

    @contextmanager
    def worker(self, is_runner, drain="0s"):
        work = ["--exec", EXEC] if is_runner else [careless.__name__, "--allow-commands"]
        queue = "scripts" if is_runner else "careless"
        options = ["--queue", queue, "--concurrency", "50", "--lease", "3s", "--drain", drain]
        with (self.directory / "log").open("a") as log:
            command = [TIMEBALL, "worker", *work, *options]
            process = subprocess.Popen(
                command, cwd=self.directory, env=self.environment, stderr=log
            )
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    async def enqueue(self, kind, name, retry=ONCE):
        if kind == "exec":
            job = await self.client.create(queue="scripts", payload=name, retry=retry)
        elif kind == "command":
            command = Command(careless.SCRIPT, env={"HOME": str(self.directory), "name": name})
            options = {"payload": command.payload(), "requires": command.requires(), "retry": retry}
            job = await self.client.create(queue="careless", **options)
        else:
            task = careless.app.tasks[kind].with_options(retry=retry)
            job = await task.submit(self.client, name)
        return job.execution_id

    def noted(self, *kinds):
        lines = [line.split() for line in (self.directory / "notes").read_text().splitlines()]
        return [words[1:] for words in lines if words[0] in kinds]

    def survivors(self):
        noted = self.noted("start", "child")
        return [(name, pid) for name, pid in noted if runs_in(pid, self.directory)]


def runs_in(pid, directory):
    """A zombie has no working directory, and a process that reuses the id has another."""
    try:
        return Path("/proc", pid, "cwd").readlink() == directory
    except OSError:
        return False


async def until(condition, limit_s=60):
    async with asyncio.timeout(limit_s):
        while not condition():  # noqa: ASYNC110 (other processes tell nobody)
            await asyncio.sleep(0.05)


@pytest.fixture
async def fleet(shared_cluster, tmp_path):
    async with ADMIN.client(shared_cluster.urls) as client:
        fleet = Fleet(shared_cluster, client, tmp_path)
        yield fleet
        for _, pid in fleet.survivors():
            os.kill(int(pid), signal.SIGKILL)


@pytest.mark.parametrize("kind", ["exec", "command", "gil"])
async def test_processes_of_an_attempt_end_with_a_worker_that_is_killed(fleet, kind):
    with fleet.worker(is_runner=kind == "exec") as worker:
        await fleet.enqueue(kind, "slow")
        await until(lambda: fleet.noted("start" if kind == "gil" else "child"))
        if kind != "exec":
            await fleet.enqueue("forks", "fork")
            await until(lambda: "fork" in dict(fleet.noted("start")))
        worker.kill()
        await until(lambda: "slow" not in dict(fleet.survivors()))
    assert [name for name, _ in fleet.survivors()] == ([] if kind == "exec" else ["fork"])


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", range(int(os.environ.get("TIMEBALL_STOP_SEEDS", "2"))))
async def test_no_stop_repeats_an_only_attempt_fakes_a_success_or_leaves_a_process(fleet, seed):
    rng, jobs = random.Random(seed), {}

    async def end(worker, how):
        await asyncio.sleep(rng.uniform(0, 0.6))
        worker.send_signal(signal.SIGKILL if how == "kill" else signal.SIGTERM)
        if how == "stop":  # a second signal ends the drain
            await asyncio.sleep(rng.uniform(0.05, 0.3))
            worker.terminate()
        await until(lambda: worker.poll() is not None)

    async def trickle(how):
        for kind in rng.choices(KINDS, k=16):
            name = f"{how}-{kind}-{rng.choice(['quick', 'slow'])}-{len(jobs)}"
            jobs[name] = await fleet.enqueue(kind, name, rng.choice([ONCE, OFTEN]))
            await asyncio.sleep(rng.uniform(0, 0.05))

    for how in rng.sample(["stop", "drain", "kill"], 3):
        drain = "300ms" if how == "drain" else "1m"
        with fleet.worker(False, drain) as tasks, fleet.worker(True, drain) as runner:
            # Each kind is running when the signal comes. The trickle adds jobs at any stage.
            slow = {
                f"{how}-{kind}-slow-{retry.max_attempts}x": (kind, retry)
                for kind in KINDS
                for retry in (ONCE, OFTEN)
            }
            for name, (kind, retry) in slow.items():
                jobs[name] = await fleet.enqueue(kind, name, retry)
            await until(lambda slow=slow: slow.keys() <= dict(fleet.noted("start")).keys())
            await asyncio.gather(trickle(how), end(tasks, how), end(runner, how))
        with suppress(TimeoutError):
            await until(lambda: not fleet.survivors(), limit_s=10)
        assert not fleet.survivors()

    (fleet.directory / "calm").touch()
    with fleet.worker(False), fleet.worker(True):
        views = {name: await fleet.client.wait(job, wait_ms=60_000) for name, job in jobs.items()}
    starts = Counter(name for name, _ in fleet.noted("start"))
    done = {name for name, *_ in fleet.noted("done")}
    for name, view in views.items():
        assert view.state == "succeeded" or view.max_attempts == 1, name
        assert view.state == "dead" or name in done, name
        assert starts[name] <= 1 or view.max_attempts > 1, name
        assert view.state == "dead" or not name.endswith("-1x"), name
