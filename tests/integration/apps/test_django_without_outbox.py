"""The advice for an enqueue inside a transaction, on a database that cannot have an outbox."""

import subprocess
import sys

PROJECT = """
import sys, warnings, django
from django.conf import settings

API = "django_tasks" if django.VERSION < (6,) else "django.tasks"
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["timeball.client.django"],
    TASKS={"default": {"BACKEND": "timeball.client.django.TimeballBackend"}},
)
django.setup()

from django.db import connection, transaction
from timeball import App, Cron
from timeball.testing import RecordingCluster

connection.vendor = "mysql"  # all that Timeball reads of the backend, also for MariaDB

@App("shop").task
def send() -> None: ...

@__import__(API, fromlist=["task"]).task
def mail() -> None: ...

def warnings_of(*calls):
    with warnings.catch_warnings(record=True) as caught, RecordingCluster(), transaction.atomic():
        warnings.simplefilter("always")
        for call in calls:
            call()
    return [str(each.message) for each in caught if "transaction" in str(each.message)]

def put():
    send.put_schedule("daily", Cron("0 9 * * *"))

print(*warnings_of(send.enqueue, put, mail.enqueue), sep="\\n")
settings.TIMEBALL_OUTBOX_DATABASES = []
assert not warnings_of(lambda: send.enqueue(), lambda: put())
"""


def test_advice_on_mariadb_names_no_outbox_and_can_be_followed():
    output = subprocess.check_output([sys.executable, "-c", PROJECT], text=True, timeout=100)
    enqueue, schedule, django_task = (line.split("; ", 1)[1] for line in output.splitlines())
    assert enqueue.startswith("enqueue in transaction.on_commit")
    assert schedule.startswith("set TIMEBALL_OUTBOX_DATABASES = []")
    assert django_task.startswith("set ENQUEUE_ON_COMMIT")
