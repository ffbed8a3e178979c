"""One rule for arguments, results and step outputs: a value arrives equal, or an error names it."""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from pathlib import Path
from typing import Annotated, Any, NamedTuple, TypeAliasType, TypedDict
from uuid import UUID

import msgspec
import pytest
from django.utils.safestring import mark_safe
from pydantic import BaseModel, Field, PositiveInt, PrivateAttr, SecretStr, field_validator

from timeball.client import (
    Client,
    InvalidArguments,
    InvalidRequest,
    Retry,
    Worker,
    Workflow,
    WorkflowFailed,
    current_execution,
    task,
)
from timeball.client.testing import VirtualCluster

DAY, ID = date(2030, 1, 2), UUID(int=1)


class Login(BaseModel):
    password: SecretStr


class Renamed(BaseModel):
    id: int = Field(alias="uuid")
    legacy_id: int = Field(alias="id")


class Price(BaseModel):
    cents: int

    @field_validator("cents")
    @classmethod
    def from_units(cls, units):
        return units * 100


class Session(BaseModel):
    _token: int = PrivateAttr(default_factory=iter(range(100)).__next__)


@dataclass
class Cat:
    name: str


@dataclass
class Dog:
    name: str


@dataclass
class Tiger(Cat):
    stripes: int


@dataclass
class Owner:
    pet: Cat | Dog
    age: PositiveInt = 1


PRICES = {"tea": 10}


@dataclass(frozen=True)
class Quote:
    item: str
    price: int = field(init=False)

    def __post_init__(self):
        object.__setattr__(self, "price", PRICES[self.item])


@dataclass
class Scan:
    name: str
    path: str = field(init=False)
    size: Any = field(init=False)

    def __post_init__(self):
        self.path, self.size = Path(self.name), (1, DAY)


class Stock(msgspec.Struct):
    count: PositiveInt


class Row(TypedDict):
    count: PositiveInt


class Link(NamedTuple):
    target: UUID | str


Colour, Rank = StrEnum("Colour", "red"), IntEnum("Rank", "first")
Access = IntFlag("Access", "read write")


def giving(value, annotation=Any, **options):
    async def give():
        return value

    give.__annotations__ = {"return": annotation}
    return task(**options)(give)


def taking(annotation, arrived=None):
    async def take(value):
        arrived.append(value)

    take.__annotations__ = {"value": annotation}
    return task(retry=Retry(max_attempts=1))(take)


async def result_of(give):
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[give]):
        return await (await give.submit(client)).result()


async def output_of(give, annotation, listed=False):
    take, output = taking(annotation, arrived := []), give.step().output
    flow = Workflow(take.step([output, output] if listed else output))
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[give, take]):
        await (await flow.submit(client)).result()
    return arrived[0]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Any, DAY),
        (Any, {"total": Decimal("1.10"), "pair": (1, {2})}),
        (Any, {"$types": {}, "value": 1}),
        (Renamed, Renamed(uuid=1, id=2)),
        (str, mark_safe("<b>a</b>")),
        (dict[str, Any], {"a": [mark_safe("b"), Path("c")]}),
        (Path, Path("a/b")),
        (TypeAliasType("Key", bytes | str), "YWJj"),
        (str | Path, Path("a/b")),
        (UUID | str, ID),
        (UUID | str, str(ID)),
        (UUID | str, "slug"),
        (Iterable[int], [1, 2]),
        (Iterable[date], (DAY,)),
        (list[Cat | Dog | Tiger], [Dog("a"), Cat("b"), Tiger("c", 1)]),
        (Owner, Owner(Dog("a"))),
        (Link, Link(str(ID))),
        (Colour, Colour.red),
        (str, Colour.red),
        (list[int], [Rank.first]),
        (dict[Colour, Any], {Colour.red: 1}),
        (dict[str, int], {Colour.red: 1}),
        (dict, {"colour": Colour.red, "ranks": [Rank.first]}),
        (Any, Colour.red),
        (Any, {Colour.red: {Rank.first}}),
        (dict, Counter("ab")),
        (dict[str, list[int]], defaultdict(list, a=[1])),
        (tuple, Link("a")),
        (Any, OrderedDict(a=mark_safe("b"))),
        (Scan, Scan("a.pdf")),
        (Annotated[bytes, Field(max_length=3)], b"\xff\x00\x01"),
    ],
    ids=str,
)
async def test_a_value_arrives_equal_as_an_argument_a_result_and_an_output(annotation, value):
    give, take = giving(value, annotation), taking(annotation, arrived := [])
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[give, take]):
        arrived.append(await (await give.submit(client)).result())
        await (await take.submit(client, value)).result()
        await (await Workflow(take.step(give.step().output)).submit(client)).result()
    assert arrived == [value] * 3


