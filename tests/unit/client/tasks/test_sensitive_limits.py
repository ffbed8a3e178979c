"""No key or cost of a named limit shows a sensitive argument, however the limit gets it."""

import hashlib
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
    [(80_000, lambda secret: secret), (Decimal("73518.25"), lambda secret: float(secret))],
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
