"""A Django task, a task whose process times out, and an async task with hooks that run queries."""

import time

from django.db import connection
from django.utils import translation
from django_tasks import task

from timeball.client import App, Retry

app = App("hooked", queue="hooked", retry=Retry(max_attempts=1))


@task(queue_name="hooked")
def of_django():
    raise LookupError("no tea")


@app.task(run_in="process", timeout_ms=2_500)
def hang() -> None:
    time.sleep(60)


@app.task
async def language() -> str:
    return translation.get_language()


@language.before_run
def activate(run):
    with connection.cursor() as cursor:
        translation.activate(cursor.execute("SELECT %s", [run.headers["language"]]).fetchone()[0])
