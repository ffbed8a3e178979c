"""Calls that release 0.16.0 accepted keep their debounce and their keys, and still run."""

from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum

import msgspec
import numpy as np
import pytest
from pydantic import BaseModel

from support.raft_harness import virtual
from support.task_calls import call, declared, received, stored, task_of
from timeball.client import Debounce, Limit

DEBOUNCE = Debounce(delay=timedelta(days=1), per="value")
Level = Enum("Level", {"LOW": 1, "HIGH": 8})


class Sparse(msgspec.Struct, omit_defaults=True):
    id: int
    page: int = 1


class Point(msgspec.Struct, array_like=True):
    x: int


@dataclass(frozen=True)
class Scale:
    factor: float = 1


class Zoom(BaseModel):
    factor: float = 1


@pytest.mark.parametrize(
    ("kind", "value", "sent"),
    [
        (float, 3, 3),
        (Decimal, 3, 3),
        (set[int], {1, 2, 16}, [16, 1, 2]),
        (Sparse, Sparse(7), {"id": 7}),
        (Scale, Scale(), {"factor": 1}),
    ],
)
@virtual
async def test_a_debounced_job_of_an_older_client_is_matched(kind, value, sent):
    task, older = task_of(kind, debounce=DEBOUNCE), task_of(object, debounce=DEBOUNCE)
    client = (nodes := await declared(task)).client()
    first = await older.with_options(idempotency_key="k").submit(client, sent)
    for each in (task.with_options(idempotency_key="k"), task):
        assert (await each.submit(client, value)).job_id == first.job_id
    for body in ({"idempotency_key": "k"}, {}):
        assert (await call(nodes, {"value": sent}, **body)).body["job_id"] == first.job_id


@virtual
async def test_a_call_joins_the_debounced_job_that_has_its_spelling():
    nodes, text = await declared(task_of(datetime, debounce=DEBOUNCE)), "2030-01-01T09:00:00.000Z"
    first = await task_of(str, debounce=DEBOUNCE).submit(nodes.client(), text)
    assert (await call(nodes, {"value": text}, idempotency_key="k")).body["job_id"] == first.job_id
    await nodes.client().cancel(first.job_id)
    assert (await call(nodes, {"value": text}, idempotency_key="k")).body["job_id"] == first.job_id


@pytest.mark.parametrize(
    ("kind", "value", "args"),
    [
        (float, 3.0, {"value": 3}),
        (float, 3, {}),
        (set[int], {1, 2, 16}, {"value": [2, 1, 16]}),
        (set[str], {"a", "b"}, {"value": ["b", "a"]}),
        (set[Level], set(Level), {"value": [8, 1]}),
        (Sparse, Sparse(7), {"value": {"id": 7, "page": 1}}),
        (Scale, Scale(), {"value": {}}),
        (Zoom, Zoom(), {"value": {}}),
    ],
)
@virtual
async def test_enqueue_joins_the_debounced_job_of_a_call(kind, value, args):
    nodes = await declared(task := task_of(kind, value, debounce=DEBOUNCE))
    first = await call(nodes, args)
    assert (await task.submit(nodes.client())).job_id == first.body["job_id"]


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [(float, 3, 4), (Decimal, "1.5", "2.5"), (date, "2030-01-01", "2030-01-02")],
)
@virtual
async def test_a_value_that_is_a_key_only_as_written_stays_one(kind, old, new):
    nodes = await declared(task_of(kind, limits=[Limit("l").per("value")]))
    reply = await call(nodes, {"value": old})
    assert reply.status == 201, reply.body
    assert stored(nodes, reply.body["job_id"]).options.limits[0].key == str(old)
    older = task_of(object, limits=[Limit("l").per("value")])
    job_id = (await older.submit(nodes.client(), old)).job_id
    await nodes.client().update_job(job_id, payload={"task": "run", "args": {"value": new}})
    assert stored(nodes, job_id).options.limits[0].key == str(new)


@pytest.mark.parametrize(
    ("kind", "written", "value"),
    [
        (float, 1700000000123456800, 1.7000000001234568e18),  # as JavaScript writes this float
        (Point, [1, "a newer field"], Point(1)),
    ],
)
@virtual
async def test_what_the_worker_reads_correctly_is_accepted(kind, written, value):
    assert await received(task_of(kind), {"value": written}) == {"value": value}


def test_a_stored_job_with_digits_for_a_numpy_integer_runs():
    assert task_of(np.int64).arguments({"value": str(2**53 + 1)}) == {"value": 2**53 + 1}
