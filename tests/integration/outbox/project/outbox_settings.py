"""A project with an outbox in PostgreSQL and another in SQLite."""

import os

_database = dict(part.split("=") for part in os.environ["DATABASE"].split())

SECRET_KEY = "test"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _database["dbname"],
        "USER": _database["user"],
        "HOST": _database["host"],
    },
    "local": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": "local.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},
    },
    "plain": {"ENGINE": "django.db.backends.sqlite3", "NAME": "plain.sqlite3"},
}
INSTALLED_APPS = ["timeball.client.django", "timeball.client.django.outbox"]
TIMEBALL_OUTBOX_DATABASES = ["default", "local"]
TASKS = {
    "default": {
        "BACKEND": "timeball.client.django.TimeballBackend",
        "QUEUES": [os.environ["QUEUE"]],
        "OPTIONS": {"ENQUEUE_ON_COMMIT": True},
    }
}
