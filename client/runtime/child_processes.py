"""Passes values to the processes that `multiprocessing` starts, which are no longer forked.

They travel beside its authentication key, so they reach every pool and all its descendants. The
environment would not do: a fork server keeps the one that it began with, and every other program
that a task runs could read an API key there.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
lazy from multiprocessing import current_process


@contextmanager
def passing_on(name: str, value: object) -> Iterator[None]:
    """Give a value to the processes that are created in the block. Blocks may end in any order.

    It must consist of built-in types, so that a process that never uses it imports nothing for it.
    """
    process: Any = current_process()
    # A new process gets a shallow copy of `_config`, so each value needs a key of its own.
    key = name, process.pid, id(value)
    process._config[key] = value
    try:
        yield
    finally:
        process._config.pop(key, None)


def inherited(name: str) -> Any:
    """Return the latest value that an ancestor of this process has passed on, or None."""
    # A process that `multiprocessing` has started has loaded this module.
    module: Any = sys.modules.get("multiprocessing")
    # Another thread may be in the middle of importing it.
    if not hasattr(module, "parent_process") or module.parent_process() is None:
        return None
    process = module.current_process()
    for key, value in reversed(process._config.copy().items()):
        if isinstance(key, tuple) and key[0] == name and key[1] != process.pid:
            return value
    return None
