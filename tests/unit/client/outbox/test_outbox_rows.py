"""What a row keeps of a direct enqueue, and what becomes of one that the cluster does not take."""

import copy
import os
import sqlite3
import subprocess
import sys
import traceback
from contextlib import closing
from datetime import timedelta

import msgspec
import pytest
import sqlalchemy
from click.testing import CliRunner
from msgspec.structs import replace
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from timeball.client import (
    After,
    App,
    Cron,
    Debounce,
    Idempotency,
    InvalidRequest,
    Limit,
    LimitUse,
    NotFound,
    Outbox,
    PermissionDenied,
    RateLimit,
    Retry,
    RowRefused,
    SyncClient,
    Worker,
    Workflow,
    configure,
    use_client,
)
from timeball.client.cli.commands.outbox import outbox as command
from timeball.client.outbox import table
from timeball.client.testing import ImmediateCluster, allow_real_cluster


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 10},
        {"queue": "no spaces"},
        {"tenant": "t" * 256},
        {"tags": ["t" * 65]},
        {"idempotency": Idempotency(window_ms=5)},
        {"idempotency_key": "k", "idempotency": Idempotency(window_ms=5, until="job_ends")},
        {"retry": Retry(initial_ms=10, max_ms=5)},
        {"retry": Retry(backoff="list")},
        {"debounce": Debounce("k", delay_ms=10, max_wait_ms=5)},
        {"debounce": Debounce("k", delay_ms=10), "schedule": After(delay_ms=5)},
    ],
    ids=str,
)
def test_invalid_option_is_rejected_at_the_call_as_in_a_direct_enqueue(shop, options):
    with pytest.raises(InvalidRequest):
        shop.send.with_options(**options).enqueue(1)
    with pytest.raises(InvalidRequest):
        shop.commit(1, **options)
    assert shop.states() == []


def test_schedule_change_after_using_is_refused_because_it_would_outlast_a_rollback(shop):
    bound = shop.send.using(shop.connection)
    shop.send.put_schedule("kept", Cron("0 7 * * *"), 1)
    with pytest.raises(TypeError, match="only the enqueue methods"):
        bound.put_schedule("daily", Cron("0 7 * * *"), 1)
    with pytest.raises(TypeError, match="only the enqueue methods"):
        bound.delete_schedule("kept")
    assert [each.name for each in shop.client.schedules()] == ["mail.kept"]


def test_invalid_arguments_and_connections_are_rejected_at_the_call(shop, monkeypatch):
    monkeypatch.setattr("timeball.client.messages.MAX_STORED_BYTES", 1_000_000)
    bound = shop.send.using(shop.connection)
    with pytest.raises(InvalidRequest, match="number"):
        bound.enqueue("seven")
    with pytest.raises(InvalidRequest, match="payload"):
        bound.enqueue_many([(1,), (2, "x" * 1_100_000)])
    assert shop.states() == []
    with pytest.raises(TypeError, match="connection or session"):
        shop.send.using(shop.outbox)
    for outside in (lambda: bound.submit(shop.client, 1), lambda: bound.step(1)):
        with pytest.raises(TypeError, match="only the enqueue methods"):
            outside()
    with pytest.raises(TypeError, match="opens its own connections"):
        Outbox(shop.connection)
    with pytest.raises(TypeError, match="expected Outbox"):
        App("shop", outbox="shop.db")
    with closing(sqlite3.connect(":memory:")) as db, pytest.raises(ValueError, match="in-memory"):
        shop.send.using(db).enqueue(1)


def test_enqueue_runs_middleware_and_warns_of_a_missing_relay_without_a_cluster(shop, caplog):
    async def tag(job, call_next):
        return await call_next(replace(job, tags=("seen",)))

    with allow_real_cluster(), use_client(SyncClient("http://127.0.0.1:1", middleware=[tag])):
        job = shop.commit(1)
        with pytest.raises(TimeoutError, match="not been relayed"):
            job.result(wait_ms=0)
    assert "no worker is relaying" in caplog.text
    shop.outbox.relay()
    assert shop.client.job(shop.outbox.created(job.job_id).job_id).tags == ("seen",)


