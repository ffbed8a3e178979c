"""The application's configuration and system check."""

from typing import Any

from django.apps import AppConfig
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from timeball.client.outbox.adapters import django as adapter


class OutboxConfig(AppConfig):
    """An application of its own, so that a project without an outbox has nothing to migrate."""

    name = adapter.APP
    label = "timeball_outbox"
    verbose_name = "Timeball outbox"

    def ready(self) -> None:
        checks.register(_check_databases)


def _check_databases(**_: Any) -> list[checks.CheckMessage]:
    try:
        for alias in adapter.aliases():
            adapter.check_vendor(alias)
    except ImproperlyConfigured as error:
        return [checks.Error(str(error), id="timeball.E004")]
    return []
