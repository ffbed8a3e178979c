"""Upgrades real nodes and workers from earlier releases, and checks that no schedule changes.

Run `make test-upgrade`, or this script with releases or commits. It needs the git history.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path

from compatibility.digests import schedules_app
from compatibility.digests.processes import extract, python
from timeball.client import Client
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

POLL_S = 0.1


class MixedCluster(LocalCluster):
    """Starts nodes with the extracted release in `code`, or else with this checkout."""

    code: Path | None = None

    async def start_node(self, name: str) -> None:
        has_package = self.code is None or (self.code / "timeball/cluster/cli").is_dir()
        module = "timeball.cluster.cli.server" if has_package else "timeball.cluster.cli"
        arguments = ("-m", module, "server", "--config", self.config, "--node", name)
        with self.log_path(name).open("ab") as log:
            self._processes[name] = await asyncio.create_subprocess_exec(
                *python(self.code), *arguments, stdout=log, stderr=log
            )

    async def wait_ready(self, names=None, timeout_s=0) -> None:
        """An extracted release has no bytecode yet, and starts slowly."""
        await super().wait_ready(names, max(timeout_s, 120))


@asynccontextmanager
async def worker(cluster: LocalCluster, code: Path | None):
    """Run `timeball worker`. The block begins once it has declared every schedule."""
    command = [*python(code), "-m", "timeball.client.cli", "worker", schedules_app.__name__]
    process = await asyncio.create_subprocess_exec(
        "env", f"TIMEBALL_URLS={','.join(cluster.urls)}", *command, stderr=asyncio.subprocess.PIPE
    )
    try:
        log = ""
        while not all(f"schedule 'default.{each.name}'" in log for each in schedules_app.TASKS):
            line = await process.stderr.readline()
            assert line, f"the worker has exited:\n{log}"
            log += line.decode()
        assert "schedule 'default.edited' is superseded" not in log, log
        yield
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


async def jobs_of(client: Client) -> list[tuple]:
    return [
        (
            job.task,
            job.job_id,
            job.state,
            job.version,
            job.priority,
            job.timetable and job.timetable.paused,
        )
        async for job in client.jobs(consistency="strong")
    ]


async def operate(client: Client) -> None:
    """Cancel, edit and pause a schedule each, and wait for the last one to finish."""
    ids = {task: job_id for task, job_id, *_ in await jobs_of(client)}
    await client.cancel(ids["cancelled"])
    await client.update_job(ids["edited"], priority=9)
    await client.pause_job(ids["paused"])
    while (await client.job(ids["finished"])).state != "completed":  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


async def upgrade(release: str, directory: Path) -> None:
    cluster = MixedCluster.in_directory(directory)
    cluster.code = old = extract(release, directory / "code")

    async def check(step: str) -> None:
        found = await jobs_of(client)
        assert found == before, f"{step}: the jobs are now {found}"
        level = (await client.cluster()).feature_level
        print(f"{release}, feature level {level}, {step}: unchanged")

    async with asyncio.timeout(300), cluster, Client(cluster.urls) as client:
        async with worker(cluster, old):
            await operate(client)
            print(*(before := await jobs_of(client)), sep="\n")
            async with worker(cluster, None):
                await check("a new worker beside an old one, on old nodes")
                cluster.code = None
                for name in cluster.names:
                    await cluster.stop_node(name)
                    await cluster.restart(name)
                    await check(f"node {name} upgraded")
        while (await client.cluster()).feature_level < SUPPORTED_LEVEL:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        for step, code in (("workers upgraded", None), ("workers rolled back", old)):
            async with worker(cluster, code):
                await check(step)


if __name__ == "__main__":
    for each in sys.argv[1:] or ("0.13.0", "0.16.0"):
        with tempfile.TemporaryDirectory() as temporary:
            asyncio.run(upgrade(each, Path(temporary)))
