"""Commits orders from many processes, alternating between a plain INSERT and an enqueue.

Arguments: the number of processes, of rounds, and the seconds of each half of a round. It prints
the commits per second of each half, after one more round to warm up.
"""

import multiprocessing
import os
import sys
import time

import psycopg
from outbox_shop import confirm

GAP_S = 0.5
"""Lets the relay and the worker finish, so that they do not slow the plain half down."""


def insert(connection, order):
    connection.execute("INSERT INTO plain_jobs (body) VALUES (%s)", [f"confirm {order}"])


def enqueue(connection, order):
    confirm.using(connection).enqueue(order)


def write(start_s, rounds, half_s):
    counts = []
    with psycopg.connect(os.environ["DATABASE"]) as connection:
        for number, way in enumerate([insert, enqueue] * (1 + rounds)):
            begin_s = start_s + number * (half_s + GAP_S)
            time.sleep(max(begin_s - time.monotonic(), 0))
            count = 0
            while time.monotonic() < begin_s + half_s:
                connection.execute("INSERT INTO orders VALUES (%s)", [count])
                way(connection, count)
                connection.commit()
                count += 1
            counts.append(count)
    return counts[2:]


if __name__ == "__main__":
    writers, rounds, half_s = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
    with multiprocessing.get_context("fork").Pool(writers) as pool:
        counts = pool.starmap(write, [(time.monotonic() + 1, rounds, half_s)] * writers, 1)
    print(*(sum(half) / half_s for half in zip(*counts, strict=True)))
