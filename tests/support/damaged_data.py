"""Gives the files of a node in virtual time to `timeball recover`, and damages them by a seed."""

import asyncio
import random
import shutil
import struct
from contextlib import closing
from pathlib import Path
from unittest import mock

from click.testing import CliRunner

from support.archive.history_nodes import HistoryNodes
from timeball.client import Every, messages
from timeball.cluster.archive.queries import Filter
from timeball.cluster.backup.restore import release_all
from timeball.cluster.cli.server import main
from timeball.cluster.derived.failures import StateObserver
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.snapshots import SnapshotStore
from timeball.cluster.runtime.data_lock import holds_no_data
from timeball.cluster.server.node import Node
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import encode_entry
from timeball.cluster.wire.timestamps import render_timestamp

SIMULATED = Path("/data/data/a")


def contents(directory):
    paths = [one for one in directory.rglob("*") if one.is_file()]
    paths = [one for one in paths if not (holds_no_data(one.name) or one.name == "node.lock")]
    return {one.relative_to(directory).as_posix(): one.read_bytes() for one in paths}


def recover(*arguments, code=0):
    result = CliRunner().invoke(main, ["recover", *map(str, arguments)], catch_exceptions=False)
    assert code in (None, result.exit_code), result.output
    return result.output


class MovableNodes(HistoryNodes):
    """The files of node `a` move between its simulated disk and the directory at `url`."""

    def __init__(self, directory, names="a"):
        directory.mkdir(exist_ok=True)
        super().__init__(directory, names)
        self._config = self._config.replace("'clocks'", "'timeball'")
        self.data = directory / "jobs/a"
        self.url = f"dir:{self.data.parent}"

    def files(self):
        """Return what a kill would leave now."""
        disk = self.members["a"].disk
        found = {f"archive/{name}": raw for name, raw in contents(self.directory / "a").items()}
        for name in disk.names(SIMULATED):
            with closing(disk.open(SIMULATED / name)) as file:
                found[name] = file.read(0, file.size())
        return found

    def write(self, files):
        shutil.rmtree(self.data, ignore_errors=True)
        (self.data / "archive").mkdir(parents=True)
        for name, raw in files.items():
            (self.data / name).write_bytes(raw)

    async def start_from_directory(self):
        disk = self.members["a"].disk
        disk.wipe()
        self.rng.seed("other request ids")
        with closing(disk.lock(SIMULATED)):
            for name, raw in contents(self.data).items():
                if "/" not in name:
                    with closing(disk.create(SIMULATED / name)) as file:
                        file.append(raw)
        shutil.rmtree(self.directory / "a", ignore_errors=True)
        shutil.copytree(self.data / "archive", self.directory / "a")
        client = await self.ready()
        await self.serving()
        await self.complete()
        return client


class Past(StateObserver):
    """Every state that a node had, and its files and its history at the end."""

    def __init__(self):
        self.states = {0: list(StateMachine().dump())}

    def on_entry(self, index, _applied):
        self.states[index] = list(self._state.dump())

    def _observed_node(self, *arguments, **options):
        node = Node(*arguments, **options)
        self._state = node.group.state
        node.views.observe(node.group.consensus, "past", self)
        return node

    async def live(self, directory, *, snapshots, is_killed=False):
        nodes = MovableNodes(directory)
        with mock.patch("support.archive.nodes.Node", self._observed_node):
            await nodes.start()
        await nodes.serving()
        await asyncio.sleep(5)
        client = nodes.client()
        for number in range(6):
            await client.create(queue="ticks", schedule=Every(interval_ms=3_600_000))
            await nodes.run(30, error="Broken", batch=10)
            await nodes.run(30, batch=10)
            for _ in range(3):
                await client.create(queue="runs", payload="x" * 200)
            claimed = await client.claim(worker="w", queue="runs", max_executions=2, wait_ms=1_000)
            run = claimed.executions[0]
            await client.suspend([messages.Suspension(run.execution_id, run.token, delay_ms=10**8)])
            await nodes.archive().caught_up()
            if 5 - snapshots <= number < 5:
                await nodes.snapshot("a")
        self.highest_number = claimed.executions[-1].token
        await asyncio.sleep(3)
        found = await nodes.archive().search(Filter(), None, 1_000)
        self.finished_ms = {one.execution.job.id: one.execution.finished_ms for one in found[0]}
        self.files = nodes.files()
        nodes.kill("a")
        if not is_killed:  # the archive has emptied its write-ahead log
            self.files = nodes.files()
        return self

    def provable_state(self, damaged):
        """A model, which compares the damaged bytes with the original ones."""
        intact = set()
        index = 0
        for name, raw in self.files.items():
            if name.startswith("snapshot") and damaged.get(name) == raw:
                index = max(index, int(name[-20:]))
            offset = 28
            while name.startswith("journal") and any(raw[offset : offset + 25]):
                length, number = struct.unpack_from(">4xIQ", raw, offset)
                record = slice(offset, offset + 25 + length)
                if damaged.get(name, b"")[record] == raw[record]:
                    intact.add(number)
                offset = record.stop
        while index + 1 in intact:
            index += 1
        state = StateMachine()
        state.load(self.states[max(one for one in self.states if one <= index)])
        return state


