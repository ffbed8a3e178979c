"""The outbox beside PostgreSQL's locks, isolation levels and schemas, and behind PgBouncer."""

import asyncio
import os
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from pathlib import Path

import psycopg
import pytest
import sqlalchemy
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from support.api_keys import APP, READER, real_worker
from timeball.client import (
    App,
    Client,
    Idempotency,
    NotFound,
    Outbox,
    current_sync_client,
    use_client,
)
from timeball.client.messages import RowResult
from timeball.client.outbox import own_rows, relay
from timeball.client.outbox.sender import Sender
from timeball.client.outbox.table import NewRow, OutboxTable, inserts, now_ms
from timeball.client.transport.scopes import PerProcess

PROJECT = Path(__file__).with_name("project")
in_session_loop = pytest.mark.asyncio(loop_scope="session")


def echo_task(source):
    (outbox := Outbox(source)).create_tables()

    @App("shop", queue=f"outbox-{uuid.uuid4().hex}", outbox=outbox).task
    async def echo(text: str) -> str:
        return text

    return echo, outbox


def pretend_to_relay(outbox, client):
    """Take the lease for a relay of the client's cluster, which never polls."""
    name = "idle" + relay.name_suffix(client.connection_settings)
    with closing(outbox.database.connect()) as link:
        assert OutboxTable(link).take_lease(name, name)


def own_row_threads():
    return {each for each in threading.enumerate() if each.name == "timeball-own-rows"}


@pytest.fixture
def client(shared_cluster, monkeypatch):
    monkeypatch.setattr(own_rows, "_threads", PerProcess(dict))  # their number is limited
    with APP.sync_client(shared_cluster.urls) as client, use_client(client):
        yield client.stepped


def test_commit_notifies_nobody_because_that_would_lock_all_other_commits_out(database, client):
    echo, _ = echo_task(database)
    with psycopg.connect(database, autocommit=True) as connection:
        received = []
        connection.add_notify_handler(received.append)
        connection.execute("LISTEN timeball_outbox")
        echo.using(connection).enqueue("a")
        connection.execute("SELECT 1")
    assert received == []


def test_process_sends_its_own_row_once_it_has_committed(database, client):
    echo, outbox = echo_task(database)
    pretend_to_relay(outbox, client)
    with psycopg.connect(database) as connection:
        echo.using(connection).enqueue("rolled back")
        connection.rollback()
        job = echo.using(connection).enqueue("committed")
    created = outbox.created(job.job_id, wait_ms=30_000)
    with READER.sync_client(client.connection_settings.urls) as reader:
        found = reader.jobs(queue=echo.queue, consistency="strong")
        assert [each.job_id for each in found] == [created.job_id]


def test_a_large_argument_is_stored_only_once_its_row_has_committed(
    database, client, tmp_path, monkeypatch
):
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path))
    echo, outbox = echo_task(database)
    pretend_to_relay(outbox, client)
    with psycopg.connect(database) as connection:
        echo.using(connection).enqueue("r" * 5_000_000)
        connection.rollback()
        job = echo.using(connection).enqueue("c" * 5_000_000)
    created = outbox.created(job.job_id, wait_ms=30_000)
    with READER.sync_client(client.connection_settings.urls) as reader:
        payload = reader.job(created.job_id, consistency="strong").payload
        assert reader.load(payload["args"]["text"]) == "c" * 5_000_000
    assert len(list(tmp_path.iterdir())) == 1


@in_session_loop
async def test_async_process_sends_its_own_row(database, client):
    engine = create_async_engine("postgresql+psycopg://", connect_args=conninfo_to_dict(database))
    echo, outbox = echo_task(engine)
    pretend_to_relay(outbox, client)
    async with AsyncSession(engine) as session, session.begin():
        job = await echo.using(session).aenqueue("a")
    assert outbox.created(job.job_id, wait_ms=30_000).status == "created"
    await engine.dispose()


def test_sending_thread_ends_when_the_relay_has_stopped(database, client, monkeypatch):
    monkeypatch.setattr(own_rows, "_IDLE_S", 3_600)
    monkeypatch.setattr(own_rows, "_LOOK_S", 0.05)
    echo, outbox = echo_task(database)
    pretend_to_relay(outbox, client)
    others = own_row_threads()
    with psycopg.connect(database) as connection:
        echo.using(connection).enqueue("a")
        [thread] = own_row_threads() - others
        connection.execute("UPDATE timeball_outbox_relay SET holder = ''")
    thread.join(30)
    assert not thread.is_alive()


def test_only_the_relay_sends_a_row_with_a_cluster_wide_idempotency_key(database, client):
    echo, outbox = echo_task(database)
    pretend_to_relay(outbox, client)
    local = echo.with_options(idempotency_key="a", idempotency=Idempotency(scope="queue"))
    with psycopg.connect(database) as connection:
        first = local.using(connection).enqueue("a")
        echo.with_options(idempotency_key="b").using(connection).enqueue("b")
    outbox.created(first.job_id, wait_ms=30_000)
    assert outbox.status().pending == 1


