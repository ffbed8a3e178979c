"""Tests as a Django project writes them. `test_django_tests.py` runs this in its own process."""

import asyncio
import contextlib
import os
import sys
import unittest
import unittest.mock
import warnings
from datetime import timedelta
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

import django
from django.conf import settings

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}},
    INSTALLED_APPS=[
        "django.contrib.contenttypes",
        "timeball.client.django",
        "timeball.client.django.outbox",
    ],
    TASKS={
        "default": {
            "BACKEND": "timeball.client.django.TimeballBackend",
            "OPTIONS": {"URLS": os.environ["TIMEBALL_URLS"], "TENANT": "customer"},
        }
    },
)
django.setup()

from asgiref.sync import async_to_sync, sync_to_async  # noqa: E402
from django.contrib.contenttypes.models import ContentType as Row  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import IntegrityError, connection, transaction  # noqa: E402
from django.test import TestCase  # noqa: E402

from timeball.client import (  # noqa: E402
    App,
    Cron,
    InvalidRequest,
    SyncClient,
    Unavailable,
    current_execution,
    current_sync_client,
    use_client,
)
from timeball.client.django import limited  # noqa: E402
from timeball.client.django.outbox import outboxes  # noqa: E402
from timeball.client.testing import (  # noqa: E402
    ImmediateCluster,
    RealClusterForbidden,
    RecordingCluster,
    SyncVirtualCluster,
    VirtualCluster,
    forbid_real_clusters,
)
from timeball.client.testing.cluster import URL  # noqa: E402

if TYPE_CHECKING:
    from numbers import Real as Divisor

django_task = import_module("django.tasks").task
rows = Row.objects.filter(app_label="shop")


async def passing(context, call_next):
    return await call_next(context)


app, wrapped = App("shop"), App("wrapped", middleware=[passing])


@app.task
def count() -> int:
    assert current_execution().attempt == 1
    return rows.count()


@app.task
async def acount() -> int:
    assert current_execution().attempt == 1
    return await rows.acount()


@app.task
def add_in_checkpoint(is_atomic: bool) -> int:
    run = current_execution()
    with transaction.atomic() if is_atomic else contextlib.nullcontext():
        run.sync.checkpoint("count", rows.count)
        run.sync.checkpoint("add", transaction.atomic(add_row), "added")
        run.sync.sleep("pause", timedelta(minutes=1))
    return rows.filter(model="added").count()


@wrapped.task
def count_in_middleware() -> int:
    return rows.count()


@django_task()
def divide(by: Divisor):
    return rows.count() / by


@django_task()
def count_later():
    run = current_execution()
    before = run.sync.checkpoint("count", rows.count)
    with contextlib.suppress(BaseException):
        run.sync.sleep("pause", timedelta(days=1))
    return [before, rows.count()]


@django_task()
async def acount_later():
    run = current_execution()
    before = await run.checkpoint("count", rows.count)
    await run.sleep("pause", timedelta(days=1))
    return [before, await rows.acount()]


@django_task(takes_context=True)
@limited(App("partner").limit("partner", max_concurrency=1).per("customer"))
def sync_customer(context, customer):
    return customer


@django_task(priority=100)
def fan_out(customer):
    divide.using(priority=0).enqueue(1)
    divide.using(priority=-100).enqueue(2)
    return current_execution().tenant


def add_row(name: str) -> None:
    Row.objects.create(app_label="shop", model=name)


add_rows_runs = []


@app.task
def add_rows() -> int:
    add_rows_runs.append(current_execution().token)
    with transaction.atomic():
        for name in ("first", "second"):
            add_row(name)
            current_execution().sync.checkpoint(name, rows.count)
    return rows.count()


@app.task
def conflict() -> None:
    with transaction.atomic():
        count.enqueue()
    raise IntegrityError("of the task")


def view(enqueue, *, commit, savepoint=True):
    with contextlib.suppress(LookupError), transaction.atomic(savepoint=savepoint):
        enqueue()
        Row.objects.create(app_label="shop", model=f"after {rows.count()}")
        if not commit:
            raise LookupError


TASKS = (count, acount, count_in_middleware)


