"""A real ext4 refuses writes for a moment, and its machine loses power some time later."""

import asyncio
import os
import random
import re
import sqlite3
import subprocess
import time
from contextlib import ExitStack, asynccontextmanager, closing, suppress

import aiohttp
import pytest

from support.hosts.ext4 import Ext4
from support.real_clusters import RealCluster
from timeball.client import Client, Failure, NewJob, Retry, TimeballError
from timeball.cluster.archive.commands import Open, RetentionPolicy, Write
from timeball.cluster.archive.storage import database
from timeball.cluster.archive.storage.engine import StorageEngine

MOMENTS = ("jobs", "snapshot", "election", "compaction", "jobs")
WRITE_ERROR = re.compile("Input/output error|disk I/O error|Read-only file system")
DAMAGE = re.compile("corrupted|damaged")
PATIENCE_S = 60


async def wait_until(condition, pause_s=0.002):
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110 — other processes change it
            await asyncio.sleep(pause_s)


class Machines:
    """Nodes on a disk each, and the jobs that they have acknowledged."""

    def __init__(self, cluster, disks, rng):
        self.cluster = cluster
        self.disks = disks
        self.rng = rng
        self.waiting = {}
        """The payload of each job, by its id."""
        self.dead = set()

    def client(self):
        cluster = self.cluster
        return Client(cluster.urls, api_key=cluster.api_key, ca_file=cluster.ca_file)

    async def add_jobs(self, client, rounds):
        """Each round leaves a job of up to 10 KB in the state, and dead letters in the archive."""
        for _ in range(rounds):
            payload = os.urandom(self.rng.choice([50, 5_000, 5_000])).hex()
            self.waiting[(await client.create(payload=payload)).job_id] = payload
            await client.create_many([NewJob(queue="dying", payload=payload, retry=Retry(1))] * 3)
            claimed = await client.claim(worker="w", queue="dying", max_executions=3)
            failures = [Failure(x.execution_id, x.token, "Broken", "") for x in claimed.executions]
            if failures:
                await client.fail(failures)
            self.dead.update(failure.execution_id for failure in failures)

    @asynccontextmanager
    async def in_background(self, work):
        async def repeat():
            while True:
                with suppress(TimeballError):
                    await work(client)
                await asyncio.sleep(0.005)

        async with self.client() as client:
            task = asyncio.create_task(repeat())
            try:
                yield
            finally:
                task.cancel()
                with suppress(asyncio.CancelledError):
                    await task

    def names_of_files(self, name):
        found = os.listdir(self.disks[name].path / "data")
        return {one for one in found if one.startswith(("journal-", "snapshot-", "writing"))}

    def logs(self):
        return "".join(self.cluster.log_path(name).read_text() for name in self.disks)

    async def refuse_writes(self, victims):
        """Refuse them until a node has noticed."""
        for name in victims:
            self.disks[name].refuse_writes()
        await wait_until(lambda: WRITE_ERROR.search(self.logs()))
        await asyncio.sleep(self.rng.choice([0, 0, 0.02, 0.3]))
        for name in victims:
            self.disks[name].refuse_writes(False)

    async def meet_a_write_error(self, moment):
        cluster, rng = self.cluster, self.rng
        victims = rng.sample(cluster.names, rng.randint(1, len(cluster.names)))
        if moment == "election":
            leader = await cluster.leader()
            await cluster.kill(leader)
            if len(cluster.names) == 1:
                metadata = self.disks[leader].path / "data/metadata"
                journal = max(metadata.parent.glob("journal-*"))
                watched = rng.choice([journal, metadata])  # its start, or its vote
                before = watched.stat().st_mtime_ns
                await cluster.start_node(leader)
                deadline = time.monotonic() + PATIENCE_S
                while watched.stat().st_mtime_ns == before:  # a pause would miss the moment
                    assert time.monotonic() < deadline
            elif victims == [leader]:
                victims = cluster.names
            await self.refuse_writes(victims)
        elif moment == "jobs":
            await asyncio.sleep(rng.uniform(0, 0.5))
            await self.refuse_writes(victims)
        else:
            names = self.names_of_files(victims[0])
            async with self.in_background(
                self.compact if moment == "compaction" else self.snapshot
            ):
                # A compaction adds a segment, and writes and renames two snapshots.
                for _ in range(rng.randint(1, 3) if moment == "compaction" else 1):
                    await wait_until(lambda names=names: self.names_of_files(victims[0]) != names)
                    names = self.names_of_files(victims[0])
                await self.refuse_writes(victims)

    async def compact(self, client):
        await client.compact()

    async def snapshot(self, _client=None):
        async with self.cluster.session() as session:
            for url in self.cluster.urls:
                with suppress(OSError, aiohttp.ClientError):
                    (await session.post(f"{url}/v1/cluster/snapshot")).release()

    async def supervise(self, work):
        """Restart nodes as a service manager does, until `work` is done and all are ready."""
        task = asyncio.create_task(work)
        try:
            while not (task.done() and all([await self.cluster.is_ready(x) for x in self.disks])):
                assert not DAMAGE.search(self.logs())
                for name, disk in self.disks.items():
                    if not self.cluster.running(name):
                        if disk.has_given_up():
                            await self.cut_power(name)
                        await self.cluster.start_node(name)
                await asyncio.sleep(0.1)
            await task
        finally:
            task.cancel()

    async def cut_power(self, *names):
        for name in filter(self.cluster.running, names):
            await self.cluster.kill(name)
        for name in names:
            await asyncio.to_thread(self.disks[name].cut_power)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("names", "moment", "seed"),
    [(("a", "abc")[seed % 2], MOMENTS[seed % 5], seed) for seed in range(50)],
)
async def test_write_error_loses_no_acknowledged_job(tmp_path, names, moment, seed):
    cluster = RealCluster.in_directory(
        tmp_path,
        names=list(names),
        process={"data_dir": "{node}/data", "min_free_mib": 4},
        limits={"keep_dead": 3},
    )
    with ExitStack() as stack:
        disks = {name: stack.enter_context(closing(Ext4(tmp_path / name))) for name in names}
        machines = Machines(cluster, disks, random.Random(seed))
        stack.callback(lambda: print(machines.logs()))
        async with cluster:
            async with machines.client() as client:
                await machines.add_jobs(client, machines.rng.randint(10, 40))
            async with machines.in_background(lambda client: machines.add_jobs(client, 1)):
                await machines.meet_a_write_error(moment)
            async with machines.client() as client:
                await machines.supervise(machines.add_jobs(client, 20))
            # After a snapshot, a start no longer refills the archive from the journal.
            await machines.snapshot()
            await asyncio.sleep(0.5)
            await machines.cut_power(*names)
            await cluster.restart(*names, timeout_s=PATIENCE_S)
            async with machines.client() as client:
                for job_id, payload in machines.waiting.items():
                    assert (await client.job(job_id)).payload == payload
                assert {one.execution_id async for one in client.dead()} >= machines.dead
            assert not DAMAGE.search(machines.logs())


