"""Settings of a project with Sentry, which writes its events to the file in `EVENTS`."""

import json
import logging
import os

import sentry_sdk
from sentry_sdk.integrations.atexit import AtexitIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from timeball.client.sentry import TimeballIntegration


class FileTransport(Transport):
    """Writes events only when it is flushed."""

    def __init__(self):
        super().__init__()
        self.events = []

    def capture_envelope(self, envelope):
        self.events += filter(None, [envelope.get_event()])

    def flush(self, timeout, callback=None):
        with open(os.environ["EVENTS"], "a") as file:
            while self.events:
                print(json.dumps(self.events.pop(0)), file=file)


sentry_sdk.init(
    dsn="http://key@127.0.0.1/1",
    transport=FileTransport(),
    integrations=[TimeballIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    disabled_integrations=[AtexitIntegration()],
    auto_enabling_integrations=False,
)

SECRET_KEY = "test"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
INSTALLED_APPS = ["django_tasks", "timeball.client.django"]
TASKS = {"default": {"BACKEND": "timeball.client.django.TimeballBackend", "QUEUES": ["hooked"]}}