class InTransaction(TestCase):
    def setUp(self):
        Row.objects.create(app_label="shop", model="one")

    def test_without_a_cluster(self):
        for enqueue in (count.enqueue, lambda: divide.enqueue(1)):
            self.assertRaises(RealClusterForbidden, enqueue)  # noqa: PT027

    def test_immediate(self):
        opened = connection.connection
        with ImmediateCluster():
            assert [each.enqueue().result() for each in TASKS] == [1, 1, 1]
        assert (connection.connection, rows.count()) == (opened, 1)

    async def test_immediate_in_async_test(self):
        with ImmediateCluster():
            assert [await (await each.aenqueue()).result() for each in TASKS] == [1, 1, 1]
            assert [each.enqueue().result(wait_ms=0) for each in TASKS] == [1, 1, 1]
            assert (await divide.aget_result((await divide.aenqueue(2)).id)).return_value == 0.5

    def test_result_of_a_run_has_its_own_arguments_after_an_edit(self):
        hourly = Cron("0 * * * *")
        with RecordingCluster() as cluster:
            client = cluster.client()
            two, four = (client.job(divide.enqueue(by).id.split("-")[0]).payload for by in (2, 4))
            job = client.put_job("ann", payload=two, schedule=hourly)
            run_id = client.trigger_job(job.job_id).execution_id
            claimed = client.claim(worker="w", max_executions=9).executions
            assert run_id in [one.execution_id for one in claimed]
            client.put_job("ann", payload=four, schedule=hourly)
            assert divide.get_result(run_id).args == [2]

    def test_result_has_its_sensitive_arguments(self):
        with RecordingCluster() as cluster:
            client = cluster.client()
            call = client.job(divide.enqueue(2).id.split("-")[0]).payload
            job = client.create(payload=call | {"sensitive": ["call"]})
            assert client.job(job.job_id).payload["args"] == {"call": "***"}
            assert divide.get_result(job.execution_id).args == [2]

    def test_django_tasks(self):
        with RecordingCluster() as cluster:
            result = divide.enqueue(2)
            cluster.assert_enqueued(divide, by=2)
            assert [job.summary for job in cluster.client().jobs()] == ["args=[2]"]
            cluster.run_due()
            result.refresh()
            assert result.return_value == 0.5
        with ImmediateCluster():
            self.assertRaises(ZeroDivisionError, divide.enqueue, 0)  # noqa: PT027

    def test_async_tasks_share_an_event_loop(self):
        loops = set()

        @App("loops").task
        async def note() -> int:
            loops.add(asyncio.get_running_loop())
            return await rows.acount()

        with ImmediateCluster():
            assert [note.enqueue().result() for _ in range(2)] == 2 * [rows.count()]
        assert len(loops) == 1

    def test_durable_django_tasks(self):
        later = [count_later, acount_later]
        for cluster in (ImmediateCluster(), SyncVirtualCluster(tasks=later, patience_s=100)):
            with cluster:
                before, results = rows.count(), [each.enqueue() for each in later]
                cluster.advance(hours=1)
                Row.objects.create(app_label="shop", model=f"after {before}")
                cluster.advance(days=1)
                for result in results:
                    result.refresh()
                    assert (result.return_value, result.errors) == ([before, before + 1], [])

    def test_tasks_that_run_the_same_query_at_once_get_their_rows(self):
        def read_rows() -> list[int]:
            with connection.cursor() as cursor:
                query = f"SELECT id FROM {Row._meta.db_table} WHERE app_label = 'shop';"
                return sorted({len(cursor.execute(query).fetchall()) for _ in range(2_000)})

        @App("readers").task
        async def read() -> list[int]:
            assert current_execution().attempt == 1
            return await sync_to_async(read_rows)()

        with SyncVirtualCluster(tasks=[read], patience_s=100):
            jobs = [read.with_options(delay=timedelta(seconds=1)).enqueue() for _ in range(4)]
            assert [job.result() for job in jobs] == 4 * [[1]]

    def test_django_task_with_unknown_arguments_waits_for_other_code(self):
        with SyncVirtualCluster(tasks=[count_later], patience_s=100) as cluster:
            results = [count_later.enqueue(1), count_later.enqueue(new="argument")]
            for minutes, status in ((59, "READY"), (2, "FAILED")):
                cluster.advance(minutes=minutes)
                for result in results:
                    result.refresh()
                    assert result.status == status
            assert [each.errors[0].exception_class for each in results] == [TypeError] * 2

    def test_a_stopping_worker_does_not_hand_over_a_run_inside_a_transaction(self):
        stopping = "timeball.client.worker.session.Session._is_handing_over"
        with (
            unittest.mock.patch(stopping, side_effect=lambda: len(add_rows_runs) == 1),
            SyncVirtualCluster(tasks=[add_rows], patience_s=100, check_replays=False),
        ):
            before = rows.count()
            assert add_rows.enqueue().result() == before + 2
        assert len(add_rows_runs) == 1

    def test_outbox_is_recorded_when_the_views_transaction_commits(self):
        with RecordingCluster() as cluster:
            view(lambda: divide.enqueue(1), commit=False)
            view(acount.enqueue, commit=False)
            cluster.assert_not_enqueued()
            view(count.enqueue, commit=True, savepoint=False)  # as in `Model.delete`
            view(lambda: divide.enqueue(2), commit=True)
            assert [each.args for each in cluster.enqueued()] == [{}, {"by": 2}]

    def test_outbox_runs_after_the_views_transaction(self):
        jobs = []
        for cluster in (ImmediateCluster(), SyncVirtualCluster(tasks=[app], patience_s=100)):
            with cluster:
                view(lambda: jobs.append(acount.enqueue()), commit=True)
                assert jobs[-1].result() == rows.count()

    async def test_outbox_in_async_test(self):
        with ImmediateCluster() as cluster:
            await sync_to_async(view)(acount.enqueue, commit=True)
            cluster.assert_enqueued(acount)

    def test_failed_task_does_not_undo_the_views_transaction(self):
        with ImmediateCluster() as cluster:
            with self.assertRaisesMessage(IntegrityError, "of the task"):
                view(conflict.enqueue, commit=True)
            assert rows.count() == 2
            view(acount.enqueue, commit=True)
            assert (len(cluster.enqueued()), len(cluster.errors)) == (3, 1)

    def test_aenqueue_without_an_outbox_works_where_it_cannot_reach_the_thread_of_queries(self):
        in_own_loop = async_to_sync(sync_to_async(lambda: asyncio.run(count.aenqueue())))
        with self.settings(TIMEBALL_OUTBOX_DATABASES=[]), RecordingCluster() as cluster:
            in_own_loop()
            cluster.assert_enqueued(count)

    def test_schedules_change_only_when_the_transaction_commits(self):
        def names():
            return [each.name for each in current_sync_client().schedules()]

        blocking = count.put_schedule, count.delete_schedule
        awaited = async_to_sync(count.aput_schedule), async_to_sync(count.adelete_schedule)
        for put, delete in (blocking, awaited):
            with RecordingCluster():
                view(partial(put, "ann", Cron("0 7 * * *")), commit=False)
                assert names() == []
                view(partial(put, "ann", Cron("0 7 * * *")), commit=True)
                view(partial(delete, "ann"), commit=False)
                assert names() == ["default.ann"]
                with transaction.atomic(), self.assertRaises(InvalidRequest):  # noqa: PT027
                    put("ann", Cron("0 7 * * *", "Europe/Nowhere"))
                view(partial(delete, "ann"), commit=True)
                assert names() == []

    def test_schedule_is_put_although_the_process_dies_at_the_commit(self):
        with RecordingCluster() as cluster, warnings.catch_warnings(action="ignore"):
            with transaction.atomic():
                count.put_schedule("ann", Cron("0 7 * * *"))
                connection.run_on_commit.clear()
            outboxes()[0].relay()
            assert [each.name for each in cluster.client().schedules()] == ["default.ann"]

    def test_schedule_is_put_although_the_cluster_is_down(self):
        check = "timeball.client.api.client.Client.check_schedules"
        with RecordingCluster() as cluster:
            with unittest.mock.patch(check, side_effect=Unavailable("no leader")):
                view(partial(count.put_schedule, "ann", Cron("0 7 * * *")), commit=True)
            assert [each.name for each in cluster.client().schedules()] == ["default.ann"]

    def test_invalid_schedule_raises_although_the_cluster_is_down(self):
        with SyncVirtualCluster() as cluster, cluster.unreachable(), transaction.atomic():
            for invalid in (Cron("0 7 * * *", "Europe/Nowhere"), Cron("0 25 * * *")):
                self.assertRaises(InvalidRequest, count.put_schedule, "ann", invalid)  # noqa: PT027

    def test_only_the_first_schedule_change_of_an_outage_takes_the_failover_wait(self):
        with SyncVirtualCluster() as cluster:
            client = SyncClient(
                URL,
                failover_wait_ms=3_000,
                monotonic_ms=lambda: cluster.now_ms,
                transport=cluster.client().stepped._transport,
            )
            with cluster.unreachable(), use_client(client), transaction.atomic():
                count.put_schedule("ann", Cron("0 7 * * *"))
                began = cluster.now
                count.put_schedule("bob", Cron("0 7 * * *"))
                count.delete_schedule("ann")
                assert cluster.now - began < timedelta(seconds=1)
                transaction.set_rollback(True)

    def test_rows_that_commit_while_a_test_cluster_is_unreachable_are_relayed_afterwards(self):
        with SyncVirtualCluster(tasks=[count]) as cluster:
            with cluster.unreachable(), transaction.atomic():
                count.enqueue()
                count.put_schedule("ann", Cron("0 7 1 1 *"))
            cluster.run_due()
            assert len(list(cluster.client().executions(state="succeeded"))) == 1
            assert count.get_schedule("ann") is not None

    def test_direct_delete_follows_a_put_that_is_still_in_the_outbox(self):
        as_in_production = unittest.mock.patch(
            "timeball.client.tasks.schedules.is_test_cluster", return_value=False
        )
        for delete in (count.delete_schedule, async_to_sync(count.adelete_schedule)):
            with RecordingCluster() as cluster, as_in_production:
                with transaction.atomic():
                    count.put_schedule("ann", Cron("0 7 * * *"))
                    connection.run_on_commit.clear()
                assert delete("ann")
                outboxes()[0].relay()
                assert list(cluster.client().schedules()) == []

    def test_async_hook_sees_the_transaction_of_its_enqueue(self):
        seen = []

        @App("hooked").task
        def hooked() -> None: ...

        @hooked.before_enqueue
        async def look(job):
            seen.append(await rows.acount())

        with RecordingCluster():
            view(hooked.enqueue, commit=True)
        assert seen == [1]

    def test_async_around_hook_of_a_plain_task_leaves_no_connection_open(self):
        used = []

        @App("surrounded").task
        def surrounded() -> None: ...

        @surrounded.around_run
        async def connect(run):
            used.append(await sync_to_async(lambda: connection.cursor().db)())
            yield

        with ImmediateCluster():
            surrounded.enqueue()
        assert used[0].connection is None

    def test_django_task_has_its_named_limit(self):
        with ImmediateCluster() as cluster:
            result = sync_customer.enqueue(7)
            result.refresh()
            (job,) = cluster.client().jobs()
        assert (result.return_value, job.limits[0].key) == (7, "7")

    def test_django_task_has_the_tenant_of_its_argument_and_passes_it_on(self):
        with ImmediateCluster() as cluster:
            result = fan_out.enqueue(7)
            result.refresh()
            jobs = [(job.tenant, job.priority) for job in cluster.client().jobs()]
        assert (result.return_value, jobs) == ("7", [("7", 0), ("7", 5), ("7", 9)])

    def test_erase_finds_a_positional_argument_by_its_name(self):
        with ImmediateCluster() as cluster:
            erased, *_ = sync_customer.enqueue(7), sync_customer.enqueue(8), divide.enqueue(7)
            done = cluster.client().erase_jobs(args={"customer": 7})
        assert (done.erased, done.uncertain) == ([erased.id], [])

    def test_checkpoint_that_writes_in_the_transaction_of_its_task_fails(self):
        expected = "checkpoint 'add' has left uncommitted writes in a Django atomic()"
        with ImmediateCluster(), self.assertRaisesMessage(Exception, expected):
            add_in_checkpoint.enqueue(True).result()

    def test_checkpoint_that_commits_its_writes_causes_no_warning(self):
        with ImmediateCluster(), self.assertNoLogs("timeball", "WARNING"):
            assert add_in_checkpoint.enqueue(False).result() == 1

    def test_virtual(self):
        with SyncVirtualCluster(tasks=[app, wrapped, divide], patience_s=100) as cluster:
            assert [each.enqueue().result() for each in TASKS] == [1, 1, 1]
            result = divide.enqueue(2)
            cluster.run_due()
            result.refresh()
        assert (result.return_value, rows.count()) == (0.5, 1)

    async def test_virtual_in_async_test(self):
        async with VirtualCluster(tasks=[app, wrapped], patience_s=100):
            assert [await (await each.aenqueue()).result() for each in TASKS] == [1, 1, 1]


forbid_real_clusters()
call_command("migrate", verbosity=0)
unittest.main(argv=sys.argv[:1])
