"""`manage.py test`, in which a call to a real cluster fails, as Django keeps mails in the test."""

from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import find_commands, load_command_class

from timeball.client.django.apps import IN_TESTS
from timeball.client.outbox.adapters.django_test_cases import treat_atomic_as_commit
from timeball.client.runtime.child_processes import passing_on
from timeball.client.transport import guards


def _replaced_command() -> Any:
    """Return the class that would be the command without this module, such as a project's own."""
    configs = list(apps.get_app_configs())
    # Django takes a command from the first app that has it.
    later = configs[configs.index(apps.get_app_config("timeball")) + 1 :]
    owners = [x.name for x in later if "test" in find_commands(str(Path(x.path, "management")))]
    return type(load_command_class(owners[0] if owners else "django.core", "test"))


class Command(_replaced_command()):  # type: ignore[misc]
    """Runs the tests with real clusters forbidden; see `allow_real_cluster`."""

    def handle(self, *args: Any, **options: Any) -> Any:
        treat_atomic_as_commit()  # also for a test that means to reach a real cluster
        with guards.forbidding(), passing_on(IN_TESTS, True):
            return super().handle(*args, **options)
