"""Real nodes on file systems of a few megabytes, filled up and freed again."""

import asyncio
import errno
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from support.api_keys import ADMIN, APP, READER
from support.deployment.files import ROOT
from support.real_clusters import RealCluster

pytestmark = pytest.mark.asyncio(loop_scope="session")
LIMIT_S = 30.0
SIZE = 8 * 1024 * 1024
MARK = 2 * 1024 * 1024
NAMES = ("a", "b", "c")


@pytest.fixture
def small_disks(tmp_path: Path) -> Iterator[Path]:
    """A directory whose subdirectories `a`, `b` and `c` are separate file systems."""
    mounted: list[Path] = []
    try:
        for name in NAMES:
            place = tmp_path / name
            place.mkdir()
            command = ["mount", "-t", "tmpfs", "-o", f"size={SIZE}", "timeball-test", str(place)]
            try:
                done = subprocess.run(command, capture_output=True, text=True, check=False)
            except FileNotFoundError:
                pytest.skip("there is no mount command")
            if done.returncode:
                pytest.skip(f"no file system can be mounted here: {done.stderr.strip()}")
            mounted.append(place)
        yield tmp_path
    finally:
        for place in mounted:
            subprocess.run(["umount", "--lazy", str(place)], check=True)


def fill(folder: Path, leave: int) -> None:
    """Fill a file system until at most `leave` bytes are free, while a node also writes to it."""
    found = os.statvfs(folder)
    try:
        with (folder / "ballast").open("ab", buffering=0) as file:
            file.write(bytes(max(0, found.f_bavail * found.f_frsize - leave)))
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise


def free(folder: Path) -> None:
    (folder / "ballast").unlink()


async def create(session: aiohttp.ClientSession, url: str, payload: Any) -> tuple[int, Any, Any]:
    body = {"queue": "q", "payload": payload}
    async with session.post(f"{url}/v1/jobs", json=body) as answer:
        return answer.status, msgspec.json.decode(await answer.read()), answer.headers


async def status_of(session: aiohttp.ClientSession, url: str) -> int:
    async with session.get(url, headers=READER.headers) as answer:
        return answer.status


async def metric(session: aiohttp.ClientSession, url: str, name: str) -> float:
    async with session.get(f"{url}/metrics", headers=READER.headers) as answer:
        for line in (await answer.text()).splitlines():
            if line.startswith(f"{name} "):
                return float(line.split()[1])
    raise AssertionError(f"{name} is not there")


async def full(session: aiohttp.ClientSession, url: str) -> None:
    """Wait until a node has seen that its disk is full."""
    async with asyncio.timeout(LIMIT_S):
        while not await metric(session, url, "timeball_disk_full"):  # noqa: ASYNC110 — a process
            await asyncio.sleep(0.05)


async def create_until(
    session: aiohttp.ClientSession, urls: list[str], wanted: int
) -> tuple[str, Any, Any]:
    """Create jobs until each node has responded with a status. Return the last response."""
    async with asyncio.timeout(LIMIT_S):
        for url in urls:
            found = await create(session, url, "again")
            while found[0] != wanted:
                await asyncio.sleep(0.05)
                found = await create(session, url, "again")
    return url, found[1], found[2]


