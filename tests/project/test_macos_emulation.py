"""The emulation behind `make test-macos` does hide calls and impose limits."""

import os
import subprocess
import sys

import pytest

from support.building import ROOT

PROGRAM = """
import asyncio, multiprocessing, os, pathlib, platform, select, socket, sys
import pytest, uvloop
from timeball._system import c_library, local_sockets

assert platform.platform().startswith("Linux")
assert multiprocessing.get_start_method() == "spawn"
assert not (hasattr(os, "fdatasync") or hasattr(select, "epoll") or c_library.has("timerfd_create"))
assert not (os.path.isdir("/proc/self/fd") or list(pathlib.Path("/proc").glob("*")))
for _ in range(100):  # our code sees "darwin", also once the interpreter has optimised it
    with pytest.raises(OSError, match="only Linux"):
        local_sockets.bind_abstract("name")
for name in ("\\0abstract", "x" * 104):
    with pytest.raises(OSError):
        socket.socket(socket.AF_UNIX).bind(name)

def count_connections(name):
    for count in range(200):
        try:
            with socket.socket(socket.AF_UNIX) as client:
                client.connect(name)
        except ConnectionRefusedError:
            return count

async def main():
    listener = local_sockets.listen("x" * 103)
    listener.listen(1_024)
    assert count_connections("x" * 103) == 129  # Linux queues one more than the backlog
    await asyncio.get_running_loop().create_unix_server(asyncio.Protocol, "s", backlog=1_024)
    assert count_connections("s") == 129

uvloop.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux: it emulates macOS there")
def test_emulated_process_has_the_limits_of_macos(tmp_path):
    variables = os.environ | {"PYTHONPATH": str(ROOT / "tests/support/macos")}
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
