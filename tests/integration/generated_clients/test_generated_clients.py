"""Clients that the real generators make from the OpenAPI document, with their default options.

The programs in `programs/` do the same with each client, and print what they have seen.
"""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from support.api_keys import ADMIN, DEVELOPER, WORKER
from support.programs import CACHE, program
from support.real_clusters import RealCluster
from timeball.cluster.api.openapi import document

# The first test installs the generators.
pytestmark = [pytest.mark.asyncio(loop_scope="session"), pytest.mark.timeout(900)]

PROGRAMS = Path(__file__).with_name("programs")
NODE_TOOLS = Path(__file__).resolve().parents[3] / "node_modules/.bin"
SEEN = {
    "heartbeat": "extended",
    "stale": "urn:timeball:problem:lease-lost",
    "report": "accepted",
    "result": {"charged": {"order": 7}},
    "cron": "0 9 29 2 *",
    "listed": 2,
}


async def run(*command, cwd, **variables):
    done = await asyncio.to_thread(
        subprocess.run,
        command,
        cwd=cwd,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-3_000:] + done.stderr[-3_000:]
    return done.stdout


def path_with(directory):
    return f"{directory}{os.pathsep}{os.environ['PATH']}"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def cluster(tmp_path_factory):
    """A node that was restored from a backup, which takes its tokens beyond 32 bits."""
    directory = tmp_path_factory.mktemp("restored")
    async with (
        RealCluster.in_directory(directory / "old", names=("a",)) as old,
        ADMIN.client(old.urls) as client,
    ):
        await client.backup(directory / "backup")
    new = RealCluster.in_directory(directory / "new", names=("a",))
    restore = ("restore", "backup", "--config", new.config, "--node", "a")
    await run(Path(sys.executable).with_name("timeball"), *restore, cwd=directory)
    async with new:
        yield new


@pytest.fixture
def project(tmp_path):
    (tmp_path / "openapi.json").write_bytes(document())
    return tmp_path


async def generate(language, project, *options):
    """Run OpenAPI Generator, which writes `project`/client."""
    arguments = ("generate", "-i", "openapi.json", "-g", language, "-o", "client", *options)
    path = path_with(program("java").parent)
    output = await run(program("openapi-generator-cli"), *arguments, cwd=project, PATH=path)
    assert "] ERROR" not in output
    return project / "client"


async def check_program(*command, cluster, cwd, queue, **variables):
    output = await run(
        *command,
        cwd=cwd,
        URL=cluster.urls[0],
        SSL_CERT_FILE=str(cluster.ca_file),
        APP_KEY=DEVELOPER.secret,
        WORKER_KEY=WORKER.secret,
        QUEUE=queue,
        **variables,
    )
    seen = json.loads(output)
    assert seen.pop("token") > 2**32
    assert seen == SEEN


async def test_go_client_runs_a_job(cluster, project):
    module = ("--git-host=example.com", "--git-user-id=generated", "--git-repo-id=timeball")
    client = await generate("go", project, *module)
    (client / "program").mkdir()
    shutil.copy(PROGRAMS / "main.go", client / "program")
    build = (program("go"), "build", "-o", "main", "./program")
    await run(*build, cwd=client, GOPROXY="off", GOCACHE=str(CACHE / "go-build"))
    await check_program(client / "main", cluster=cluster, cwd=client, queue="go")


async def test_python_client_of_openapi_generator_runs_a_job(cluster, project):
    client = await generate("python", project)
    command = (sys.executable, PROGRAMS / "with_openapi_generator.py")
    await check_program(*command, cluster=cluster, cwd=client, queue="one", PYTHONPATH=str(client))


async def test_client_of_openapi_python_client_runs_a_job(cluster, project):
    tool = program("openapi-python-client")
    arguments = ("generate", "--path", "openapi.json", "--output-path", "client")
    await run(tool, *arguments, cwd=project, PATH=path_with(tool.parent))
    client = project / "client"
    # It skips what it does not understand, with only a warning.
    described = json.loads(document())
    operations = sum(map(len, described["paths"].values()))
    assert len(list(client.glob("timeball_client/api/*/[a-z]*.py"))) == operations
    exported = (client / "timeball_client/models/__init__.py").read_text()
    assert [
        name for name in described["components"]["schemas"] if f'"{name}"' not in exported
    ] == []

    # The generator's own environment has the version of httpx that its clients require.
    command = (tool.with_name("python"), PROGRAMS / "with_openapi_python_client.py")
    await check_program(*command, cluster=cluster, cwd=client, queue="two", PYTHONPATH=str(client))


async def test_java_client_has_64_bit_numbers(project):
    models = await generate("java", project) / "src/main/java/org/openapitools/client/model"
    sources = {path.stem: path.read_text() for path in models.glob("*.java")}
    for name in ("Delivery", "SingleBeat", "SingleSuccess", "Hold"):
        assert "private Long token;" in sources[name]
    assert "private Long dueMs;" in sources["Delivery"]
    narrow = re.compile(r"private .*\b(Integer|Float)\b|\bgetInteger\(")
    assert [name for name, source in sources.items() if narrow.search(source)] == []


async def compile_typescript(name, project):
    shutil.copy(PROGRAMS / name, project)
    options = ("--noEmit", "--strict", "--module", "nodenext")
    await run(NODE_TOOLS / "tsc", *options, name, cwd=project)


async def test_program_compiles_with_the_types_of_openapi_typescript(project):
    await run(program("openapi-typescript"), "openapi.json", "--output", "api.ts", cwd=project)
    await compile_typescript("with_openapi_typescript.ts", project)


async def test_program_compiles_with_the_client_of_swagger_typescript_api(project):
    arguments = ("generate", "--path", "openapi.json", "--name", "api.ts")
    await run(NODE_TOOLS / "swagger-typescript-api", *arguments, cwd=project)
    await compile_typescript("with_swagger_typescript_api.ts", project)