@pytest.fixture
def disk(tmp_path):
    with closing(Ext4(tmp_path / "disk")) as disk:
        yield disk


def store(engine, kilobytes):
    """Commit that much to the write-ahead log."""
    db = engine.writer._db
    db.execute("CREATE TABLE IF NOT EXISTS filler (data BLOB)")
    db.execute("INSERT INTO filler VALUES (?)", [b"x" * kilobytes * 1024])


def stored_kilobytes(engine):
    db = engine.writer._db
    assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    return sum(data.count(b"x") for (data,) in db.execute("SELECT data FROM filler")) // 1024


def test_archive_keeps_what_it_stores_after_a_failed_write_of_its_log(disk):
    opening = Open(str(disk.path / "archive"), RetentionPolicy(10**9, 10**9, 10))
    with closing(StorageEngine()) as engine:
        engine.change(opening)
        store(engine, 100)
        engine.change(opening)
        store(engine, 100)
        disk.refuse_writes()
        with pytest.raises(sqlite3.OperationalError, match="I/O"):
            store(engine, 50)
        disk.refuse_writes(False)
        with closing(
            sqlite3.connect(f"file:{disk.path}/archive/archive.db?mode=ro", uri=True)
        ) as db:
            db.execute("PRAGMA user_version")  # leaves the log as a killed process would
            engine.close()
        engine.change(opening)
        store(engine, 100)
        stored = stored_kilobytes(engine)
        disk.cut_power(engine.close)
        engine.change(opening)
        assert stored_kilobytes(engine) == stored


def test_archive_repeats_a_checkpoint_whose_first_part_was_lost(disk):
    """SQLite does not sync the part that it copies while a reader needs the rest of the log."""
    directory = disk.path / "archive"
    opening = Open(str(directory), RetentionPolicy(10**9, 10**9, 10))
    with closing(StorageEngine()) as engine:
        engine.change(opening)
        store(engine, 3_000)
        with closing(database.open_for_reading(directory)) as reader, database.transaction(reader):
            reader.execute("SELECT count(*) FROM filler").fetchall()
            store(engine, 2_000)
            engine.change(Write(0, 0, 0, 0))
        disk.refuse_writes()
        subprocess.run(["sync", "--data", directory / database.FILE_NAME], check=False)  # writeback
        disk.refuse_writes(False)
        for command in (Write(0, 0, 1, 1), opening):
            engine.change(command)
        engine.close()
        subprocess.run(["sync", "--file-system", directory], check=False)  # time passes
        disk.cut_power()
        engine.change(opening)
        assert stored_kilobytes(engine) == 5_000
