"""The Node.js client of `examples/`, against a real development node and a real worker."""

import asyncio
import json
import os
import runpy
import shutil
from pathlib import Path

from click.testing import CliRunner

from support.api_keys import APP, DEVELOPER, real_worker
from support.real_clusters import RealCluster
from timeball.client.cli import main
from timeball.cluster.api.openapi import build
from timeball.cluster.config import DEVELOPMENT_STORE

ROOT = Path(__file__).resolve().parents[3]
EXAMPLE, TOOLS = ROOT / "examples/node_client", ROOT / "node_modules/.bin"
EXPECTED = """\
stream: Hello, Ada
ask: replied ["tea","tea"]
cancel: cancelled
result: 70000 characters
400: args.lines: the value is not of type "integer"
"""


async def output_of(*command, cwd=None, **variables):
    process = await asyncio.create_subprocess_exec(
        *command, cwd=cwd, env=os.environ | variables, stdout=asyncio.subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0, output.decode()
    return output.decode()


async def test_node_and_the_command_line_call_python_tasks(tmp_path, monkeypatch):
    async def command(*words):
        result = await asyncio.to_thread(CliRunner().invoke, main, words, env=variables)
        assert result.exit_code == 0, result.output
        return result.output

    monkeypatch.delenv("TIMEBALL_STORE", raising=False)
    (tmp_path / DEVELOPMENT_STORE).mkdir()
    app = runpy.run_path(EXAMPLE / "tasks.py")["app"]
    async with (
        RealCluster.in_directory(tmp_path, names=("a",)) as cluster,
        DEVELOPER.client(cluster.urls) as client,
    ):
        variables = APP.variables(cluster.urls) | {"NODE_EXTRA_CA_CERTS": str(cluster.ca_file)}
        async with real_worker(client, tasks=app), asyncio.timeout(120):
            while len([task async for task in client.tasks()]) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert await output_of("node", EXAMPLE / "client.mjs", **variables) == EXPECTED
            large = await client.enqueue_task("report", {"lines": 110_000})
            assert len((await client.wait(large.execution_id)).result) == 1_100_000

        assert "name, email" in await command("task", "list")
        assert '"lines"' in await command("task", "show", "report")
        args = '--args={"name": "Bo", "email": "bo@example.com"}'
        await command("task", "enqueue", "chat", args, "--priority=9", "--delay=1h")
        [job] = [job async for job in client.jobs(state="active")]
        assert (job.queue, job.priority, job.payload["args"]["email"]) == ("support", 9, "***")


async def test_the_client_fits_the_types_that_a_standard_generator_derives(tmp_path):
    (tmp_path / "openapi.json").write_text(json.dumps(build()))
    (tmp_path / "node.d.ts").write_text("declare const process: {env: Record<string, string>};")
    shutil.copy(EXAMPLE / "client.mjs", tmp_path)
    generate = "generate --path openapi.json --name api.ts --no-client --enum-style union"
    await output_of(TOOLS / "swagger-typescript-api", *generate.split(), cwd=tmp_path)
    check = "--noEmit --strict --checkJs --module nodenext client.mjs node.d.ts"
    await output_of(TOOLS / "tsc", *check.split(), cwd=tmp_path)
