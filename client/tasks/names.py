"""The names of an app's tasks, which are the same in every process that imports them."""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from timeball.client.messages import MAX_TASK_NAME
from timeball.client.workflows.steps import record_aliases

_SCRIPTS = ("__main__", "__mp_main__")


def qualified_name(function: Callable[..., object], app: str) -> str:
    """Return `MODULE.FUNCTION`. A name that is too long keeps its end, after a hash."""
    named = function if hasattr(function, "__qualname__") else type(function)
    module = _importable_name(named.__module__) or app
    name = f"{module}.{named.__qualname__.replace('.<locals>', '')}"
    if len(name) <= MAX_TASK_NAME:
        return name
    digest = hashlib.blake2b(name.encode(), digest_size=4).hexdigest()
    return f"{digest}-{name[len(digest) + 1 - MAX_TASK_NAME :]}"


def checked_aliases(name: str, aliases: Sequence[str]) -> tuple[str, ...]:
    """Return a task's aliases, and record them for workflows. Raises TypeError or ValueError."""
    if isinstance(aliases, str):
        raise TypeError(f"task {name!r}: aliases takes a list, such as [{aliases!r}]")
    for alias in aliases:
        if not isinstance(alias, str) or not alias:
            raise ValueError(f"task {name!r}: an alias must be a task name, got {alias!r}")
    if aliases:
        record_aliases((name, *aliases))
    return tuple(alias for alias in dict.fromkeys(aliases) if alias != name)


def _importable_name(module: str) -> str | None:
    """Return the name under which other programs import a module; None if it has no file."""
    if module not in _SCRIPTS:
        return module
    script = sys.modules.get(module)
    spec = getattr(script, "__spec__", None)
    if spec is not None and spec.name not in _SCRIPTS:  # python -m
        return str(spec.name)
    file = getattr(script, "__file__", None)
    if not file or file.startswith("<"):
        return None
    path = Path(file).absolute()
    parts = [path.stem]
    while ((path := path.parent) / "__init__.py").is_file() and path.name:
        parts.insert(0, path.name)
    return ".".join(parts)
