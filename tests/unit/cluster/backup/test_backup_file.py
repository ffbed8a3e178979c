"""The backup file: it is consistent, and any damage is detected before a restore writes."""

import gzip
from io import BytesIO

import msgspec
import pytest
from click.testing import CliRunner

from support.backups import backup_of, loaded, pieces_of
from timeball.client.messages.backup import STATE, BackupDecoder, BackupEncoder
from timeball.cluster.backup.export import StateReplaced
from timeball.cluster.backup.restore import BadBackup, load_backup
from timeball.cluster.cli.restore import restore
from timeball.cluster.dev.local_cluster import write_config
from timeball.cluster.state.machine import StateMachine


@pytest.fixture
def backup(log):
    log.create(payload=b"\xa5hello")
    log.claimed()
    return backup_of(log.machine)


@pytest.fixture
def run(tmp_path):
    """Run `timeball restore` on some bytes, for node a, whose data directory is `tmp_path/a`."""

    def run(data, *options, **settings):
        config, file = tmp_path / "timeball.toml", tmp_path / "the.backup"
        write_config(config, http_ports=[1, 2, 3], raft_ports=[4, 5, 6], **settings)
        file.write_bytes(data)
        options = options or ("--config", str(config), "--node", "a")
        return CliRunner().invoke(restore, [str(file), *options])

    return run


def rewritten(backup, *, extra=None, **header):
    decoder, encoder = BackupDecoder(), BackupEncoder()
    chunks = decoder.feed(backup)
    parts = [encoder.start(msgspec.structs.replace(decoder.info, **header))]
    parts += [encoder.frame(STATE, chunk) for chunk in chunks[:-1]]
    parts.append(encoder.frame(STATE, chunks[-1], decoder.jobs))
    if extra:
        parts.append(encoder.frame(extra, b"from a later release"))
    return b"".join([*parts, encoder.end()])


def test_backup_shows_the_state_at_its_start_despite_concurrent_writes(log):
    holds = [log.create() for _ in range(600)]
    before, pieces = log.machine.digest(), pieces_of(log.machine)
    parts = []
    for piece in pieces:
        parts.append(piece)
        log.cancel(holds.pop())
        log.create()
    info, state = load_backup(BytesIO(b"".join(parts)))
    assert (info.jobs, state.digest()) == (600, before)
    assert log.machine.digest() != before


def test_backup_is_aborted_when_the_node_installs_a_snapshot(log):
    log.create()
    pieces = pieces_of(log.machine)
    next(pieces)
    log.machine.load(StateMachine().dump())
    with pytest.raises(StateReplaced):
        list(pieces)


def test_backup_can_be_received_byte_by_byte(backup):
    decoder = BackupDecoder()
    chunks = [chunk for byte in backup for chunk in decoder.feed(bytes([byte]))]
    assert chunks == BackupDecoder().feed(backup)
    assert decoder.finish().jobs == 2


def test_every_truncated_backup_is_rejected(backup):
    for length in range(len(backup)):
        with pytest.raises(BadBackup, match=f"truncated after {length} bytes"):
            loaded(backup[:length])


@pytest.mark.parametrize("bits", [0x01, 0x20, 0xFF])
def test_backup_with_any_changed_byte_is_rejected(backup, bits):
    for position in range(len(backup)):
        damaged = bytearray(backup)
        damaged[position] ^= bits
        with pytest.raises(BadBackup):
            loaded(bytes(damaged))


def test_unknown_optional_backup_sections_are_skipped(backup):
    assert loaded(rewritten(backup, extra=b"h")).digest() == loaded(backup).digest()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda data: data[:-1], "truncated"),
        (lambda data: data.replace(b"hello", b"jello"), "checksum does not match"),
        (lambda data: data + b"\n", "extra data after its end"),
        (gzip.compress, "decompress it first"),
        (lambda data: b"TBSNAP01" + data[8:], "not written by `timeball cluster backup`"),
        (lambda data: data[:11] + b"\2" + data[12:], "format version 2"),
        (lambda data: rewritten(data, extra=b"X"), "needs a newer release"),
        (lambda data: rewritten(data, jobs=3), "header announces 3"),
    ],
)
def test_restore_refuses_a_bad_file_and_writes_nothing(run, backup, tmp_path, change, message):
    result = run(change(backup))
    assert result.exit_code == 3
    assert message in result.stderr
    assert not (tmp_path / "a").exists()


def test_restore_refuses_a_feature_level_of_a_newer_release(run, log):
    log.machine._store.level = 99
    result = run(backup_of(log.machine))
    assert result.exit_code == 3
    assert "feature level 99" in result.stderr


def test_restore_leaves_a_used_data_directory_alone(run, backup, tmp_path):
    (tmp_path / "a" / "lost+found").mkdir(parents=True)
    assert run(backup).exit_code == 0
    files = {path: path.read_bytes() for path in (tmp_path / "a").iterdir() if path.is_file()}
    again = run(backup)
    assert again.exit_code == 3
    assert "is not empty" in again.stderr
    assert {path: path.read_bytes() for path in files} == files


def test_restore_can_check_a_file_without_a_configuration(run, backup, tmp_path):
    assert "is intact: 2 jobs of cluster 'old'" in run(backup, "--check").stdout
    assert run(backup[:-1], "--check").exit_code == 3
    assert run(backup, "--node", "a").exit_code == 2
    assert run(backup, "--config", str(tmp_path / "timeball.toml"), "--node", "z").exit_code == 2
    assert not (tmp_path / "a").exists()


def test_restore_warns_about_conditions_that_would_keep_jobs_from_running(run, log):
    log.pass_ms(200 * 365 * 86_400_000)
    log.create()
    result = run(backup_of(log.machine), queues=["other"])
    assert result.exit_code == 0
    assert "repair-time" in result.stderr
    assert "such as 'mail'" in result.stderr


@pytest.mark.parametrize("has_unfinished", [False, True])
def test_restore_warns_of_new_idempotency_keys_if_a_job_is_unfinished(run, log, has_unfinished):
    log.cancel(log.create())
    if has_unfinished:
        log.create()
    result = run(backup_of(log.machine))
    assert result.exit_code == 0
    assert ("gets a new `run.idempotency_key`" in result.stderr) == has_unfinished
