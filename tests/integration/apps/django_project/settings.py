"""A project for the contract tests. Its database is the PostgreSQL server in `DATABASE`."""

import os

_database = dict(part.split("=") for part in os.environ["DATABASE"].split())

SECRET_KEY = "test"
TIME_ZONE = "Asia/Tokyo"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _database["dbname"],
        "USER": _database["user"],
        "HOST": _database["host"],
        "CONN_MAX_AGE": 600,
    }
}
DATABASES["second"] = dict(DATABASES["default"])
INSTALLED_APPS = ["jobs", "timeball.client.django"]
TASKS_API = os.environ.get("TASKS_API", "django.tasks")
if TASKS_API == "django_tasks":
    INSTALLED_APPS.append("django_tasks")

QUEUE = os.environ["QUEUE"]
_backend = {
    "BACKEND": "timeball.client.django.TimeballBackend",
    "QUEUES": [QUEUE, f"{QUEUE}-other"],
}
TASKS = {
    "default": _backend,
    "on_commit": {**_backend, "OPTIONS": {"ENQUEUE_ON_COMMIT": True}},
    "at_once": {**_backend, "OPTIONS": {"ENQUEUE_ON_COMMIT": False}},
    "dummy": {**_backend, "BACKEND": f"{TASKS_API}.backends.dummy.DummyBackend"},
    "retrying": {**_backend, "OPTIONS": {"RETRY": {"max_attempts": 3, "initial_ms": 1}}},
    "limited": {**_backend, "OPTIONS": {"RETRY": {"max_attempts": 1}, "TIMEOUT_MS": 200}},
}
