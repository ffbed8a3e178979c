"""A directory on an unsuitable disk, with much data, and in a Git repository."""

import asyncio
import errno
import os
import shutil
import subprocess

import pytest

from support.directories import CREATE, payloads, refusal
from support.raft_harness import virtual
from timeball._system import locks
from timeball.client import Client, SyncClient, Unavailable

SLOW_READS = """
import time
from timeball.cluster.raft.storage.filesystem import RealFile
read, pauses = RealFile.read, iter({pauses})
RealFile.read = lambda *arguments: time.sleep(next(pauses, 0)) or read(*arguments)
"""


def test_folder_without_sockets_names_the_cause_and_the_remedy(product):
    no_sockets = """
import errno, os, socket
def bind(self, address):
    raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
socket.socket.bind = bind
"""
    error = product.python("-c", CREATE, code=1, **product.in_node(no_sockets))
    assert "cannot hold a Unix socket" in error
    assert "a directory on a local disk" in error


def test_folder_whose_locks_exclude_nobody_is_refused(product):
    error = product.python("-c", f"import fcntl; fcntl.flock = lambda *_: None\n{CREATE}", code=1)
    assert "file locks have no effect" in error
    assert not (product.jobs / "a").exists()


def test_small_disk_names_the_setting_and_keeps_its_jobs(product):
    too_much = f"[process]\nmin_free_mib = {shutil.disk_usage(product.root).free >> 19}"
    advice = f"lower `min_free_mib` under [process] in {product.jobs}/settings.toml"
    product.write("data/jobs/settings.toml", too_much)
    assert advice in refusal(product.url)
    product.write("data/jobs/settings.toml", "")
    product.python("-c", CREATE)
    product.wait_until_no_process_is_left()
    product.write("data/jobs/settings.toml", too_much)
    with SyncClient(product.url) as client:
        client.cluster()
        error = product.timeball("job", "create", "--timeout-ms", "2s", code=1)
        assert (advice in error, "leader" in error) == (True, False), error
        product.timeball("cluster", "backup", "FILE")


def test_caller_waits_while_the_node_loads_and_says_so(product):
    product.python("-c", CREATE)
    product.wait_until_no_process_is_left()
    slow = product.in_node(SLOW_READS.format(pauses=[3] * 5))
    output = product.timeball("queue", "show", "default", **slow)
    assert output.count("still opening its data") == 1


def test_node_that_hangs_while_it_loads_gives_an_error(product):
    product.python("-c", CREATE)
    product.wait_until_no_process_is_left()
    hangs = product.in_node(SLOW_READS.format(pauses=[1.5, 3600]))
    output = product.timeball("queue", "show", "default", "--timeout-ms", "4s", code=1, **hangs)
    assert "still starting; see its node.log" in output


@virtual
async def test_wait_for_a_node_that_hangs_ends_at_the_timeout(product):
    """The wait outlasts the limit of an attempt, which must not be taken for a freeze."""
    product.write("data/jobs/node.start", "")
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    with (product.jobs / "node.start").open() as start_lock:
        assert locks.try_lock_for_child(start_lock.fileno())
        async with Client(product.url, timeout_ms=30_000) as client:
            with pytest.raises(Unavailable, match="still starting"):
                await client.cluster()
    assert loop.time() - began_s == pytest.approx(30, abs=1)


@pytest.mark.skipif(not shutil.which("git"), reason="needs Git")
def test_git_adds_only_the_settings(product):
    def git(*arguments):
        variables = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        return subprocess.check_output(["git", *arguments], cwd=product.root, env=variables)

    product.write("data/jobs/settings.toml", "")
    assert payloads(product.url) == []
    product.write("data/jobs/backups/before-upgrade.backup", "")
    git("init", "--quiet")
    git("add", ".")
    assert git("ls-files") == b"data/jobs/settings.toml\n"


@pytest.mark.parametrize("code", [errno.EBADF, errno.ENOLCK])
def test_folder_that_refuses_locks_names_the_cause_and_the_remedy(product, monkeypatch, code):
    def flock(_descriptor, operation):
        if operation & fcntl.LOCK_EX:
            raise OSError(code, os.strerror(code))

    fcntl = pytest.importorskip("fcntl")
    monkeypatch.setattr(fcntl, "flock", flock)
    error = refusal(product.url)
    assert "refuses a file lock" in error
    assert "on a local disk" in error


def test_files_of_a_file_manager_do_not_make_a_folder_foreign(product):
    for name in (".DS_Store", "._.DS_Store", "Thumbs.db", "a/.DS_Store", ".profile"):
        product.write(f"data/jobs/{name}", "x")
    product.jobs.chmod(0o755)
    assert "such as '.profile'" in refusal(product.url)
    (product.jobs / ".profile").unlink()
    product.python("-c", CREATE)
    product.timeball("cluster", "backup", "FILE")
    product.write("other/a/.DS_Store", "x")
    assert "1 jobs" in product.timeball("restore", "FILE", "--into", "dir:other")