def test_idempotency_key_and_debounce_work_across_direct_and_relayed_jobs(shop):
    direct = shop.send.with_options(idempotency_key="k").enqueue(1)
    repeat = shop.commit(1, idempotency_key="k")
    for number in (2, 3, 4):
        shop.commit(number, debounce=Debounce("d", delay_ms=60_000))
    shop.outbox.relay()
    assert shop.outbox.created(repeat.job_id).job_id == direct.job_id
    assert shop.numbers() == [1, 4]


def test_debounced_row_does_not_overtake_an_earlier_one_that_waits(shop):
    debounced = shop.send.with_options(debounce=Debounce("d", delay_ms=60_000)).using(
        shop.connection
    )
    shop.client.update_queue("mail", max_bytes=5_000)
    with shop.connection:
        debounced.enqueue(1, "x" * 6_000)
        debounced.enqueue(2)
    shop.commit(3, debounce=Debounce("other", delay_ms=60_000))
    shop.sender().send()
    assert shop.states() == ["pending", "pending", "sent"]
    shop.client.update_queue("mail", max_bytes=50_000)
    shop.outbox.relay()
    assert shop.numbers() == [3, 2]


def test_debounced_row_does_not_wait_for_one_that_is_refused(shop):
    shop.send.with_options(idempotency_key="k").enqueue(0)
    shop.commit(1, debounce=Debounce("d", delay_ms=60_000), idempotency_key="k")
    shop.commit(2, debounce=Debounce("d", delay_ms=60_000))
    shop.outbox.relay()
    assert (shop.numbers(), shop.states()) == ([0, 2], ["refused", "done"])


def test_delay_starts_when_the_cluster_accepts_the_job(shop):
    job = shop.commit(1, schedule=After(delay_ms=60_000))
    shop.cluster.advance(hours=1)
    [fire] = shop.outbox.created(job.job_id).next_fires
    assert shop.cluster.now.fromisoformat(fire) == shop.cluster.now + timedelta(minutes=1)


def test_the_handle_of_a_row_sends_a_message_to_its_job(shop):
    job = shop.commit(1, schedule=After(delay_ms=60_000))
    sent = job.send_message("approval", {"by": "ann"})
    assert sent.execution_id == shop.outbox.created(job.job_id).execution_id
    assert [one.value for one in shop.client.unread_messages(sent.execution_id)] == [{"by": "ann"}]


def test_calls_that_need_the_clusters_id_explain_the_id_of_a_row(shop):
    row_id, client = shop.commit(1).job_id, shop.client
    for call in (client.cancel, client.job, client.wait, client.rerun, client.cancel_workflow):
        with pytest.raises(NotFound, match=r"Outbox\.created"):
            call(row_id)
    with pytest.raises(NotFound, match=r"Outbox\.created"):
        client.send_message(row_id, "approval")
    with pytest.raises(InvalidRequest, match=r"Outbox\.created"):
        list(client.executions(job=row_id))


@pytest.mark.parametrize(
    "text",
    [
        "sslmode=disable host=db password=hunter2 dbname=shop",
        " password = 'hunter2 x' dbname=shop host=db",
        "postgresql://ann:hunter2@db/shop?sslmode=disable",
    ],
)
def test_any_libpq_string_names_its_database_without_the_password(text):
    assert repr(Outbox(text)) == "<outbox of db:5432/shop>"


