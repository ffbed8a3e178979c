"""A pytest plugin that `run.py` copies beside a release's tests, with the plan for them."""

from __future__ import annotations

import json
import pkgutil
import sys
import warnings
from collections.abc import Generator
from pathlib import Path
from unittest.mock import MagicMock

import pytest

PLAN = json.loads(Path(__file__).with_suffix(".json").read_text("utf-8"))
FILES = {Path(test.partition("::")[0]).resolve() for test in PLAN["selected"]}
PATHS = FILES | {directory for file in FILES for directory in file.parents}


def _replace_if_gone(path: str) -> object:
    """Let a file import an internal name that is gone. No selected test uses that name."""
    try:
        return pkgutil.resolve_name(path)
    except (AttributeError, ImportError):
        parent, _, name = path.rpartition(".")
        placeholder = sys.modules[path] = MagicMock(name=path)
        setattr(_replace_if_gone(parent), name, placeholder)
        return placeholder


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    for path in PLAN["internal_imports"]:
        _replace_if_gone(path)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Naming the files instead would also collect those that a release skips on this Python."""
    return None if collection_path.resolve() in PATHS else True


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, object, object]:
    """A newer warning about one parameter must not keep a whole file from running."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the selected tests, and mark those that are expected to fail."""
    selected, expected = set(PLAN["selected"]), PLAN["expected_failures"]
    kept, others = [], []
    for item in items:
        function = item.nodeid.partition("[")[0]
        (kept if function in selected else others).append(item)
        if reason := expected.get(item.nodeid) or expected.get(function):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
        if pattern := PLAN["ignored_warnings"].get(function):
            item.add_marker(pytest.mark.filterwarnings(f"ignore:{pattern}"))
    collected = {item.nodeid.partition("[")[0] for item in kept}
    cases = {item.nodeid for item in kept if not item.get_closest_marker("slow")}
    unused = expected.keys() - cases - {case.partition("[")[0] for case in cases}
    if unknown := sorted(test for test in unused if test.partition("[")[0] in collected):
        raise pytest.UsageError(f"listed tests are not run: {', '.join(unknown)}")
    config.hook.pytest_deselected(items=others)
    items[:] = kept
