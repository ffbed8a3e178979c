"""A project whose customers are tenants, with an outbox in PostgreSQL."""

import os

_database = dict(part.split("=") for part in os.environ["DATABASE"].split())

SECRET_KEY = "test"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _database["dbname"],
        "USER": _database["user"],
        "HOST": _database["host"],
    }
}
INSTALLED_APPS = ["timeball.client.django", "timeball.client.django.outbox"]
