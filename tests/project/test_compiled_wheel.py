"""`TIMEBALL_COMPILE=1` builds a wheel with the compiled core, and recompiles only what changed."""

import re
import runpy
import shutil
import sys
import tomllib
import zipfile

import pytest
import yaml

from support.building import ROOT, copy_sources, run

BUILD = (sys.executable, "-m", "build", "--wheel", "--no-isolation")
CHECK = """
import importlib, sys
from timeball.cluster.state.model import backoff
print(backoff.ADDED)
for name in sys.argv[1:]:
    assert importlib.import_module(name).__file__.endswith(".so"), name
"""


@pytest.mark.timeout(1200)
def test_a_compiled_wheel_is_rebuilt_incrementally_and_works(tmp_path, compiled_modules):
    sources = copy_sources(tmp_path / "sources")
    if list((ROOT / "wheel").glob("*.so")):  # the checkout's own build saves the first one
        shutil.copytree(ROOT / "build/objects", sources / "build/objects")
    else:
        assert run(*BUILD, cwd=sources, TIMEBALL_COMPILE="1").returncode == 0
    with (sources / "cluster/state/model/backoff.py").open("a") as module:
        module.write('ADDED = "a literal that renumbers all later ones"\n')
        module.write("def renumbers_all_later_labels(checked: str | None) -> None: ...\n")

    done = run(*BUILD, cwd=sources, TIMEBALL_COMPILE="1")

    assert done.returncode == 0, done.stdout + done.stderr
    # The module itself, and the main file with the table of literals.
    assert re.findall(r"timeball: compiling (\d+) of", done.stdout + done.stderr) == ["2"]
    (wheel,) = sources.glob("dist/*.whl")
    audited = run(sys.executable, "-m", "auditwheel", "show", wheel, cwd=tmp_path)
    assert re.search(r'platform\s+tag:\s+"manylinux_', audited.stdout), audited
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path / "site")
    unpacked = {"cwd": tmp_path, "PYTHONPATH": str(tmp_path / "site")}
    names = [".".join(("timeball", *path.with_suffix("").parts)) for path in compiled_modules]
    checked = run(sys.executable, "-c", CHECK, *names, **unpacked)
    assert checked.stdout == "a literal that renumbers all later ones\n", checked.stderr
    assert checked.returncode == 0, checked.stderr
    golden = ("-m", "pytest", "-p", "no:cacheprovider", ROOT / "tests/compatibility/golden")
    replayed = run(sys.executable, *golden, **unpacked)
    assert replayed.returncode == 0, replayed.stdout


def test_unknown_compile_setting_fails_the_build(tmp_path):
    command = (sys.executable, "-P", ROOT / "setup.py", "--version")
    done = run(*command, cwd=tmp_path, TIMEBALL_COMPILE="yes")
    assert done.returncode == 1
    assert "TIMEBALL_COMPILE must be 0 or 1, not 'yes'" in done.stderr


def progress_output(capsys, monkeypatch, *, terminal):
    progress = runpy.run_path(ROOT / "setup.py")["Progress"](281)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: terminal)
    for _ in range(281):
        progress.advance(1)
    return capsys.readouterr().err


def test_progress_takes_four_lines_in_a_log(capsys, monkeypatch):
    lines = progress_output(capsys, monkeypatch, terminal=False).splitlines()
    assert lines == [f"timeball: compiled {percent} %" for percent in (25, 50, 75, 100)]


def test_progress_is_one_bar_on_a_terminal(capsys, monkeypatch):
    output = progress_output(capsys, monkeypatch, terminal=True)
    assert f"\rtimeball: [{'#' * 15}{'.' * 15}]  50 %\r" in output
    assert output.endswith("#] 100 %\n")
    assert output.count("\n") == 1


def test_a_release_has_a_compiled_wheel_for_each_supported_python():
    text = (ROOT / "pyproject.toml").read_text("utf-8")
    supported = [f"cp3{minor}" for minor in re.findall(r"Python :: 3\.(\d+)", text)]
    workflow = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text("utf-8"))
    assert tomllib.loads(text)["tool"]["cibuildwheel"]["build"] == [f"{x}-*" for x in supported]
    attach = workflow["jobs"].pop("attach")
    assert attach["needs"] == list(workflow["jobs"])