def test_process_under_gevent_sends_its_own_rows(database, client):
    _, outbox = echo_task(database)
    pretend_to_relay(outbox, client)
    program = """if True:
        from gevent import monkey; monkey.patch_all()
        import gevent, logging, os, psycopg
        logging.basicConfig(level="INFO")
        from outbox_shop import app, confirm
        def order(number, commit):
            with psycopg.connect(os.environ["DATABASE"]) as connection:
                job = confirm.using(connection).enqueue(number)
                if not commit:
                    connection.rollback()
            return job
        _, kept = gevent.joinall([gevent.spawn(order, 1, False)]), gevent.spawn(order, 2, True)
        print(app.outboxes[0].created(kept.get().job_id, wait_ms=30_000).status)
    """
    with psycopg.connect(database) as connection:  # however long the program takes to start
        connection.execute("UPDATE timeball_outbox_relay SET seen_ms = seen_ms + 60000")
    variables = {"DATABASE": database, **APP.variables(client.connection_settings.urls)}
    variables["PYTHONPATH"] = str(PROJECT)
    command = [sys.executable, "-c", program]
    assert subprocess.check_output(command, cwd=PROJECT, env=os.environ | variables) == b"created\n"
    assert len(outbox.rows("sent")) == 1


def test_process_does_not_send_rows_that_belong_to_another_cluster(database, client):
    echo, outbox = echo_task(database)
    pretend_to_relay(outbox, Client("http://127.0.0.1:1"))
    before = set(threading.enumerate())
    with psycopg.connect(database) as connection:
        echo.using(connection).enqueue("a")
    assert set(threading.enumerate()) <= before


@in_session_loop
@pytest.mark.parametrize("library", ["psycopg", "sqlalchemy"])
async def test_nothing_is_left_on_the_connections_of_pgbouncer(library, pgbouncer, shared_cluster):
    engine = sqlalchemy.create_engine(
        "postgresql+psycopg://", connect_args=conninfo_to_dict(pgbouncer)
    )
    echo, _ = echo_task(pgbouncer if library == "psycopg" else engine)
    with psycopg.connect(pgbouncer, autocommit=True, prepare_threshold=None) as connection:
        async with APP.client(shared_cluster.urls) as client, real_worker(client, tasks=[echo]):
            for text in "abcdefg":
                job = await echo.using(connection).aenqueue(text)
                assert await job.result(wait_ms=30_000) == text
            assert await asyncio.to_thread(left_on_pool, pgbouncer) == []


def left_on_pool(address):
    """Open transactions, so that each has another of the server's connections."""
    left = []
    with ExitStack() as stack:
        for _ in range(6):
            one = stack.enter_context(psycopg.connect(address, prepare_threshold=None))
            left += one.execute("SELECT pg_listening_channels()")
            left += one.execute("SELECT statement FROM pg_prepared_statements")
    return left


def test_create_tables_does_not_wait_for_a_transaction_that_has_enqueued(database, client):
    echo, _ = echo_task(database)
    with psycopg.connect(database) as connection:
        echo.using(connection).enqueue("a")
        Outbox(f"{database} options=-clock_timeout=1000").create_tables()


def test_many_processes_may_create_the_tables_at_once(database):
    barrier = threading.Barrier(8)

    def connect():
        connection = psycopg.connect(database)
        barrier.wait()
        return connection

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(Outbox.create_tables, [Outbox(connect)] * 8))
    assert Outbox(database).status().pending == 0


def test_reading_the_outbox_fails_no_serializable_transaction(database, client):
    database += " options=-cdefault_transaction_isolation=serializable"
    echo, outbox = echo_task(database)
    with psycopg.connect(database) as one, psycopg.connect(database, autocommit=True) as other:
        other.execute("CREATE TABLE orders (number int)")
        one.execute("SELECT * FROM orders")
        other.execute("INSERT INTO orders VALUES (1)")
        outbox.relay()
        echo.using(one).enqueue("a")
    outbox.relay()
    assert len(outbox.rows("done")) == 1


def test_row_is_kept_while_its_job_is_unfinished(database, client):
    echo, outbox = echo_task(database)
    with psycopg.connect(database) as connection:
        waiting, cancelled = echo.using(connection).enqueue_many([("a",), ("b",)])
    outbox.relay()
    cancelled.cancel()
    with closing(outbox.database.connect()) as link:
        Sender(OutboxTable(link), current_sync_client()).mark_ended(now_ms())
        OutboxTable(link).prune(now_ms())
    assert echo.job(waiting.id).state() == "scheduled"
    with pytest.raises(NotFound):
        echo.job(cancelled.id)


