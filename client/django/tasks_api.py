"""The project's Tasks API: `django.tasks`, or its backport `django_tasks`.

The backport is used if it is in `INSTALLED_APPS`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import django_tasks as root
    from django_tasks import base, exceptions, signals
    from django_tasks.backends import base as backends
    from django_tasks.utils import normalize_json
else:
    try:
        from django.conf import settings

        _backport = settings.configured and "django_tasks" in settings.INSTALLED_APPS
        root = import_module("django_tasks" if _backport else "django.tasks")
    except ModuleNotFoundError as error:
        raise ModuleNotFoundError(
            f"timeball.client.django needs Django 6.1 or newer ({error})",
            name=error.name,
        ) from error
    base, exceptions, signals, backends = (
        import_module(f"{root.__name__}.{name}")
        for name in ("base", "exceptions", "signals", "backends.base")
    )
    normalize_json = base.normalize_json

__all__ = ["backends", "base", "exceptions", "normalize_json", "root", "signals"]
