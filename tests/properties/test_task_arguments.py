"""A task's argument arrives as it was sent, or the submit is refused and names the argument."""

import enum
import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from timeball.client import Client, InvalidArguments, InvalidRequest, Worker, task
from timeball.client.tasks import envelope_of
from timeball.client.testing import SyncVirtualCluster, VirtualCluster
from timeball.cluster.api.encoding.payloads import pack_value

BERLIN = ZoneInfo("Europe/Berlin")


class Colour(enum.Enum):
    RED = "red"


@dataclass(frozen=True)
class Box:
    content: Any


@dataclass(frozen=True)
class LabelledBox(Box):
    label: str


class Renamed(msgspec.Struct, frozen=True, rename="camel"):
    some_content: Any


class Pair(NamedTuple):
    left: int
    right: Any


class Row(TypedDict):
    id: int


def taking(annotation):
    def receive(value): ...

    receive.__annotations__ = {"value": annotation}
    return task(receive)


def delivered(receiver, value):
    """Pass a call through the encodings of the client, the node and the worker."""
    request = msgspec.msgpack.encode(receiver.envelope(value))
    stored = pack_value(msgspec.msgpack.decode(request), "payload")
    envelope = envelope_of(msgspec.msgpack.decode(stored))
    return receiver.arguments(envelope.args, envelope.types)["value"]


hashable = st.one_of(
    st.none(), st.booleans(), st.integers(-(2**63), 2**64 - 1), st.text(max_size=5),
    st.floats(allow_nan=False, allow_infinity=False), st.binary(max_size=5), st.uuids(),
    st.dates(), st.times(), st.timedeltas(), st.decimals(allow_nan=False),
    st.datetimes(timezones=st.sampled_from([None, UTC])), st.just(BERLIN),
)  # fmt: skip
standard = st.recursive(
    hashable | st.sets(hashable, max_size=3) | st.frozensets(hashable, max_size=3),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.tuples(inner, inner),
        st.dictionaries(st.text(max_size=3), inner, max_size=3),
    ),
    max_leaves=6,
)
anything = st.recursive(
    standard | st.floats() | st.integers() | st.sampled_from([Colour.RED, "\ud800", object()]),
    lambda inner: st.one_of(
        st.lists(inner, max_size=2),
        st.dictionaries(hashable, inner, max_size=2),
        st.builds(Box, inner),
        st.builds(Renamed, inner),
        st.builds(Pair, st.integers(), inner),
    ),
    max_leaves=3,
)
ANNOTATIONS = [
    Any, object, str, bytes, int, float, bool, Decimal, UUID, datetime, date, time, timedelta,
    ZoneInfo, Colour, Literal["red", 1], int | str | None, list, dict, tuple, set, list[Any],
    Sequence[Any], tuple[Any, Any], frozenset[Any], set[int], dict[str, Any], Mapping[int, Any],
    dict[UUID, Any], dict[float, Any], Box, Box | None, list[Box], Renamed, Pair, Row,
]  # fmt: skip
RECEIVERS = [taking(annotation) for annotation in ANNOTATIONS]


@settings(max_examples=150, deadline=None)
@given(anything)
def test_any_accepted_task_argument_arrives_unchanged(value):
    for receiver in RECEIVERS:
        try:
            receiver.envelope(value)
        except InvalidRequest as error:
            refusal = error.errors[0]
        else:
            assert delivered(receiver, value) == value
            continue
        assert refusal.field.startswith("receive.value")


@settings(max_examples=150, deadline=None)
@given(standard)
def test_task_arguments_of_standard_types_need_no_annotation(value):
    arrived = delivered(RECEIVERS[0], value)
    assert (arrived, type(arrived)) == (value, type(value))


SIGNATURES = [
    (dict[str, Any], {"file": b"abc", "at": datetime(2030, 1, 2, tzinfo=UTC), "pair": (1, 2)}),
    (dict[int, str], {1: "a"}),
    (dict[date, Any], {date(2030, 1, 2): Decimal("1.10")}),
    (dict[Colour, float], {Colour.RED: 0.5}),
    (Sequence[int], (1, 2)),
    (ZoneInfo, BERLIN),
    (Box, Box({b"a"})),
    (Renamed, Renamed(UUID(int=1))),
    (Pair, Pair(1, b"a")),
    (timedelta | None, timedelta(microseconds=1)),
]


