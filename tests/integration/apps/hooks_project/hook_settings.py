"""A project that has neither a `TASKS` setting nor the backport of Django's Tasks API."""

import os
import sys

from psycopg.conninfo import conninfo_to_dict

sys.modules["django_tasks"] = None

_database = conninfo_to_dict(os.environ["DATABASE"])
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _database["dbname"],
        "HOST": _database["host"],
        "USER": _database["user"],
    }
}
INSTALLED_APPS = ["timeball.client.django"]
