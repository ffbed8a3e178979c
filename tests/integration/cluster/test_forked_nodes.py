"""A forked node behaves as a command does, and does not outlive the tests."""

import asyncio
import os
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest

from support.forked_nodes import ForkServer
from support.real_clusters import RealCluster

PROGRAM = """
import os, sys, time

def main():
    exec(sys.argv[1])
"""
KILLED_TESTS = """
import asyncio, os, signal, sys
from support.forked_nodes import ForkServer

async def main():
    server = ForkServer("program")
    server.start(["time.sleep(200)"], sys.stdout)
    os.killpg(0, signal.SIGKILL)

asyncio.run(main())
"""


@pytest.fixture
def program(tmp_path, monkeypatch):
    (tmp_path / "program.py").write_text(PROGRAM)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("EARLIER", "set")


@pytest.fixture
def start(program, tmp_path):
    with closing(ForkServer("program")) as server, (tmp_path / "output").open("ab") as output:
        yield lambda code: server.start([code], output)


async def test_process_gets_the_current_environment_and_directory(start, tmp_path, monkeypatch):
    monkeypatch.delenv("EARLIER")
    monkeypatch.setenv("LATER", "set")
    monkeypatch.chdir(tmp_path)
    assert await start("print(os.getenv('EARLIER'), os.getenv('LATER'), os.getcwd())").wait() == 0
    assert await start("sys.exit('failed')").wait() == 1
    assert (tmp_path / "output").read_text() == f"None set {tmp_path}\nfailed\n"


async def test_each_process_reports_its_own_exit(start):
    stopped, terminated = start("time.sleep(200)"), start("time.sleep(200)")
    stopped.send_signal(signal.SIGSTOP)
    terminated.terminate()
    assert await terminated.wait() == -signal.SIGTERM
    assert await start("sys.exit(7)").wait() == 7
    assert stopped.returncode is None
    stopped.kill()
    assert await stopped.wait() == -signal.SIGKILL


async def test_no_process_outlives_tests_that_are_killed(program):
    pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
    tests = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-c", KILLED_TESTS, start_new_session=True, **pipes
    )
    assert await tests.communicate() == (b"", b"")  # the process holds one pipe, the server another
    assert tests.returncode == -signal.SIGKILL


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


@pytest.mark.parametrize("is_real", [False, pytest.param(True, marks=pytest.mark.real_commands)])
async def test_nodes_are_forked_unless_the_test_is_marked(tmp_path, is_real):
    cluster = RealCluster.in_directory(tmp_path, names=["a"])
    async with cluster:
        assert (parent_of(cluster.pid("a")) == os.getpid()) == is_real
        assert os.getsid(cluster.pid("a")) == cluster.pid("a")
        assert await cluster.stop_node("a") == 0