def test_supported_task_signatures_work_end_to_end():
    arrived = []

    def make(index, annotation):
        async def receive(value=None):
            arrived.append(value)

        receive.__annotations__ = {"value": annotation, "return": "OnlyForTypeCheckers"}
        return task(name=f"receive{index}")(receive)

    tasks = [make(index, annotation) for index, (annotation, _) in enumerate(SIGNATURES)]
    with SyncVirtualCluster() as cluster, cluster.working(lambda c: Worker(c, tasks=tasks)):
        for each, (_, value) in zip(tasks, SIGNATURES, strict=True):
            each.submit(cluster.client(), value)
            cluster.run_until_idle()
    assert arrived == [value for _, value in SIGNATURES]


@pytest.mark.parametrize(
    ("annotation", "value", "says"),
    [
        (dict[str, Any], {"a": [Box(1)]}, r"value\.a\[0\]: this Box would arrive as dict"),
        (Box, LabelledBox(1, "x"), "value: this LabelledBox would arrive as Box"),
        (bytes, "YWJj", "value: this str would arrive as bytes"),
        (str, b"abc", "value: Expected `str`, got `bytes`"),
        (Any, {1: 2}, "value: the keys would not arrive"),
        (Row, {"id": 1, "extra": 2}, "value: the keys would not arrive"),
        (float, float("nan"), "value: nan cannot be stored"),
        (float, 2**53 + 1, "value: this int would arrive as float"),
        (int, 2**64, "value: an integer does not fit in 64 bits"),
        (Any, range(2), "value: a value of type range cannot be sent"),
        (Any, functools.reduce(lambda inner, _: [inner], range(63), 1), "value: .*62 deep"),
    ],
    ids=lambda parameter: str(parameter)[:30],
)
def test_task_argument_that_would_arrive_changed_is_rejected(annotation, value, says):
    with pytest.raises(InvalidRequest, match=says):
        taking(annotation).envelope(value)


def test_datetime_argument_in_the_repeated_dst_hour_is_accepted():
    second = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)
    assert delivered(taking(datetime), second).timestamp() == second.timestamp()


@pytest.mark.parametrize(
    "annotation", [range, list[range], dict[tuple[int, int], str], msgspec.Raw]
)
def test_unsupported_annotation_is_rejected_when_the_task_is_defined(annotation):
    with pytest.raises(TypeError, match="parameter 'value' of task 'receive'"):
        taking(annotation)


def test_generator_tasks_and_unknown_options_are_rejected_at_definition():
    def numbers(count: int):
        yield count

    with pytest.raises(TypeError, match="'numbers' is a generator"):
        task(numbers)
    with pytest.raises(TypeError, match=r"unknown option 'timout' \(did you mean 'timeout'"):
        taking(int).with_options(timout=5)


def test_tasks_can_be_partials_or_have_a_parameter_named_self():
    def add(base: int, self: "Decimal", client: int = 0): ...

    partial = task(name="add")(functools.partial(add, 1))
    assert partial.arguments(partial.envelope(self=Decimal(2)).args) == {"self": Decimal(2)}


def test_argument_that_does_not_match_its_type_hint_fails_the_attempt():
    for hint in (["bytes", "other"], ["Popen", "value"], ["list", "value", "__class__"], []):
        with pytest.raises(InvalidArguments, match="type hint"):
            RECEIVERS[0].arguments({"value": "a"}, [hint])


@task(priority=7, tags=["bulk"], timeout_ms=None)
async def double(number: int, factor: int = 2) -> int:
    return number * factor


async def test_submit_many_creates_one_job_per_call_in_order():
    async with VirtualCluster() as cluster:
        client: Client = cluster.client()
        created = await double.submit_many(client, [(1,), {"number": 2, "factor": 5}, (3, 3)])
        async with Worker(client, tasks=[double]):
            await cluster.run_until_idle()
        assert [(await client.execution(c.execution_id)).result for c in created] == [2, 10, 9]
        job = await client.job(created[0].job_id)
        assert (job.priority, job.tags) == (7, ("bulk",))
        assert await double.submit_many(client, []) == []


def test_submit_many_checks_every_call_before_it_sends_any():
    with SyncVirtualCluster() as cluster:
        client = cluster.client()
        with pytest.raises(InvalidRequest, match=r"double\.number") as caught:
            double.submit_many(client, [(1,), ("two",)])
        assert caught.value.__notes__ == ["In calls[1]; nothing was submitted."]
        with pytest.raises(TypeError, match=r"write \(value,\)"):
            double.submit_many(client, [1])
        with pytest.raises(TypeError, match="same idempotency_key"):
            double.with_options(idempotency_key="k").submit_many(client, [(1,)])
        assert list(client.jobs()) == []
        assert len(double.submit_many(client, ((n,) for n in range(1_001)))) == 1_001
