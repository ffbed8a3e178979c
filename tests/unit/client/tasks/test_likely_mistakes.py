"""A call that is probably a mistake still works, and warns once at the user's line."""

import asyncio
import copy
import inspect
from contextlib import contextmanager
from datetime import timedelta
from typing import Any
from unittest import mock

import msgspec
import pytest

from timeball import App, Every, Retry, Workflow, current_execution, task
from timeball.client import SyncTaskJob, TaskJob, UsageWarning, Worker, current_sync_client
from timeball.client.runtime import mistakes
from timeball.client.runtime.mistakes_in_tests import reporting_to_test

HOUR = timedelta(hours=1)


def greet(to: str = "ann") -> str:
    return f"hello {to}"


send = task(greet)


@contextmanager
def warns_once(text):
    with pytest.warns(UsageWarning, match=text) as caught:
        yield
    assert [each.filename for each in caught] == [__file__]


def test_direct_call_of_a_task_with_options_is_refused():
    with pytest.raises(TypeError, match=r"\.enqueue\("):
        send.with_options(delay=HOUR)("bob")
    assert send() == "hello ann"


@pytest.mark.parametrize("option", ["delay", "run_at"])
def test_schedule_that_would_ignore_a_delay_is_refused(timeball_recording, option):
    start = HOUR if option == "delay" else timeball_recording.now + HOUR
    late = send.with_options(**{option: start})
    for define in (late.put_schedule, late.declare_schedule):
        with pytest.raises(TypeError, match="would be ignored"):
            define("greeting", Every(HOUR))
    hourly = task(greet, name="hourly", schedule=Every(HOUR))
    assert hourly.put_schedule("greeting", Every(2 * HOUR), "bob").status == "created"


def test_direct_call_of_a_batch_task_with_options_is_refused():
    @App("shop").batch(size=5)
    def echo(items: list[int]) -> list[int]:
        return items

    with pytest.raises(TypeError, match=r"\.enqueue\("):
        echo.with_options(delay=HOUR)([1])
    assert echo([1]) == [1]


async def test_handles_can_still_be_mocked():
    blocking, awaited = (mock.create_autospec(x, instance=True) for x in (SyncTaskJob, TaskJob))
    blocking.state.return_value = awaited.state.return_value = "dead"
    assert blocking.state() == await awaited.state() == "dead"


@pytest.mark.filterwarnings("error")
async def test_blocking_wait_in_an_async_view_warns_once(timeball_immediate):
    client, briefly = current_sync_client(), timedelta(milliseconds=5)
    unserved = client.create(queue="unserved")
    with warns_once("blocks the event loop.*aenqueue"):
        for _ in range(3):
            assert client.wait(unserved.execution_id, wait_ms=briefly).state == "scheduled"


@pytest.mark.filterwarnings("error")
async def test_blocking_wait_for_what_has_ended_does_not_warn(timeball_immediate):
    job = send.enqueue()
    assert job.result() == "hello ann"
    assert current_sync_client().wait(execution_id=job.id).state == "succeeded"
    assert list(job.stream("out")) == []
    Workflow(send.step()).enqueue().result(wait=HOUR)
    assert send.enqueue().result(wait=timedelta(0)) == "hello ann"
    assert await asyncio.to_thread(send.enqueue().result) == "hello ann"


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"priority": 10}, "priority.*9 runs first"),
        ({"priority": "high"}, "priority.*9 runs first"),
        ({"queue": "my queue"}, "queue"),
        ({"retry": Retry(max_attempts=0)}, "retry.max_attempts"),
        ({"timeout": timedelta(0)}, "timeout"),
    ],
)
def test_value_that_the_cluster_would_refuse_raises_at_the_decorator(options, text):
    with pytest.raises(ValueError, match=text):
        App("shop").task(**options)(greet)


class Mailer:
    def send(self, to="everyone"): ...

    @classmethod
    def send_as(cls, to="everyone"): ...


