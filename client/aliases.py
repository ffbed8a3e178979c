"""Keeps the import paths of earlier releases working after their modules have moved."""

from __future__ import annotations

import sys
from importlib import import_module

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


def install(package: str) -> None:
    """Make each old module name in `package` import the module that replaced it."""
    for old, current in MOVED[package].items():
        module = import_module(f"{package}.{current}")
        sys.modules[f"{package}.{old}"] = module
        setattr(sys.modules[package], old, module)
