"""Keeps the import paths of earlier releases working after their modules have moved."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "timeball.client": {
        "blocking": "api.sync_client",
        "client": "api.client",
        "context": "handlers.context",
        "failover": "transport.failover",
        "processes": "handlers.process_pool",
        "surroundings": "api.environment",
        "task_arguments": "tasks.arguments",
    },
    "timeball.client.messages": {
        "changes": "job_updates",
        "dead": "dead_letters",
        "fields": "base",
    },
    "timeball.client.testing": {"blocking": "sync_cluster"},
}
"""For each package, the old and current name of each moved module that defined a public class."""


class _OldNames:
    """Finds and loads an old module name: it imports the module that replaced it."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        package, _dot, old = name.rpartition(".")
        return ModuleSpec(name, self) if old in MOVED.get(package, ()) else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        package, _, old = placeholder.__name__.rpartition(".")
        sys.modules[placeholder.__name__] = import_module(f"{package}.{MOVED[package][old]}")


sys.meta_path.append(_OldNames())


def import_all(package: str) -> None:
    """Import the old module names of `package`, so that they are also its attributes."""
    for old in MOVED[package]:
        import_module(f"{package}.{old}")
