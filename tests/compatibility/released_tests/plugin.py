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


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, object, object]:
    """A newer warning about one parameter must not keep a whole file from running."""
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        return (yield)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the selected tests, and mark those that are expected to fail."""
    selected, expected = set(PLAN["selected"]), PLAN["expected_failures"]
    kept, others = [], []
    for item in items:
        function = item.nodeid.partition("[")[0]
        (kept if function in selected else others).append(item)
        if reason := expected.get(item.nodeid) or expected.get(function):
            item.add_marker(pytest.mark.xfail(reason=reason))
    config.hook.pytest_deselected(items=others)
    items[:] = kept