@pytest.mark.parametrize(
    ("annotation", "value", "says"),
    [
        (Any, Access.read | Access.write, ": this Access"),
        (Any, Link("a"), ": this Link"),
        (Any, Counter("ab"), ": this Counter"),
        (Any, defaultdict(list), ": this defaultdict"),
        (Any, {Link("a")}, r"\[0\]: this Link"),
        (list, [1, Access.read], r"\[1\]: this Access"),
        (dict[int, Any] | None, {7: [Link("a")]}, r"\[0\]\[0\]: this Link"),
    ],
    ids=lambda parameter: str(parameter)[:30],
)
async def test_a_value_that_is_read_otherwise_than_its_base_needs_an_annotation(
    annotation, value, says
):
    says += " would arrive as a built-in type; annotate"
    with pytest.raises(InvalidRequest, match=f"value{says}"):
        taking(annotation).envelope(value)
    with pytest.raises(TypeError, match=f"result{says}"):
        await result_of(giving(value, annotation))


def test_a_member_that_does_not_equal_its_value_needs_an_annotation():
    state = Enum("State", {"PAID": "paid"})
    with pytest.raises(InvalidRequest, match=r"status: this State would arrive as str"):
        taking(dict).envelope({"status": state.PAID})


@pytest.mark.parametrize("annotation", [Quote, Quote | None, Quote | Cat])
async def test_a_field_that_post_init_computes_arrives_as_it_was_sent(annotation, monkeypatch):
    take, quote = taking(annotation, arrived := []), Quote("tea")
    async with VirtualCluster() as cluster:
        job = await take.submit(client := cluster.client(), quote)
        monkeypatch.setitem(PRICES, "tea", 999)
        async with Worker(client, tasks=[take]):
            await job.result()
    assert arrived == [quote]


@pytest.mark.parametrize(
    ("annotation", "value", "says"),
    [
        (Login, Login(password="hunter2"), r"result\.password: a secret would arrive masked"),
        (Price, Price(cents=2), r"result\.cents: this int would arrive as a different int"),
        (Session, Session(), "private attributes"),
        (Cat, Tiger("a", 1), "result: this Tiger would arrive as Cat"),
        (Any, [Cat("a")], r"result\[0\]: this Cat would arrive as dict"),
        (date, "2030-01-02", "this str would arrive as date"),
        (Any, [[[[[[[[[[()] * 60_000]]]]]]]]], "no room to store the types"),
    ],
    ids=lambda parameter: str(parameter)[:30],
)
async def test_result_that_would_not_round_trip_raises_for_each_reader(annotation, value, says):
    give = giving(value, annotation)
    with pytest.raises(TypeError, match=f"task 'give'.*{says}"):
        await result_of(give)
    with pytest.raises(WorkflowFailed, match=f"(?s)step 'give'.*{says}") as caught:
        await output_of(give, annotation)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("returned", "value", "wanted"),
    [
        (date, DAY, Any),
        (Decimal, Decimal("1.10"), Decimal | int),
        (Any, DAY, date),
        (Any, [Cat("a")], Sequence[Cat]),
        (Cat, Tiger("a", 1), Tiger | None),
        (Dog, Dog("a"), Cat | Dog),
    ],
)
async def test_step_output_arrives_equal_under_a_different_annotation(returned, value, wanted):
    assert await output_of(giving(value, returned), wanted) == value
    assert await output_of(giving(value, returned), list[wanted], listed=True) == [value] * 2


@pytest.mark.parametrize(("wanted", "expected"), [(tuple[int, int], (1, 1)), (set[int], {1})])
async def test_the_annotation_chooses_the_container_of_a_list_of_outputs(wanted, expected):
    assert await output_of(giving(1, int), wanted, listed=True) == expected


