"""Settings for development only."""

import os
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import timeball

TIMEBALL_URLS = Path(__file__).parent.parent / "data/jobs"  # unless the variable is set
timeball.configure(failover_wait=timedelta(seconds=3))  # an outage must not block the site

DEBUG = True
SECRET_KEY = "for development only"
TIME_ZONE = "UTC"
ROOT_URLCONF = "mysite.urls"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
MAILERS = {"default": {"BACKEND": "django.core.mail.backends.console.EmailBackend"}}
MIDDLEWARE = ["shop.request_ids.middleware"]

INSTALLED_APPS = [
    "shop",
    "timeball.client.django",  # manage.py timeball_worker
    "timeball.client.django.outbox",  # inside atomic(), a job is part of the transaction
]

DATABASES: dict[str, dict[str, Any]] = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": Path.cwd() / "db.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},  # concurrent transactions wait, not fail
    }
}
if name := os.environ.get("PGDATABASE"):  # psycopg reads PGHOST, PGUSER and PGPASSWORD itself
    DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql", "NAME": name}

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "filters": {"request_id": {"()": "shop.request_ids.LogFilter"}},
    "formatters": {"line": {"format": "%(levelname)s [%(request_id)s] %(name)s: %(message)s"}},
    "handlers": {
        "console": {
            "class": "logging.StreamHandler",
            "filters": ["request_id"],
            "formatter": "line",
        }
    },
    "loggers": {"shop": {"handlers": ["console"], "level": "INFO", "propagate": False}},
}

if os.environ.get("SENTRY_DSN") and sys.argv[1:2] != ["test"]:
    import sentry_sdk
    from sentry_sdk.integrations.django import DjangoIntegration

    from timeball.client.sentry import TimeballIntegration

    sentry_sdk.init(
        integrations=[DjangoIntegration(), TimeballIntegration()],
        # By default, each process imports every installed library that Sentry has an integration
        # for. That can delay a worker's start by many seconds.
        auto_enabling_integrations=False,
    )
