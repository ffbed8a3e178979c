"""The tasks that the contract tests enqueue."""

import asyncio
import os
import time

import django
from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.db import connection

import timeball.client

if django.VERSION < (6,):
    from django_tasks import signals, task
else:
    from django.tasks import signals, task

QUEUE = settings.QUEUE
SIGNALS = []
ORDER = []


def record(signal, sender, task_result, **_):
    name = "started" if signal is signals.task_started else "finished"
    SIGNALS.append([task_result.id, name, sender.__name__, str(task_result.status)])


signals.task_started.connect(record)
signals.task_finished.connect(record)


class OutOfStock(Exception):
    pass


def query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


@task(queue_name=QUEUE)
def echo(*args, **kwargs):
    return args, kwargs


@task(queue_name=QUEUE)
def fail():
    raise OutOfStock("no tea")


@task(queue_name=QUEUE)
async def fail_async():
    raise OutOfStock("no coffee")


@task(queue_name=QUEUE)
def return_an_object():
    return object()


@task(queue_name=QUEUE)
async def sleep(seconds):
    await asyncio.sleep(seconds)


@task(queue_name=QUEUE, takes_context=True)
def third_time(context):
    if context.attempt < 3:
        raise OutOfStock
    result = context.task_result
    return [result.id, str(result.status), len(result.errors), result.worker_ids]


@task(queue_name=QUEUE)
def signals_of(result_id):
    return [entry[1:] for entry in SIGNALS if entry[0] == result_id]


@task(queue_name=QUEUE)
def wait_for_file(path):
    while not os.path.exists(path):
        time.sleep(0.01)


@task(queue_name=QUEUE)
def append(value):
    ORDER.append(value)
    return ORDER


@task(queue_name=QUEUE)
def run_sql(sql):
    return query(sql)


@task(queue_name=QUEUE)
async def run_sql_async(sql):
    return await sync_to_async(query)(sql)


@timeball.client.task(queue=QUEUE, run_in="process")
def native_in_process() -> bool:
    return apps.ready and query("select true")
