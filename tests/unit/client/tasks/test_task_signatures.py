"""Pydantic models, unannotated parameters and `**kwargs`, from the submit to the result."""

import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, date, datetime
from typing import Annotated, Any, Generic, Literal, TypedDict, TypeVar, Unpack
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr

from timeball.client import InvalidArguments, InvalidRequest, Worker, task
from timeball.client.testing import VirtualCluster

T = TypeVar("T")


class Line(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True)
    kind: Literal["line"] = "line"
    unit_price: int = Field(alias="unitPrice", gt=0)
    day: date


class Order(BaseModel):
    model_config = ConfigDict(extra="allow")
    kind: Literal["order"] = "order"
    id: UUID = Field(default_factory=uuid4)
    lines: list[Line] = []
    url: HttpUrl | None = None
    notes: Any = None


class Rush(Order):
    pass


class Page(BaseModel, Generic[T]):
    items: list[T]


class Login(BaseModel):
    password: SecretStr


@dataclass
class Parcel:
    order: Order


class Extras(TypedDict, total=False):
    color: str


LINE = Line(unitPrice=3, day=date(2026, 1, 2))
ORDER = Order(lines=[LINE], url="https://example.com/a", coupon="x")


def echoing(annotation, seen=None):
    async def echo(value):
        seen.append(value)
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    return task(echo)


async def run(chosen, *args, **kwargs):
    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=[chosen]):
        return await (await chosen.submit(client, *args, **kwargs)).result()


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Order, ORDER),
        (Order | None, None),
        (dict[str, list[Order]], {"a": [ORDER, Order()]}),
        (tuple[Line, int], (LINE, 1)),
        (Parcel, Parcel(ORDER)),
        (Page[Line], Page[Line](items=[LINE])),
        (RootModel[list[int]], RootModel[list[int]]([1])),
        (Order | Line | str, LINE),
        (list[Annotated[Order | Line, Field(discriminator="kind")]], [LINE, ORDER]),
    ],
)
async def test_pydantic_models_round_trip_as_arguments_and_results(annotation, value):
    seen = []
    assert await run(echoing(annotation, seen), value) == value
    assert seen == [value]


async def test_pydantic_model_keeps_unset_fields_and_the_types_of_untyped_fields():
    seen, order = [], Order(notes={"at": (datetime(2026, 1, 1, tzinfo=UTC), 2)})
    await run(echoing(Order, seen), order)
    assert (seen[0].id, seen[0].notes) == (order.id, order.notes)
    assert seen[0].model_fields_set == {"notes"}


@pytest.mark.parametrize(
    ("annotation", "value", "says"),
    [
        (Line, Line.model_construct(unit_price=0, day=LINE.day), "unit_price.*greater than 0"),
        (Order, Rush(), "this Rush would arrive as Order"),
        (Order, {}, "this dict would arrive as Order"),
        (Any, ORDER, "this Order would arrive as dict.*annotate"),
        (Login, Login(password="hunter2"), "echo.value.password: a secret would arrive masked"),
        (Order | Line, 5, "echo.value: .*Order"),
    ],
)
def test_model_that_would_not_round_trip_is_rejected_by_name(annotation, value, says):
    with pytest.raises(InvalidRequest, match=says):
        echoing(annotation).envelope(value)


def test_a_worker_validates_models_from_other_programs():
    echo = echoing(Line)
    assert echo.arguments({"value": {"unitPrice": 3, "day": "2026-01-02"}}) == {"value": LINE}
    with pytest.raises(InvalidArguments, match=r"echo\.value: day: Field required"):
        echo.arguments({"value": {"unitPrice": 3}})


async def test_unannotated_parameters_and_keywords_arrive_as_sent():
    @task
    def plain(a, b=2, **kwargs):
        return repr((a, b, kwargs))

    sent = {"kwargs": (1, b"x"), "client": date(2026, 1, 2), "not a name": None}
    assert await run(plain, {1, 2}, **sent) == repr(({1, 2}, 2, sent))
    assert plain.envelope(1, c=3).args == {"a": 1, "c": 3}


async def test_annotated_keywords_are_checked_and_decoded():
    @task
    def total(**lines: Line) -> int:
        return sum(line.unit_price for line in lines.values())

    @task
    def paint(**extras: Unpack[Extras]) -> str:
        return extras["color"]

    assert await run(total, a=LINE, b=LINE) == 6
    assert await run(paint, color="red") == "red"
    with pytest.raises(InvalidRequest, match=r"total\.b: "):
        total.envelope(a=LINE, b=1)


def test_tasks_work_without_importing_pydantic():
    program = (
        "import sys; from timeball.client import task\n"
        "task(lambda a: a).envelope([(1,)]); assert 'pydantic' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
