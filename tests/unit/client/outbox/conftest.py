"""An application with an outbox in SQLite, and a virtual cluster that serves two queues."""

import sqlite3
from contextlib import closing

import pytest

from timeball.client import App, Outbox
from timeball.client.outbox.sender import Sender
from timeball.client.outbox.table import OutboxTable
from timeball.client.testing import SyncVirtualCluster


class Shop:
    def __init__(self, cluster, connection, outbox, link):
        self.cluster, self.client = cluster, cluster.client()
        self.connection, self.outbox, self.table = connection, outbox, OutboxTable(link)
        self.app = App("shop", queue="mail", outbox=outbox)

        @self.app.task
        def send(number: int, text: str = "") -> int:
            return number

        self.send = send

    def commit(self, number, **options):
        """Enqueue in a transaction of its own."""
        with self.connection:
            return self.send.with_options(**options).using(self.connection).enqueue(number)

    def sender(self, client=None):
        return Sender(self.table, client or self.client)

    def numbers(self):
        """The argument of each job, oldest first."""
        return [job.payload["args"]["number"] for job in self.client.jobs()][::-1]

    def states(self):
        rows = self.connection.execute("SELECT state FROM timeball_outbox ORDER BY id")
        return [state for (state,) in rows]


@pytest.fixture
def shop(tmp_path):
    def connect():
        connection = sqlite3.connect(tmp_path / "shop.db")
        connection.execute("PRAGMA synchronous = off")
        return connection

    outbox = Outbox(connect)
    outbox.create_tables()
    with (
        SyncVirtualCluster(queues=["mail", "bills"]) as cluster,
        closing(connect()) as connection,
        closing(outbox.database.connect()) as link,
    ):
        cluster._redirect.relay = lambda: False  # these tests decide when rows are relayed
        yield Shop(cluster, connection, outbox, link)
