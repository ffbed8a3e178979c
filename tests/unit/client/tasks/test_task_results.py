"""What `submit` returns: a `JobCreated` that gives the typed result or the remote error."""

import asyncio
import copy
import functools
import pickle
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any
from unittest.mock import AsyncMock, Mock
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest

from timeball import Workflow
from timeball.client import (
    Client,
    JobCreated,
    KeyReused,
    NotFound,
    Retry,
    SyncClient,
    TaskFailed,
    Worker,
    current_execution,
    task,
)
from timeball.client.testing import SyncVirtualCluster, VirtualCluster


@dataclass
class Invoice:
    id: UUID
    total: Decimal
    due: date
    sent: datetime
    grace: timedelta
    lines: dict[int, tuple[str, bytes]]


INVOICE = Invoice(
    UUID(int=7),
    Decimal("1.10"),
    date(2026, 1, 2),
    datetime(2026, 1, 1, 9, tzinfo=UTC),
    timedelta(days=3),
    {1: ("tea", b"\xff")},
)


@task(retry=Retry(initial_ms=600_000))
async def bill() -> list[Invoice]:
    if current_execution().attempt == 1:
        raise ConnectionError
    return [INVOICE]


@task(retry=Retry(max_attempts=2))
def divide(a: int, b: int) -> float:
    return a / b


async def test_the_result_has_the_return_type_and_retries_are_awaited():
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[bill]):
        job = await bill.submit(client)
        assert await job.result() == [INVOICE]
        assert await bill.result(cluster.client(), job.execution_id) == [INVOICE]


@pytest.mark.parametrize("year", [1960, 2026, 2600])  # MessagePack has three forms of timestamp
@pytest.mark.parametrize(
    ("annotation", "wrap", "unwrap"),
    [
        (datetime, lambda time: time, lambda time: time),
        (str | datetime, lambda time: time, lambda time: time),
        (Any, lambda time: {"at": (INVOICE.sent, {time})}, lambda value: min(value["at"][1])),
        (Invoice, lambda time: replace(INVOICE, sent=time), lambda invoice: invoice.sent),
    ],
)
def test_datetime_in_a_result_keeps_its_date_and_hour(
    timeball_immediate, annotation, wrap, unwrap, year
):
    midnight = datetime(year, 3, 1, tzinfo=ZoneInfo("Asia/Tokyo"))

    @task
    def first() -> annotation:
        return wrap(midnight)

    @task
    def show(value: annotation) -> str:
        return unwrap(value).isoformat()

    @task
    async def call() -> str:
        return unwrap(await current_execution().call("first", first.step())).isoformat()

    assert unwrap(first.enqueue().result()).isoformat() == midnight.isoformat()
    assert Workflow(show.step(first.step().output)).enqueue().result() == midnight.isoformat()
    assert call.enqueue().result() == midnight.isoformat()


def test_stored_result_has_a_timestamp_for_a_datetime_with_an_offset(timeball_immediate):
    midnight = datetime(2026, 3, 1, tzinfo=ZoneInfo("Asia/Tokyo"))

    @task
    def first() -> datetime:
        return midnight

    assert timeball_immediate.client().execution(first.enqueue().execution_id).result == midnight


def test_a_sync_client_gives_results_and_remote_tracebacks():
    with SyncVirtualCluster() as cluster, cluster.working(lambda c: Worker(c, tasks=[divide])):
        good, bad = divide.submit_many(cluster.client(), [(6, 4), (1, 0)])
        assert good.result() == 1.5
        with pytest.raises(TaskFailed, match=r"(?s)'divide'.* is dead.*return a / b") as caught:
            bad.result()
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.error_type, error.message) == ("ZeroDivisionError", "division by zero")
    assert error.traceback.startswith("Traceback")
    assert len(error.execution.attempts) == 2


