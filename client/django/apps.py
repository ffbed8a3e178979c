"""The Django application, which provides the management command."""

from django.apps import AppConfig


class TimeballConfig(AppConfig):
    """Gives the application a label other than "django"."""

    name = "timeball.client.django"
    label = "timeball"
    verbose_name = "Timeball"
