"""A deployment that follows the production checklist survives the events of ordinary operation.

It has three nodes from `timeball init`, a key for each program, and a worker with two processes.
The tasks keep their own ledger, which shows every start, whatever the cluster has recorded.
"""

import asyncio
import contextlib
import os
import signal
import sys
from itertools import cycle

import pytest

from support.commands_on_files import timeball
from support.tasks import ledgered
from support.tasks.worker_programs import free_dev_port
from timeball.bench.harness.runner import run_timeball
from timeball.client import Client
from timeball.cluster.dev.local_cluster import LocalCluster

pytestmark = pytest.mark.real_commands

TASKS = (ledgered.plain, ledgered.in_loop, ledgered.in_process)
ROLES = {"web": "--role submit", "worker": "--role work --role submit"}
WORKER = f"worker {ledgered.__name__} --processes 2 --lease 30s --drain 2s --kill-grace 0s"
LIMIT_S = 180


class Deployment:
    """The programs of one shop, in the directory that `timeball init` has written."""

    def __init__(self, cluster, stack):
        self.cluster, self.directory, self.stack = cluster, cluster.config.parent, stack
        self.ledger = self.directory / "ledger"
        self.workers = {}
        self.web = None

    def environment(self, key, urls=()):
        return os.environ | {
            "TIMEBALL_URLS": ",".join(urls or self.cluster.urls),
            "TIMEBALL_CA_FILE": str(self.directory / "ca.pem"),
            "TIMEBALL_API_KEY_FILE": str(self.directory / f"{key}.key"),
        }

    async def as_admin(self, command, **variables):
        return await run_timeball(*command.split(), env=self.environment("admin") | variables)

    async def create_keys(self, urls):
        self.ledger.touch()
        for name, roles in ROLES.items():
            printed = await self.as_admin(f"apikey create --name {name} {roles}")
            (key,) = [word for word in printed.split() if word.startswith("tb_")]
            (self.directory / f"{name}.key").write_text(key)
        access = {"api_key_file": self.directory / "web.key", "ca_file": self.cluster.ca_file}
        web = Client(urls, timeout_ms=LIMIT_S * 1_000, **access)
        self.web = await self.stack.enter_async_context(web)

    async def deploy(self, release, urls=(), command=WORKER):
        """Apply a release's declarations, and start its worker."""
        await self.as_admin(f"deploy apply {ledgered.__name__}", RELEASE=release)
        with (self.directory / f"worker-{release}.log").open("wb") as log:
            worker = self.workers[release] = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "timeball.client.cli", *command.split()),
                cwd=self.directory,
                env=self.environment("worker", urls) | {"RELEASE": release},
                stdout=log,
                stderr=log,
            )
        self.stack.push_async_callback(self._end, release, worker)
        await self.until(lambda: self.processes_started(release) == 2)

    async def stop_worker(self, release):
        worker = self.workers.pop(release)
        worker.terminate()
        assert await asyncio.wait_for(worker.wait(), LIMIT_S) == 0
        assert "Traceback" not in self.log(release)

    async def _end(self, release, worker):
        if worker.returncode is None:
            worker.terminate()
            await worker.wait()
        print(self.log(release))

    def log(self, release):
        return (self.directory / f"worker-{release}.log").read_text()

    def processes_started(self, release):
        return self.log(release).count(" is ready (process")

    def starts(self, job):
        return ledgered.tokens_in(self.ledger, "start", job.execution_id)

    def ends(self, job):
        return ledgered.tokens_in(self.ledger, "end", job.execution_id)

    async def until(self, is_reached):
        async with asyncio.timeout(LIMIT_S):
            while True:
                assert all(worker.returncode is None for worker in self.workers.values())
                if is_reached():
                    return
                await asyncio.sleep(0.1)

    @contextlib.asynccontextmanager
    async def stage(self, name, causes=()):
        """Run a long job of each kind throughout a block, and short ones meanwhile. Check them all.

        A job may start again only after one of `causes`, or if a stall has outlasted its lease.
        """
        jobs, ended = [await task.submit(self.web, name) for task in TASKS], asyncio.Event()
        await self.until(lambda: all(map(self.starts, jobs)))

        async def submit_short_jobs():
            tasks = cycle(TASKS)
            while not ended.is_set():
                jobs.append(job := await next(tasks).submit(self.web))
                await job.result(wait_ms=LIMIT_S * 1_000)
                await asyncio.sleep(0.2)

        async with asyncio.TaskGroup() as group:
            group.create_task(submit_short_jobs())
            yield jobs
            ended.set()
        (self.directory / name).touch()
        for job in jobs:
            view = await self.web.wait(job.execution_id, wait_ms=LIMIT_S * 1_000)
            assert view.state == "succeeded", (name, view)
            outcomes = {attempt.token: attempt.outcome for attempt in view.attempts}
            *earlier, last = sorted(self.starts(job))
            assert {outcomes[token] for token in earlier} <= {*causes, "lease_expired"}, (
                name,
                view,
            )
            assert outcomes[last] == "succeeded", (name, view)
            assert last in ledgered.tokens_in(self.ledger, "end", job.execution_id), (name, view)


