"""A Django project without an outbox. `test_django_without_outbox.py` runs this in a process.

Its arguments are `DATABASES` as JSON, and the process id of the test's node, which it kills last.
With ids after them, it only prints what a new process finds under those.
"""

# ruff: noqa: PT009, PT027

import asyncio
import json
import os
import random
import signal
import subprocess
import sys
import unittest
from contextlib import contextmanager, suppress
from datetime import timedelta

import django
from django.conf import settings

DATABASES = json.loads(sys.argv[1])
DATABASES["default"]["ATOMIC_REQUESTS"] = True
if "mysql" in DATABASES["default"]["ENGINE"]:
    import pymysql

    pymysql.install_as_MySQLdb()
BACKEND = "timeball.client.django.TimeballBackend"
settings.configure(
    DATABASES=DATABASES,
    INSTALLED_APPS=["django.contrib.contenttypes", "timeball.client.django"],
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["testserver"],
    TASKS={
        "default": {"BACKEND": BACKEND, "OPTIONS": {"REQUEST_TIMEOUT_MS": 5_000}},
        "at_once": {"BACKEND": BACKEND, "OPTIONS": {"ENQUEUE_ON_COMMIT": False}},
    },
)
django.setup()

import django.tasks as api  # noqa: E402
from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async  # noqa: E402
from django import test  # noqa: E402
from django.contrib.contenttypes.models import ContentType as Row  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import transaction  # noqa: E402
from django.db.transaction import atomic  # noqa: E402
from django.http import HttpResponse  # noqa: E402
from django.urls import path  # noqa: E402

from timeball.client import (  # noqa: E402
    App,
    Conflict,
    Cron,
    Debounce,
    InvalidRequest,
    KeyReused,
    NotFound,
    Overloaded,
    TimeballError,
    Unavailable,
    Workflow,
    configure,
    current_execution,
    current_sync_client,
)
from timeball.client.testing import ImmediateCluster, RecordingCluster, SyncVirtualCluster  # noqa: E402

app = App("shop")
orders = Row.objects.filter(app_label="shop")
DAILY = Cron("0 7 * * *", "UTC")
HOUR = timedelta(hours=1)


@app.task
def confirm(name: str) -> bool:
    return orders.filter(model=name).exists()


@app.task
def relay(name: str) -> bool:
    def enqueue():
        with rolled_back():
            confirm.enqueue("never")
        with atomic():
            return confirm.enqueue(name).id

    run = current_execution().sync
    return run.wait_for("confirmation", run.checkpoint("enqueue", enqueue))


@app.task
def import_orders() -> None:
    run = current_execution()
    run.follow_up(confirm.step("before"))
    with rolled_back():
        run.follow_up(confirm.step("lost"))
    with suppress(ZeroDivisionError), atomic():
        transaction.on_commit(fail)  # the block has committed all the same
        with rolled_back():
            run.follow_up(confirm.step("lost"))
            run.add_steps(confirm.step("lost"))
        run.follow_up(confirm.step("kept"))
        run.add_steps(confirm.step("step"))


@app.task
def approval() -> list[str]:
    return current_execution().sync.receive("decision", list[str])


@app.task
def decide(job_id: str) -> str:
    """Each wait replays the task, which must neither send again nor find the recipient ended."""
    run = current_execution().sync
    with atomic():
        approval.job(job_id).send_message("decision", ["yes"])
    run.sleep("first", HOUR)
    run.sleep("second", HOUR)
    return "decided"


@api.task
def review(name):
    return orders.filter(model=name).exists()


def flow(name):
    return Workflow(confirm.step(name), name="flow")


def order(name):
    Row.objects.create(app_label="shop", model=name)


@contextmanager
def rolled_back(using=None):
    with suppress(LookupError), atomic(using):
        yield
        raise LookupError


def place(request):
    name = request.GET["name"]
    job = confirm.enqueue(name)
    review.enqueue(name)
    order(name)
    if "fail" in request.GET:
        raise LookupError
    return HttpResponse(job.id)


def withdraw(request):
    was_open = confirm.job(request.GET["id"]).cancel()
    transaction.set_rollback("fail" in request.GET)
    return HttpResponse(str(was_open))