@pytest.mark.parametrize(
    ("returned", "value", "wanted", "says"),
    [
        (Tiger, Tiger("a", 1), Cat, "this Tiger would arrive as Cat"),
        (Cat, Cat("a"), Any, "this Cat would arrive as dict"),
        (str, "YWJj", bytes, "this str would arrive as bytes"),
        (int, -1, PositiveInt, "greater than 0"),
    ],
)
async def test_step_output_is_validated_like_any_argument(returned, value, wanted, says):
    with pytest.raises(WorkflowFailed, match=rf"take\.value: .*{says}"):
        await output_of(giving(value, returned), wanted)


async def test_outputs_of_added_steps_keep_their_types():
    give, take = giving(DAY, date), taking(Any, arrived := [])

    @task
    async def spread():
        current_execution().add_steps(give.step(), give.step())

    flow = Workflow(take.step(spread.step().outputs_of(give)))
    tasks = [give, take, spread]
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=tasks):
        await (await flow.submit(client)).result()
    assert arrived == [[DAY, DAY]]


async def test_an_unchecked_result_is_converted_to_the_annotation_of_its_reader():
    assert await result_of(giving((Cat("a"), DAY), check_result=False)) == [
        {"name": "a"},
        "2030-01-02",
    ]
    assert await output_of(giving({"name": "a"}, check_result=False), Cat) == Cat("a")


@pytest.mark.parametrize(
    ("annotation", "good", "bad", "says"),
    [
        (PositiveInt, 1, -1, "greater than 0"),
        (Annotated[str, Field(max_length=2)], "ab", "abc", "at most 2 characters"),
        (list[PositiveInt] | None, [1], [1, 0], r"\[1\]: .*greater than 0"),
        (dict[PositiveInt, str], {1: "a"}, {0: "a"}, "key 0: .*greater than 0"),
        (Annotated[list[Stock], Field(min_length=1)], [Stock(1)], [], "at least 1 item"),
        (Annotated[list[UUID | str], msgspec.Meta(max_length=1)], [ID], [ID, ID], "length <= 1"),
        (Owner, Owner(Cat("a")), Owner(Cat("a"), 0), "age: .*greater than 0"),
        (Stock, Stock(1), Stock(0), "count: .*greater than 0"),
        (Row, {"count": 1}, {"count": 0}, "count: .*greater than 0"),
        (UUID | str, "a", 1, "expected UUID or str"),
        (str, "a", Path("a"), "Expected `str`"),
    ],
    ids=lambda parameter: str(parameter)[:30],
)
def test_argument_constraint_is_checked_at_submit(annotation, good, bad, says):
    take = taking(annotation)
    call = take.envelope(good)
    assert take.arguments(call.args, call.types) == {"value": good}
    with pytest.raises(InvalidRequest, match=rf"take\.value: .*{says}"):
        take.envelope(bad)


def test_worker_also_validates_argument_constraints():
    with pytest.raises(InvalidArguments, match=r"take\.value: .*greater than 0"):
        taking(PositiveInt).arguments({"value": -1})


async def test_stored_result_is_plain_data_for_untyped_readers():
    give = giving((DAY, 1))
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[give]):
        run = await Workflow(give.step()).submit(client)
        assert await run.result() == (DAY, 1)
        step = (await client.workflow(run.workflow_id)).steps["give"]
        execution = await client.execution(step.execution_id)
    assert step.result == execution.result == ["2030-01-02", 1]


async def test_typed_result_is_restored_when_a_node_returns_it_as_reported(kit):
    reported = {"$types": {"hints": [["date", "result"]]}, "value": "2030-01-02"}
    step = {"workflow_id": "wf-1", "name": "take"}
    step["parents"] = [{"step": "give", "state": "succeeded", "result": reported}]
    take = taking(Any, arrived := [])
    payload = {"task": "take", "args": {"$inputs": {"value": 0}}}
    async with kit.peers(1) as [peer], Client(peer.url) as client:
        peer.then("/v1/claims", kit.granted(kit.delivery(1, payload=payload, step=step)))
        async with Worker(client, tasks=[take]):
            await peer.until(lambda: peer.to("/v1/executions/complete"))
    assert arrived == [DAY]


async def test_middleware_sees_and_may_change_the_value_that_the_task_returned():
    async def timed(context, call_next):
        return {**await call_next(context), "took": Decimal(1)}

    give = giving({"day": DAY})
    async with VirtualCluster() as cluster:
        job = await give.submit(client := cluster.client())
        async with Worker(client, tasks=[give], middleware=[timed]):
            assert await job.result() == {"day": DAY, "took": Decimal(1)}
