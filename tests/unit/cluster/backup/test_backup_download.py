"""`Client.backup` against nodes that break off or send damaged data: the file is never partial."""

import asyncio
import os
import signal
import stat
import sys
from contextlib import asynccontextmanager
from io import BytesIO
from pathlib import Path

import pytest

from support.backups import backup_of
from timeball.client import Client, SyncClient
from timeball.client.errors import Unavailable


@pytest.fixture
def backup(log):
    log.create(payload=b"\xa5hello")
    return backup_of(log.machine)


def response(body, *, complete=True):
    head = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
    return head + b"%x\r\n%s\r\n" % (len(body), body) + (b"0\r\n\r\n" if complete else b"")


@asynccontextmanager
async def node(*responses):
    """A server that sends these responses, one per connection. Yields its URL."""
    remaining = list(responses)

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(remaining.pop(0))
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_interrupted_backup_download_restarts_on_another_node(backup, tmp_path):
    file, seen = tmp_path / "backup", []
    async with (
        node(response(backup[:-5], complete=False)) as broken,
        node(response(backup)) as healthy,
        Client([broken, healthy]) as client,
    ):
        info = await client.backup(file, progress=lambda *counts: seen.append(counts))
    assert (info.jobs, seen[-1]) == (1, (1, 1))
    assert file.read_bytes() == backup
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == [file]


async def test_failed_backup_download_keeps_the_previous_file(backup, tmp_path):
    file = tmp_path / "backup"
    file.write_bytes(b"yesterday's")
    bad = b"<html>a proxy</html>", backup[:-5], backup.replace(b"hello", b"jello")
    async with node(*map(response, bad)) as url, Client(url) as client:
        with pytest.raises(FileExistsError):
            await client.backup(file)
        with pytest.raises(Unavailable, match=r"failed 3 times.*checksum"):
            await client.backup(file, overwrite=True)
    assert file.read_bytes() == b"yesterday's"
    assert list(tmp_path.iterdir()) == [file]


async def test_sync_client_overwrites_a_backup_file_on_request(backup, tmp_path):
    file = tmp_path / "backup"
    file.write_bytes(b"yesterday's")
    async with node(response(backup)) as url:
        with SyncClient(url) as client:
            await asyncio.to_thread(client.backup, str(file), overwrite=True)
            with pytest.raises(OSError, match="Not a regular file"):
                client.backup(tmp_path, overwrite=True)
    assert file.read_bytes() == backup


async def test_backup_to_a_stream_is_not_started_again_after_it_broke_off(backup):
    stream = BytesIO()
    responses = response(backup[:-5], complete=False), response(backup)
    async with node(*responses) as url, Client(url) as client:
        with pytest.raises(Unavailable, match="interrupted"):
            await client.backup(stream)
    assert backup[:-5].startswith(stream.getvalue())


@pytest.mark.parametrize(
    "url", ["s3://b/p?{} ", "s3://b/p?{} # daily", "s3:///p?{}", "https://b/p"]
)
async def test_backup_to_an_invalid_url_is_refused_before_any_request(url):
    async with node() as unused, Client(unused) as client:
        with pytest.raises(ValueError, match=r"comment|s3://BUCKET/KEY"):
            await client.backup(
                url.format(f"endpoint={unused}&access_key_id=a&secret_access_key=b")
            )


async def signal_a_backup(directory, number):
    connections = asyncio.Queue()
    server = await asyncio.start_server(lambda _, one: connections.put_nowait(one), "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    command = (Path(sys.executable).with_name("timeball"), "cluster", "backup", f"{directory}/")
    process = await asyncio.create_subprocess_exec(*command, "--url", url)
    connection = await connections.get()
    process.send_signal(number)
    assert await process.wait() == -number
    connection.close()
    server.close()


@pytest.mark.slow
async def test_terminated_backup_leaves_no_file(tmp_path):
    await signal_a_backup(tmp_path, signal.SIGTERM)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
async def test_later_backup_deletes_the_file_of_a_killed_one(backup, tmp_path):
    await signal_a_backup(tmp_path, signal.SIGKILL)
    (partial,) = tmp_path.iterdir()
    async with node(response(backup), response(backup)) as url, Client(url) as client:
        await client.backup(tmp_path / "first")
        assert partial.exists(), "its backup might still be running"
        os.utime(partial, (0, 0))
        await client.backup(tmp_path / "second")
    assert sorted(one.name for one in tmp_path.iterdir()) == ["first", "second"]
