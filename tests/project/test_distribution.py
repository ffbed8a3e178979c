"""The default distribution builds without a compiler, and works in a clean environment."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
from packaging.utils import canonicalize_name
from playwright.async_api import expect

from support import samples
from support.building import ROOT, UV, clean_variables, copy_sources, install, run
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
        f"{built}[django,langgraph,openai-agents,otel,pydantic-ai,sentry,server]",
        *("pytest", "psycopg[binary]", "sqlalchemy[asyncio]"),  # for the plugin and the adapters
    )


def test_the_default_wheel_is_pure_python(built: Path) -> None:
    assert built.name.endswith("-py3-none-any.whl")


def test_built_wheel_contains_every_file_of_the_web_ui(built: Path) -> None:
    files = (ROOT / "cluster/ui/static").rglob("*.*")
    served = {f"timeball/{path.relative_to(ROOT)}" for path in files if path.suffix != ".ts"}
    with zipfile.ZipFile(built) as archive:
        assert {name for name in archive.namelist() if "/ui/static/" in name} == served


def modules_in(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if name.endswith(".py")]
    return {
        ".".join(part for part in Path(name).with_suffix("").parts if part != "__init__")
        for name in names
    }


def test_built_wheel_contains_exactly_the_modules_of_the_source_tree(built: Path) -> None:
    assert modules_in(built) == modules_in_the_tree()


def test_wheel_built_in_a_used_clone_has_nothing_of_earlier_builds(tmp_path: Path) -> None:
    sources = copy_sources(tmp_path / "sources")
    interrupted = f"build/bdist.{sysconfig.get_platform()}/wheel"
    for stale in ("build/lib/timeball/client/logs/old.py", f"{interrupted}/timeball/old.py"):
        (sources / stale).parent.mkdir(parents=True)
        (sources / stale).touch()
    done = run(sys.executable, "-P", "-m", "build", "--wheel", "--no-isolation", cwd=sources)
    assert done.returncode == 0, done.stdout + done.stderr
    assert modules_in(*sources.glob("dist/*.whl")) == modules_in_the_tree()


@pytest.mark.parametrize("machine", ["aarch64", "x86_64"])
def test_dependencies_of_a_node_need_no_compiler(machine: str, tmp_path: Path) -> None:
    """pysyncobj publishes no wheel, but is pure Python."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    needed = [*project["dependencies"], *extras["server"], *extras["store"]]
    (tmp_path / "node.in").write_text("\n".join(x for x in needed if "pysyncobj" not in x))
    wheels = ("--only-binary", ":all:", "--python-platform", f"{machine}-manylinux_2_28")
    pinned = ("--constraint", ROOT / "constraints.txt")
    done = run(UV, "pip", "compile", *wheels, *pinned, "node.in", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert all(file.suffix != ".so" for file in metadata.files("pysyncobj"))


@pytest.mark.parametrize(
    "system",
    [
        "x86_64-apple-darwin",
        "aarch64-apple-darwin",
        "x86_64-pc-windows-msvc",
        "x86_64-manylinux_2_28",
    ],
)
def test_make_test_and_make_bench_find_wheels(system: str, tmp_path: Path) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    needed = [*project["dependencies"], "uv", "mypy[mypyc]"]
    for extra in ("django", "otel", "plot", "pydantic", "sentry", "server", "store", "test"):
        needed += project["optional-dependencies"][extra]
    built = (x for x in needed if not x.startswith(("pysyncobj", "timeball")))
    (tmp_path / "make.in").write_text("\n".join(built))
    wheels = ("--only-binary", ":all:", "--python-platform", system)
    pinned = ("--constraint", ROOT / "constraints.txt")
    done = run(UV, "pip", "compile", *wheels, *pinned, "make.in", cwd=tmp_path)
    assert done.returncode == 0, done.stderr


def test_unpinned_install_on_an_intel_mac_chooses_wheels() -> None:
    """An installer prefers the newest version, even if it has to build that."""
    options = ("--extra", "server", "--python-platform", "x86_64-apple-darwin", "pyproject.toml")
    newest = run(UV, "pip", "compile", *options, cwd=ROOT)
    wheels = ("--only-binary", ":all:", "--no-binary", "pysyncobj")
    with_wheels = run(UV, "pip", "compile", *wheels, *options, cwd=ROOT)
    assert pins_in(newest.stdout), newest.stderr
    assert pins_in(newest.stdout) == pins_in(with_wheels.stdout), with_wheels.stderr


def pins_in(text: str) -> set[tuple[str, str]]:
    pins = re.findall(r"(?m)^(\S+)==(\S+)", text)
    return {(canonicalize_name(name), version) for name, version in pins}


def test_each_lower_bound_is_the_tested_version() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    needed = sum(project["optional-dependencies"].values(), project["dependencies"])
    bounds = [re.sub(r"(\[.*\])?>=([^,;]+).*", r"==\2", x) for x in needed]
    untested = pins_in("\n".join(bounds)) - pins_in((ROOT / "constraints.txt").read_text())
    assert {name for name, _ in untested} == {"tzdata"}  # an application may pin its own


def test_constraints_pin_every_dependency() -> None:
    options = ("--extra", "dev", "--constraint", "constraints.txt")
    done = run(UV, "pip", "compile", *options, "pyproject.toml", cwd=ROOT)
    assert pins_in(done.stdout), done.stderr
    assert pins_in(done.stdout) - pins_in((ROOT / "constraints.txt").read_text()) == set()


def test_every_module_imports_in_a_clean_environment(installed: Path, tmp_path: Path) -> None:
    names = sorted(modules_in_the_tree())
    assert len(names) > 30
    program = "import importlib, sys\nfor name in sys.argv[1:]: importlib.import_module(name)"
    models = "timeball.client.django.outbox.models"  # Django imports it once it has settings
    command = "timeball.client.django.management.commands.test"  # and this after its apps
    names.remove(models)
    names.remove(command)
    program += (
        "\nimport django.conf"
        "\napps = ['timeball.client.django', 'timeball.client.django.outbox']"
        "\ndjango.conf.settings.configure(INSTALLED_APPS=apps)"
        f"\ndjango.setup()\nassert {models!r} in sys.modules\nimport {command}"
    )
    done = run(installed, "-W", "error", "-c", program, *names, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert run(installed, "-c", "import wheel, cluster", cwd=tmp_path).returncode != 0


def test_the_installed_command_runs(installed: Path, tmp_path: Path) -> None:
    done = run(installed.parent / "timeball", "--help", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    for command in ("server", "dev", "demo", "job", "execution"):
        assert command in done.stdout


def lines_that_mypy_rejects(python: Path, directory: Path) -> tuple[set[int], str]:
    check = ("-m", "mypy", "--strict", "--python-executable", python, "program.py")
    output = run(sys.executable, *check, cwd=directory).stdout
    return {int(line.split(":")[1]) for line in output.splitlines() if ": error:" in line}, output


def lines_that_pyright_rejects(python: Path, directory: Path) -> tuple[set[int], str]:
    pyright = ROOT / "node_modules/.bin/pyright"
    assert pyright.exists(), "pyright is not installed: run `make node_modules`"
    done = run(pyright, "--outputjson", "--pythonpath", python, "program.py", cwd=directory)
    errors = [x for x in json.loads(done.stdout)["generalDiagnostics"] if x["severity"] == "error"]
    return {error["range"]["start"]["line"] + 1 for error in errors}, done.stdout


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A user's directory. Its checks share mypy's cache."""
    return tmp_path_factory.mktemp("project")


@pytest.mark.parametrize("rejected_lines", [lines_that_mypy_rejects, lines_that_pyright_rejects])
@pytest.mark.parametrize(
    ("install", "program"),
    [("wheel", "user_program.txt"), ("wheel", "application.txt"), ("editable", "application.txt")],
)
def test_type_checker_rejects_exactly_the_marked_lines_of_a_users_program(
    request: pytest.FixtureRequest, project: Path, install: str, program: str, rejected_lines
) -> None:
    """A package that it could not resolve would be an error, and would hide the wanted ones."""
    python = request.getfixturevalue("installed") if install == "wheel" else sys.executable
    text = Path(__file__).with_name(program).read_text("utf-8")
    (project / "program.py").write_text(text, "utf-8")
    wanted = {n for n, line in enumerate(text.splitlines(), 1) if line.endswith("# error")}
    rejected, output = rejected_lines(python, project)
    assert rejected == wanted != set(), output


def test_editable_install_is_imported_in_the_checkout_and_beside_it(tmp_path: Path) -> None:
    (tmp_path / "timeball").symlink_to(ROOT)
    program = "from timeball import App; from timeball.testing import RecordingCluster"
    for directory in (ROOT, tmp_path):
        done = run(sys.executable, "-c", program, cwd=directory, PYTHONSAFEPATH="")
        assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("origin", ["wheel", "git"])
def test_the_readmes_first_example_runs_in_a_new_environment(origin, built, tmp_path):
    source = built.as_uri()
    if origin == "git":
        clone, author = copy_sources(tmp_path / "clone"), "-c user.name=test -c user.email=test"
        for command in ("init", "add .", f"{author} commit -m Sources"):
            assert run("git", *command.split(), cwd=clone).returncode == 0
        source = clone.as_uri().replace("file://", "git+file://localhost")  # pip 23 needs a host
    commands = (ROOT / "README.md").read_text("utf-8").split("```sh\n")[1].partition("```")[0]
    commands = commands.replace("'.[server]'", f"-q 'timeball[server] @ {source}'")
    _, name, text = next(samples.steps(ROOT / "README.md"))
    ending = text.replace("app.run()", "app.run(until_empty=True)")  # in place of Ctrl-C
    samples.save({name: ending}, shop := tmp_path / "shop")
    script = f'{commands}test "$VIRTUAL_ENV" = "$PWD/.venv"\npython -W error {name}'
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    pins = (ROOT / "constraints.txt").as_uri()  # pip splits the variable at spaces
    done = run("sh", "-ec", script, cwd=shop, PATH=path, PIP_CONSTRAINT=pins)
    assert (done.returncode, done.stdout) == (0, "sent to ann\n"), done.stderr


def test_timeball_dev_runs_the_readme_example(installed: Path, tmp_path: Path) -> None:
    samples.save(samples.files_of(ROOT / "README.md"), tmp_path)
    shown = {"hello.py": "sent to bob\n", "orders.py": "payment 7, approved by Ann\n"}
    port = free_dev_port()
    command = [installed.parent / "timeball", "dev", "tasks", "--base-port", str(port)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=tmp_path, env=clean_variables(), **pipes) as dev:
        try:
            assert any(re.search(r"worker \S+ is ready", line) for line in dev.stdout)
            # An empty PYTHONSAFEPATH lets a script import its neighbours, as it does by default.
            variables = {"TIMEBALL_URLS": f"http://127.0.0.1:{port}", "PYTHONSAFEPATH": ""}
            for script, output in shown.items():
                done = run(installed, "-W", "error", script, cwd=tmp_path, **variables)
                assert (done.returncode, done.stdout, done.stderr) == (0, output, "")
        finally:
            dev.send_signal(signal.SIGINT)
            dev.communicate()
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