@transaction.non_atomic_requests
async def place_async(request):
    """Django has no async `atomic()`, so such a view enters one in the thread of its queries."""
    name = request.GET["name"]
    block = atomic()
    await sync_to_async(block.__enter__)()
    job = await confirm.aenqueue(name)
    await review.aenqueue(name)
    await Row.objects.acreate(app_label="shop", model=name)
    await sync_to_async(transaction.set_rollback)("fail" in request.GET)
    await sync_to_async(block.__exit__)(None, None, None)
    return HttpResponse("" if "fail" in request.GET else await job.state())


urlpatterns = [path("place", place), path("place-async", place_async), path("withdraw", withdraw)]

ENQUEUES = {
    "enqueue": confirm.enqueue,
    "aenqueue": async_to_sync(confirm.aenqueue),
    "enqueue_many": lambda name: confirm.enqueue_many([(name,)]),
    "aenqueue_many": lambda name: async_to_sync(confirm.aenqueue_many)([(name,)]),
    "keyed": lambda name: confirm.with_options(idempotency_key=name).enqueue(name),
    "send_or_start": lambda name: confirm.send_or_start(name, "topic", args=(name,)),
    "workflow": lambda name: flow(name).enqueue(),
    "django_task": review.enqueue,
    "on_commit": lambda name: transaction.on_commit(lambda: confirm.enqueue(name)),
}


def names(cluster):
    return [job.args["name"] for job in cluster.enqueued()]


def fail():
    raise ZeroDivisionError


def reuse_key():
    confirm.with_options(idempotency_key="taken").enqueue("another")


def take_key(cluster):
    confirm.with_options(idempotency_key="taken").enqueue("first")
    cluster.clear()


class Case(unittest.TestCase):
    def tearDown(self):
        orders.delete()