async def test_full_disks_return_507_and_nodes_recover_when_space_is_freed(
    small_disks: Path,
) -> None:
    options = {"names": NAMES, "process": {"min_free_mib": MARK // 1024 // 1024}}
    timeout = aiohttp.ClientTimeout(total=10)
    async with (
        RealCluster.in_directory(small_disks, **options) as cluster,
        APP.session(timeout=timeout) as session,
    ):
        await cluster.wait_ready()
        pids = {name: cluster.pid(name) for name in NAMES}
        leader = await cluster.leader()
        jobs = []
        for number in range(20):
            status, job, _ = await create(session, cluster.url(leader), number)
            assert status == 201
            jobs.append(job["job_id"])
        await cluster.caught_up()  # what a node has not received it cannot take once it is full

        # One disk is low: another node leads, and only the readiness check shows it.
        fill(small_disks / leader, MARK // 2)
        async with asyncio.timeout(LIMIT_S):
            while await cluster.leader() == leader:  # noqa: ASYNC110 — another process
                await asyncio.sleep(0.05)
        url = cluster.url(leader)
        await create_until(session, [url], 201)
        assert await status_of(session, f"{url}/readyz") == 503
        assert await status_of(session, f"{url}/healthz") == 200
        assert await metric(session, url, "timeball_disk_low") == 1
        assert await metric(session, url, "timeball_disk_free_bytes") < MARK

        # All are full, to the last byte.
        for name in NAMES:
            fill(small_disks / name, 0)
        _, problem, headers = await create_until(session, cluster.urls, 507)
        assert problem["type"] == "urn:timeball:problem:storage-full"
        assert problem["outcome"] == "not_applied"
        assert int(headers["Retry-After"]) > 0
        for url in cluster.urls:
            assert await status_of(session, f"{url}/healthz") == 200
            assert await status_of(session, f"{url}/v1/jobs/{jobs[0]}") == 200
            assert await status_of(session, f"{url}/readyz") == 503
            await full(session, url)

        # One is killed meanwhile: it starts on its full disk, and serves what it holds.
        await cluster.kill("b")
        await cluster.start_node("b")
        pids["b"] = cluster.pid("b")

        for name in NAMES:
            free(small_disks / name)
        await cluster.wait_ready()
        assert {name: cluster.pid(name) for name in NAMES} == pids, "nobody had to be restarted"
        assert all(cluster.running(name) for name in NAMES)
        await create_until(session, cluster.urls, 201)
        await cluster.caught_up(["b"])
        for job in jobs:
            assert await status_of(session, f"{cluster.urls[1]}/v1/jobs/{job}") == 200


async def test_disk_that_fills_during_a_write_loses_nothing_acknowledged(
    small_disks: Path,
) -> None:
    """The disk fills between two checks of its free space, so a write is the first to notice."""
    options = {"names": ("a",), "process": {"min_free_mib": 1}}
    payload = "x" * 20_000
    timeout = aiohttp.ClientTimeout(total=10)
    async with (
        RealCluster.in_directory(small_disks, **options) as cluster,
        APP.session(timeout=timeout) as session,
    ):
        await cluster.wait_ready()
        url = cluster.urls[0]
        acknowledged: list[str] = []
        for round_ in range(3):
            for number in range(60):
                if number == 5:
                    fill(small_disks / "a", 0)
                status, answer, _ = await create(session, url, payload)
                if status == 201:
                    acknowledged.append(answer["job_id"])
                else:
                    assert status in (503, 507)
            await create_until(session, [url], 507)
            if round_ == 1:
                await cluster.kill("a")
                await cluster.start_node("a")
            free(small_disks / "a")
            await cluster.wait_ready()
        assert len(acknowledged) >= 15
        for job in acknowledged:
            assert await status_of(session, f"{url}/v1/jobs/{job}") == 200


@pytest.mark.parametrize("leave", [MARK, 0], ids=["low", "full"])
async def test_archive_frees_space_for_the_journal_when_the_disk_fills(
    small_disks: Path, leave
) -> None:
    disk = small_disks / "a"
    subprocess.run(["mount", "-o", f"remount,size={4 * SIZE}", disk], check=True)  # noqa: ASYNC221
    options = {"names": ("a",), "process": {"min_free_mib": 4}}
    async with (
        RealCluster.in_directory(small_disks, **options) as cluster,
        APP.client(cluster.urls) as client,
        asyncio.timeout(LIMIT_S),
    ):

        async def archive_until(condition):
            while not condition(archive := (await cluster.view("a")).archive):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            return archive

        for _ in range(125):
            await client.cancel((await client.create(payload=os.urandom(60_000))).job_id)
        await archive_until(lambda one: one.executions == 125 and one.bytes > 6 * 2**20)
        fill(disk, leave)
        # The state `degraded` may last only milliseconds, so look for what remains of it.
        log = cluster.log_path("a")
        await archive_until(lambda _: "disk is almost full" in log.read_text("utf-8"))
        await archive_until(lambda _: shutil.disk_usage(disk).free > 6 * 2**20)
        await client.create(payload="the journal has room again")
        free(disk)
        await archive_until(lambda one: one.state == "complete")


async def test_runbook_frees_a_disk_that_the_journal_has_filled(small_disks: Path) -> None:
    runbook = (ROOT / "docs/guides/runbook.md").read_text("utf-8")
    steps = runbook.partition("\n## A full disk\n")[2].partition("\n## ")[0]
    (lower,) = re.findall(r"`(min_free_mib = \d+)`", steps)
    (command,) = re.findall(r"`timeball (cluster snapshot) --url URL`", steps)
    (gauge,) = re.findall(r"`(timeball_raft_\w+)` is 0", steps)
    disk = small_disks / "a"
    subprocess.run(["mount", "-o", "remount,size=150m", disk], check=True)  # noqa: ASYNC221
    options = {"process": {"min_free_mib": 80}}
    async with (
        RealCluster.in_directory(small_disks, names=("a",), **options) as cluster,
        APP.client(cluster.urls) as client,
        APP.session() as session,
        asyncio.timeout(4 * LIMIT_S),
    ):
        url, config = cluster.urls[0], cluster.config_of("a")

        async def restart_with(old: str, new: str) -> None:
            await cluster.kill("a")
            config.write_text(config.read_text().replace(old, new))
            await cluster.start_node("a")
            await cluster.wait_ready()

        async def snapshot() -> None:
            program = Path(sys.executable).with_name("timeball")
            process = await asyncio.create_subprocess_exec(
                program, *command.split(), env=ADMIN.environment(url)
            )
            assert await process.wait() == 0
            while await metric(session, url, gauge):  # noqa: ASYNC110 — a process
                await asyncio.sleep(0.05)

        job_id = (await client.create(queue="kept")).job_id
        while shutil.disk_usage(disk).free > 79 * 2**20:
            body = {"payload": "x" * 1_000_000}
            async with session.patch(f"{url}/v1/jobs/{job_id}", json=body) as answer:
                if answer.status == 507:
                    break
        await create_until(session, [url], 507)

        await restart_with("min_free_mib = 80", lower)
        await snapshot()
        await client.create(queue="any")
        await snapshot()
        assert shutil.disk_usage(disk).free > 100 * 2**20
        await restart_with(lower, "min_free_mib = 80")
        assert (await client.job(job_id)).queue == "kept"
        await client.create(queue="after")
