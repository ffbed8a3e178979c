"""Programs import only what they use, and every public name is still there."""

import subprocess
import sys

import pytest

import timeball.client

WORKER = ["timeball.client.worker", "timeball.client.runners", "multiprocessing"]
SERVER = ["timeball.cluster", "aiohttp", "cryptography"]
RARELY_NEEDED = ["configparser", "difflib", "importlib.metadata", "pickle", "pkgutil", "tempfile"]
AT_FIRST_USE = ["yarl", "email.utils", "sqlite3", "timeball.client.cron"]
FOR_TASKS = [f"timeball.client.{name}" for name in ("tasks", "handlers", "outbox", "values")]
FRAMEWORKS = ["pydantic_ai", "agents", "openai", "langchain", "langchain_core", "langgraph"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "forbidden"),
    [
        (
            "from timeball.client import Client, SyncClient, Workflow, task",
            [*WORKER, *SERVER, "timeball.client.handlers.process_pool", "click"],
        ),
        (
            "from timeball import App, NotFound, Outbox, Retry, Workflow, configure, task\n"
            "@App('shop').task\ndef add(a: int, b: int) -> int: ...\nadd.envelope(1, 2)",
            [
                *WORKER,
                *SERVER,
                *RARELY_NEEDED,
                *AT_FIRST_USE,
                "timeball.client.handlers.process_pool",
                "click",
            ],
        ),
        (
            "from timeball.client.cli import main; main.get_command(None, 'job')",
            [*WORKER, *SERVER, *FOR_TASKS, *AT_FIRST_USE, "importlib.metadata"],
        ),
        ("from timeball.client.cli import main; main.get_command(None, 'worker')", SERVER),
        (
            "from timeball.client.cli import main; main(['--help'], standalone_mode=False)",
            [*WORKER, *SERVER, "timeball.bench", "timeball.client.cli.commands", "asyncio"],
        ),
        ("from timeball.client.agents import checkpointed", [*WORKER, *SERVER, "pydantic"]),
        (
            "import timeball.cluster.cli.server",
            [*WORKER, "timeball.client.api", "cryptography.x509"],
        ),
    ],
    ids=["submitter", "application", "job command", "worker command", "help", "agents", "node"],
)
def test_a_program_does_not_import_what_it_does_not_use(program, forbidden):
    command = [sys.executable, "-P", "-c", f"{program}\nimport sys; print(*sys.modules)"]
    loaded = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert "timeball.client.messages" in loaded
    assert [name for name in [*forbidden, *FRAMEWORKS] if name in loaded] == []
    assert ("timeball.client.agents" in loaded) == ("agents" in program)


@pytest.mark.slow
def test_the_top_level_package_imports_nothing_until_a_name_is_used():
    program = "import sys; from timeball import wheel; print(*sys.modules)"
    command = [sys.executable, "-P", "-c", program]
    loaded = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert "timeball.wheel" in loaded
    assert "timeball.client" not in loaded


def test_the_top_level_package_has_at_most_25_names_of_the_client():
    assert len(timeball.__all__) <= 26
    assert set(timeball.__all__) <= set(dir(timeball))
    for name in timeball.__all__:
        assert getattr(timeball, name) is getattr(timeball.client, name)
    assert not hasattr(timeball, "Client")


def test_every_exported_name_is_listed_and_can_be_imported():
    assert set(timeball.client.__all__) <= set(dir(timeball.client))
    assert [name for name in timeball.client.__all__ if not hasattr(timeball.client, name)] == []
    assert not hasattr(timeball.client, "Wroker")


def _output_of(program):
    command = [sys.executable, "-P", "-c", program]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.split()


@pytest.mark.slow
def test_a_programs_filter_may_make_every_lazy_import_eager():
    program = """
import sys
sys.set_lazy_imports_filter(lambda importer, *_: not importer.startswith("timeball"))
sys.modules["psutil"] = None
import timeball
print(*sys.modules)
import timeball.client.cli, timeball.client.runners, timeball.testing
"""
    assert "timeball.client.worker" in _output_of(program)


@pytest.mark.slow
def test_freezing_the_time_loads_no_optional_library():
    program = """
import sys, freezegun, timeball.testing
with freezegun.freeze_time():
    print(*sys.modules)
"""
    optional = {"asgiref", "django", "numpy", "obstore", "pydantic", "sqlalchemy"}
    assert optional.isdisjoint(_output_of(program))
