"""A field that a class lacks, as after a rename, is never dropped from a value unnoticed."""

import asyncio
from dataclasses import dataclass, field
from typing import Any, NotRequired, TypedDict

import msgspec
import pydantic
import pytest

from timeball.client import InvalidArguments, InvalidRequest, Worker, task
from timeball.client.durable.record.checkpoint_values import decode_value
from timeball.client.tasks.schemas import schema_of
from timeball.client.testing import VirtualCluster
from timeball.client.values.value_types import decode_message, value_type
from timeball.cluster.api.parsing.task_arguments import ArgumentSchema


@dataclass
class Charge:
    id: str
    amount_cents: int = 0


@dataclass
class Order:
    charges: dict[str, list[Charge | None]] = field(default_factory=dict)


class ChargeStruct(msgspec.Struct):
    id: str
    amount: int = msgspec.field(default=0, name="amount_cents")


class ChargeModel(pydantic.BaseModel):
    id: str
    amount_cents: int = 0


class ChargeDict(TypedDict):
    id: str
    amount_cents: NotRequired[int]


@pydantic.dataclasses.dataclass
class CheckedCharge:
    id: str
    amount_cents: int = 0


class Invoice(pydantic.BaseModel):
    charges: list[Charge]


class Webhook(pydantic.BaseModel, extra="ignore"):
    id: str
    amount_cents: int = 0


class Migrating(pydantic.BaseModel):
    id: str
    amount_cents: int = 0

    @pydantic.model_validator(mode="before")
    @classmethod
    def renamed(cls, data):
        return {"amount_cents": data.get("cents", 0), **data}


class Aliased(pydantic.BaseModel):
    id: str
    amount_cents: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("cents"))


class Nested(pydantic.BaseModel):
    id: str
    amount_cents: int = pydantic.Field(0, validation_alias=pydantic.AliasPath("amounts", 0))


@dataclass
class Refund:
    id: str
    cents: int


KINDS = [Charge, ChargeStruct, ChargeModel, ChargeDict, CheckedCharge]
OLD = {"id": "a", "cents": 500}


def paying(kind):
    def pay(charge):
        pass

    pay.__annotations__ = {"charge": kind}
    return task(pay, name="pay")


@pytest.mark.parametrize(
    ("kind", "sent"),
    [
        *((kind, OLD) for kind in KINDS),
        *((kind, {**OLD, "amount_cents": 1}) for kind in KINDS),
        (Charge, {"id": "a", "cents": None}),
        (Order, {"charges": {"card": [None, OLD]}}),
        (Invoice, {"charges": [{"id": "a"}] * 500 + [OLD]}),
        (tuple[int, Charge] | None, [1, OLD]),
        (Charge | list[int] | str, OLD),
    ],
)
def test_an_argument_that_would_lose_a_field_is_refused(kind, sent):
    pay = paying(kind)
    assert "has no field 'cents'" in pay.fit.misfit({"charge": sent})
    with pytest.raises(InvalidArguments, match=r"pay\.charge: \w+ has no field 'cents'"):
        pay.arguments({"charge": sent})
    with pytest.raises(InvalidRequest, match="'cents' was unexpected"):
        ArgumentSchema(schema_of(pay._parameters, ())).checked({"charge": sent})


@pytest.mark.parametrize(
    ("kind", "sent"),
    [
        *((kind, {"id": "a"}) for kind in KINDS),
        *((kind, OLD) for kind in (Webhook, Migrating, Aliased, Charge | Refund, dict, Any)),
        (Nested, {"id": "a", "amounts": [5]}),
        (Charge | dict[str, Any], OLD),
    ],
)
def test_a_new_field_and_a_class_that_takes_other_names_fit(kind, sent):
    pay = paying(kind)
    assert pay.fit.misfit({"charge": sent}) == ""
    pay.arguments({"charge": sent})
    ArgumentSchema(schema_of(pay._parameters, ())).checked({"charge": sent})


@pytest.mark.parametrize("kind", KINDS)
def test_a_field_that_is_no_longer_set_can_be_removed(kind):
    pay, args = paying(kind), {"charge": {"id": "a", "amount_cents": 1, "coupon": None}}
    assert pay.fit.misfit(args) == ""
    pay.arguments(args)


async def test_a_job_with_a_renamed_field_waits_for_a_worker_that_has_it():
    paid = []

    async def old(charge: Refund) -> None:
        paid.append(charge.cents)

    async def new(charge: Charge) -> None:
        paid.append(charge.amount_cents)

    old, new = task(old, name="pay"), task(new, name="pay")
    async with VirtualCluster() as cluster:
        client = cluster.client()
        job = await old.submit(client, Refund("a", 500))
        async with Worker(client, tasks=[new]):
            await asyncio.sleep(60)
            waiting = await client.execution(job.execution_id)
            assert (paid, waiting.attempts_used) == ([], 0)
            async with Worker(client, tasks=[old]):
                await job.result()
    assert paid == [500]


@dataclass
class Line:
    price: int
    count: int = 1
    total: int = field(init=False)

    def __post_init__(self):
        self.total = self.price * self.count


@pytest.mark.parametrize("kind", [Line, Line | ChargeModel])
def test_a_field_that_the_class_computes_is_known(timeball_immediate, kind):
    def echo(line):
        return line

    echo.__annotations__ = {"line": kind, "return": kind}
    assert task(echo).enqueue(Line(2, 3)).result().total == 6
    with pytest.raises(ValueError, match="has no field 'number'"):
        decode_value(value_type(kind), {"price": 2, "number": 3, "total": 6})


@pytest.mark.parametrize("decode", [decode_value, decode_message])
@pytest.mark.parametrize("kind", KINDS)
def test_a_stored_value_may_have_further_fields_but_no_renamed_one(kind, decode):
    with pytest.raises(ValueError, match="has no field 'cents'"):
        decode(value_type(kind), OLD)
    decode(value_type(kind), {**OLD, "amount_cents": 1})
    decode(value_type(kind), {"id": "a"})