@pytest.mark.parametrize(
    "text",
    [
        "sslmod=disable password=hunter2",
        "password=two hunter2",
        "Server=db;Password=hunter2",
        "postgresql://ann:x@hunter2@db/shop",
        "postgresql://ann:hunter2/x@db/shop",
        "postgresql://ann:hunter2%zz@db/shop",
        "mysql://ann:hunter2@db/shop",
    ],
)
def test_malformed_connection_string_is_refused_without_quoting_it(text):
    with pytest.raises(ValueError, match="PostgreSQL") as caught:
        Outbox(text)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_sqlite_path_may_contain_an_equals_sign():
    assert Outbox("year=2026/shop.db").name.endswith(f"{os.sep}year=2026{os.sep}shop.db")


def test_mysql_is_refused(shop):
    engine = sqlalchemy.create_engine("mysql+pymysql://ann@db/shop", module=sqlite3)
    with pytest.raises(ValueError, match="needs PostgreSQL or SQLite, and this database is mysql"):
        Outbox(engine)


async def test_async_engine_works_inside_the_event_loop_of_a_test():
    engine, ran = create_async_engine("sqlite+aiosqlite://"), []
    (outbox := Outbox(engine)).create_tables()

    @App("shop", outbox=outbox).task
    def note(number: int) -> None:
        ran.append(number)

    with ImmediateCluster():
        async with AsyncSession(engine) as session, session.begin():
            await note.using(session).aenqueue(7)
        outbox.relay()
    assert (ran, outbox.status().pending) == ([7], 0)
    await engine.dispose()


def test_refused_row_is_kept_reported_and_blocks_no_other(shop, tmp_path, caplog):
    def run(*words):
        return CliRunner().invoke(command, [*words, "--database", str(tmp_path / "shop.db")])

    shop.send.with_options(idempotency_key="k", idempotency=Idempotency(window_ms=1_000)).enqueue(0)
    unknown, reused = shop.commit(1, queue="other"), shop.commit(2, idempotency_key="k")
    shop.commit(3)
    shop.outbox.relay()
    assert shop.numbers() == [0, 3]
    assert "the cluster refused outbox row" in caplog.text
    with pytest.raises(RowRefused) as refusal:
        unknown.result()
    assert isinstance(refusal.value.error, NotFound)
    assert run("status").exit_code == 1
    assert "queue 'other' is not in" in run("list").output

    shop.cluster.advance(seconds=2)
    assert run("retry", reused.job_id).output == "1 row will be sent again\n"
    assert run("discard", "--all").output == "1 row discarded\n"
    assert run("retry", unknown.job_id).exit_code == 1
    shop.outbox.relay()
    assert (shop.numbers(), shop.states()) == ([0, 3, 2], ["done"] * 3)
    assert run("status").exit_code == 0
    with pytest.raises(RowRefused, match="discarded"):
        unknown.result()
    shop.sender().mark_ended(table.now_ms())
    shop.table.prune(table.now_ms() - 60_000)
    assert len(shop.states()) == 3
    shop.table.prune(table.now_ms())
    assert shop.states() == ["done", "done"]  # their jobs have not run


def test_rows_of_a_full_queue_wait_and_do_not_starve_other_queues(shop):
    shop.client.update_queue("mail", max_pending=1)
    with shop.connection:
        shop.send.using(shop.connection).enqueue_many([(n,) for n in range(table.BATCH + 5)])
    shop.commit(-1, queue="bills")
    sender = shop.sender()
    while -1 not in shop.numbers():
        assert sender.send()
        sender._paused = dict.fromkeys(sender._paused, (float("inf"), 1.0))
    assert shop.numbers() == [0, -1]
    shop.client.update_queue("mail", max_pending=1_000)
    shop.outbox.relay()
    assert shop.numbers()[2:] == list(range(1, table.BATCH + 5))


def test_hooks_run_at_the_call_and_headers_reach_the_job(shop):
    seen = []

    @shop.app.before_enqueue
    def add_tenant(job):
        seen.append(shop.states())
        job.headers["tenant"] = "t1"

    shop.commit(1)
    shop.outbox.relay()
    assert seen == [[]]
    assert next(shop.client.jobs()).payload["headers"]["tenant"] == "t1"


