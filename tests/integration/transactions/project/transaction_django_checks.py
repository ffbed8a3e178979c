"""`run.transaction` with Django's databases. A test runs this in a process of its own."""

import os
from contextlib import suppress

import django
import pytest
from django.conf import settings
from django.core.management import call_command
from django.db import connections, models, transaction

from support.tasks.transactions import lose_checkpoint
from timeball.client import CheckpointError, current_execution, task
from timeball.client.fencing import postgres, sqlite
from timeball.testing import ImmediateCluster, SyncVirtualCluster

given = dict(part.split("=") for part in os.environ["DATABASE"].split())
server = {"NAME": given["dbname"], "USER": given["user"], "HOST": given["host"]}
settings.configure(
    INSTALLED_APPS=["timeball.client.django.outbox"],
    DATABASES={
        "default": {"ENGINE": "django.db.backends.postgresql", **server},
        "local": {"ENGINE": "django.db.backends.sqlite3", "NAME": "local.sqlite3"},
    },
)
django.setup()
call_command("migrate", verbosity=0)


class Entry(models.Model):
    class Meta:
        app_label = "bank"


def book(connection, divisor: int) -> int:
    return Entry.objects.using(connection.alias).create().pk // divisor


async def abook(connection, divisor: int) -> int:
    return (await Entry.objects.using(connection.alias).acreate()).pk // divisor


@task
async def in_loop(alias: str, function: str) -> int:
    with suppress(ZeroDivisionError):
        await current_execution().transaction("bad", alias, globals()[function], 0)
    return await current_execution().transaction("book", alias, globals()[function], 1)


@task
def in_thread(alias: str, function: str) -> int:
    with suppress(ZeroDivisionError):
        current_execution().sync.transaction("bad", alias, globals()[function], 0)
    return current_execution().sync.transaction("book", alias, globals()[function], 1)


@task
def nested(alias: str) -> None:
    with transaction.atomic(alias):
        current_execution().sync.transaction("book", alias, book, 1)


@task
def mail() -> None: ...


def enqueue_mail(_connection) -> None:
    mail.enqueue()


@task
async def with_outbox() -> None:
    await current_execution().transaction("book", "default", enqueue_mail)


lose_checkpoint(pytest.MonkeyPatch(), "book")
for alias, fencing in (("default", postgres), ("local", sqlite)):
    with connections[alias].schema_editor() as editor:
        editor.create_model(Entry)
        for statement in fencing.TABLES:
            editor.execute(statement, None)
    tasks, results = [in_loop, in_thread], []
    for cluster in (
        ImmediateCluster(retry=True, check_replays=True),
        SyncVirtualCluster(tasks=tasks, patience_s=60, check_replays=True),
    ):
        with cluster:
            results += [x.enqueue(alias, y).result() for x in tasks for y in ("book", "abook")]
    with ImmediateCluster(), pytest.raises(CheckpointError, match="outside atomic"):
        nested.enqueue(alias)
    assert results == sorted(Entry.objects.using(alias).values_list("pk", flat=True)), results
    print(alias, len(results))
with ImmediateCluster(retry=True, check_replays=True) as cluster:
    with_outbox.enqueue()
    cluster.assert_enqueued(mail)
