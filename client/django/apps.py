"""The Django application, which provides the management command and checks the address."""

from collections.abc import Iterator
from typing import Any

from django.apps import AppConfig
from django.core import checks

from timeball.client.api import connection
from timeball.client.runtime import django_project
from timeball.client.runtime.child_processes import inherited
from timeball.client.runtime.directory_layout import is_directory

IN_TESTS = "timeball_django_tests"
"""What `manage.py test` passes on to the processes of `--parallel`, which run no command."""


class TimeballConfig(AppConfig):
    """Gives the application a label other than "django"."""

    name = "timeball.client.django"
    label = "timeball"
    verbose_name = "Timeball"

    def ready(self) -> None:
        checks.register(_check_address)
        if inherited(IN_TESTS):
            from timeball.client.outbox.adapters.django_test_cases import treat_atomic_as_commit

            treat_atomic_as_commit()


def _check_address(**_: Any) -> Iterator[checks.CheckMessage]:
    try:
        connection.fallback_urls()
    except ValueError as error:
        yield checks.Error(str(error), id="timeball.E005")
    misnamed = django_project.setting("URLS")
    if isinstance(misnamed, str) and is_directory(misnamed):
        yield checks.Warning(
            "Timeball does not read the setting URLS; name it TIMEBALL_URLS", id="timeball.W001"
        )