def test_relay_whose_key_lacks_a_queue_sends_the_others_and_refuses_nothing(shop):
    class Limited:
        def send_outbox_rows(self, rows, seen_index):
            if any(b"bills" in bytes(row["job"]) for row in rows):
                raise PermissionDenied("this API key may not use queue 'bills'")
            return shop.client.send_outbox_rows(rows, seen_index=seen_index)

    shop.commit(1, queue="bills")
    shop.commit(2)
    (sender := shop.sender(Limited())).send()
    assert (shop.states(), sender.lacks_permission) == (["pending", "sent"], True)


def test_one_relay_has_the_lease_until_it_leaves_or_falls_silent(shop, monkeypatch):
    take = shop.table.take_lease
    assert [take("a", "a"), take("b", "b"), take("a", ""), take("b", "b")] == [1, 0, 1, 1]
    later_ms = table.now_ms() + table.LEASE_MS
    monkeypatch.setattr(table, "now_ms", lambda: later_ms)
    assert take("a", "a")


def test_immediate_cluster_runs_a_relayed_job_inline(tmp_path):
    outbox, ran = Outbox(tmp_path / "db"), []
    outbox.create_tables()

    @App("shop", outbox=outbox).task
    def note(number: int) -> None:
        ran.append(number)

    with ImmediateCluster() as cluster, closing(sqlite3.connect(tmp_path / "db")) as connection:
        note.using(connection).enqueue(7)
        connection.commit()
        outbox.relay()
        assert ran == [7]
        cluster.assert_enqueued(note, 7)


@pytest.mark.filterwarnings("error::timeball.client.UsageWarning")
def test_configured_middleware_sees_the_row_of_a_task_in_a_process(shop, monkeypatch):
    async def urgent(job, call_next):
        return await call_next(msgspec.structs.replace(job, priority=9))

    configure(middleware=[urgent])
    try:
        with monkeypatch.context() as patch:
            # There, the current client only passes calls on to the worker's.
            patch.setattr("timeball.client.outbox.writer.underlying_client", lambda: None)
            shop.commit(7)
    finally:
        configure()
    shop.outbox.relay()
    assert [job.priority for job in shop.client.jobs()] == [9]


def test_a_workflow_finds_its_row_in_the_outbox_of_its_tasks_app(shop):
    workflow = copy.deepcopy(Workflow(shop.send.step(shop.send.step(7).output)))
    with shop.connection:
        run = workflow.using(shop.connection).enqueue()
    with shop.cluster.working(lambda client: Worker(client, tasks=shop.app)):
        assert workflow.get_result(run.workflow_id) == 7


@pytest.mark.slow
def test_django_without_settings_has_no_outbox_for_a_worker():
    program = (
        "import django.db\n"
        "from timeball.client.outbox.outbox import outboxes_of\n"
        "print(outboxes_of([], ['http://127.0.0.1:9']))"
    )
    variables = {k: v for k, v in os.environ.items() if k != "DJANGO_SETTINGS_MODULE"}
    assert subprocess.check_output([sys.executable, "-c", program], env=variables) == b"[]\n"


def test_row_keeps_its_limits_and_is_refused_if_its_cost_can_never_fit(shop):
    shop.client.set_limit("tenant", rate_limit=RateLimit(executions=5))
    for number in (5, 6):
        shop.commit(number, limits=[Limit("tenant").per("number").cost("number")])
    shop.sender().send()
    assert [job.limits for job in shop.client.jobs()] == [(LimitUse("tenant", "5", 5),)]
    assert shop.states() == ["sent", "refused"]


def test_row_keeps_the_tenant_of_its_argument(shop):
    @shop.app.task(tenant="org_id")
    def bill(org_id: int) -> None: ...

    with shop.connection:
        bill.using(shop.connection).enqueue(7)
    shop.sender().send()
    assert [job.tenant for job in shop.client.jobs()] == ["7"]
