"""Runs `timeball` commands as real processes in a directory with a module of tasks."""

import asyncio
import contextlib
import os
import re
import shlex
import signal
import socket
import sys

from support.api_keys import ADMIN, DEVELOPER, key_for
from timeball.client import Retry
from timeball.cluster.dev.local_cluster import free_ports


def free_dev_port():
    """Return a `--base-port` for `timeball dev` whose HTTP and Raft ports are free."""
    while True:
        (base,) = free_ports(1)
        with contextlib.suppress(OSError):
            for offset in (0, 1, 2, 100, 101, 102):
                socket.create_server(("127.0.0.1", base + offset)).close()
            return base


class Program:
    """A `timeball` command in its own process group, and its output so far."""

    def __init__(self, process):
        self.process = process
        self.output = ""

    async def expect(self, pattern, count=1):
        async with asyncio.timeout(60):
            while len(found := re.findall(pattern, self.output)) < count:
                line = await self.process.stdout.readline()
                assert line, self.output
                self.output += line.decode()
        return found

    async def ready(self, count=1):
        return [int(pid) for pid in await self.expect(r"is ready \(process (\d+)\)", count)]

    async def exit_code(self):
        """Wait until the program and every process that shares its output have exited."""
        async with asyncio.timeout(60):
            self.output += (await self.process.stdout.read()).decode()
            return await self.process.wait()


class Project:
    def __init__(self, directory, client, urls):
        self.directory, self.client, self.urls = directory, client, urls
        self.queue = directory.name
        self.programs = []

    def write(self, text):
        (self.directory / "tasks.py").write_text(text.replace("{queue}", self.queue))

    async def run(self, arguments, before=()):
        """Start a command with the API key that it needs, unless it names a file for that."""
        env = key_for(arguments).environment(self.urls)
        if "--api-key-file" in arguments:
            env |= {"TIMEBALL_API_KEY": "", "TIMEBALL_CA_FILE": ""}
        process = await asyncio.create_subprocess_exec(
            *before,
            *(sys.executable, "-P", "-m", "timeball.client.cli", *shlex.split(arguments)),
            cwd=self.directory,
            env=env,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
        self.programs.append(Program(process))
        return self.programs[-1]

    async def submit(self, attempts=1, **args):
        payload = {"task": "work", "args": args}
        job = await self.client.create(queue=self.queue, payload=payload, retry=Retry(attempts))
        return job.execution_id

    async def call(self, task, *args, attempts=1, **options):
        """Submit any task. Its first parameter is `name`, if it has one."""
        payload = {"task": task, "args": dict(zip(["name"], args, strict=False))}
        retry = Retry(max_attempts=attempts, backoff="list", delays_ms=(10,))
        job = await self.client.create(queue=self.queue, payload=payload, retry=retry, **options)
        return job.execution_id

    async def terminate_worker(self, name):
        async with ADMIN.client(self.urls) as admin:
            await admin.terminate_worker(name)

    async def ended(self, execution_id):
        return await self.client.wait(execution_id, wait_ms=60_000)

    async def result(self, execution_id):
        """The job has one attempt, so this fails if an attempt was lost."""
        execution = await self.client.wait(execution_id, wait_ms=60_000)
        assert execution.state == "succeeded", execution
        return execution.result


@contextlib.asynccontextmanager
async def open_project(directory, urls):
    """Yield a project, and end its programs afterwards."""
    async with DEVELOPER.client(urls) as client:
        project = Project(directory, client, urls)
        try:
            yield project
        finally:
            for program in project.programs:
                with contextlib.suppress(ProcessLookupError, TimeoutError):
                    program.process.terminate()
                    await asyncio.wait_for(program.process.wait(), 10)
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(program.process.pid, signal.SIGKILL)
                await program.exit_code()
