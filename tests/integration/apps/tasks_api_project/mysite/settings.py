"""The tests add their cluster and queue."""

from pathlib import Path

DEBUG = True
SECRET_KEY = "for development only"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": Path.cwd() / "db.sqlite3"},
}

INSTALLED_APPS = ["shop", "timeball.client.django"]

# Without the option URLS, the backend reads TIMEBALL_URLS, or uses the addresses of `timeball dev`.
TASKS = {
    "default": {
        "BACKEND": "timeball.client.django.TimeballBackend",
        "OPTIONS": {"ENQUEUE_ON_COMMIT": True},
    }
}
