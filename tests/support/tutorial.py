"""Follows docs/tutorial.md as a reader does, against real nodes.

- Python is saved in the file that its first line names.
- A command runs in the second terminal, except a worker or `timeball dev`, which runs in the first.
- The ports of `timeball dev` are replaced by free ones.
- Text right after a command is its output. Text after a paragraph appears in the first terminal.
"""

import asyncio
import contextlib
import os
import re
import signal
import sys
from pathlib import Path

import aiohttp

from support import patient_nodes, samples
from support.samples import STRICT_WARNINGS
from support.tasks.worker_programs import Program, free_dev_port

ROOT = Path(__file__).resolve().parents[2]
BLOCK = re.compile(r"(.*?)^```(\w+)\n(.*?)^```\n", re.DOTALL | re.MULTILINE)
VARYING = {
    "…": ".*",
    r"\d\d:\d\d:\d\d": r"\d\d:\d\d:\d\d",
    r"\b\d{4,}\b": r"\d+",  # ports, pids and ids
    " {2,}": " +",
    r"(?<=node )[abc]\b|(?<=leader: )[abc]\b|[abc](?=\.log)": "[abc]",
}
"""What a reader's output may have in place of the page's."""


def steps():
    """List the paragraph, language and text of each block, as `Reader.follow` takes them."""
    # The first two blocks install Timeball, which test_distribution.py covers.
    install, _, *blocks = BLOCK.findall((ROOT / "docs/tutorial.md").read_text("utf-8"))
    assert "pip install '.[server]'" in install[2]
    return blocks


def pattern_of(line):
    """Turn a line of output on the page into a regular expression."""
    pattern, end = "", 0
    for match in re.finditer("|".join(f"({shown})" for shown in VARYING), line):
        pattern += re.escape(line[end : match.start()]) + [*VARYING.values()][match.lastindex - 1]
        end = match.end()
    return pattern + re.escape(line[end:])


def pattern_of_output(text):
    """Match a command's whole output, or a part of it if the text begins with a line of `…`."""
    excerpt = text.removeprefix("…\n")
    rest = "" if excerpt == text else r"(?:.*\n)*"
    return rest + "".join(rf"{pattern_of(line)}\n" for line in excerpt.splitlines()) + rest


class Reader:
    """Has the tutorial's directory and its two terminals."""

    def __init__(self, directory):
        self.directory = directory
        self.port = free_dev_port()
        self.first = None
        """The program in the first terminal."""
        self.first_read_up_to = 0
        self.output = None
        """What the last command printed, or None if that runs in the first terminal."""
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(patient_nodes.DIRECTORY),
            "PYTHONWARNINGS": STRICT_WARNINGS,
            "PYTEST_ADDOPTS": "-p no:asyncio",  # the reader has not installed that plugin
            "BROWSER": "true",
        }
        self.exported = {"first": {}, "second": {}}

    def write(self, code):
        name, is_continued = samples.LABEL.match(code).groups()
        path = self.directory / name
        path.write_text(f"{path.read_text()}\n\n{code}" if is_continued else code)

    async def start(self, command, terminal):
        process = await asyncio.create_subprocess_shell(
            command,
            cwd=self.directory,
            env=self.environment | self.exported[terminal],
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        return Program(process)

    def interrupt(self, program):
        program.process.send_signal(signal.SIGINT)

    def export(self, command, terminals):
        name, value = command.removeprefix("export ").split("=")
        value = re.sub(r"(?<=:)700\d", lambda port: str(int(port[0]) - 7001 + self.port), value)
        for terminal in terminals:
            self.exported[terminal][name] = value

    async def run(self, command):
        if command.startswith("timeball dev"):
            command += f" --base-port {self.port}"
        if command.startswith(("timeball dev", "timeball worker")):
            self.first = await self.start(f"exec {command}", "first")
            self.first_read_up_to, self.output = 0, None
            return
        if "PID" in command:
            (leader,) = re.findall(r"^leader: (\w)\.", self.first.output, re.MULTILINE)
            (pid,) = re.findall(rf"^  {leader}  .* pid (\d+)$", self.first.output, re.MULTILINE)
            command = command.replace("PID", pid)
        program = await self.start(f"exec {command}", "second")
        try:
            if command == "timeball ui":
                await self.look_at_web_ui(program)
            code = await program.exit_code()
        finally:
            with contextlib.suppress(ProcessLookupError):
                program.process.kill()
        assert code == (3 if "Degraded" in program.output else 0), program.output
        self.output = program.output

    async def see_in_first_terminal(self, text):
        """Wait for these lines, in this order. Others may come between them."""
        for line in text.splitlines():
            pattern = re.compile(f"^{pattern_of(line)}$", re.MULTILINE)
            while not (match := pattern.search(self.first.output, self.first_read_up_to)):
                await self.first.expect("\n", self.first.output.count("\n") + 1)
            self.first_read_up_to = match.end()

    async def look_at_web_ui(self, program):
        await program.expect("Press Ctrl-C")
        (link,) = re.findall(r"^web UI: (.*)", program.output, re.MULTILINE)
        cookies = aiohttp.CookieJar(unsafe=True)  # also from an IP address
        async with aiohttp.ClientSession(cookie_jar=cookies) as browser, browser.get(link) as page:
            assert "<title>Timeball" in await page.text()
        self.interrupt(program)

    async def press_ctrl_c(self):
        first, self.first = self.first, None
        with contextlib.suppress(ProcessLookupError):
            self.interrupt(first)
        assert await first.exit_code() == 0, first.output
        assert "Traceback" not in first.output
        assert "their jobs" not in first.output  # as `timeball dev` says of another address

    async def follow(self, paragraph, language, code):
        if "In the first terminal, press Ctrl-C" in paragraph:
            await self.press_ctrl_c()
        if language == "python":
            self.write(code)
        elif language == "sh":
            terminals = ("first", "second") if "both terminals" in paragraph else ("second",)
            for command in code.splitlines():
                if command.startswith("export "):
                    self.export(command, terminals)
                else:
                    await self.run(command)
        elif paragraph.strip() or self.output is None:
            await self.see_in_first_terminal(code)
        else:
            assert re.fullmatch(pattern_of_output(code), self.output), self.output
