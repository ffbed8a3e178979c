"""The pytest plugin, loaded through its entry point in a user's project."""

import os
import subprocess
import sys

import pytest

_SETTINGS = "[pytest]\nasyncio_default_fixture_loop_scope = session"
USES_THE_FIXTURES = """
import pytest
from timeball.client import After, task

@task
def double(number: int) -> int:
    return 2 * number

pytestmark = pytest.mark.timeball(tasks=[double], start="2030-01-01T00:00Z")

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.{runner}
async def test_async(timeball_cluster):
    later = double.with_options(schedule=After(delay_ms=3_600_000))
    job = await later.submit(timeball_cluster.client(), 2)
    assert await job.result() == 4
    assert (timeball_cluster.now.year, timeball_cluster.now.hour) == (2030, 1)

@pytest.mark.timeball(start="2040-01-01T00:00Z")
def test_plain(timeball_sync_cluster):
    assert double.submit(timeball_sync_cluster.client(), 3).result() == 6
    assert timeball_sync_cluster.now.year == 2040
"""
IN_WIDER_LOOPS = """
import pytest, pytest_asyncio
from timeball.client import task

@task
def double(number: int) -> int:
    return 2 * number

pytestmark = pytest.mark.timeball(tasks=[double])

@pytest.mark.parametrize(
    "number",
    [
        pytest.param(number, marks=pytest.mark.asyncio(loop_scope=scope))
        for number, scope in enumerate(["session", "module", "function", "session"])
    ],
)
async def test_in_the_loop_of_the_test(timeball_cluster, number):
    assert await (await double.aenqueue(number)).result() == 2 * number

@pytest_asyncio.fixture(loop_scope="function")
async def in_another_loop(timeball_cluster):
    client = timeball_cluster.client()
    for call in (timeball_cluster.advance(), double.aenqueue(1), double.submit(client, 1)):
        with pytest.raises(RuntimeError, match="the same loop_scope"):
            await call

@pytest.mark.asyncio(loop_scope="session")
async def test_with_a_fixture_in_another_loop(in_another_loop):
    pass
"""
WITHOUT_THE_SERVER = """
import sys

def test_nothing_was_imported():
    loaded = {name for name in sys.modules if name.startswith("timeball.")}
    assert loaded == {"timeball.pytest_plugin"}
    sys.modules["timeball.cluster.dev.embedded"] = None

def test_uses_the_fixture(timeball_sync_cluster):
    pass
"""


def run_pytest(directory, source, *plugins):
    (directory / "test_user.py").write_text(source)
    (directory / "pytest.ini").write_text(_SETTINGS if "asyncio" in plugins else "")
    options = ["-q", "-Werror", "--strict-markers", *(f"-p{name}" for name in plugins)]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options],
        cwd=directory,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    ).stdout


@pytest.mark.parametrize("runner", ["asyncio", "anyio"])
def test_pytest_fixtures_run_a_worker_in_virtual_time(tmp_path, runner):
    output = run_pytest(tmp_path, USES_THE_FIXTURES.format(runner=runner), "timeball", runner)
    assert "2 passed" in output, output


def test_the_async_cluster_runs_in_the_loop_of_its_test_and_refuses_any_other(tmp_path):
    output = run_pytest(tmp_path, IN_WIDER_LOOPS, "timeball", "asyncio")
    assert "5 passed" in output, output


def test_the_plugin_imports_nothing_and_names_the_missing_extra(tmp_path):
    output = run_pytest(tmp_path, WITHOUT_THE_SERVER, "timeball")
    assert "1 passed, 1 error" in output, output
    assert "pip install '.[server]'" in output


NOT_REWRITTEN = """
import timeball.client.errors

def test_loaders():
    assert type(__loader__).__name__ == "AssertionRewritingHook"
    assert type(timeball.client.errors.__loader__).__name__ == "SourceFileLoader"
"""


def test_pytest_does_not_rewrite_the_asserts_of_timeball(tmp_path, monkeypatch):
    """`as_installed` marks the package as pytest does for the files of a wheel."""
    marking = "import pytest; pytest.register_assert_rewrite('timeball')"
    (tmp_path / "as_installed.py").write_text(marking)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    output = run_pytest(tmp_path, NOT_REWRITTEN, "as_installed", "timeball")
    assert "1 passed" in output, output
