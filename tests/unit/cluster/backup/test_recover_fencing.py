"""After `timeball recover`, ids and tokens exceed the old cluster's, and its tokens are void."""

from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.backups import backup_of, restored
from support.fixtures import Log
from timeball.cluster.archive import commands
from timeball.cluster.archive.interface import DIRECTORY
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.backup.restore import write_data_directory
from timeball.cluster.cli import server
from timeball.cluster.config import load_settings
from timeball.cluster.dev.local_cluster import write_config
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.metadata import VOTER, cluster_id
from timeball.cluster.raft.storage.storage import Storage
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import encode_entry
from timeball.cluster.state.schema.results import ItemResult


class Survivor(Log):
    """A log whose entries also reach the disk of node `a`, until it lags."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        directory.mkdir()
        self.config = directory / "timeball.toml"
        write_config(self.config, http_ports=[7201], raft_ports=[7101], names=["a"])
        settings = load_settings(self.config)
        self.directory, self.identity = settings.data_dir("a"), cluster_id(settings.name, ["a"])
        self.lags = False
        self._monkeypatch = monkeypatch

    def open(self, machine: StateMachine) -> closing[Storage]:
        storage = Storage(RealDisk(), self.directory, RaftSettings())
        storage.open(self.identity, "a", machine)
        return closing(storage)

    def apply(self, *operations):
        results = super().apply(*operations)
        if not self.lags:
            with self.open(StateMachine()) as storage:
                term = max(storage.metadata.term, 1)
                storage.save_vote(term, None)
                storage.append(Entry(encode_entry(self.now_ms, operations), self.index, term))
                storage.sync()
                storage.save_status(VOTER, {})
        return results

    def numbers_while_lagging(self) -> tuple[int, int]:
        """Return the last job id and token of a few entries that the disk does not get."""
        self.lags = True
        (job, _), token = [self.claimed() for _ in range(5)][-1]
        return job, token

    def run_recover(self, *options: str):
        self._monkeypatch.setattr(server, "wall_clock_ms", lambda: self.now_ms)
        asked = ["recover", "--config", str(self.config), "--survivor", "a", "--force-new-cluster"]
        return CliRunner().invoke(server.main, [*asked, *options])

    def recover(self, *options: str) -> None:
        """Recover, and continue as the node that starts on the result."""
        result = self.run_recover(*options)
        assert (result.exit_code, result.stderr) == (0, ""), result.exception
        self.machine, self.lags = StateMachine(), False
        with self.open(self.machine) as storage:
            self.index = storage.log.last_index
            for index in range(storage.position.index + 1, self.index + 1):
                self.machine.apply(index, storage.entry(index).data)

    def restore(self, backup: bytes) -> None:
        self.machine = restored(backup)
        self.index = self.machine.applied_index
        write_data_directory(RealDisk(), self.directory, self.machine, self.identity, "a")


@pytest.fixture
def survivor(tmp_path, monkeypatch) -> Survivor:
    return Survivor(tmp_path / "survivor", monkeypatch)


@pytest.fixture
def other(tmp_path, monkeypatch) -> Survivor:
    return Survivor(tmp_path / "other", monkeypatch)


def next_number(log: Log) -> int:
    (job, _), token = log.claimed()
    return min(job, token)


@pytest.mark.parametrize("is_restored", [False, True])
def test_ids_and_tokens_after_a_recovery_exceed_those_that_the_survivor_never_saw(
    survivor, log, is_restored
):
    if is_restored:
        log.create()
        survivor.restore(backup_of(log.machine))
    for _ in range(2):
        kept = survivor.create()
        lost = survivor.numbers_while_lagging()
        survivor.recover()
        assert survivor.execution(kept) is not None
        assert next_number(survivor) > max(lost)


def test_later_recovery_from_another_disk_of_the_old_cluster_skips_further(survivor, other):
    survivor.create()
    other.create()
    survivor.recover()
    used = survivor.numbers_while_lagging()
    other.pass_ms(1_000)
    other.recover()
    assert next_number(other) > max(used)


def test_restore_of_a_backup_from_before_a_recovery_skips_further(survivor, other):
    survivor.create()
    backup = backup_of(survivor.machine)
    survivor.pass_ms(365 * 86_400_000)
    survivor.recover()
    used = survivor.numbers_while_lagging()
    other.restore(backup)
    assert next_number(other) > max(used)


def test_generation_lets_a_recovery_skip_beyond_a_restored_cluster(survivor, other):
    survivor.create()
    other.restore(backup_of(survivor.machine))
    used = other.numbers_while_lagging()
    refused = survivor.run_recover("--generation", "128")
    assert (refused.exit_code, "exact integer in JSON" in refused.output) == (3, True)
    survivor.recover("--generation", "2")
    assert next_number(survivor) > max(used)


def test_recovery_invalidates_old_tokens_and_reruns_their_executions(survivor):
    hold, token = survivor.claimed()
    survivor.recover()
    assert survivor.succeed(hold, token) is ItemResult.STALE
    assert survivor.execution(hold).attempts_used == 0


def test_archive_continues_without_a_gap_after_a_recovery(survivor):
    for count in (1, 2):
        survivor.succeed(*survivor.claimed())
        survivor.recover()
        policy = commands.RetentionPolicy(10**15, 10**9, 30)
        with closing(StorageEngine()) as engine:
            opening = commands.Open(str(survivor.directory / DIRECTORY), policy, 7, survivor.index)
            summary = engine.change(opening)
        assert (summary.index, summary.executions) == (survivor.index, count)
        assert not summary.needs_peers
