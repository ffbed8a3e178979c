"""A pytest plugin that forks the nodes of a `LocalCluster`, because imports are most of a start.

Nodes start as real commands in a test marked `real_commands`, and in a cluster with a `launcher`.

The fork server of `multiprocessing` does not fit. A process has only one, so all nodes would share
one `sitecustomize`. A worker in the test's process would also count them as its own children.
"""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from support import fork_server
from timeball.cluster.dev.local_cluster import NODE_COMMAND, LocalCluster

READ_AT_START = ("PYTHON", "LD_", "MALLOC_", "SSL_CERT_", "LANG", "LC_", "TZ", "REAL_TIMEOUTS")
"""Prefixes of the variables that are read before the fork. Each set of values gets a server."""


def _socket_pair():
    return socket.socketpair(type=socket.SOCK_SEQPACKET)


class ForkedProcess:
    """The part of `asyncio.subprocess.Process` that `LocalCluster` uses."""

    def __init__(self, report):
        self._report = report
        self._exited = asyncio.Event()
        self.returncode = None
        self.pid = self._receive()  # blocks as `Popen` does, so a cancellation loses no process
        asyncio.get_running_loop().add_reader(report, self._on_exit)

    def _receive(self):
        number = self._report.recv(32)
        assert number, "the fork server has exited; see the captured stderr"
        return int(number)

    def _on_exit(self):
        asyncio.get_running_loop().remove_reader(self._report)
        self._exited.set()
        with self._report:
            self.returncode = self._receive()

    async def wait(self):
        await self._exited.wait()
        return self.returncode

    def send_signal(self, number):
        if self.returncode is not None:
            raise ProcessLookupError
        with suppress(ProcessLookupError):  # its exit code is on the way
            os.kill(self.pid, number)

    def terminate(self):
        self.send_signal(signal.SIGTERM)

    def kill(self):
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """A process that runs `fork_server`. It ends with this process, however that ends."""

    def __init__(self, module, *arguments):
        self._requests, theirs = _socket_pair()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", fork_server.__file__, module, *arguments],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                start_new_session=True,  # it must outlive Ctrl-C, to kill the nodes
            )

    def start(self, arguments, output):
        """Start a process in the current environment and directory."""
        request = {"arguments": arguments, "environment": {**os.environ}, "directory": os.getcwd()}
        report, theirs = _socket_pair()
        with theirs:
            descriptors = [output.fileno(), theirs.fileno()]
            socket.send_fds(self._requests, [json.dumps(request).encode()], descriptors)
        return ForkedProcess(report)

    def close(self):
        """End the server, and the processes that still run."""
        with self._requests:
            self._requests.shutdown(socket.SHUT_WR)  # a fork of this process may hold a copy
        self._process.wait()


_servers = {}
_start_command = LocalCluster._start_process


async def _fork(cluster, options, log):
    if cluster.launcher:
        return await _start_command(cluster, options, log)
    key = frozenset(item for item in os.environ.items() if item[0].startswith(READ_AT_START))
    if key not in _servers:
        _servers[key] = ForkServer(*NODE_COMMAND)
    return _servers[key].start(options, log)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """A fixture would come too late for the clusters of a module or a session."""
    is_real = item.get_closest_marker("real_commands") or sys.platform != "linux"
    LocalCluster._start_process = _start_command if is_real else _fork


def pytest_unconfigure():
    while _servers:
        _servers.popitem()[1].close()
