"""The tasks that the contract tests enqueue."""

import asyncio
import os
import threading
import time
from fractions import Fraction

from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core.cache import caches
from django.db import connection, transaction
from django.urls import get_urlconf, set_urlconf
from django.utils import timezone, translation

import timeball.client
from timeball import App

if apps.is_installed("django_tasks"):
    from django_tasks import signals, task
else:
    from django.tasks import signals, task

QUEUE = settings.QUEUE
SIGNALS = []
ORDER = []
AT_STARTUP = []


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


@task(queue_name=QUEUE, takes_context=True)
def own_id(context):
    return context.task_result.id


@task(queue_name=QUEUE)
async def interrupt():
    raise KeyboardInterrupt


@task(queue_name=QUEUE)
def cancel():
    raise asyncio.CancelledError


@task(queue_name=QUEUE)
async def cancel_async():
    child = asyncio.create_task(asyncio.sleep(60))
    child.cancel()
    await child


@timeball.client.task(queue=QUEUE, soft_timeout_ms=100)
async def native_past_its_limit() -> str:
    released = threading.Event()
    try:
        await sync_to_async(released.wait)()
    except timeball.client.SoftTimeout:
        released.set()
        return await sync_to_async(query)("select 'cleaned up'")
    return "finished"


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


@task(queue_name=QUEUE)
def leave_a_transaction_open():
    transaction.atomic().__enter__()


@task(queue_name=QUEUE, backend="dummy")
def of_another_backend():
    return "ran"


def read_and_change_state():
    found = [
        hasattr(caches["default"], "used"),
        translation.get_language(),
        timezone.get_current_timezone_name(),
        get_urlconf(),
    ]
    caches["default"].used = True
    translation.activate("de")
    timezone.activate("Europe/Berlin")
    set_urlconf("other.urls")
    return found


@task(queue_name=QUEUE)
def state():
    return read_and_change_state()


@task(queue_name=QUEUE)
async def state_async():
    return read_and_change_state()


@timeball.client.on_startup
def start_up():
    read_and_change_state()
    AT_STARTUP.append(query("select 7"))


@task(queue_name=QUEUE)
def at_startup():
    return AT_STARTUP


@timeball.client.task(queue=QUEUE, run_in="process")
def native_in_process() -> bool:
    return apps.ready and query("select true")


App("jobs").codec(Fraction, str, Fraction)