class Committing(Case):
    def test_every_enqueue_waits_for_the_commit_and_a_rollback_drops_it(self):
        for kind, enqueue in ENQUEUES.items():
            with self.subTest(kind), RecordingCluster() as cluster:
                with rolled_back():
                    enqueue("lost")
                with atomic():
                    enqueue("kept")
                    assert names(cluster) == []
                assert names(cluster) == ["kept"]

    def test_jobs_are_those_of_the_rows_that_survive_random_nesting_and_savepoints(self):
        rng = random.Random(0)

        def fill(name, depth):
            for place in range(rng.randint(1, 3)):
                if depth == 3 or rng.random() < 0.4:
                    order(f"{name}{place}")
                    rng.choice(list(ENQUEUES.values()))(f"{name}{place}")
                else:
                    with rng.choice([atomic, rolled_back, lambda: atomic(savepoint=False)])():
                        fill(f"{name}{place}", depth + 1)

        with RecordingCluster() as cluster:
            for number in range(12):
                with rng.choice([atomic, atomic, rolled_back])():
                    fill(f"{number}-", 0)
            kept = list(orders.order_by("id").values_list("model", flat=True))
            assert names(cluster) == kept
        assert len(kept) > 10

    def test_rollback_to_a_savepoint_without_a_block_drops_the_jobs_since(self):
        with RecordingCluster() as cluster:
            with atomic():
                confirm.enqueue("before")
                savepoint = transaction.savepoint_create()
                confirm.enqueue("lost")
                review.enqueue("lost")
                confirm.put_schedule("lost", DAILY, "lost")
                transaction.savepoint_rollback(savepoint)
                confirm.enqueue("after")
            assert (names(cluster), confirm.list_schedules()) == (["before", "after"], [])

    def test_job_waits_for_the_transactions_of_all_databases(self):
        with RecordingCluster() as cluster:
            with atomic(), rolled_back("other"):
                confirm.enqueue("inner lost")
            with rolled_back(), atomic("other"):
                confirm.enqueue("outer lost")
            with atomic():
                with atomic("other"):
                    confirm.enqueue("kept")
                assert names(cluster) == []
            assert names(cluster) == ["kept"]

    def test_atomic_requests(self):
        browser = test.Client()
        with ImmediateCluster() as cluster, self.assertLogs("django.request"):
            self.assertRaises(LookupError, browser.get, "/place?name=bob&fail")
            job_id = browser.get("/place?name=ann").text
            assert (names(cluster), confirm.job(job_id).result()) == (["ann", "ann"], True)

    def test_async_view(self):
        async def visit():
            await test.AsyncClient().get("/place-async?name=bob&fail")
            response = await test.AsyncClient().get("/place-async?name=ann")
            return response.text

        with RecordingCluster() as cluster:
            assert asyncio.run(visit()) == "scheduled"
            assert names(cluster) == ["ann", "ann"]

    def test_event_loop_of_a_plain_view_under_asgi_can_enqueue(self):
        def view():
            asyncio.run(asyncio.wait_for(confirm.aenqueue("ann"), 20))

        async def serve():
            async with ThreadSensitiveContext():  # as Django's handler does
                await sync_to_async(view)()

        with RecordingCluster() as cluster:
            asyncio.run(serve())
            assert names(cluster) == ["ann"]

    def test_task_follows_its_own_transaction_on_a_worker(self):
        order("ann")
        with SyncVirtualCluster(tasks=app, patience_s=100) as cluster:
            assert relay.enqueue("ann").result() is True
            assert len(list(cluster.client().executions(state="succeeded"))) == 2

    def test_follow_ups_and_added_steps_go_with_a_rollback(self):
        with RecordingCluster() as cluster:
            import_orders.enqueue()
            cluster.clear()
            cluster.run_due()
            assert sorted(names(cluster)) == ["before", "kept", "step"]

    def test_handle_that_is_a_key_of_a_dict_is_found_after_the_commit(self):
        with RecordingCluster(), atomic():
            job = confirm.enqueue("ann")
            customers = {job: "ann"}
            with self.assertRaises(NotFound):
                hash(confirm.with_options(idempotency_key="bob").enqueue("bob"))
        assert customers[job] == "ann"

    def test_schedule_follows_the_transaction(self):
        with RecordingCluster():
            with rolled_back():
                confirm.put_schedule("lost", DAILY, "lost")
            with atomic():
                confirm.put_schedule("kept", DAILY, "kept")
            with rolled_back():
                confirm.delete_schedule("kept")
            assert [each.args for each in confirm.list_schedules()] == [{"name": "kept"}]

    def test_handle_is_an_ordinary_one_after_the_commit(self):
        keyed = confirm.with_options(idempotency_key="ann")
        with RecordingCluster() as cluster:
            first = keyed.enqueue("ann")
            with rolled_back():
                lost = confirm.enqueue("lost")
            with atomic():
                job, repeat, run = confirm.enqueue("bob"), keyed.enqueue("ann"), flow("a").enqueue()
                assert (job.status, repeat.status) == ("created", "pending")
            assert cluster.client().job(job.id).payload["args"] == {"name": "bob"}
            assert (repeat.status, repeat.id) == ("duplicate", first.id)
            assert cluster.client().workflow(run.id).name == "flow"
            self.assertRaisesRegex(NotFound, "rolled back", lost.state)
            assert job.cancel()

    def test_id_that_was_read_before_the_commit_stays(self):
        with RecordingCluster(), atomic():
            job = confirm.enqueue("ann")
            stored = job.id
            self.assertRaisesRegex(NotFound, "not committed", job.result)
            transaction.on_commit(lambda: self.assertEqual(job.state(), "scheduled"))
        assert job.id == stored

    def test_call_that_may_join_an_existing_job_has_no_id_before_the_commit(self):
        debounced = confirm.with_options(debounce=Debounce("all", timedelta(seconds=1)))
        with RecordingCluster(), rolled_back():
            for enqueue in (debounced.enqueue, ENQUEUES["keyed"], ENQUEUES["send_or_start"]):
                job = enqueue("ann")
                with self.assertRaisesRegex(NotFound, "after atomic"):
                    _ = job.id

    def test_invalid_call_raises_while_it_can_roll_back(self):
        with RecordingCluster() as cluster, atomic():
            with self.assertRaises(InvalidRequest):
                confirm.with_options(queue="no spaces").enqueue("ann")
            transaction.on_commit(cluster.assert_not_enqueued)

    def test_batch_that_finds_no_room_raises_at_the_commit(self):
        with RecordingCluster() as cluster:
            cluster.client().update_queue(confirm.queue, max_pending=2)
            with self.assertRaises(Overloaded) as caught, atomic():
                jobs = confirm.enqueue_many([("a",), ("b",), ("c",)])
            assert "The transaction has committed" in caught.exception.__notes__[-1]
            for handles in (jobs, caught.exception.jobs):
                assert [job.status for job in handles] == ["created", "created", "refused"]

    def test_batch_waits_for_room_at_the_commit(self):
        with SyncVirtualCluster(tasks=app, patience_s=100) as cluster:
            cluster.client().update_queue(confirm.queue, max_pending=2)
            with self.assertLogs("timeball"), atomic():
                jobs = confirm.enqueue_many([(name,) for name in "abcde"], when_full="wait")
            assert [job.result() for job in jobs] == 5 * [False]

    def test_outage_at_the_call_rolls_the_transaction_back(self):
        for kind in ENQUEUES.keys() - {"on_commit"}:
            with self.subTest(kind), SyncVirtualCluster() as cluster, cluster.unreachable():
                with self.assertRaises(Unavailable), atomic():
                    order("ann")
                    ENQUEUES[kind]("ann")
                assert not orders.exists()

    def test_block_whose_commit_django_does_not_report_is_refused(self):
        transaction.set_autocommit(False)
        try:
            with RecordingCluster(), self.assertRaisesRegex(Exception, "autocommit off"), atomic():
                confirm.enqueue("ann")
        finally:
            transaction.rollback()
            transaction.set_autocommit(True)

    def test_explicit_client_and_the_backends_option_do_not_wait(self):
        with RecordingCluster() as cluster, rolled_back():
            confirm.submit(current_sync_client(), "ann")
            review.using(backend="at_once").enqueue("bob")
            assert names(cluster) == ["ann", "bob"]

    def test_middleware_runs_once_at_the_call_and_the_backends_time_limit_stays(self):
        seen = []

        async def note(job, call_next):
            seen.append(job.payload.task.rpartition(".")[2])
            return await call_next(job)

        configure(middleware=[note])
        self.addCleanup(configure)
        assert current_sync_client().stepped.timeout_ms == 5_000
        with RecordingCluster():
            review.enqueue("ann")
            with atomic():
                confirm.enqueue("ann")
                review.enqueue("ann")
                assert seen == ["review", "confirm", "review"]
        assert len(seen) == 3