def damage(files, seed):
    """Cut, flip, zero or delete one file."""
    rng = random.Random(seed)
    name = rng.choice([*sorted(files), "archive/archive.db"])
    raw = bytearray(files[name])
    at = rng.randrange(min(len(raw.rstrip(b"\0")) + 80, len(raw)))
    match rng.choice(["cut", "flip", "zero", "delete"]):
        case "cut":
            del raw[at:]
        case "flip":
            raw[at] ^= 1 << rng.randrange(8)
        case "zero":
            length = min(rng.choice([16, 512, 4096, len(raw)]), len(raw) - at)
            raw[at : at + length] = bytes(length)
        case "delete":
            return {other: kept for other, kept in files.items() if other != name}
    return files | {name: bytes(raw)}


async def check_recovery(directory, past, damaged):
    """Recover these files, compare the result with the model, and return the report."""
    nodes = MovableNodes(directory)
    nodes.write(damaged)
    expected = past.provable_state(damaged)
    is_latest = expected.applied_index == max(past.states)
    planned = recover(nodes.url, "--dry-run", code=None)
    assert contents(nodes.data.parent) == {f"a/{name}": raw for name, raw in damaged.items()}
    report = recover(nodes.url, code=0 if expected.applied_index else 3)
    is_replaced = "Saved" in report
    if is_replaced:
        assert report.splitlines()[:-1] == planned.splitlines()[:-1]
        assert f"as of {render_timestamp(expected.log_time_ms)}" in report
        assert is_latest or "Later changes are lost" in report
        (kept,) = nodes.data.parent.glob("backups/*/a")
        assert contents(kept) == damaged
        saved = stored_state(nodes.data)
        release = encode_entry(expected.log_time_ms, [release_all(expected)])
        expected.apply(saved.applied_index, release)
        assert saved.digest() == expected.digest()
        assert "needs no recovery" in recover(nodes.url)
    else:
        assert (report, contents(nodes.data)) == (planned, damaged)
        if not expected.applied_index:
            assert "nothing can be saved" in report
            return report
        assert is_latest, report
    client = await nodes.start_from_directory()
    try:
        found = [job for job, _ in await nodes.found()]
        assert len(found) == len(set(found))
        assert all(past.finished_ms[job] <= expected.log_time_ms for job in found)
        if "may be lost" not in report:
            assert len(found) == expected.counters.succeeded + expected.counters.died, report
            assert not is_replaced or f"History: {len(found)} " in report
        assert int((await client.create(queue="new")).job_id) > past.highest_number
        (lease,) = (await client.claim(worker="w", queue="new", wait_ms=60_000)).executions
        assert lease.token > past.highest_number
    finally:
        nodes.kill("a")
    return report


def stored_state(data):
    state = StateMachine()
    with closing(SnapshotStore(RealDisk(), data).newest()) as snapshot:
        state.load(snapshot.chunks())
    return state
