"""Saves the Python samples of a page as files, and runs them as a reader would.

A `python` block starts with the name of its file: `# tasks.py`. `# tasks.py (continued)` appends
to that file, and the name alone replaces it. A `console` block runs a script or tests, with the
files as they are at that point of the page, and shows what a script prints:

    $ python hello.py
    hello, Ann

`…` stands for any text. As a script, this module runs the given page in the current directory.
"""

import importlib
import io
import os
import re
import runpy
import sys
import textwrap
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest import mock

BLOCK = re.compile(r"^( *)```(python|console)\n(.*?)^\1```$", re.DOTALL | re.MULTILINE)
LABEL = re.compile(r"# ([\w/]+\.py)( \(continued\))?\n")
COMMAND = re.compile(r"^\$ (python|pytest) (\S+\.py)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
STRICT_WARNINGS = "error::UserWarning,error::DeprecationWarning,error::PendingDeprecationWarning"
"""The `PYTHONWARNINGS` of samples. Timeball's warnings are of the first class, and Django's of the
last until the release before a removal."""
PYTEST_OPTIONS = (
    "--disable-plugin-autoload",
    *("-p", "timeball.pytest_plugin", "-p", "pytest_asyncio.plugin"),
    *("-o", "asyncio_default_fixture_loop_scope=function"),
    *("-W", "ignore::pytest.PytestAssertRewriteWarning"),
)


def steps(page: Path) -> Iterator[tuple[str, str, str]]:
    """Yield ("save", file, its whole text) and ("python" or "pytest", file, output), in order."""
    files: dict[str, str] = {}
    for _, language, indented in BLOCK.findall(page.read_text("utf-8")):
        text = textwrap.dedent(indented)
        if language == "console":
            yield from COMMAND.findall(text)
            continue
        label = LABEL.match(text)
        assert label, f"{page.name}: start this sample with its file, as in `# tasks.py`:\n{text}"
        name, is_continued = label.groups()
        files[name] = f"{files[name]}\n\n{text}" if is_continued else text
        yield "save", name, files[name]


def files_of(page: Path) -> dict[str, str]:
    """Return the files that a reader has at the end of a page."""
    return {name: text for action, name, text in steps(page) if action == "save"}


def save(files: dict[str, str], directory: Path) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, "utf-8")


def import_apps(files: list[str]) -> list:
    """Import the files again, without a cluster, and return their apps."""
    from timeball import App

    names = [file.removesuffix(".py").replace("/", ".") for file in files]
    for name in names:
        sys.modules.pop(name, None)
    importlib.invalidate_caches()
    values = [value for name in names for value in vars(importlib.import_module(name)).values()]
    return list(dict.fromkeys(value for value in values if issubclass(type(value), App)))


def run_script(name: str, apps: list, shown: str) -> None:
    from timeball.client.runtime.mistakes_in_tests import reporting_to_test
    from timeball.testing import SyncVirtualCluster

    output = io.StringIO()  # what tasks print is in the worker's terminal
    with (
        mock.patch.dict(os.environ, TIMEBALL_STORE="dev-store"),  # as `timeball dev` has one
        reporting_to_test(has_workers=True),  # a retry would hide a warning in a task
        SyncVirtualCluster(tasks=apps, patience_s=60, check_replays=True),
    ):
        runpy.run_path(name, {"print": partial(print, file=output)}, "__main__")
    pattern = ".*".join(map(re.escape, shown.split("…")))
    assert re.fullmatch(pattern, output.getvalue(), re.DOTALL), f"{name}:\n{output.getvalue()}"


def run(page: Path) -> None:
    """Import each version of each module, and run the commands. Each script has a new cluster."""
    commands = {name for action, name, _ in steps(page) if action != "save"}
    modules: list[str] = []
    apps = []
    for action, name, text in steps(page):
        if action == "save":
            save({name: text}, Path())
            if name not in commands:
                assert not name.startswith("test_"), f"the page never runs `$ pytest {name}`"
                modules = list(dict.fromkeys([*modules, name]))
                apps = import_apps(modules)
        elif action == "python":
            run_script(name, apps, text)
        else:
            import pytest

            sys.modules.pop(Path(name).stem, None)
            assert pytest.main([name, *PYTEST_OPTIONS]) == 0


if __name__ == "__main__":
    sys.path.insert(0, "")
    sys.dont_write_bytecode = True  # a file may change twice within a second
    run(Path(sys.argv[1]))