class FailingAtTheCommit(Case):
    def test_every_job_is_tried_whatever_fails_before_or_after_it(self):
        faults = {KeyReused: reuse_key, ZeroDivisionError: lambda: transaction.on_commit(fail)}
        for kind in ENQUEUES.keys() - {"on_commit"}:
            for error, fault in faults.items():
                with self.subTest(kind, error=error), RecordingCluster() as cluster:
                    take_key(cluster)
                    with self.assertRaises(error), atomic():
                        fault()
                        ENQUEUES[kind]("ann")
                        with rolled_back():
                            ENQUEUES[kind]("lost")
                        fault()
                        ENQUEUES[kind]("bob")
                        confirm.put_schedule("daily", DAILY, "daily")
                        fault()
                    assert names(cluster)[:2] == ["ann", "bob"]
                    assert confirm.get_schedule("daily") is not None

    def test_only_a_callback_of_the_application_drops_its_later_ones_as_in_django(self):
        called = []
        with RecordingCluster() as cluster:
            take_key(cluster)
            with self.assertRaises(KeyReused) as caught, self.assertLogs("django.db"), atomic():
                reuse_key()
                transaction.on_commit(fail, robust=True)
                transaction.on_commit(lambda: called.append(names(cluster)))
                confirm.enqueue("ann")
                transaction.on_commit(lambda: called.append(names(cluster)))
                transaction.on_commit(fail)
                transaction.on_commit(lambda: called.append("dropped"))
            assert called == [[], ["ann"]]
            assert "ZeroDivisionError" in caught.exception.__notes__[-1]
            with atomic():
                transaction.on_commit(called.clear)
            assert (called, names(cluster)) == ([], ["ann"])

    def test_job_of_several_databases_outlasts_a_failure_on_each(self):
        with RecordingCluster() as cluster:
            with self.assertRaises(ZeroDivisionError), atomic():
                transaction.on_commit(fail)
                with self.assertRaises(ZeroDivisionError), atomic("other"):
                    transaction.on_commit(fail, using="other")
                    confirm.enqueue("kept")
            with self.assertRaises(ZeroDivisionError), atomic(), atomic("other"):
                transaction.on_commit(fail, using="other")  # which rolls the outer block back
                confirm.enqueue("lost")
            assert names(cluster) == ["kept"]

    def test_django_announces_only_the_tasks_that_have_got_a_job(self):
        announced = []

        def note(task_result, **_):
            announced.append(task_result.args)

        api.signals.task_enqueued.connect(note)
        self.addCleanup(api.signals.task_enqueued.disconnect, note)
        with RecordingCluster() as cluster:
            cluster.client().update_queue("default", max_pending=1)
            with self.assertRaises(Overloaded), atomic():
                review.enqueue("ann")
                review.enqueue("bob")
        assert announced == [["ann"]]


