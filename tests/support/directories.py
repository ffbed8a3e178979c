"""Runs programs that use a `dir:` address, and finds the processes of its node."""

import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from contextlib import suppress
from pathlib import Path

import pytest

from timeball.client import SyncClient, Unavailable

CREATE = "from timeball.client import SyncClient; SyncClient().create(payload=1)"
SERVICE_USER = 61_001


def payloads(url):
    with SyncClient(url) as client:
        return sorted(client.job(job.job_id).payload for job in client.jobs(page_size=1_000))


def refusal(url):
    with SyncClient(url, timeout_ms=3_600_000) as client, pytest.raises(Unavailable) as raised:
        client.create(payload=1)
    return str(raised.value)


def printed_id(output):
    """Return the job's id that a program has printed. A warning may come before or after it."""
    return re.search(r"(?m)^\d+-\d+$", output)[0]


def until(condition, seconds=90):
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.05)
    return found


def processes_in(directory):
    """Return the other processes that run in a directory, or below it."""
    found = set()
    for link in Path("/proc").glob("[0-9]*/cwd"):
        with suppress(OSError):
            if link.readlink().is_relative_to(directory):
                found.add(int(link.parent.name))
    return found - {os.getpid()}


def kill_all(directory):
    while left := processes_in(directory):
        for pid in left:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


class Product:
    """A test's own project, with its jobs in `data/jobs`."""

    def __init__(self, root):
        self.root, self.jobs = root, root / "data/jobs"
        self.url = f"dir:{self.jobs}"
        self.variables = {"TIMEBALL_URLS": "dir:data/jobs", "PYTHONSAFEPATH": ""}
        self._started = []

    def write(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(textwrap.dedent(text))

    def in_node(self, source):
        """Return the variables with which a program's node first runs this code."""
        is_node = "'timeball.cluster.directory' in sys.orig_argv"
        self.write("patch/sitecustomize.py", f"import sys\nif {is_node}: exec({source!r})")
        return {"PYTHONPATH": str(self.root / "patch")}

    def lines(self, name):
        path = self.root / name
        return path.read_text().splitlines() if path.exists() else []

    def start(self, *arguments, user=None, **variables):
        """Start Python. `finish` returns its output."""
        path = self.root / f"output-{len(self._started)}"
        with path.open("w") as output:
            process = subprocess.Popen(
                [sys.executable, *map(str, arguments)],
                cwd=self.root,
                env=os.environ | self.variables | variables,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                user=user,
                start_new_session=True,
            )
        process.output = path.read_text
        self._started.append(process)
        return process

    def finish(self, process, code=0):
        process.communicate(timeout=100)
        assert process.returncode == code, process.output()
        return process.output()

    def python(self, *arguments, code=0, **options):
        return self.finish(self.start(*arguments, **options), code)

    def timeball(self, *arguments, **options):
        return self.python("-m", "timeball.client.cli", *arguments, **options)

    @property
    def node(self):
        return int((self.jobs / "node.lock").read_text().split()[1])

    @property
    def log(self):
        return (self.jobs / "node.log").read_text()

    @property
    def node_starts(self):
        return self.log.count("is listening on")

    def wait_until_no_process_is_left(self):
        until(lambda: not processes_in(self.root))

    def close(self):
        kill_all(self.root)
        for process in self._started:
            process.stdin.close()
            process.wait()
