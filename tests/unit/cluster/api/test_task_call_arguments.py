"""The arguments of a call by name. `tests/properties/test_calls_by_name.py` draws many more."""

import math
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from fractions import Fraction
from time import thread_time
from typing import Annotated, Literal

import numpy as np
import pytest
from msgspec import Meta
from pydantic import BaseModel, BeforeValidator, EmailStr, Field, HttpUrl, Json, PlainSerializer

from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from support.task_calls import call, declared, received, stored, task_of
from timeball.client import Debounce, Limit
from timeball.client.errors import InvalidRequest
from timeball.client.tasks.arguments import InvalidArguments
from timeball.client.tasks.declarations import task_declarations

DAY = timedelta(days=1)
Access = Flag("Access", "READ WRITE")
Plan = Enum("Plan", {"FREE": "f", "PAID": "p"})
Size = make_dataclass("größe", [("at", datetime)])


@dataclass
class Account:
    region: str = "eu"
    plan: Plan = Plan.FREE
    token: str = "hunter2"


@dataclass
class Order:
    account: Account = field(default_factory=Account)
    parts: "list[Order]" = field(default_factory=list)


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"
    born: Annotated[datetime, PlainSerializer(lambda at: at.timestamp())] | None = None
    kittens: "list[Cat]" = []


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"
    price: Annotated[Decimal, BeforeValidator(lambda text: text.replace(",", "."))] = Decimal(0)


Pet = Annotated[Cat | Dog, Field(discriminator="kind")]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (timedelta, timedelta(seconds=1.5)),
        (timedelta, timedelta(seconds=-5)),
        (Access, Access.READ | Access.WRITE),
        (Annotated[str, Meta(pattern=r"^\w+$")], "José"),
        (HttpUrl, HttpUrl("https://example.com/?a[]=1")),
        (EmailStr, "josé@example.com"),
        (tuple[HttpUrl, bool], (HttpUrl("https://example.com/"), 1)),
        (Annotated[str, Meta(pattern="^a{,3}$")], "aa"),
        (Annotated[float, Field(lt=math.inf)], 1.5),
        (Pet, Cat(kittens=[Cat(born="2030-01-01T00:00:00Z")])),
    ],
)
@virtual
async def test_what_enqueue_sends_is_accepted(kind, value):
    task = task_of(kind)
    assert await received(task, task.envelope(value).args) == {"value": value}


@virtual
async def test_names_need_not_be_ascii():
    task, size = task_of(Size, name="größe"), Size(datetime.fromisoformat("2030-01-01"))
    assert await received(task, task.envelope(size).args) == {"größe": size}


@pytest.mark.parametrize(
    ("kind", "written"),
    [
        (Size, {"at": "tomorrow"}),
        (time, "noon"),
        (Decimal, "1,50"),
        (bytes, "not base64!"),
        (dict[int, str], {"one": "a"}),
        (Annotated[time, Meta(tz=True)], "12:00:00"),
        (timedelta, "P1W"),
        (np.int64, 1.9),
        (np.bool_, "false"),
        (np.float32, 2**24 + 1),
        (Pet, {"price": "1"}),
        (Cat, {"kittens": [{"born": "tomorrow"}]}),
        (Json[list[time]], '["noon"]'),
        (Fraction, "1e99999"),
    ],
)
@virtual
async def test_what_would_fail_or_change_in_the_worker_is_refused(kind, written):
    reply = await call(await declared(task_of(kind)), {"value": written})
    assert reply.status == 400
    assert reply.body["errors"][0]["field"].startswith("args.value")
    assert str(written) not in reply.body["detail"]


@pytest.mark.parametrize(("kind", "written"), [(np.int64, 1.9), (np.bool_, "false")])
def test_a_worker_does_not_coerce_a_numpy_scalar(kind, written):
    with pytest.raises(InvalidArguments, match="fits"):
        task_of(kind).arguments({"value": written})


@virtual
async def test_a_validator_of_the_application_gets_the_callers_spelling():
    dog = (await received(task_of(Dog), {"value": {"price": "1,50"}}))["value"]
    assert (dog.price, dog.model_fields_set) == (Decimal("1.50"), {"price"})


@virtual
async def test_messagepack_bytes_are_not_taken_for_a_string():
    client = (await declared(task_of(tuple[bytes, str]))).client()
    await client.enqueue_task("run", {"value": [b"a", "a"]})
    with pytest.raises(InvalidRequest, match=r"args\.value\.1"):
        await client.enqueue_task("run", {"value": [b"a", b"a"]})


@pytest.mark.parametrize(
    ("kind", "default", "args", "paths"),
    [
        (Order, Order(), {}, ["value.account.region"]),
        (Order, Order(), {"value": {}}, ["value.account.region", "value.account.plan.name"]),
        (str, None, {}, ["value"]),
    ],
)
@virtual
async def test_keys_come_from_omitted_defaults(kind, default, args, paths):
    limits = [Limit(f"l{at}").per(path) for at, path in enumerate(paths)]
    task = task_of(kind, default, limits=limits, debounce=Debounce(delay=DAY, per=paths[0]))
    nodes = await declared(task)
    options = stored(nodes, (await task.submit(nodes.client())).job_id).options
    assert stored(nodes, (await call(nodes, args)).body["job_id"]).options == options