def test_tenants_share_an_outbox_and_one_whose_own_has_no_relay_is_reported(
    database, client, caplog
):
    echo, shared = echo_task(database)
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("CREATE SCHEMA ann; CREATE SCHEMA bob")
        (own := Outbox(f"{database} options=-csearch_path=bob,public")).create_tables()
        with closing(shared.database.connect()) as link:
            OutboxTable(link).take_lease("a", "a")
        for path in ("ann, public", "bob, public"):
            connection.execute(f"SET search_path = {path}")
            echo.using(connection).enqueue(path)
        connection.execute("SET search_path = ann")
        with pytest.raises(psycopg.errors.UndefinedTable) as missing:
            echo.using(connection).enqueue("lost")
    assert (shared.status().pending, own.status().pending) == (1, 1)
    [warning] = caplog.messages
    assert "(search_path: bob, public)" in warning
    assert "search_path" in missing.value.__notes__[0]


def asyncpg_engine(address):
    """Configured for PgBouncer as SQLAlchemy documents."""
    given = conninfo_to_dict(address)
    options = {"host": given["host"], "port": int(given["port"]), "user": given["user"]}
    options["prepared_statement_name_func"] = lambda: f"__asyncpg_{uuid.uuid4()}__"
    url = f"postgresql+asyncpg:///{given['dbname']}"
    return create_async_engine(url, poolclass=sqlalchemy.NullPool, connect_args=options)


@contextmanager
def other_traffic(address):
    """Keep taking the server's connections, so that no client gets the same one twice."""
    stopped = threading.Event()

    def query():
        with psycopg.connect(address, autocommit=True, prepare_threshold=None) as connection:
            while not stopped.is_set():
                connection.execute("SELECT pg_sleep(0.002)")

    with ThreadPoolExecutor(4) as threads:
        running = [threads.submit(query) for _ in range(4)]
        try:
            yield
        finally:
            stopped.set()
    for each in running:
        each.result()


@in_session_loop
async def test_asyncpg_works_through_pgbouncer_beside_other_traffic(
    pgbouncer, shared_cluster, caplog
):
    engine = asyncpg_engine(pgbouncer)
    caplog.set_level("INFO", "timeball.outbox")
    with other_traffic(pgbouncer):
        echo, outbox = echo_task(engine)
        async with APP.client(shared_cluster.urls) as client, real_worker(client, tasks=[echo]):
            for text in "abcdefghij":
                async with AsyncSession(engine) as session, session.begin():
                    job = await echo.using(session).aenqueue(text)
                assert await job.result(wait_ms=30_000) == text
        assert outbox.status().pending == 0
    assert "Error" not in caplog.text
    left = await asyncio.to_thread(left_on_pool, pgbouncer)
    assert not [sql for (sql,) in left if "row_key" in sql and not sql.startswith("INSERT")]


def test_every_statement_on_the_table_works_with_asyncpg(pgbouncer):
    (outbox := Outbox(asyncpg_engine(pgbouncer))).create_tables()
    result = RowResult("refused", problem=NotFound("gone").problem())
    with closing(outbox.database.connect()) as link:
        rows, new = OutboxTable(link), [NewRow(key, "job", "q", "n", b"x") for key in "abc"]
        link.execute(*next(inserts("postgresql", new)))
        assert rows.pending(["other"], 100) == new
        assert (rows.pending_changes("n"), rows.body("a")) == ([], b"x")
        rows.mark_refused(dict.fromkeys("ab", result))
        rows.retry("a")
        rows.discard({"b": result})
        rows.mark_sent({"a": result})
        rows.drop_pending({"c": result})
        rows.move(rows.keys("sent"), "sent", "done")
        rows.requeue(["a", "b"], "ended")
        rows.prune(now_ms())
        assert (rows.count("ended"), rows.find("c").state) == (0, "done")


@pytest.mark.parametrize("library", ["psycopg", "psycopg-async", "sqlalchemy", "sqlalchemy-async"])
@in_session_loop
async def test_enqueue_in_pipeline_mode_follows_the_transaction(library, database, client):
    echo, outbox = echo_task(database)
    is_async = library.endswith("async")

    async def done(value):
        return await value if is_async else value

    async with AsyncExitStack() as stack:

        async def enter(manager):
            return await done(
                (stack.enter_async_context if is_async else stack.enter_context)(manager)
            )

        if library.startswith("psycopg"):
            kind = psycopg.AsyncConnection if is_async else psycopg.Connection
            connection = driver = await enter(await done(kind.connect(database)))
        else:
            make = create_async_engine if is_async else sqlalchemy.create_engine
            options = {"connect_args": conninfo_to_dict(database), "poolclass": sqlalchemy.NullPool}
            connection = await enter(make("postgresql+psycopg://", **options).connect())
            raw = await connection.get_raw_connection() if is_async else connection.connection
            driver = raw.driver_connection
        await enter(driver.pipeline())
        for text, end in (("lost", connection.rollback), ("kept", connection.commit)):
            await echo.using(connection).aenqueue(text)
            await done(end())
    assert outbox.status().pending == 1


def test_enqueues_prepare_no_statement_on_the_connection_of_the_application(database, client):
    echo, _ = echo_task(database)
    with psycopg.connect(database) as connection:
        for text in "abcdefg":
            echo.using(connection).enqueue(text)
        assert connection.execute("SELECT statement FROM pg_prepared_statements").fetchall() == []
