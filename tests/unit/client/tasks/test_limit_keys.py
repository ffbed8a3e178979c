"""How a task's call gets the keys and costs of its named limits, and which mistakes are refused."""

import enum
import hashlib
import uuid
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest

from timeball.client import App, InvalidRequest, Limit, LimitUse, RateLimit, task

tenant = Limit("tenant")


class Plan(enum.Enum):
    FREE = "free"


class Level(enum.IntEnum):
    HIGH = 42


@dataclass
class Order:
    customer: int


def limits_of(step):
    return step._job.limits


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("42", [42, "42", Level.HIGH]),
        ("free", [Plan.FREE, "free"]),
        ("", [None, ""]),
        ("true", [True]),
        ("1", [1]),
        ("None", ["None"]),
        ("2030-01-02", [date(2030, 1, 2)]),
        (str(uuid.UUID(int=7)), [uuid.UUID(int=7)]),
        ("a%2Fb/c", [("a/b", "c")]),
        ("a/b%2Fc", [("a", "b/c")]),
    ],
)
def test_key_is_the_text_of_its_value(text, values):
    assert {tenant.key(value).use().key for value in values} == {text}


@pytest.mark.parametrize("value", [1.0, b"a", [1], {"a": 1}, datetime.now(UTC), Order(1)])
def test_value_without_an_obvious_text_is_no_key(value):
    with pytest.raises(TypeError, match="a key is a string"):
        tenant.key(value)


def test_long_and_unencodable_keys_stay_distinct():
    keys = {tenant.key(text).use().key for text in ("x" * 300, "x" * 301, "\ud800", "\ud801", "?")}
    assert len(keys) == 5
    assert all(len(key.encode()) <= 255 for key in keys)


def test_key_and_cost_come_from_arguments_fields_defaults_and_functions():
    limits = [
        tenant.per("order.customer").cost("size"),
        Limit("region").per("region"),
        Limit("tokens").cost(lambda text: len(text) / 4),
        "total",
    ]

    @task(limits=limits)
    def ship(order: Order, text: str, size: int = 3, region: str = "eu") -> None: ...

    assert limits_of(ship.step(Order(7), "hello")) == (
        LimitUse("tenant", "7", 3),
        LimitUse("region", "eu"),
        LimitUse("tokens", "", 2),
        LimitUse("total"),
    )
    assert limits_of(ship.step(Order(7), "", 0))[::2] == (
        LimitUse("tenant", "7"),
        LimitUse("tokens"),
    )
    assert limits_of(ship.with_options(limits=[tenant]).step(Order(7), "")) == (LimitUse("tenant"),)
    with pytest.raises(InvalidRequest, match="must be 0 to"):
        ship.step(Order(7), "", -1)


@pytest.mark.parametrize("limit", [tenant.per("custmer"), tenant.cost(lambda custmer: 1)])
def test_misspelled_argument_is_refused_at_import(limit):
    with pytest.raises(TypeError, match=r"'custmer'.*did you mean .customer"):

        @task(limits=[limit])
        def sync(customer: str) -> None: ...


def test_key_cannot_come_from_the_output_of_a_step():
    @task(limits=[tenant.per("customer")])
    def sync(customer: str = "nobody") -> str: ...

    with pytest.raises(TypeError, match="another step's output"):
        sync.step(sync.step().output)


def test_sensitive_argument_is_never_a_key_in_clear():
    def call(token: str) -> None: ...

    define = task(sensitive=["token"], limits=[Limit("api", sensitive=True).per("token")])
    digest = hashlib.sha256(b"s3cret!").hexdigest()
    assert limits_of(define(call).step("s3cret!")) == (LimitUse("api", digest),)
    with pytest.raises(TypeError, match="would show the sensitive argument"):
        task(sensitive=["token"], limits=[tenant.per("token")])(call)
    for limit in (tenant.key("s3cret!"), tenant.per(lambda **all: ("eu", all["token"]))):
        with pytest.raises(TypeError, match="would show a sensitive argument"):
            define(call).with_options(limits=[limit]).step("s3cret!")


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda app: app.limit("a"), "needs max_concurrency"),
        (lambda app: app.limit("a b", max_concurrency=1), "the name of a limit"),
        (lambda app: app.limit("a", rate_limit=RateLimit(executions=0)), "rate_limit.executions"),
        (lambda app: app.limit("a", max_concurrency=1).cost(2), "has no rate_limit"),
        (lambda app: [app.limit("a", max_concurrency=n) for n in (1, 2)], "twice"),
        (lambda app: app.task(limits=tenant)(lambda: None), "takes a list"),
        (lambda app: app.task(limits=["a"] * 9)(lambda: None), "at most 8"),
        (lambda _: tenant.per(42), r"use \.key"),
        (lambda _: tenant.cost(len), "named after the task's"),
        (lambda _: tenant.per("customer").use(), "there are none here"),
    ],
)
def test_mistakes_are_refused_where_they_are_written(mistake, message):
    with pytest.raises((TypeError, ValueError), match=message):
        mistake(App("shop"))
