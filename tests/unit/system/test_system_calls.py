"""Files, locks, sockets and signals behave alike on every system."""

import asyncio
import os
import re
import subprocess
import threading
import time
from contextlib import ExitStack, closing

import pytest

from timeball._system import files, local_sockets, locks, processes, signals, users
from timeball.cluster.runtime.data_lock import DataLock, InUse

CONTENT = b"a\nb\r\n\x1ac"


@pytest.fixture
def opened(tmp_path):
    """Opens one file again with each call."""
    with ExitStack() as stack:

        def open_again(flags=os.O_RDWR):
            descriptor = files.open_descriptor(tmp_path / "file", flags | os.O_CREAT)
            stack.callback(os.close, descriptor)
            return descriptor

        yield open_again


def test_open_file_is_binary_and_can_be_renamed_and_removed(opened, tmp_path):
    file = opened()
    files.pwrite(file, CONTENT, 2)
    (tmp_path / "other").write_bytes(b"old")
    files.replace(tmp_path / "file", tmp_path / "other")
    files.truncate(file, len(CONTENT) + 1)
    files.sync_data(file)
    files.remove(tmp_path / "other")
    assert files.pread(file, 100, 2) == CONTENT[:-1]


def test_threads_read_and_write_at_their_own_offsets(opened):
    file = opened()
    files.pwrite(file, b"head", 0)
    writer = threading.Thread(target=lambda: [files.pwrite(file, b"x", 4 + n) for n in range(500)])
    writer.start()
    heads = {files.pread(file, 4, 0) for _ in range(500)}
    writer.join()
    assert (heads, files.pread(file, 1_000, 4)) == ({b"head"}, b"x" * 500)


def test_shared_locks_exclude_only_an_exclusive_one(opened, tmp_path):
    first, second, third = opened(), opened(), opened()
    files.pwrite(first, CONTENT, 0)
    assert locks.try_lock(first, shared=True)
    assert locks.try_lock(second, shared=True)
    locks.unlock(first)
    assert not locks.try_lock(third)
    locks.unlock(second)
    assert not locks.is_locked(tmp_path / "file")
    assert locks.try_lock(third)
    assert locks.is_locked(tmp_path / "file")
    assert (tmp_path / "file").read_bytes() == CONTENT


def test_lock_for_a_child_excludes_others_and_lets_the_file_be_touched(opened, tmp_path):
    first, second = opened(os.O_RDONLY), opened(os.O_RDONLY)
    assert locks.try_lock_for_child(first)
    assert not locks.try_lock_for_child(second)
    os.utime(tmp_path / "file", (1e9, 1e9))
    assert os.fstat(second).st_mtime == 1e9
    locks.unlock_for_child(first)
    assert locks.try_lock_for_child(second)


def test_data_is_refused_while_its_holder_lives_and_free_once_that_is_killed(tmp_path):
    source = f"""
import pathlib, {DataLock.__module__} as module
lock = module.DataLock(pathlib.Path({str(tmp_path)!r}))
print(flush=True)
input()
"""
    command = [processes.python(), "-P", "-c", source]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, env=processes.variables(os.environ), **pipes) as holder:
        assert holder.stdout.readline()
        with pytest.raises(InUse, match="in use by another process"):
            DataLock(tmp_path)
        holder.kill()
        holder.wait()
    DataLock(tmp_path, waiting=lambda: pytest.fail("it asks a process that has ended")).close()


async def test_local_socket_serves_until_it_is_closed(tmp_path, monkeypatch):
    class Echo(asyncio.Protocol):
        def connection_made(self, transport):
            self.transport = transport

        def data_received(self, data):
            self.transport.write(data)
            self.transport.close()

    monkeypatch.chdir(tmp_path)
    path = tmp_path / "socket"
    with pytest.raises(FileNotFoundError):
        local_sockets.connect(path)
    loop = asyncio.get_running_loop()
    listener = local_sockets.listen(path.name)
    async with await loop.create_server(local_sockets.guarded(listener, Echo), sock=listener):
        with closing(local_sockets.connect(path)) as sock:
            await loop.sock_sendall(sock, b"hello")
            assert await loop.sock_recv(sock, 100) == b"hello"
    with pytest.raises(ConnectionRefusedError):
        local_sockets.connect(path)


def test_shared_directory_is_made_private(tmp_path):
    directory = tmp_path / "jobs"
    directory.mkdir()
    directory.chmod(0o755)
    users.make_private(directory)
    assert users.is_private(directory)
    assert users.is_own(directory)


def test_cpu_limit_interrupts_a_pattern_and_spares_a_wait():
    def interrupt():
        raise TimeoutError

    with signals.cpu_limit(0.1, interrupt):
        time.sleep(0.2)
    with pytest.raises(TimeoutError), signals.cpu_limit(0.1, interrupt):
        re.search("(a+)+$", "a" * 60 + "!")
