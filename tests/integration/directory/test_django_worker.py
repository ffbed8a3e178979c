"""A bare `Worker` in a Django program, with async tasks on SQLite."""

import pytest

PROGRAM = """
import asyncio, threading, time
from datetime import timedelta

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
)
django.setup()
from django.db import connection, transaction

from timeball import App, Retry, configure, current_execution
from timeball.client import Worker

configure("dir:data/jobs")
app = App("shop", retry=Retry(max_attempts=1))
connection.cursor().execute("CREATE TABLE stock AS SELECT 0 AS count")
connection.close()

def count():
    return connection.cursor().execute("SELECT count FROM stock").fetchone()[0]

@sync_to_async
@transaction.atomic
def increment():
    before = count()
    time.sleep(0.01)
    connection.cursor().execute("UPDATE stock SET count = %s", [before + 1])

@app.task
async def add() -> None:
    await increment()

async def counted(context, call_next):
    await increment()
    return await call_next(context)

async def results(task, jobs):
    return [await job.result() for job in [await task.aenqueue() for _ in range(jobs)]]
"""


@pytest.mark.parametrize(
    ("middleware", "run", "total"),
    [("", "asyncio.run(main())", 20), ("counted", "async_to_sync(main)()", 40)],
)
def test_concurrent_transactions_find_no_locked_database(product, middleware, run, total):
    main = f"""
async def main():
    async with Worker(tasks=app, middleware=[{middleware}]):
        for job in await asyncio.gather(*(add.aenqueue() for _ in range(20))):
            await job.result()
    print(await sync_to_async(lambda: connection.connection)(), await sync_to_async(count)())

{run}
"""
    assert product.python("-c", PROGRAM + main, TIMEBALL_URLS="") == f"None {total}\n"


def test_broken_connection_is_replaced_and_one_in_use_stays_open(product):
    main = """
@app.task
async def add_and_break() -> None:
    await increment()
    await sync_to_async(lambda: connection.connection.close())()

@app.task
async def add_after_a_wait() -> None:
    await current_execution().sleep("wait", timedelta(milliseconds=1))
    await increment()

@app.task
async def without_database() -> None: ...

async def main():
    async with Worker(tasks=app, concurrency=1) as worker:
        cursor = await sync_to_async(lambda: connection.cursor().execute("VALUES (7)"))()
        await results(add_after_a_wait, 2)
        print(await sync_to_async(cursor.fetchall)())
        await results(add_and_break, 3)

        released = threading.Event()
        blocker = asyncio.create_task(sync_to_async(released.wait)(60))
        for _ in range(2):  # `aenqueue` would ask the blocked thread for its transaction
            await (await without_database.submit(worker.client)).result()
        released.set()
        print(await blocker, await sync_to_async(count)())

asyncio.run(main())
"""
    assert product.python("-c", PROGRAM + main, TIMEBALL_URLS="") == "[(7,)]\nTrue 5\n"
