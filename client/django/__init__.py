"""A backend for Django's Tasks API, and the `timeball_worker` management command.

    INSTALLED_APPS = [..., "timeball.client.django"]
    TASKS = {"default": {"BACKEND": "timeball.client.django.TimeballBackend"}}

Needs the `django` extra; see docs/guides/django.md.
"""

from timeball.client.django.backend import TimeballBackend

__all__ = ["TimeballBackend"]
