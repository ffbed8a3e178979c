"""A real node restarts on a full XFS, which creates not even an empty file, and on a full ext4."""

import asyncio
import os
import shutil
import subprocess
from contextlib import suppress

import pytest

from support.api_keys import APP, READER
from support.directories import payloads, processes_in, until
from support.real_clusters import RealCluster
from timeball.client import SyncClient
from timeball.client.runtime.directory_layout import SETTINGS

SIZE = 320 * 2**20
"""`mkfs.xfs` makes nothing much smaller."""


@pytest.fixture(params=["xfs", "ext4"])
def disk(request, tmp_path):
    """The mount point, which is the data directory's parent."""
    make = shutil.which(f"mkfs.{request.param}")
    if make is None:
        pytest.skip(f"mkfs.{request.param} is not installed")
    image = tmp_path / "image"
    mount_point = tmp_path / "a"
    mount_point.mkdir()
    with image.open("wb") as file:
        file.truncate(SIZE)
    subprocess.run([make, "-q", image], check=True)
    command = ["mount", "-o", "loop", image, mount_point]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    image.unlink()
    if done.returncode:
        pytest.skip(f"no file system can be mounted here: {done.stderr.strip()}")
    (mount_point / "filler").touch()
    yield mount_point
    subprocess.run(["umount", "--lazy", mount_point], check=True)


def fill(disk):
    """Take every free block."""
    with (disk / "filler").open("ab", buffering=0) as file:
        for step in (2**24, 2**18, 2**12):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, step)
        with suppress(OSError):
            while True:
                file.write(bytes(2**12))


async def wait_until_it_responds(cluster):
    async with READER.session() as session, asyncio.timeout(60):
        while True:
            assert cluster.running("a"), cluster.log_end("a")
            with suppress(OSError):
                async with session.get(f"{cluster.url('a')}/healthz") as response:
                    if response.ok:
                        return
            await asyncio.sleep(0.05)


@pytest.mark.asyncio(loop_scope="session")
@pytest.mark.timeout(240)
async def test_node_restarts_on_a_full_disk_and_recovers_when_space_is_freed(tmp_path, disk):
    process = {"data_dir": "{node}/data", "min_free_mib": 4}
    async with (
        RealCluster.in_directory(tmp_path, names=["a"], process=process) as cluster,
        APP.client(cluster.urls) as client,
    ):
        job = await client.create(payload="kept")
        for end in (cluster.kill, cluster.stop_node, cluster.kill):
            fill(disk)
            await end("a")
            fill(disk)
            await cluster.start_node("a")
            await wait_until_it_responds(cluster)
        os.truncate(disk / "filler", 0)
        await cluster.wait_ready()
        await client.create()
        assert (await client.job(job.job_id)).payload == "kept"


@pytest.mark.timeout(240)
def test_directory_is_read_on_a_full_disk(disk):
    store = disk / "jobs"
    store.mkdir()
    (store / SETTINGS).write_text("[process]\nmin_free_mib = 4\n")
    with SyncClient(f"dir:{store}") as client:
        client.create(payload="kept")
    for _ in range(2):
        until(lambda: not processes_in(store))
        fill(disk)
        assert payloads(f"dir:{store}") == ["kept"]
    until(lambda: not processes_in(store))
