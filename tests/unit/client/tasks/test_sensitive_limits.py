"""No key or cost of a named limit shows a sensitive argument, however the limit gets it."""

import hashlib
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from typing import Any

import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.client import Limit, Retry, Worker, current_execution, task

LONG = hashlib.shake_128().hexdigest(150)
ESCAPED = "wJalr/K7MDENG+bPx%RfiCY"
api = Limit("api")

each_leak = pytest.mark.parametrize(
    ("secret", "limit_of"),
    [
        pytest.param(LONG, api.key, id="cut"),
        pytest.param(ESCAPED, lambda s: api.key(("eu", s)), id="escaped"),
        pytest.param("ab/+" * 80, lambda s: api.key(("", s)), id="cut inside an escape"),
        pytest.param(ESCAPED, lambda s: api.key(("x" * 205, s, LONG)), id="cut after a prefix"),
        pytest.param({"a": [LONG]}, lambda s: api.key(s["a"][0]).use(), id="nested"),
        pytest.param(73_519, api.cost, id="cost"),
        pytest.param({"a": 73_518.25}, lambda s: api.cost(s["a"]), id="rounded cost"),
        pytest.param("73519", lambda s: api.cost(int(s)), id="converted cost"),
    ],
)


@dataclass
class Contract:
    salary: int


@task(sensitive=["secret"])
async def pay(secret: Any, size: int = 1) -> None: ...


@each_leak
def test_enqueue_refuses_a_limit_that_shows_a_sensitive_argument(secret, limit_of):
    with pytest.raises(TypeError, match="would show a sensitive argument"):
        pay.with_options(limits=[limit_of(secret)]).step(secret)


@each_leak
@virtual
async def test_call_by_name_refuses_a_limit_that_shows_a_sensitive_argument(secret, limit_of):
    limit = limit_of(secret)
    body = {"args": {"secret": secret}, "limits": [limit.use() if type(limit) is Limit else limit]}
    assert "would show a sensitive argument" in await refusal_by_name(body)


@virtual
async def test_call_by_name_refuses_a_sensitive_cost_that_an_older_worker_has_declared():
    refusal = await refusal_by_name({"args": {"secret": 50}}, {"name": "a", "cost_from": "secret"})
    assert "would show a sensitive argument" in refusal


async def refusal_by_name(body, *limits):
    nodes = await AuthNodes().start()
    definition = {"sensitive": ["secret"], "limits": limits}
    declared = {"name": "pay", "queue": "q", "fingerprint": "1", "definition": definition}
    await nodes.admin("POST", "/v1/tasks", {"tasks": [declared]})
    reply = await nodes.ask(ADMIN, "POST", "/v1/tasks/pay/jobs", body)
    assert reply.status == 400
    return reply.body["detail"]


@each_leak
@virtual
async def test_run_refuses_a_limit_that_shows_a_sensitive_argument(secret, limit_of):
    @task(sensitive=["secret"])
    async def call(secret: Any) -> None:
        run, limit = current_execution(), limit_of(secret)
        acquired = await run.acquire("plain", api)
        for use in (
            lambda: run.acquire("quota", limit),
            lambda: acquired.settle(limit),
            lambda: run.hold_limit(limit, timedelta(seconds=1)),
        ):
            try:
                await use()
            except TypeError as error:
                refusals.append(str(error))

    refusals = []
    client = (await AuthNodes().start()).client()
    await client.set_limit(api, max_concurrency=5)
    async with Worker(client, tasks=[call]):
        await (await call.with_options(retry=Retry(1)).submit(client, secret)).result()
    assert ["would show a sensitive argument" in text for text in refusals] == [True] * 3


@pytest.mark.parametrize("path", ["secret", "secret.salary"])
@pytest.mark.parametrize("limit", [api, Limit("api", sensitive=True)])
def test_cost_cannot_name_a_sensitive_argument(limit, path):
    with pytest.raises(TypeError, match="cost of limit 'api' would show the sensitive argument"):
        task(sensitive=["secret"], limits=[limit.cost(path)])(pay.function)


