"""An application with an outbox in `DATABASE`. As a program, it places orders.

Its relays, and its threads that send their own rows, die or freeze of themselves at the worst
moments, which a random signal seldom hits.
"""

import os
import random
import signal
import sys
import time

import psycopg

from timeball.client import App, Outbox
from timeball.client.outbox.sender import Sender
from timeball.client.outbox.table import OutboxTable

FAULT_RATE = float(os.environ.get("FAULT_RATE", "0"))

app = App("shop", queue="orders", outbox=Outbox(os.environ["DATABASE"]))


@app.task
async def confirm(order: int) -> float:
    return time.monotonic()


def with_fault(method, number):
    def call(self, rows, *args, **kwargs):
        if rows and random.random() < FAULT_RATE:
            print("fault:", method.__name__, flush=True)
            os.kill(os.getpid(), number)
        return method(self, rows, *args, **kwargs)

    return call


if FAULT_RATE:
    OutboxTable.mark_sent = with_fault(OutboxTable.mark_sent, signal.SIGKILL)
if FAULT_RATE and __name__ != "__main__":  # the test would wait for a frozen submitter
    Sender._send = with_fault(Sender._send, signal.SIGSTOP)


def place_orders(last, pause_s):
    """Roll back every third transaction."""
    options = {"autocommit": True, "prepare_threshold": None}  # as PgBouncer needs
    with psycopg.connect(os.environ["DATABASE"], **options) as connection:
        while (order := connection.execute("SELECT nextval('numbers')").fetchone()[0]) <= last:
            with connection.transaction(force_rollback=order % 3 == 0):
                connection.execute("INSERT INTO orders VALUES (%s)", [order])
                confirm.using(connection).enqueue(order)
                time.sleep(pause_s)


if __name__ == "__main__":
    place_orders(int(sys.argv[1]), float(sys.argv[2]))
