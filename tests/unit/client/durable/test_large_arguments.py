"""A checkpoint hashes and watches its arguments on the event loop, so that must be cheap."""

import cProfile
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import pydantic
import pytest

from support.tasks.replays import result_of
from timeball.client.values.hashes import exact_hash_of, hash_of, hash_of_job, inputs_of_job


@dataclass
class Row:
    id: int
    name: str
    email: str
    total: float
    paid: bool = False


class Model(pydantic.BaseModel):
    id: int
    name: str
    email: str
    total: float
    paid: bool


def rows(kind, count):
    return [kind(id=n, name="Ann", email="a@b.c", total=n / 2, paid=False) for n in range(count)]


async def count(items) -> int:
    return len(items)


@pytest.mark.parametrize("kind", [dict, Row, Model])
async def test_a_checkpoint_makes_few_function_calls_for_each_row(kind):
    async def body(run):
        await run.checkpoint("first", count, rows(kind, 1))
        argument = rows(kind, 500)
        with cProfile.Profile() as profile:
            await run.checkpoint("large", count, argument)
        return sum(each.callcount for each in profile.getstats())

    assert await result_of(body) < 90_000  # release 0.16.0 made over 97,000


def nested(depth):
    return [nested(depth - 1)] if depth else {"total": 1.5}


RELEASED = [
    (rows(dict, 624), (44551674668774, 26148772815196)),
    (rows(dict, 625), (226871146722630, 126278681349403)),
    (rows(Row, 3) + rows(Model, 3), (61054651433355, 133859958816469)),
    (
        {1: "2027-01-01", "on": {date(2027, 1, 1), Decimal(2), b"x", None}},
        (231064214063300, 164448410015866),
    ),
    (nested(30), (90807060090414, 210412244414943)),
    (nested(31), (226871146722630, 210412244414943)),
]


@pytest.mark.parametrize(("argument", "hashes"), RELEASED)
def test_hashes_are_those_that_releases_have_stored(argument, hashes):
    assert (hash_of("step", [argument]), exact_hash_of([argument])) == hashes


def test_replay_recognises_a_django_call_of_a_release_that_recorded_no_names():
    call = {"args": [7], "kwargs": {}, "backend": "default", "enqueued_at": "2027-01-01T00:00:00Z"}
    old, new = ({"task": "t", "args": {"call": one}} for one in (call, call | {"names": ["to"]}))
    assert hash_of_job("mail", new) == hash_of_job("mail", old)
    assert inputs_of_job(new) == inputs_of_job(old)