@pytest.mark.parametrize("sensitive", [[], ["value"]])
def test_only_the_defaults_that_keys_need_are_published(sensitive):
    limit = Limit("region", sensitive=True).per("value.account.region")
    (declaration,) = task_declarations([task_of(Order, limits=[limit], sensitive=sensitive)])
    assert "hunter2" not in str(declaration)
    assert ("'eu'" in str(declaration)) == (not sensitive)


@virtual
async def test_an_idempotent_retry_matches_a_call_under_an_older_declaration():
    nodes, args = await AuthNodes().start(), {"value": "2030-01-01T09:00:00.000Z"}
    schema = {"properties": {"value": {"type": "string", "format": "date-time"}}}
    older = {
        "name": "run",
        "queue": "default",
        "fingerprint": "1",
        "definition": {"schema": schema},
    }
    await nodes.admin("POST", "/v1/tasks", {"tasks": [older]})
    assert (await call(nodes, {"value": "tomorrow"})).status == 400
    first = await call(nodes, args, idempotency_key="k")
    await declared(task_of(datetime), nodes)
    again = await call(nodes, args, idempotency_key="k")
    assert (again.status, again.body["job_id"]) == (200, first.body["job_id"])
    other = await call(nodes, {"value": "2031-01-01T09:00:00Z"}, idempotency_key="k")
    assert other.body["type"].endswith("key-reused")


@virtual
async def test_a_pattern_that_backtracks_is_interrupted():
    nodes = await declared(task_of(Annotated[str, Meta(pattern="^(a+)+$")]))
    assert "takes too long" in (await call(nodes, {"value": "a" * 26 + "!"})).body["detail"]
    assert (await call(nodes, {"value": "a" * 26})).status == 201


@virtual
async def test_an_argument_that_is_too_large_to_parse_is_left_to_the_worker():
    args = {"value": [1] * 100_001}
    assert await received(task_of(list[float]), args) == args


@virtual
async def test_a_key_cannot_come_from_a_special_attribute():
    nodes = await declared(task_of(list[int], limits=[Limit("l").per("value.__class__.__name__")]))
    assert (await call(nodes, {"value": []})).status == 409


class Minus(BaseModel):
    of: "Minus | Root | int"


class Root(BaseModel):
    of: "Minus | Root | int"


@virtual
async def test_an_error_deep_in_a_recursive_union_is_found_at_once():
    nodes, value = await declared(task_of(Root)), "no number"
    for _ in range(16):
        value = {"of": value}
    start_s = thread_time()
    assert "args.value.of" in (await call(nodes, {"value": value})).body["detail"]
    assert thread_time() - start_s < 1


@virtual
async def test_a_set_of_equal_hashes_is_interrupted():
    nodes = await declared(task_of(set[Decimal], limits=[Limit("l").per("value")]))
    value = [str(each * sys.hash_info.modulus) for each in range(12_000)]
    assert "takes too long" in (await call(nodes, {"value": value})).body["detail"]


def test_no_default_within_a_sensitive_argument_is_published():
    card = make_dataclass("Card", [("pin", int, 4321)])
    (declaration,) = task_declarations([task_of(list[card], sensitive=["value"])])
    assert "4321" not in str(declaration.definition)


@virtual
async def test_checking_an_email_address_opens_no_socket(monkeypatch):
    nodes, used = await declared(task_of(EmailStr)), []
    with monkeypatch.context() as patch:
        for name in ("socket.socket.__init__", "socket.getaddrinfo"):
            patch.setattr(name, lambda *args, **_: used.append(args))
        reply = await call(nodes, {"value": "josé@example.com"})
    assert (reply.status, used) == (201, [])


@pytest.mark.parametrize(
    ("other", "value", "invalid"),
    [(Annotated[bytes, Meta(max_length=2)], b"a", b"abc"), (Annotated[int, Meta(gt=0)], 1, 0)],
)
@virtual
async def test_a_union_that_would_crash_msgspec_works(other, value, invalid):
    record = make_dataclass("Record", [("part", tuple[int, str] | other)])
    for task, make in [(task_of(tuple[int, str] | other), lambda x: x), (task_of(record), record)]:
        for each in map(make, [value, (1, "a")]):
            assert await received(task, task.envelope(each).args) == {"value": each}
        with pytest.raises(InvalidRequest):
            task.envelope(make(invalid))


@virtual
async def test_a_declaration_cannot_run_a_pattern_without_the_timer():
    core = {"type": "str", "pattern": "^(a+)+$", "regex_engine": "python-re"}
    schema = {"x-python": {}, "properties": {"value": {"x-python": {"core": core}}}}
    task = {"name": "run", "queue": "default", "fingerprint": "1", "definition": {"schema": schema}}
    nodes = await AuthNodes().start()
    await nodes.admin("POST", "/v1/tasks", {"tasks": [task]})
    assert (await call(nodes, {"value": "aaa!"})).status == 201  # which leaves it to the worker