def test_result_of_a_job_that_did_not_succeed_raises_with_the_reason():
    with SyncVirtualCluster() as cluster:
        client = cluster.client()
        job = divide.submit(client, 1, 1)
        for wait_ms in (0, timedelta(minutes=2)):
            with pytest.raises(TimeoutError, match="'scheduled' in queue 'default'"):
                job.result(wait_ms=wait_ms)
        client.cancel(job.job_id)
        with pytest.raises(TaskFailed, match="is cancelled"):
            job.result()
        with pytest.raises(NotFound):
            divide.result(client, "99" + job.execution_id)


def test_duplicate_submit_returns_the_result_of_the_first_job():
    once = divide.with_options(idempotency_key="k")
    with SyncVirtualCluster() as cluster, cluster.working(lambda c: Worker(c, tasks=[divide])):
        client = cluster.client()
        assert once.submit(client, 4, 2).result() == 2
        again = once.submit(client, 4, 2)
        assert (again.status, again.result()) == ("duplicate", 2)
        with pytest.raises(KeyReused):
            once.submit(client, 4, 1)


@pytest.mark.parametrize(
    ("annotation", "says"), [(int, "Expected `int`"), ("Missing", "cannot resolve 'Missing'")]
)
async def test_a_wrong_return_annotation_fails_only_the_typed_result(annotation, says):
    async def lie():
        return "seven"

    lie.__annotations__["return"] = annotation
    liar = task(lie)
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[liar]):
        job = await liar.submit(client)
        with pytest.raises(TypeError, match=says):
            await job.result()
        assert (await client.execution(job.execution_id)).result == "seven"


@pytest.mark.filterwarnings("ignore:a handle's status")
async def test_job_handle_still_behaves_like_job_created():
    async with VirtualCluster() as cluster:
        job = await asyncio.create_task(divide.submit(cluster.client(), 1, 1))
    plain = JobCreated(*msgspec.structs.astuple(job))
    assert isinstance(job, JobCreated)
    assert (job == plain, plain == job, job != plain, plain != job) == (True, True, False, False)
    for view in (
        repr,
        copy.copy,
        copy.deepcopy,
        pickle.dumps,
        msgspec.json.encode,
        msgspec.to_builtins,
        msgspec.structs.asdict,
    ):
        assert view(job) == view(plain) or pickle.loads(view(job)) == plain
    assert msgspec.structs.replace(job, job_id="9").job_id == "9"
    match job:
        case JobCreated(status, job_id):
            assert (status, job_id) == ("created", plain.job_id)
    with pytest.raises(AttributeError):
        job.job_id = "9"


async def test_submit_accepts_a_test_double_as_the_client():
    for client in (Mock(), Mock(spec=SyncClient)):
        assert divide.submit(client, 1, 2) is client.create.return_value
    for client in (AsyncMock(), AsyncMock(spec=Client)):
        assert await divide.submit(client, 1, 2) is client.create.return_value


async def test_async_task_inside_a_plain_decorator_is_told_that_it_has_not_run():
    def logged(function):
        return functools.wraps(function)(lambda: function())

    @task
    @logged
    async def ping() -> str:
        return "up"

    async with VirtualCluster(tasks=[ping]):
        with pytest.raises(TaskFailed, match=r"coroutine .*ping, which has not run.*decorator"):
            await (await ping.aenqueue()).result()


@pytest.mark.parametrize(
    ("name", "delay_s", "logs"), [("renamed", 0, 1), ("ping", 0, 0), ("ping", 60, 0)]
)
async def test_wait_without_a_limit_logs_a_fault_that_holds_up_the_job(caplog, name, delay_s, logs):
    async def ping() -> None:
        await asyncio.sleep(60)

    async with VirtualCluster(tasks=[task(ping)]) as cluster:
        delayed = task(name=name)(ping).with_options(delay=timedelta(seconds=delay_s))
        waiting = asyncio.create_task((await delayed.aenqueue()).result())
        await cluster.advance(minutes=5)
        assert waiting.done() is not bool(logs)
        waiting.cancel()
    lines = [line for line in caplog.messages if "still waiting" in line]
    assert ["No worker has the task renamed" in line for line in lines] == [True] * logs
