"""The `timeball_worker` management command, and a backend for Django's Tasks API.

    INSTALLED_APPS = [..., "timeball.client.django"]
    TASKS = {"default": {"BACKEND": "timeball.client.django.TimeballBackend"}}  # optional

Needs the `django` extra; see docs/guides/django.md.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from timeball.client.django.named_limits import limited

if TYPE_CHECKING:
    from timeball.client.django.backend import TimeballBackend
else:

    def __getattr__(name: str) -> object:
        """Import the backend on first use: a project without one may not have the Tasks API."""
        if name != "TimeballBackend":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module(f"{__name__}.backend").TimeballBackend


__all__ = ["TimeballBackend", "limited"]
