"""Runs the shell commands of an example's README as a reader would, in a copy of the examples.

Only addresses change: each port becomes a free one. The commands that install packages are left
out, because the tests' environment has those.
"""

import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from support.building import ROOT
from support.directories import kill_all, until
from support.samples import STRICT_WARNINGS
from support.tasks.worker_programs import free_dev_port
from timeball.cluster.dev.local_cluster import free_ports

_BLOCK = re.compile(r"^```(?:sh|console)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
_SET_UP = ("pip install ", "npm install ", "cd ")
_LEFT_BY_A_RUN = ("data", "timeball-data", "instance", "node_modules", "*.db", "*.sqlite3")
_DEFAULT_ADDRESSES = {
    "uvicorn": "--port 8000",
    "gunicorn": "--bind 127.0.0.1:8000",
    "python manage.py runserver": "8000",
    "timeball dev": "--base-port 7001",
}
"""The arguments that spell out a server's default port, so that it is replaced like any other."""


def commands_in(text):
    lines = [line for block in _BLOCK.findall(text) for line in block.splitlines()]
    commands = [line.removeprefix("$ ").partition(" # ")[0].rstrip(" &") for line in lines]
    return [command for command in commands if not command.startswith(_SET_UP)]


class Reader:
    """A reader's terminals. `commands` are those of the open page that have not been taken yet."""

    def __init__(self, home):
        self.home = home
        self.commands = []
        web, health = free_ports(2)
        self.ports = {8000: web, 9400: health, 7001: free_dev_port()}
        # No other variable is inherited, so each program has its defaults.
        self.variables = {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "HOME": str(home),
            "PYTHONWARNINGS": STRICT_WARNINGS,
        }
        self._started = []

    def open(self, example, section=None):
        """Enter an example, and read its README or else a section of `examples/README.md`."""
        self.directory = self.home / example
        ignored = shutil.ignore_patterns(*_LEFT_BY_A_RUN)
        shutil.copytree(ROOT / "examples" / example, self.directory, ignore=ignored)
        if section is None:
            text = (self.directory / "README.md").read_text()
        else:
            index = (ROOT / "examples/README.md").read_text()
            text = index.split(f"\n## {section}\n")[1].split("\n## ")[0]
        self.commands = commands_in(text)

    def next(self, words):
        """Take the page's next command, which must contain these words."""
        command = self.commands.pop(0)
        assert words in command
        return command

    def run(self, command):
        """Return the output of a command, which must succeed."""
        if command.startswith("export "):
            name, value = command.removeprefix("export ").split("=")
            self.variables[name] = value
            return ""
        process = self.start(command)
        assert process.wait(100) == 0, process.output()
        return process.output()

    def start(self, command, port=None):
        """Start a command in a terminal of its own, and wait until it listens on `port`."""
        errors = self.home / f"errors-{len(self._started)}"
        output = self.home / f"output-{len(self._started)}"
        with output.open("w") as stdout, errors.open("w") as stderr:
            process = subprocess.Popen(
                ["sh", "-c", f"exec {self._with_free_ports(command)}"],
                cwd=self.directory,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=stdout,
                stderr=stderr,
            )
        process.output = output.read_text
        process.errors = errors.read_text
        self._started.append(process)
        if port is not None:
            until(lambda: _is_listening(process, self.ports[port]))
        return process

    def start_dev(self, command="timeball dev"):
        """Start a development cluster, and export the URLs that it prints."""
        dev = self.start(command)
        until(lambda: "Ctrl-C" in dev.output())
        self.variables["TIMEBALL_URLS"] = ",".join(re.findall(r"(http\S+)  pid", dev.output()))

    def close(self):
        kill_all(self.home)
        for process in self._started:
            process.wait()
            print(process.args[-1], process.output(), process.errors(), sep="\n")

    def _with_free_ports(self, command):
        for server, arguments in _DEFAULT_ADDRESSES.items():
            if command.startswith(server):
                command += f" {arguments}"
        for written, free in self.ports.items():
            command = re.sub(rf"\b{written}\b", str(free), command)
        return command


def _is_listening(process, port):
    assert process.poll() is None, process.errors()
    with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
