"""The tutorial's steps on Windows, with the commands that its note for PowerShell names."""

import asyncio
import os
import shlex
import sys

import pytest

from support import consoles, patient_nodes
from support.tasks.worker_programs import Program
from support.tutorial import Reader, steps
from timeball.client import SyncClient

PROGRAMS = {
    "python": [sys.executable],
    "pytest": [sys.executable, "-m", "pytest"],
    "timeball": [sys.executable, "-P", "-m", "timeball.client.cli"],
}


class WindowsProgram(Program):
    """Its output has the line ends and the paths that the page shows."""

    @property
    def output(self):
        return self._output.replace("\r\n", "\n").replace("timeball-data\\", "timeball-data/")

    @output.setter
    def output(self, text):
        self._output = text


class WindowsReader(Reader):
    async def start(self, command, terminal):
        name, *arguments = shlex.split(command.removeprefix("exec "))
        if name == "kill":
            words = ["taskkill", "/F", "/PID", arguments[-1]]
        else:
            words = [*PROGRAMS[name], *arguments]
        if arguments == ["ui"]:
            words.append("--no-browser")
        variables = {"PYTHONPATH": str(patient_nodes.DIRECTORY), "PYTHONSAFEPATH": ""}
        process = await asyncio.create_subprocess_exec(
            *words,
            cwd=self.directory,
            env=os.environ | variables | self.exported[terminal],
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            **consoles.start_options(),
        )
        return WindowsProgram(process)

    def interrupt(self, program):
        consoles.press_ctrl_c(program.process)


async def follow(reader):
    try:
        for paragraph, language, code in steps():
            shown = code.replace("was killed by signal 9", "exited with code 1")
            await reader.follow(paragraph, language, shown)
        assert "1 passed" in reader.output
    finally:
        if reader.first is not None:
            await reader.press_ctrl_c()


@pytest.mark.timeout(900)
def test_the_tutorial_prints_what_it_shows(product):
    # Under Wine a reload may outlast the node, and the next script would say that it waits for one.
    with SyncClient(product.url, timeout_ms=200_000) as client:
        client.cluster()
        asyncio.run(follow(WindowsReader(product.root)))