class ChangingByHandle(Case):
    def test_change_waits_for_the_commit_and_a_rollback_drops_it(self):
        later = confirm.with_options(delay=HOUR)
        changes = {
            "cancel": lambda job: job.cancel(),
            "run_now": lambda job: job.run_now(),
            "reschedule": lambda job: job.reschedule(delay=2 * HOUR),
        }

        for kind, change in changes.items():

            async def change_async(job, change=change):
                return await change(await confirm.ajob(job.id))

            for form in (change, async_to_sync(change_async)):
                with self.subTest(kind, form=form), RecordingCluster() as cluster:
                    job = later.enqueue("ann")

                    def seen(job=job, client=cluster.client()):  # noqa: B008
                        execution = client.execution(job.id)
                        return execution.state, execution.due_at

                    before = seen()
                    with rolled_back():
                        assert form(job) is True
                    with atomic(), rolled_back("other"):
                        form(job)
                    with self.assertRaises(ZeroDivisionError), atomic():
                        transaction.on_commit(fail)
                        assert form(job) is True
                        assert seen() == before
                    assert seen() != before

    def test_booking_keeps_one_reminder_whatever_becomes_of_its_move(self):
        remind = confirm.with_options(delay=HOUR, idempotency_key="booking")
        with RecordingCluster():
            old = remind.enqueue("monday")
            with rolled_back():
                old.cancel()
                remind.enqueue("tuesday")
            assert old.state() == "scheduled"
            with atomic():
                old.cancel()
                new = remind.enqueue("tuesday")
            assert (old.state(), new.state()) == ("cancelled", "scheduled")

    def test_cancel_under_atomic_requests_says_whether_there_was_something_to_cancel(self):
        with RecordingCluster():
            url = f"/withdraw?id={confirm.enqueue('ann').id}"
            answers = [test.Client().get(each).text for each in (f"{url}&fail", url, url)]
        assert answers == ["True", "True", "False"]

    def test_transaction_sees_its_own_cancel_through_any_handle(self):
        with RecordingCluster():
            job = confirm.with_options(delay=HOUR).enqueue("ann")
            with atomic():
                with rolled_back():
                    job.cancel()
                assert (job.state(), job.reschedule(delay=HOUR)) == ("scheduled", True)
                assert job.cancel()
                other = confirm.job(job.id)
                assert (other.state(), other.reschedule(delay=HOUR)) == ("cancelled", False)
                assert (other.run_now(), other.cancel()) == (False, False)
            assert job.state() == "cancelled"

    def test_wait_for_a_changed_job_is_refused_through_any_handle(self):
        with SyncVirtualCluster(tasks=app, patience_s=100):
            job, unchanged = approval.enqueue(), approval.enqueue()
            unchanged.send_message("decision", ["no"])
            with atomic():
                approval.job(job.id).send_message("decision", ["yes"])
                self.assertRaisesRegex(RuntimeError, "after atomic", approval.job(job.id).result)
                # The request would overtake the message, and its reply would be out of date.
                for seconds in (0, 1):
                    with self.assertRaisesRegex(RuntimeError, "after atomic"):
                        job.ask("status", wait=timedelta(seconds=seconds))
                assert not list(current_sync_client().unread_messages(job.id))
                self.assertRaisesRegex(RuntimeError, "after atomic", list, log := job.stream("log"))
                assert not list(job.stream("log", follow=False))
                assert unchanged.result() == ["no"]
            assert (list(log), job.result()) == ([], ["yes"])

    def test_job_of_the_same_transaction_can_be_cancelled(self):
        with RecordingCluster():
            with atomic():
                handles = [ENQUEUES[kind]("ann") for kind in ("enqueue", "keyed", "workflow")]
                assert all(each.cancel() for each in handles)
            assert [each.state() for each in handles] == 3 * ["cancelled"]

    def test_workflow_is_cancelled_at_the_commit(self):
        with RecordingCluster():
            run = flow("ann").enqueue()
            with rolled_back():
                assert run.cancel()
            with atomic():
                assert run.cancel()
                assert run.state() == "running"
            with atomic():
                assert (run.state(), run.cancel()) == ("cancelled", False)

    def test_message_is_sent_at_the_commit_as_it_was_at_the_call(self):
        with SyncVirtualCluster(tasks=app, patience_s=100):
            job = approval.enqueue()
            run = (workflow := Workflow(approval.step())).enqueue()
            for handle, options in [(job, {}), (run, {"step": approval.name})]:
                with rolled_back():
                    handle.send_message("decision", ["lost"], **options)
                with atomic():
                    self.assertRaises(
                        InvalidRequest, handle.send_message, "decision", app, **options
                    )
                    handle.send_message("decision", value := ["kept"], **options)
                    value.clear()
                    self.assertRaisesRegex(RuntimeError, "after atomic", handle.result)
                    get_result = (approval if handle is job else workflow).get_result
                    self.assertRaisesRegex(RuntimeError, "after atomic", get_result, handle.id)
                assert handle.result() == ["kept"]
                with atomic():
                    self.assertRaises(Conflict, handle.send_message, "decision", [], **options)

    def test_replay_does_not_repeat_a_message(self):
        with SyncVirtualCluster(tasks=app, patience_s=10_000):
            job = approval.enqueue()
            assert (decide.enqueue(job.id).result(), job.result()) == ("decided", ["yes"])

    def test_invalid_time_raises_at_the_call_and_a_client_does_not_wait(self):
        with RecordingCluster():
            job = confirm.enqueue("ann")
            with rolled_back():
                self.assertRaises(TypeError, job.reschedule)
                current_sync_client().cancel(job.id)
            assert job.state() == "cancelled"


