"""The default distribution builds without a compiler, and works in a clean environment."""

from __future__ import annotations

import asyncio
import json
import re
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from playwright.async_api import expect

from support.building import ROOT, clean_variables, copy_sources, install, run
from support.tasks.worker_programs import free_dev_port
from timeball.bench.ui.browser import chromium, until_loaded

pytestmark = pytest.mark.timeout(420)

LAYERS = ("client", "wheel", "cluster", "bench")


def modules_in_the_tree() -> set[str]:
    """Every module of the four layers, as it should be importable."""
    found = set()
    for layer in LAYERS:
        for path in (ROOT / layer).rglob("*.py"):
            module = path.relative_to(ROOT).with_suffix("").as_posix()
            parts = ("timeball", *module.removeprefix("client/toplevel/").split("/"))
            found.add(".".join(part for part in parts if part != "__init__"))
    return found


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The wheel, built from the source distribution with a compiler that always fails."""
    out = tmp_path_factory.mktemp("dist")
    sources = copy_sources(out / "sources")
    done = run(sys.executable, "-m", "build", "--outdir", out, sources, cwd=out, CC="false")
    assert done.returncode == 0, done.stdout + done.stderr
    (wheel,) = out.glob("timeball-*.whl")
    return wheel


def clean_environment(home: Path, *requirements: str, use_pip: bool = False) -> Path:
    assert run(sys.executable, "-m", "venv", "--without-pip", home, cwd=home).returncode == 0
    python = home / "bin" / "python"
    install(python, "--constraint", ROOT / "constraints.txt", *requirements, use_pip=use_pip)
    return python


@pytest.fixture(scope="module")
def installed(built: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The Python of a clean environment with the distribution and the extras of its modules."""
    return clean_environment(
        tmp_path_factory.mktemp("clean"),
        f"{built}[django,otel,pydantic,sentry,server]",
        *("pytest", "psycopg[binary]", "sqlalchemy[asyncio]"),  # for the plugin and the adapters
    )


def test_the_default_wheel_is_pure_python(built: Path) -> None:
    assert built.name.endswith("-py3-none-any.whl")


def test_built_wheel_contains_every_file_of_the_web_ui(built: Path) -> None:
    files = (ROOT / "cluster/ui/static").rglob("*.*")
    served = {f"timeball/{path.relative_to(ROOT)}" for path in files if path.suffix != ".ts"}
    with zipfile.ZipFile(built) as archive:
        assert {name for name in archive.namelist() if "/ui/static/" in name} == served


def test_built_wheel_contains_exactly_the_modules_of_the_source_tree(built: Path) -> None:
    with zipfile.ZipFile(built) as archive:
        names = [name for name in archive.namelist() if name.endswith(".py")]
    inside = {
        ".".join(part for part in Path(name).with_suffix("").parts if part != "__init__")
        for name in names
    }
    assert inside == modules_in_the_tree()


