"""For generated signatures and values, arguments, results and outputs arrive equal or raise.

Every example runs on a real node and worker in virtual time.
"""

import dataclasses
import enum
import functools
import itertools
import operator
from collections.abc import Iterable, Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple, ReadOnly, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from timeball.client import (
    InvalidRequest,
    Retry,
    TaskFailed,
    Worker,
    Workflow,
    WorkflowFailed,
    task,
)
from timeball.client.testing import SyncVirtualCluster

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*`ReadOnly`.*Pydantic")]


class Typed(NamedTuple):
    """An annotation and its values. If it is `exact`, all of them must arrive."""

    annotation: Any
    values: st.SearchStrategy
    exact: bool = True

    def __repr__(self):
        return repr(self.annotation)


class Colour(enum.Enum):
    RED = "red"


class Markup(str):
    pass


class Price(pydantic.BaseModel):
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def from_units(cls, units):
        return units * 100


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Renamed(pydantic.BaseModel):
    id: int = pydantic.Field(alias="uuid")
    legacy_id: int = pydantic.Field(alias="id")


MISSING = sentinel("MISSING")
record_names = (f"Record{n}" for n in itertools.count())
numbers = st.integers(-9, 9)
texts = st.sampled_from(["", "red", "é", "YWJj", "2030-01-02", "1.10", str(UUID(int=1))])
LEAVES = [
    Typed(int, numbers),
    Typed(float, st.floats(-9, 9)),
    Typed(bool, st.booleans()),
    Typed(str, texts | texts.map(Markup)),
    Typed(bytes, st.sampled_from([b"", b"abc"])),
    Typed(date, st.just(date(2030, 1, 2))),
    Typed(datetime, st.sampled_from([datetime(2030, 1, 2, tzinfo=tz) for tz in (None, UTC)])),
    Typed(timedelta, st.just(timedelta(seconds=1.5))),
    Typed(Decimal, st.just(Decimal("1.10"))),
    Typed(UUID, st.just(UUID(int=1))),
    Typed(Path, st.just(Path("a/b"))),
    Typed(Colour, st.just(Colour.RED)),
    Typed(Price, st.builds(Price, cents=numbers), False),
    Typed(Login, st.builds(Login, password=texts), False),
    Typed(Renamed, st.builds(Renamed, uuid=numbers, id=numbers), False),
]


def sequence(inner, origin):
    return Typed(origin[inner.annotation], st.lists(inner.values, max_size=2), inner.exact)


def pair(left, right):
    values = st.tuples(left.values, right.values)
    return Typed(tuple[left.annotation, right.annotation], values, left.exact and right.exact)


def mapping(inner, key, origin):
    values = st.dictionaries(key.values, inner.values, max_size=2).map(origin)
    return Typed(origin[key.annotation, inner.annotation], values, inner.exact)


def open_dict(inner):
    cls = TypedDict(next(record_names), {"id": ReadOnly[int]}, extra_items=inner.annotation)  # noqa: UP013
    values = st.fixed_dictionaries({"id": numbers}, optional={"more": inner.values})
    return Typed(cls, values, inner.exact)


def optional(inner, absent):
    return Typed(inner.annotation | absent, st.just(absent) | inner.values, inner.exact)


def union(members):
    annotation = functools.reduce(operator.or_, [each.annotation for each in members])
    return Typed(annotation, st.one_of([each.values for each in members]), False)


def record(inner, family, as_subclass):
    name, fields = next(record_names), {"item": inner.annotation}
    if family == "dataclass":
        base = dataclasses.make_dataclass(name, fields.items())
        derived = dataclasses.make_dataclass(f"Sub{name}", [("more", int, 1)], bases=(base,))
    elif family == "struct":
        base = msgspec.defstruct(name, fields.items(), rename="upper")
        derived = msgspec.defstruct(f"Sub{name}", [("more", int, 1)], bases=(base,))
    else:
        config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        base = pydantic.create_model(name, __config__=config, item=(inner.annotation, ...))
        derived = pydantic.create_model(f"Sub{name}", __base__=base, more=(int, 1))
    cls = derived if as_subclass else base
    make = cls.model_construct if family == "model" else cls
    exact = inner.exact and family == "dataclass" and not as_subclass
    return Typed(base, st.builds(make, item=inner.values), exact)


def untyped(inner):
    return Typed(Any, inner.values, False)


def nested(inner):
    keys = st.sampled_from([Typed(str, texts), LEAVES[0], LEAVES[5]])
    return st.one_of(
        st.builds(sequence, inner, st.sampled_from([list, Sequence, Iterable])),
        st.builds(pair, inner, inner),
        st.builds(mapping, inner, keys, st.sampled_from([dict, frozendict])),
        st.builds(open_dict, inner),
        st.builds(optional, inner, st.sampled_from([None, MISSING])),
        st.builds(union, st.lists(inner, min_size=2, max_size=3)),
        st.builds(record, inner, st.sampled_from(["dataclass", "struct", "model"]), st.booleans()),
        st.builds(untyped, inner),
    )


SETS = [Typed(frozenset[each.annotation], st.frozensets(each.values)) for each in LEAVES[:6]]
types = st.recursive(st.sampled_from(LEAVES + SETS), nested, max_leaves=3)


def define(name, function, **annotations):
    function.__annotations__ = annotations
    return task(name=name, retry=Retry(max_attempts=1))(function)


@settings(max_examples=50, derandomize=True, phases=[Phase.generate])
@given(types, types, st.data())
def test_generated_task_values_arrive_unchanged_or_raise(typed, other, data):
    value, arrived = data.draw(typed.values), []

    def returning(name, annotation):
        async def give():
            return value

        return define(name, give, **{"return": annotation})

    def taking(name, annotation):
        async def take(value):
            arrived.append(value)

        try:
            return define(name, take, value=annotation)
        except TypeError:
            assert annotation is not typed.annotation or not typed.exact
            return define(name, take)

    annotations = [typed.annotation, Any, other.annotation]
    givers = [returning(f"give{n}", each) for n, each in enumerate(annotations)]
    takers = [taking(f"take{n}", each) for n, each in enumerate(annotations)]

    def check(deliver, must_arrive):
        try:
            received = deliver()
        except InvalidRequest, TypeError, TaskFailed, WorkflowFailed:
            if must_arrive:
                raise
        else:
            assert received == value, annotations

    def as_argument(taker):
        taker.submit(client, value).result()
        return arrived.pop()

    def as_output(giver, taker):
        Workflow(taker.step(giver.step().output)).submit(client).result()
        return arrived.pop()

    tasks = givers + takers
    with SyncVirtualCluster() as cluster, cluster.working(lambda c: Worker(c, tasks=tasks)):
        client = cluster.client()
        for n, (giver, taker) in enumerate(zip(givers, takers, strict=True)):
            check(functools.partial(as_argument, taker), typed.exact and n == 0)
            check(giver.submit(client).result, typed.exact and n == 0)
            for m, each in enumerate(takers):
                check(functools.partial(as_output, giver, each), typed.exact and n == m == 0)