class InTestCase(test.TestCase):
    databases = "__all__"

    def test_every_job_is_tried_and_a_cancel_follows_the_block(self):
        with RecordingCluster() as cluster:
            job = confirm.enqueue("old")
            take_key(cluster)
            with rolled_back():
                job.cancel()
            with self.assertRaises(KeyReused), atomic():
                reuse_key()
                assert job.cancel()
                confirm.enqueue("ann")
            assert (names(cluster), job.state()) == (["ann"], "cancelled")

    def test_job_appears_when_the_outermost_block_of_the_application_ends(self):
        with ImmediateCluster() as cluster:
            assert confirm.enqueue("at once").result() is False
            with rolled_back():
                confirm.enqueue("lost")
            job_id = self.client.get("/place?name=ann").text
            assert names(cluster) == ["at once", "ann", "ann"]
            assert confirm.job(job_id).result() is True

    def test_capturing_callbacks_creates_no_job_twice(self):
        with RecordingCluster() as cluster:
            with self.captureOnCommitCallbacks(execute=True), atomic():
                confirm.enqueue("ann")
                ENQUEUES["on_commit"]("bob")
            assert names(cluster) == ["ann", "bob"]


class WithRealNode(Case):
    def test_1_another_process_finds_the_ids_that_were_stored_in_the_transaction(self):
        with rolled_back():
            lost = confirm.enqueue("lost").id
        with atomic():
            job, cancelled = confirm.enqueue_many([("ann",), ("bob",)])
            ids = [flow("a").enqueue().id, review.enqueue("a").id, job.id, cancelled.id, lost]
        assert cancelled.cancel()
        found = subprocess.check_output([sys.executable, *sys.argv, *ids], text=True)
        assert found.split() == ["running", "READY", "scheduled", "cancelled", "none"]

    def test_2_cluster_that_is_down_at_the_commit_raises_and_says_what_is_lost(self):
        configure(timeout=timedelta(seconds=3))
        self.addCleanup(configure)
        with self.assertRaises(TimeballError) as caught, atomic():
            order("ann")
            confirm.enqueue("ann")
            os.kill(int(sys.argv[2]), signal.SIGKILL)
        assert f"has committed, but the enqueue of {confirm.name}" in caught.exception.__notes__[-1]
        assert orders.count() == 1


def print_states(run_id, result_id, *job_ids):
    print(flow("a").job(run_id).state(), review.get_result(result_id).status)
    for job_id in job_ids:
        try:
            print(confirm.job(job_id).state())
        except NotFound:
            print("none")


if sys.argv[3:]:
    print_states(*sys.argv[3:])
else:
    call_command("migrate", verbosity=0)
    unittest.main(argv=sys.argv[:1])