def test_every_module_imports_in_a_clean_environment(installed: Path, tmp_path: Path) -> None:
    names = sorted(modules_in_the_tree())
    assert len(names) > 30
    program = "import importlib, sys\nfor name in sys.argv[1:]: importlib.import_module(name)"
    models = "timeball.client.django.outbox.models"  # Django imports it once it has settings
    names.remove(models)
    program += (
        "\nimport django.conf"
        "\ndjango.conf.settings.configure(INSTALLED_APPS=['timeball.client.django.outbox'])"
        f"\ndjango.setup()\nassert {models!r} in sys.modules"
    )
    done = run(installed, "-W", "error", "-c", program, *names, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert run(installed, "-c", "import wheel, cluster", cwd=tmp_path).returncode != 0


def test_the_installed_command_runs(installed: Path, tmp_path: Path) -> None:
    done = run(installed.parent / "timeball", "--help", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    for command in ("server", "dev", "demo", "job", "execution"):
        assert command in done.stdout


def test_a_users_program_is_type_checked_against_the_installed_package(
    installed: Path, tmp_path: Path
) -> None:
    """py.typed is in the wheel, and mypy --strict sees what is right and what is wrong."""
    program = tmp_path / "program.py"
    text = Path(__file__).with_name("user_program.txt").read_text("utf-8")
    program.write_text(text, "utf-8")
    check = ("-m", "mypy", "--strict", "--python-executable", installed, program)
    done = run(sys.executable, *check, cwd=tmp_path)
    reported = {int(line.split(":")[1]) for line in done.stdout.splitlines() if ": error:" in line}
    wanted = {n for n, line in enumerate(text.splitlines(), 1) if line.endswith("# error")}
    assert reported == wanted, done.stdout
    assert len(wanted) == 26


def test_pyright_agrees_about_the_users_program(installed: Path, tmp_path: Path) -> None:
    """A package that it could not resolve would be an error, and would hide the wanted ones."""
    text = Path(__file__).with_name("user_program.txt").read_text("utf-8")
    (tmp_path / "program.py").write_text(text, "utf-8")
    pyright = ROOT / "node_modules/.bin/pyright"
    assert pyright.exists(), "pyright is not installed: run `make node_modules`"
    done = run(pyright, "--outputjson", "--pythonpath", installed, "program.py", cwd=tmp_path)
    errors = [x for x in json.loads(done.stdout)["generalDiagnostics"] if x["severity"] == "error"]
    wanted = {n for n, line in enumerate(text.splitlines()) if line.endswith("# error")}
    assert {error["range"]["start"]["line"] for error in errors} == wanted, done.stdout


def test_timeball_dev_runs_the_readme_example(installed: Path, tmp_path: Path) -> None:
    tasks, example = re.findall(
        r"```python\n(.*?)```", (ROOT / "README.md").read_text("utf-8"), re.S
    )
    assert len([line for line in (tasks + example).splitlines() if line.strip()]) <= 16
    (tmp_path / "tasks.py").write_text(tasks, "utf-8")
    (tmp_path / "example.py").write_text(example, "utf-8")
    port = free_dev_port()
    command = [installed.parent / "timeball", "dev", "tasks", "--base-port", str(port)]
    with subprocess.Popen(
        command, cwd=tmp_path, env=clean_variables(), stdout=subprocess.PIPE, text=True
    ) as dev:
        try:
            assert any("Ctrl-C" in line for line in dev.stdout)
            # An empty PYTHONSAFEPATH lets a script import its neighbours, as it does by default.
            variables = {"TIMEBALL_URLS": f"http://127.0.0.1:{port}", "PYTHONSAFEPATH": ""}
            done = run(installed, "-W", "error", "example.py", cwd=tmp_path, **variables)
        finally:
            dev.send_signal(signal.SIGINT)
            dev.communicate()
    assert (done.returncode, done.stdout, done.stderr) == (0, "hello, ann\nHELLO, BOB\n", "")
    assert dev.returncode == 0


def test_the_web_ui_shows_the_sample_workload(installed: Path, tmp_path: Path) -> None:
    async def look(url: str) -> list[str]:
        errors = []
        async with chromium() as browser:
            page = await browser.new_page()
            page.on("console", lambda line: line.type == "error" and errors.append(line.text))
            page.on("pageerror", lambda error: errors.append(str(error)))
            for route, text in (
                ("", "Throughput"),
                ("queues", "payments"),
                ("schedules", "reports.back_up_database"),
                ("workers", "batch-1"),
                ("workflows", "sales report"),
                ("dead", "CardDeclined"),
            ):
                await page.goto(f"{url}#/{route}")
                await expect(page.get_by_role("main")).to_contain_text(text, timeout=60_000)
                await until_loaded(page)
        return errors

    port = free_dev_port()
    command = [installed.parent / "timeball", "dev", "--sample", "--base-port", str(port)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=tmp_path, env=clean_variables(), **pipes) as dev:
        try:
            url = next(line.split()[-1] for line in dev.stdout if line.startswith("web UI:"))
            assert asyncio.run(look(url)) == []
        finally:
            dev.send_signal(signal.SIGINT)
            _, logged = dev.communicate()
    assert (dev.returncode, logged) == (0, "")


def test_the_light_client_needs_no_server_package(built: Path, tmp_path: Path) -> None:
    python = clean_environment(tmp_path, str(built), use_pip=True)
    assert run(python, "-c", "import timeball.client", cwd=tmp_path).returncode == 0
    assert run(python, "-c", "import pysyncobj", cwd=tmp_path).returncode != 0
    refused = run(python.parent / "timeball", "server", cwd=tmp_path)
    assert refused.returncode == 2
    assert "pip install '.[server]'" in refused.stderr
    assert "Traceback" not in refused.stderr
