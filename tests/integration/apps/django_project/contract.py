"""What Django documents for a task backend, tested with a worker of concurrency 1.

`test_django_backend.py` runs this with `django.tasks` and with the backport.
"""

import asyncio
import functools
import os
import tempfile
import time
import unittest
from datetime import timedelta
from fractions import Fraction
from importlib import import_module
from pathlib import Path
from unittest import mock

import django
from django.core import checks
from django.db import OperationalError, transaction
from django.test import override_settings
from django.utils import timezone
from django.utils.safestring import mark_safe

django.setup()

from jobs import tasks  # noqa: E402

from timeball.client import InvalidRequest  # noqa: E402

API = django.conf.settings.TASKS_API
api, exceptions, signals = (import_module(API + name) for name in ("", ".exceptions", ".signals"))
Status = api.TaskResultStatus


def until(result, status=None):
    by = time.monotonic() + 60
    while not (result.status == status or result.is_finished):
        assert time.monotonic() < by, result
        time.sleep(0.01)
        result.refresh()
    return result


def value(result):
    return until(result).return_value


def raises(kind, call, *args):
    with unittest.TestCase().assertRaises(kind):  # noqa: PT027 (pytest is not installed here)
        call(*args)


class Contract(unittest.IsolatedAsyncioTestCase):
    def test_backend_declares_support_for_all_optional_django_features(self):
        for feature in ("defer", "async_task", "get_result", "priority"):
            assert getattr(api.default_task_backend, f"supports_{feature}") is True

    @mock.patch.dict(os.environ, TIMEBALL_STORE=os.environ["STORE"])
    def test_large_arguments_and_results_go_through_the_store(self):
        text = "x" * 2_000_000
        with transaction.atomic():
            result = tasks.echo.using(backend="on_commit").enqueue(text, 1, key=text + "!")
        assert value(result) == [[text, 1], {"key": text + "!"}]
        assert tasks.echo.get_result(result.id).args == [text, 1]

    def test_task_result_tracks_the_task_from_enqueue_to_success(self):
        enqueued = []

        def receive(sender, task_result, **_):
            enqueued.append((sender.__name__, task_result))

        signals.task_enqueued.connect(receive)
        result = tasks.echo.enqueue((1, b"a"), key={1: None})
        assert enqueued == [("TimeballBackend", result)]
        assert (result.status, result.attempts, result.started_at) == (Status.READY, 0, None)
        assert (result.args, result.backend) == ([[1, "a"]], "default")
        assert len(result.id) < 64
        raises(ValueError, getattr, result, "return_value")
        assert value(result) == [[[1, "a"]], {"key": {"1": None}}]
        assert (result.attempts, result.worker_ids, result.errors) == (1, ["django-worker"], [])
        slack = timedelta(seconds=1)
        assert result.enqueued_at <= result.started_at == result.last_attempted_at
        assert result.started_at <= result.finished_at < timezone.now() + slack
        assert value(tasks.signals_of.enqueue(result.id)) == [
            ["started", "TimeballBackend", "RUNNING"],
            ["finished", "TimeballBackend", "SUCCESSFUL"],
        ]

    def test_an_exception_fails_the_task_at_once(self):
        for task in (tasks.fail, tasks.fail_async):
            result = until(task.enqueue())
            [error] = result.errors
            assert (result.status, result.attempts) == (Status.FAILED, 1)
            assert error.exception_class is tasks.OutOfStock
            assert "raise OutOfStock(" in error.traceback
            raises(ValueError, getattr, result, "return_value")
            assert value(tasks.signals_of.enqueue(result.id))[-1][::2] == ["finished", "FAILED"]

    def test_task_context_and_signals_reflect_each_retry(self):
        result = until(tasks.third_time.using(backend="retrying").enqueue())
        assert result.return_value == [result.id, "RUNNING", 2, ["django-worker"] * 3]
        assert (result.attempts, len(result.errors), result.backend) == (3, 2, "retrying")
        names = [entry[0] for entry in value(tasks.signals_of.enqueue(result.id))]
        assert names == ["started", "started", "started", "finished"]

    def test_timeout_and_cancellation_appear_as_errors_of_the_task_result(self):
        [error] = until(tasks.sleep.using(backend="limited").enqueue(60)).errors
        assert error.exception_class is TimeoutError
        result = tasks.echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue()
        client = api.default_task_backend.client
        client.cancel(client.execution(result.id).job_id)
        assert until(result).errors[0].exception_class.__name__ == "ExecutionCancelled"

    def test_every_argument_that_django_accepts_as_json_reaches_the_task(self):
        deep = functools.reduce(lambda inner, _: [inner], range(70), 1)
        sent = [mark_safe("<b>"), 2**70, float("inf"), "\ud800", deep, {"$json": "1"}]
        result = tasks.echo.enqueue(*sent, key={None: Status.READY})
        assert value(result) == [sent, {"key": {"null": "READY"}}]
        assert tasks.echo.get_result(result.id).args == sent

    def test_a_value_with_a_codec_reaches_the_task_and_comes_back(self):
        result = tasks.echo.enqueue([Fraction(1, 3)], key=Fraction(1, 2))
        assert value(result) == [[[Fraction(1, 3)]], {"key": Fraction(1, 2)}]
        assert tasks.echo.get_result(result.id).args == [[Fraction(1, 3)]]

    def test_django_task_error_type_is_recorded_as_the_exception_class_name(self):
        client = api.default_task_backend.client
        for task, args, kind in ((tasks.fail, (), tasks.OutOfStock), (tasks.sleep, "a", TypeError)):
            result = until(task.enqueue(*args))
            assert result.errors[0].exception_class is kind
            assert client.execution(result.id).attempts[0].error_type == kind.__name__

    def test_non_json_arguments_and_return_values_raise_type_error(self):
        raises(TypeError, tasks.echo.enqueue, timezone.now())
        result = until(tasks.return_an_object.using(backend="retrying").enqueue())
        assert (result.status, result.attempts) == (Status.FAILED, 1)
        assert "Unsupported type" in result.errors[0].traceback
        assert result.errors[0].exception_class is TypeError

    def test_an_interrupt_or_a_cancellation_of_its_own_fails_the_task_at_once(self):
        assert until(tasks.interrupt.enqueue()).errors[0].exception_class is KeyboardInterrupt
        for task in (tasks.cancel, tasks.cancel_async):
            result = until(task.enqueue())
            assert (result.status, result.attempts) == (Status.FAILED, 1)
            assert result.errors[0].exception_class is asyncio.CancelledError
            assert value(tasks.signals_of.enqueue(result.id))[-1][::2] == ["finished", "FAILED"]

    def test_enqueue_on_commit_waits_for_every_open_transaction(self):
        task = tasks.own_id.using(backend="on_commit")
        with transaction.atomic():
            with transaction.atomic(using="second"):
                kept = task.enqueue()
                later = task.using(run_after=timezone.now() + timedelta(days=1)).enqueue()
            with transaction.atomic():
                dropped = task.enqueue()
                transaction.set_rollback(True)
            raises(InvalidRequest, task.enqueue, "x" * 1_100_000)
            raises(exceptions.TaskResultDoesNotExist, task.get_result, kept.id)
            stored_id = kept.id
        assert value(task.get_result(stored_id)) == stored_id
        assert task.get_result(later.id) == later
        raises(exceptions.TaskResultDoesNotExist, task.get_result, dropped.id)
        with transaction.atomic():
            finished = task.enqueue()
        value(tasks.echo.enqueue())  # the worker runs one task at a time
        assert value(task.get_result(finished.id)) == finished.id

    def test_backend_that_does_not_enqueue_on_commit_runs_its_job_inside_the_transaction(self):
        with transaction.atomic():
            assert value(tasks.echo.using(backend="at_once").enqueue()) == [[], {}]

    def test_a_deferred_task_is_not_early_with_or_without_time_zones(self):
        for use_tz in (True, False):
            with override_settings(USE_TZ=use_tz):
                run_after = timezone.now() + timedelta(milliseconds=300)
                other = f"{tasks.QUEUE}-other"
                result = until(tasks.echo.using(run_after=run_after, queue_name=other).enqueue())
                assert run_after <= result.finished_at <= timezone.now() + timedelta(seconds=1)
                task = tasks.echo.get_result(result.id).task
                assert (task.run_after, task.queue_name) == (run_after, other)

    def test_higher_priorities_run_first(self):
        with tempfile.TemporaryDirectory() as directory:
            gate = Path(directory, "open")
            blocking = until(tasks.wait_for_file.enqueue(str(gate)), Status.RUNNING)
            time.sleep(0.3)  # a worker stops prefetching once its handler has proved to be slow
            sent = [0, -100, 100, 1, -1, 50, 10]
            results = [tasks.append.using(priority=each).enqueue(each) for each in sent]
            gate.touch()
            until(blocking)
        assert value(results[1]) == sorted(sent, reverse=True)
        assert tasks.append.get_result(results[5].id).task.priority == 50

    def test_get_result_raises_for_unknown_ids_and_results_of_another_task(self):
        foreign = api.default_task_backend.client.create(queue="nobody").execution_id
        for result_id in ("", "nonsense", "a/b", "1-1", foreign):
            raises(exceptions.TaskResultDoesNotExist, tasks.echo.get_result, result_id)
        raises(exceptions.TaskResultMismatch, tasks.fail.get_result, tasks.echo.enqueue().id)

    async def test_async_methods_enqueue_refresh_and_get_a_result(self):
        result = await tasks.sleep.aenqueue(0)
        while not result.is_finished:
            await result.arefresh()
        assert (await tasks.sleep.aget_result(result.id)).status == Status.SUCCESSFUL

    def test_on_commit_defers_the_enqueue(self):
        results = []
        for roll_back in (True, False):
            with transaction.atomic():
                transaction.on_commit(lambda r=roll_back: results.append(tasks.echo.enqueue(r)))
                transaction.set_rollback(roll_back)
        assert [value(result) for result in results] == [[[False], {}]]

    def test_database_connection_is_reused_across_tasks_until_it_breaks(self):
        first, second = (value(tasks.run_sql.enqueue("select pg_backend_pid()")) for _ in "12")
        assert first == second
        broken = until(tasks.run_sql.enqueue("select pg_terminate_backend(pg_backend_pid())"))
        assert broken.errors[0].exception_class is OperationalError
        assert value(tasks.run_sql.enqueue("select pg_backend_pid()")) != first

    def test_an_async_task_leaves_no_connection_open(self):
        pid = value(tasks.run_sql_async.enqueue("select pg_backend_pid()"))
        by = time.monotonic() + 30
        while tasks.query(f"select count(*) from pg_stat_activity where pid = {pid}"):
            assert time.monotonic() < by

    def test_a_transaction_that_a_task_leaves_open_does_not_reach_the_next(self):
        until(tasks.leave_a_transaction_open.enqueue())
        assert value(tasks.run_sql.enqueue("select 1")) == 1

    def test_each_task_starts_from_a_clean_context(self):
        for task in (tasks.state_async, tasks.state) * 2:
            assert value(task.enqueue()) == [False, "en-us", "Asia/Tokyo", None]

    def test_sync_startup_hook_can_use_the_database(self):
        assert value(tasks.at_startup.enqueue()) == [7]

    def test_a_task_of_another_backend_runs_when_it_is_sent_to_this_one(self):
        assert value(tasks.of_another_backend.using(backend="default").enqueue()) == "ran"

    def test_the_worker_also_runs_timeball_tasks(self):
        job = tasks.native_in_process.submit(api.default_task_backend.client)
        assert job.result(wait_ms=60_000) is True
        job = tasks.native_past_its_limit.submit(api.default_task_backend.client)
        assert job.result(wait_ms=60_000) == "cleaned up"

    def test_django_system_checks_report_invalid_settings(self):
        assert checks.run_checks() == []
        options = {"URL": "x", "URLS": ["ftp://x"], "RETRY": {"max_attempts": 0}, "TIMEOUT_MS": "1"}
        backend = {"BACKEND": "timeball.client.django.TimeballBackend", "QUEUES": ["a b"]}
        with override_settings(TASKS={"default": {**backend, "OPTIONS": options}}):
            found = "\n".join(message.msg for message in checks.run_checks())
        for expected in ("did you mean 'URLS'", "ftp://x", "max_attempts", "TIMEOUT_MS", "'a b'"):
            assert expected in found, found


if __name__ == "__main__":
    unittest.main()
