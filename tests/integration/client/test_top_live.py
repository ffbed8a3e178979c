"""`timeball top` in a pseudo-terminal and in a pipe, against three nodes."""

import asyncio
import json
import os
import pty
import sys
import termios
from subprocess import PIPE

from support.api_keys import APP, READER
from support.real_clusters import RealCluster

TOP = (sys.executable, "-P", "-m", "timeball.client.cli", "top")


async def test_top_follows_a_leader_change_and_restores_the_terminal(tmp_path):
    async with RealCluster.in_directory(tmp_path) as cluster, APP.client(cluster.urls) as client:
        leader = await cluster.leader()
        urls = ("--url", cluster.url(leader), "--url", ",".join(cluster.urls))
        env = READER.environment(cluster.urls)
        await client.create(queue="before")
        await cluster.caught_up()
        for flags in ((), ("--json",)):
            piped = await asyncio.create_subprocess_exec(*TOP, *urls, *flags, stdout=PIPE, env=env)
            text = (await piped.communicate())[0].decode()
            assert (piped.returncode, "\x1b" in text, "before" in text) == (0, False, True)
        assert json.loads(text)["errors"] == {}

        ours, theirs = pty.openpty()
        termios.tcsetwinsize(theirs, (24, 60))
        modes, shown = termios.tcgetattr(theirs), bytearray()
        loop = asyncio.get_running_loop()
        loop.add_reader(ours, lambda: shown.extend(os.read(ours, 65_536)))

        async def until(text):
            async with asyncio.timeout(60):
                while text.encode() not in shown:  # noqa: ASYNC110 (another process)
                    await asyncio.sleep(0.05)

        top = await asyncio.create_subprocess_exec(
            *(*TOP, *urls, "--interval", "200ms"),
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env=env | {"TERM": "xterm"},
        )
        try:
            await until("3/3 nodes")
            await cluster.kill(leader)
            await client.create(queue="afterwards")
            await until("afterwards")
            await until(f"Node {leader} is unreachable")
            await cluster.close()
            await until("No update for")
            os.write(ours, b"q")
            assert await asyncio.wait_for(top.wait(), 30) == 0
            await until("\x1b[?25h\x1b[?1049l")
            assert termios.tcgetattr(theirs) == modes
        finally:
            if top.returncode is None:
                top.kill()
                await top.wait()
            loop.remove_reader(ours)
            os.close(ours)
            os.close(theirs)
