"""Keeps the import paths of earlier releases working after their modules have moved."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "aliases": "compatibility.import_paths",
    "blocking": "api.sync_client",
    "celery_names": "definitions.celery_names",
    "client": "api.client",
    "context": "handlers.context",
    "current": "api.current",
    "destination": "outbox.destination",
    "django_project": "runtime.django_project",
    "durable.requests": "durable.methods.requests",
    "failover": "transport.failover",
    "handlers.durable": "durable",
    "handlers.durable.errors": "durable.errors",
    "handlers.durable.methods": "handlers.durable_methods",
    "handlers.durable.suspension": "handlers.durable_methods",
    "handlers.limits": "handlers.soft_timeout",
    "handlers.limits.soft_timeouts": "handlers.soft_timeout.delivery",
    "headers": "definitions.headers",
    "limits": "definitions.named_limits",
    "logs": "runtime.logs",
    "messages.attention": "messages.cluster",
    "messages.bulk.requests": "messages.bulk",
    "messages.bulk.views": "messages.bulk",
    "messages.changes": "messages.job_updates",
    "messages.dead": "messages.dead_letters",
    "messages.durable.checkpoints": "messages.durable",
    "messages.durable.inspection": "messages.durable",
    "messages.fields": "messages.base",
    "messages.limits": "messages.named_limits",
    "older_servers": "compatibility.older_servers",
    "processes": "handlers.process_pool",
    "running": "runtime.running",
    "schedule_rules": "definitions.schedule_rules",
    "sensitive": "definitions.sensitive",
    "surroundings": "api.base",
    "task_arguments": "tasks.arguments",
    "testing.blocking": "testing.sync_cluster",
    "times": "definitions.times",
}
"""The old and current name of each moved module that programs may have imported."""
_ROOT = "timeball.client."
_STORED_AS = {
    _ROOT + MOVED[old]: _ROOT + old
    for old in ("durable.requests", "handlers.limits.soft_timeouts", "times")
}
"""The moved modules whose exceptions are stored by name, which older workers must find too."""


def stored_module(cls: type) -> str:
    """Return the module name under which a class is stored. It stays when the module moves."""
    return _STORED_AS.get(cls.__module__, cls.__module__)


def current_name(module: str) -> str:
    """Return the full name that a module has today. Any module's name may be given."""
    old = module.removeprefix(_ROOT)
    return _ROOT + MOVED[old] if old != module and old in MOVED else module


class _OldNames:
    """Finds and loads an old module name: it imports the module that replaced it."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        return ModuleSpec(name, self) if current_name(name) != name else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, placeholder: ModuleType) -> None:
        sys.modules[placeholder.__name__] = import_module(current_name(placeholder.__name__))


# First, or an old name within a moved package would load a second copy of its module.
sys.meta_path.insert(0, _OldNames())


def import_all(package: str) -> None:
    """Import the old module names within `package`, so that they are also its attributes."""
    for old in MOVED:
        if (name := _ROOT + old).startswith(f"{package}."):
            parent, _, child = name.rpartition(".")
            sys.modules[name] = module = import_module(current_name(name))
            setattr(sys.modules[parent], child, module)