@pytest.mark.parametrize("function", [Mailer.send, Mailer.send_as.__func__])
def test_method_whose_first_argument_would_replace_its_instance_is_refused(function):
    with pytest.raises(TypeError, match="no instance or class is passed"):
        App("shop").task(function)


def test_bound_method_or_checked_first_parameter_is_accepted():
    def enrol(cls: str, pupil: str) -> None: ...

    for function in (Mailer().send, Mailer.send_as, enrol):
        task(function)


@pytest.mark.parametrize("option", [{"countdown": 5}, {"delay": HOUR}, {"delay_ms": 5}])
def test_delay_that_would_become_a_keyword_argument_is_refused(timeball_immediate, option):
    @task
    def echo(**values: Any) -> list[str]:
        return list(values)

    @task
    def ship(delay: int, **values: Any) -> int:
        return delay

    with pytest.raises(TypeError, match="with_options"):
        echo.enqueue(**option)
    assert echo.enqueue(eta="tomorrow", size=5).result() == ["eta", "size"]
    assert ship.enqueue(delay=5).result() == 5
    passed_on = {"idempotency_key": "charge-7", "priority": 9, "queue": "support"}
    assert echo.enqueue(**passed_on).result() == list(passed_on)


@task
def polls_its_own_queue() -> str:
    current_execution().warn("the task's own warning is no mistake")
    job = send.with_options(delay=HOUR).enqueue()
    return [job.state() for _ in range(3)][-1]


def test_fixture_issues_the_warnings_of_an_execution(timeball_immediate):
    with warns_once("holds a slot"):
        polls_its_own_queue.enqueue()


@task
async def polls_a_job(looks: int, pause: str = "plain", queue: str = "default") -> None:
    job = await send.with_options(queue=queue, delay=HOUR).aenqueue()
    for _ in range(looks):
        assert await job.state() == "scheduled"
        if pause == "durable":
            await current_execution().sleep("pause", timedelta(minutes=1))


def test_task_that_polls_a_job_of_its_own_queue_warns(timeball_immediate):
    with warns_once("holds a slot"):
        polls_a_job.enqueue(5)


@pytest.mark.filterwarnings("error::timeball.client.UsageWarning")
@pytest.mark.parametrize("arguments", [(2,), (5, "durable"), (5, "plain", "mail")])
def test_look_at_a_job_that_cannot_keep_it_from_running_is_silent(timeball_immediate, arguments):
    assert polls_a_job.enqueue(*arguments).result() is None


def test_error_filter_fails_the_test_but_not_the_job(timeball_immediate):
    with pytest.raises(UsageWarning, match="holds a slot"), reporting_to_test():
        result = polls_its_own_queue.enqueue().result()
    assert result == "scheduled"


async def test_error_filter_fails_the_test_although_a_worker_retries_the_job(timeball_cluster):
    @task
    async def impatient() -> None:
        if current_execution().attempt == 1:
            mistakes.warn_of_mistake("probably a mistake")

    async with Worker(timeball_cluster.client(), tasks=[impatient]):
        with pytest.raises(UsageWarning), reporting_to_test(has_workers=True):
            await (await impatient.aenqueue()).result()


@pytest.mark.filterwarnings("error")
async def test_blocking_wait_in_a_notebook_does_not_warn(timeball_immediate):
    cell = {"send": send}
    exec("greeting = send.enqueue().result()", cell)  # as a kernel does, from a coroutine
    assert cell["greeting"] == "hello ann"


def test_text_named_like_a_delay_does_not_warn(timeball_immediate):
    @task
    def render(**fields: str) -> str:
        return fields["eta"]

    assert render.enqueue(eta="tomorrow").result() == "tomorrow"


def test_serializing_a_handle_does_not_warn(timeball_recording):
    job, run = send.enqueue(), Workflow(send.step()).enqueue()
    assert "created" in repr(job)
    assert "created" in repr(run)
    assert msgspec.to_builtins(job)["status"] == dict(inspect.getmembers(job))["status"]
    assert run == copy.copy(run)