async def freeze_the_follower(shop, follower):
    """The worker repeats its claims on another node, and the follower then withdraws them."""
    shop.cluster.signal(follower, signal.SIGSTOP)
    async with shop.stage("thawed"):
        shop.cluster.signal(follower, signal.SIGCONT)
        await shop.cluster.caught_up([follower], LIMIT_S)
        await asyncio.sleep(2)  # time for a second start, of which there must be none


async def restart_each_node(shop):
    async with shop.stage("restarted"):
        for name in shop.cluster.names:
            assert await shop.cluster.stop_node(name) == 0
            await shop.cluster.restart(name, timeout_s=LIMIT_S)


async def deploy_during_long_jobs(shop):
    async with shop.stage("deployed", causes=["released"]):
        await shop.deploy("2")
        await shop.stop_worker("1")


async def let_a_task_hang(shop):
    """Its process is replaced at once, and exits when its other jobs have ended."""
    async with shop.stage("replaced", causes=["timed_out"]) as jobs:
        jobs.append(await ledgered.hang.submit(shop.web))
        await shop.until(lambda: shop.processes_started("2") == 3)


@pytest.mark.timeout(600)
async def test_no_worker_exits_and_no_job_runs_twice_without_a_cause(tmp_path):
    timeball("init", tmp_path, "--local", "--base-port", free_dev_port())
    cluster = LocalCluster(tmp_path / "timeball.toml")
    async with cluster, contextlib.AsyncExitStack() as stack:
        shop = Deployment(cluster, stack)
        leader = await cluster.leader()
        names = sorted(cluster.names, key=lambda name: name == leader)
        await shop.create_keys([cluster.url(name) for name in reversed(names)])
        # The leader goes by another name here, so the worker stays with the first node, a follower.
        await shop.deploy("1", [cluster.url(x).replace("127.0.0.1", "localhost") for x in names])

        await freeze_the_follower(shop, names[0])
        await restart_each_node(shop)
        assert shop.processes_started("1") == 2
        await deploy_during_long_jobs(shop)
        await let_a_task_hang(shop)
        await shop.stop_worker("2")

    assert shop.processes_started("2") == 3
    for name in cluster.names:
        assert "Traceback" not in cluster.log_path(name).read_text()


@pytest.mark.timeout(600)
async def test_an_outage_of_all_nodes_repeats_no_finished_job(tmp_path):
    """With the default lease, tasks are interrupted after 10 s, and stuck after 16 s."""
    timeball("init", tmp_path, "--local", "--base-port", free_dev_port())
    cluster = LocalCluster(tmp_path / "timeball.toml")
    async with cluster, contextlib.AsyncExitStack() as stack:
        shop = Deployment(cluster, stack)
        await shop.create_keys(cluster.urls)
        await shop.deploy("1", command=f"worker {ledgered.__name__} --processes 2 --concurrency 15")
        long = [await task.submit(shop.web, "after") for task in TASKS]
        short = [await task.submit(shop.web, "early") for task in (*TASKS, *10 * [ledgered.plain])]
        short += [await ledgered.plain.submit(shop.web, "late") for _ in range(3)]
        await shop.until(lambda: all(map(shop.starts, long + short)))

        await asyncio.gather(*map(cluster.kill, cluster.names))
        (tmp_path / "early").touch()
        await asyncio.sleep(11)
        (tmp_path / "late").touch()
        await asyncio.sleep(49)
        assert all(map(shop.ends, short))
        await cluster.restart(*cluster.names, timeout_s=LIMIT_S)

        await shop.until(lambda: all(len(shop.starts(job)) == 2 for job in long))
        (tmp_path / "after").touch()
        for job in long + short:
            await job.result(wait_ms=LIMIT_S * 1_000)
        assert [len(shop.starts(job)) for job in short] == len(short) * [1]
        assert [shop.ends(job) for job in long] == [shop.starts(job)[1:] for job in long]
        await shop.stop_worker("1")
