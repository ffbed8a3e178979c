"""Running a job again, with edited arguments."""

from collections.abc import Sequence
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import msgspec
import pytest

from timeball.client import Conflict, Debounce, Every, InvalidRequest, Retry, Worker, Workflow, task
from timeball.client.messages import TaskDeclarations
from timeball.client.tasks.declarations import task_declarations
from timeball.client.testing import VirtualCluster

MOMENT = datetime(2030, 1, 2, tzinfo=UTC)


@pytest.fixture
async def client():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster.client()


@task
async def echo(value: Any = None, other: Any = None) -> str:
    return repr((value, other))


async def finished(client, payload=None, **options):
    job_id = (await client.create(payload=payload, **options)).job_id
    await client.cancel(job_id)
    return job_id


async def copy_of(client, job_id, *args, **changes):
    copy = await client.rerun(job_id, *args, **changes)
    return await client.job(copy.job_id, show_sensitive=True)


async def test_a_copy_keeps_options_and_headers_but_not_the_key_or_debounce(client):
    args = {"order": 1, "card": "4111", "big": 2**64 - 1, "raw": b"\xff", "at": MOMENT, "old": 0}
    payload = {"task": "charge", "args": args, "headers": {"a": "b"}, "sensitive": ["card"]}
    options = {"queue": "q", "priority": 7, "retry": Retry(max_attempts=1), "timeout_ms": 5}
    options |= {"partition_key": "p", "concurrency_key": "c", "requires": ("r",), "tags": ("t",)}
    for once in ({"idempotency_key": "k"}, {"debounce": Debounce("k", delay_ms=1_000)}):
        job_id = await finished(client, payload, **options, **once)
        copy = await copy_of(client, job_id, {"order": 2}, remove=["old"])
        expected = {name: value for name, value in args.items() if name != "old"} | {"order": 2}
        assert copy.payload == {**payload, "args": expected}
        assert {name: getattr(copy, name) for name in options} == options
        assert (copy.task, copy.idempotency_key, copy.debounce) == ("charge", None, None)


async def test_a_repeated_rerun_request_creates_one_job(client):
    job_id = await finished(client, 1)
    ids = {(await client.rerun(job_id, request_id="once")).job_id for _ in range(2)}
    assert {job.job_id async for job in client.jobs(state="active")} == ids
    assert len(ids) == 1


async def test_binary_values_survive_an_edit_of_their_json_form(client):
    job_id = await finished(client, [{"at": MOMENT, "n": 1}, b"\xff", "gone"])
    edited = msgspec.json.decode(msgspec.json.encode([{"at": MOMENT, "n": 2}, "new", b"\xff"]))
    copy = await copy_of(client, job_id, payload=edited)
    assert copy.payload == [{"at": MOMENT, "n": 2}, "new", b"\xff"]


@pytest.mark.parametrize(
    ("before", "edit", "after"),
    [
        (Decimal("1.5"), "2.5", Decimal("2.5")),
        (Decimal("1.5"), None, None),
        (Decimal("1.5"), "many", "many"),
        (date(2030, 1, 2), "yesterday", "yesterday"),
        ((date(2030, 1, 2), b"a"), ["2030-01-03", "?"], (date(2030, 1, 3), "?")),
        ("half \ud83d", "no", "no"),
        (["a", Decimal(1), b"\xff"], ["/w==", "1"], [b"\xff", Decimal(1)]),
        ({"a": Decimal(1), "b": (1, 2)}, {"b": [1, 2, 3]}, {"b": (1, 2, 3)}),
    ],
)
async def test_type_hints_follow_the_edited_values(client, before, edit, after):
    async with Worker(client, tasks=[echo]):
        job = await echo.submit(client, before, b"kept")
        await job.result()
        copy = await client.rerun(job.job_id, {"value": edit})
        assert (await client.wait(copy.execution_id)).result == repr((after, b"kept"))


async def test_an_edit_of_a_value_with_a_hint_is_checked_like_a_new_job(client):
    @task(name="total")
    async def total(numbers: Sequence[int], day: date | str = "") -> str:
        return repr((numbers, day))

    async with Worker(client, tasks=[total]):
        await client.declare_tasks(TaskDeclarations(tuple(task_declarations([total]))))
        job = await total.submit(client, (1, 2), date(2030, 1, 2))
        await job.result()
        with pytest.raises(InvalidRequest, match="numbers"):
            await client.rerun(job.job_id, {"numbers": ["one"]})
        copy = await client.rerun(job.job_id, {"numbers": [3], "day": "today"})
        assert (await client.wait(copy.execution_id)).result == repr(((3,), "today"))


async def test_a_copy_of_a_django_task_has_a_result_of_its_own(client):
    call = {"args": [1], "kwargs": {"to": "a"}, "backend": "default", "enqueued_at": "then"}
    payload = {"task": "mail", "args": {"call": {**call, "result_id": "ab"}}}
    job_id = await finished(client, payload, tags=["django:ab"])
    copy = await copy_of(client, job_id, {"to": "b", "args": [2]})
    assert copy.payload["args"] == {"call": {**call, "args": [2], "kwargs": {"to": "b"}}}
    assert copy.tags == ()


async def test_a_copy_of_a_schedule_runs_once_and_has_no_owner(client):
    job = await client.put_job(
        "s", schedule=Every(interval_ms=60_000), payload={"n": 1}, tags=["managed-by:x"]
    )
    copy = await copy_of(client, job.job_id, {"n": 2})
    assert (copy.payload, copy.schedule, copy.tags) == ({"n": 2}, None, ())


async def test_an_unfinished_job_or_a_step_with_inputs_is_not_copied(client):
    with pytest.raises(Conflict, match="has not finished"):
        await client.rerun((await client.create(queue="idle")).job_id)
    run = await Workflow(echo.step(echo.step(1).output)).submit(client)
    async with Worker(client, tasks=[echo]):
        await run.result()
    *_, child = (await client.workflow(run.workflow_id)).steps.values()
    with pytest.raises(Conflict, match="retry its workflow"):
        await client.rerun(child.job_id)


@pytest.mark.parametrize(
    ("payload", "changes", "says"),
    [
        ({"a": 1}, {"remove": ["b"]}, "no argument 'b'"),
        ([1], {"args": {"a": 1}}, "no named arguments"),
        ({"a": 1}, {"args": {"a": 2}, "payload": None}, "cannot be combined"),
        ({"a": 1}, {"args": {"a": float("nan")}}, "not a number"),
    ],
)
async def test_an_edit_that_does_not_fit_the_payload_is_rejected(client, payload, changes, says):
    with pytest.raises(InvalidRequest, match=says):
        await client.rerun(await finished(client, payload), **changes)