@pytest.mark.parametrize(
    ("secret", "cost"),
    [
        (80_000, lambda secret: secret),
        (Decimal("73518.25"), lambda secret: float(secret)),
        (200, lambda secret: secret),
        ("80000", lambda secret: int(secret)),
        (Decimal(80_000), lambda secret: float(secret)),
        (4_200.5, lambda secret: round(secret)),
        ({"a": [95]}, lambda **all: all["secret"]["a"][0]),
    ],
)
def test_function_cannot_return_a_sensitive_argument_as_the_cost(secret, cost):
    with pytest.raises(TypeError, match="would show a sensitive argument"):
        pay.with_options(limits=[api.cost(cost)]).step(secret)


@pytest.mark.parametrize(
    ("secret", "limit"),
    [
        (LONG, api.cost(lambda secret: len(secret))),
        (100, api.cost(100)),
        (int("50000"), api.cost(50_000)),
        (list(range(12_300, 12_400)), api.cost(12_345)),
        ({"size": 73_519}, api.cost("size")),
        (f"https://partner.example/{LONG}", api.key("https://partner.example")),
        ({"gpt-4o-mini": LONG}, api.key("gpt-4o-mini")),
    ],
    ids=["derived", "small", "round", "one of many", "public argument", "same start", "dict key"],
)
def test_limit_that_only_resembles_a_sensitive_argument_is_accepted(secret, limit):
    (use,) = pay.with_options(limits=[limit]).step(secret, 73_519)._job.limits
    assert use == limit.use({"secret": secret, "size": 73_519})


@pytest.mark.parametrize(
    ("secret", "cost", "expected"),
    [
        ([1, 2, 3], lambda secret: len(secret), 3),
        ({"text": "x" * 500, "max": 500}, lambda secret: len(secret["text"]), 500),
        (80_000, lambda secret: round(secret, -4), 80_000),
        (2, lambda secret: secret * secret - 2, 2),
        ([40], lambda secret: sum(secret) // 100 + 40, 40),
        (73_519, lambda size: size, 73_519),
    ],
)
def test_computed_cost_may_equal_a_sensitive_number_by_chance(secret, cost, expected):
    (use,) = pay.with_options(limits=[api.cost(cost)]).step(secret, 73_519)._job.limits
    assert use.cost == expected


def test_function_cannot_return_a_field_of_a_sensitive_argument_as_the_cost():
    @task(sensitive=["contract"], limits=[api.cost(lambda contract: float(contract.salary))])
    async def hire(contract: Contract) -> None: ...

    with pytest.raises(TypeError, match="would show a sensitive argument"):
        hire.step(Contract(80_000))


def test_cost_in_the_decorator_may_equal_a_sensitive_argument():
    fixed = task(sensitive=["secret"], limits=[api.cost(1_000)])(pay.function)
    assert fixed.step(1_000)._job.limits[0].cost == 1_000


@pytest.mark.parametrize(
    ("secret", "limit", "outcome"),
    [
        (ESCAPED, api, "would show a sensitive argument"),
        (ESCAPED, Limit("api", sensitive=True), "sent"),
        ({"tenant": ESCAPED}, api, "sent"),
    ],
    ids=["plain", "hashed", "only a field"],
)
@virtual
async def test_child_cannot_have_its_parents_sensitive_argument_as_a_key(secret, limit, outcome):
    @task(limits=[limit.per("value")])
    async def child(value: str) -> None: ...

    @task(sensitive=["secret"])
    async def parent(secret: Any) -> str:
        try:
            await child.aenqueue(ESCAPED)
        except TypeError as error:
            return str(error)
        return "sent"

    client = (await AuthNodes().start()).client()
    await client.set_limit(api, max_concurrency=5)
    async with Worker(client, tasks=[parent]):
        assert outcome in await (await parent.submit(client, secret)).result()


@virtual
async def test_child_is_warned_if_it_acquires_with_an_inherited_value(caplog):
    @task
    async def heir(value: str) -> None:
        await current_execution().acquire("quota", api.key(value))

    @task(sensitive=["secret"])
    async def parent(secret: str) -> None:
        await current_execution().call("child", heir.step(secret))

    client = (await AuthNodes().start()).client()
    await client.set_limit(api, max_concurrency=5)
    async with Worker(client, tasks=[parent, heir]):
        await (await parent.submit(client, ESCAPED)).result()
    assert "the key of limit 'api' repeats a sensitive argument" in caplog.text
