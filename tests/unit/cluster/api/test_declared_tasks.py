"""Tasks that workers declare, and the jobs that any language creates of them."""

import asyncio
import logging
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Literal
from uuid import UUID

import pydantic
import pytest
from msgspec import Meta
from msgspec.structs import replace

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from support.workflows.state_driver import Driver
from timeball.client import After, App, Debounce, Every, Idempotency, Limit, Retry
from timeball.client.api.current import working_with
from timeball.client.api.job_keywords import CreateKeywords
from timeball.client.messages import Batch, NewJob, NewStep, Reaction, TaskDeclarations
from timeball.client.tasks.declarations import task_declarations
from timeball.client.testing import ImmediateCluster, VirtualCluster
from timeball.cluster.services.node import HOLD_S
from timeball.cluster.state.schema.declarations import TaskDeclaration
from timeball.cluster.state.schema.operations import DeclareTask, SetBudget
from timeball.cluster.state.schema.settings import Budget

SECOND = timedelta(seconds=1)
CARD = "4242-4242"
OPTIONS = {
    "queue": {"queue": "billing"},
    "priority": {"priority": 9},
    "partition_key": {"partition_key": "acme"},
    "tenant": {"tenant": "order.customer"},
    "derived": {"tenant": "region", "idempotency_key": "once"},
    "retry": {"retry": Retry(max_attempts=1, initial=SECOND)},
    "timeout_ms": {"timeout": 5 * SECOND},
    "schedule": {"schedule": After(90 * SECOND)},
    "idempotency_key": {"idempotency_key": "once"},
    "idempotency": {"idempotency_key": "once", "idempotency": Idempotency(window=SECOND)},
    "expires_at": {"expires_at": datetime(2100, 1, 1, tzinfo=UTC)},
    "debounce": {"debounce": Debounce(delay=SECOND, per=["order.customer", "region"])},
    "concurrency_key": {"concurrency_key": "acme"},
    "requires": {"requires": ["gpu"]},
    "tags": {"tags": ["b", "a"]},
    "expires_after_ms": {"expires_after": SECOND},
    "task": {"task": "charge"},
    "cleanup_timeout_ms": {"cleanup_timeout": SECOND},
    "hold_key": {"concurrency_key": "acme", "hold_key": True},
    "pin": {"pinned": True},
    "on_end": {"on_end": Reaction("ended", "status", "shop", retry=Retry(initial=SECOND))},
    "deadline_ms": {"deadline": SECOND},
    "batch": {"batch": Batch(5, wait_ms=100)},
    "limits": {
        "limits": [
            Limit("tenant").per("order.customer").cost("order.total"),
            Limit("region").per("region"),
            Limit("cards", sensitive=True).per("card"),
            Limit("fixed").key(7).cost(3),
        ]
    },
    "soft_timeout": {"soft_timeout": SECOND},
    "periodic": {"schedule": Every(60 * SECOND)},
}


@dataclass
class Order:
    customer: str
    total: float = 1.0


class Parcel(pydantic.BaseModel):
    weight: int = pydantic.Field(gt=0)
    order: Order
    packed: datetime | None = None
    token: str = "hunter2"


ARGS = {"order": {"customer": "acme", "total": 2.5}, "card": CARD}


def charge_task(app=None, with_defaults=False, **options):
    async def charge(order: Order, card: str, region: str = "eu", password: str = "hunter2"):
        """Charge a card."""
        return order.customer

    if with_defaults:
        charge.__defaults__ = (None, None, *charge.__defaults__)
    options = {"name": "charge", "sensitive": ["card"], **options}
    return (app or App("shop", version="1")).task(**options)(charge)


def declarations(*tasks, **flags):
    return TaskDeclarations(tuple(task_declarations(tasks)), **flags)


async def declared(*tasks):
    nodes = await AuthNodes().start()
    await nodes.client().declare_tasks(declarations(*tasks))
    return nodes


async def call(nodes, name="charge", key=ADMIN, **body):
    return await nodes.ask(key, "POST", f"/v1/tasks/{name}/jobs", {"args": ARGS} | body)


def stored(nodes, job_id):
    state = nodes.nodes["a"].group.state
    job = state.job(int(job_id))
    (execution,) = state.executions_of(job)
    fields = ("queue", "tenant", "priority", "partition_key", "retry", "timeout_ms", "options")
    fields += ("payload",)
    key = state.key_of(job)
    rule = key and (key.name, key.window_ms, key.fingerprint)
    return [getattr(job, name) for name in fields], rule, execution.due_ms - job.created_ms


def test_every_job_option_is_compared():
    assert {*CreateKeywords.__annotations__, *NewJob.__struct_fields__} - {"payload"} <= {*OPTIONS}


@pytest.mark.parametrize("option", OPTIONS)
@virtual
async def test_the_route_and_enqueue_create_equal_jobs(option):
    # A schedule calls its task without arguments.
    charge = charge_task(**OPTIONS[option], with_defaults=option == "periodic")
    by_python, by_route = await AuthNodes().start(), await declared(charge)
    with working_with(by_python.client()):
        job = await charge.aenqueue(Order("acme", 2.5), CARD)
    reply = await call(by_route)
    assert reply.status == 201, reply
    assert stored(by_route, reply.body["job_id"]) == stored(by_python, job.job_id)


@virtual
async def test_calls_from_both_sides_share_a_debounced_job_a_batch_and_a_limit_key():
    app = App("shop")
    charge = charge_task(app, **OPTIONS["debounce"])

    @app.batch(name="index", size=5, wait=SECOND, per="customer")
    async def index(orders: list[Order]) -> None: ...

    @app.task(limits=[Limit("user").per("user")])
    async def greet(user: UUID) -> None: ...

    nodes, user = await declared(charge, index, greet), UUID(int=2**127 - 1)
    first = await charge.submit(nodes.client(), Order("acme"), CARD, "eu")
    assert (await call(nodes)).body["job_id"] == first.job_id
    [name] = (await nodes.admin("GET", "/v1/tasks?task=index"))["tasks"][0]["definition"]["schema"][
        "required"
    ]
    for task, value, args in [
        (index, Order("acme", 2.5), {name: ARGS["order"]}),
        (greet, user, {"user": str(user).upper()}),
    ]:
        job, reply = (
            await task.submit(nodes.client(), value),
            await call(nodes, task.name, args=args),
        )
        assert stored(nodes, reply.body["job_id"]) == stored(nodes, job.job_id)


@pytest.mark.parametrize(
    ("args", "field", "detail"),
    [
        ({"size": "s"}, "args", '"parcel" is a required property'),
        ({"parcel": {"weight": 0, "order": {"customer": "a"}}}, "args.parcel.weight", "minimum"),
        ({"parcel": {"weight": 1, "order": {}}}, "args.parcel.order", "customer"),
        ({"size": CARD}, "args.size", "not one of"),
        ({"sise": "s"}, "args", "sise"),
        ({"user": "nobody"}, "args.user", "the value"),
        ({"due": "tomorrow"}, "args.due", "date-time"),
        ({"code": "A1"}, "args.code", "match"),
        ([1], "args", "by name"),
    ],
)
@virtual
async def test_arguments_that_do_not_fit_are_refused_without_repeating_them(args, field, detail):
    @App("shop").task(name="ship")
    async def ship(
        parcel: Parcel,
        size: Literal["s", "m"] = "s",
        user: UUID | None = None,
        due: datetime | None = None,
        code: Annotated[str, Meta(pattern=r"\A[a-z]+\Z")] = "a",
    ): ...

    nodes = await declared(ship)
    reply = await call(nodes, "ship", args=args)
    assert reply.status == 400
    assert any(one["field"] == field and detail in one["detail"] for one in reply.body["errors"])
    assert CARD not in str(reply.body)
    assert "hunter2" not in str(await nodes.admin("GET", "/v1/tasks"))
    valid = {"parcel": {"weight": 1, "order": {"customer": "a"}, "packed": "2030-01-01T09:00:00"}}
    assert (await call(nodes, "ship", args=valid)).status == 201


@virtual
async def test_what_only_python_can_compute_is_never_dropped_silently():
    app = App("shop")
    charge = charge_task(app, limits=[Limit("tokens").cost(lambda card: len(card))])
    app.before_enqueue(lambda _: None)
    odd = app.task(name="odd")(charge.function)
    odd.options["priority"] = 12  # as another client may declare it
    nodes = await declared(charge, odd)
    refused = await call(nodes)
    assert (refused.status, "computes" in refused.body["detail"]) == (400, True)
    stated = {"args": ARGS, "limits": [{"name": "tokens", "cost": 9}]}
    reply = await call(nodes, **stated)
    preview = await nodes.admin("POST", "/v1/tasks/charge/preview", stated)
    copy = await nodes.admin("POST", "/v1/jobs", preview["job"])
    assert stored(nodes, copy["job_id"]) == stored(nodes, reply.body["job_id"])
    assert "before_enqueue" in reply.body["warnings"][0]
    job = await nodes.admin("GET", f"/v1/jobs/{reply.body['job_id']}")
    assert job["limits"] == [{"name": "tokens", "cost": 9}]
    assert (await call(nodes, "odd")).status == 409


@pytest.mark.parametrize("schema", [{"type": 5}, {"$ref": "other.json"}, {"properties": 1}])
@virtual
async def test_an_invalid_schema_refuses_calls(schema):
    nodes = await AuthNodes().start()
    task = {"name": "charge", "queue": "q", "fingerprint": "1", "definition": {"schema": schema}}
    await nodes.admin("POST", "/v1/tasks", {"tasks": [task]})
    assert (await call(nodes)).status == 409


@virtual
async def test_a_wrong_argument_whose_name_is_a_number_is_refused():
    nodes = await AuthNodes().start()
    definition = {"schema": {"additionalProperties": {"type": "integer"}}}
    task = {"name": "charge", "queue": "q", "fingerprint": "1", "definition": definition}
    await nodes.admin("POST", "/v1/tasks", {"tasks": [task]})
    reply = await nodes.ask(ADMIN, "POST", "/v1/tasks/charge/jobs", {"args": {"7": "x"}})
    assert reply.body["errors"][0]["field"] == "args.7"


@virtual
async def test_a_retry_across_a_deploy_returns_the_first_job():
    nodes = await declared(charge_task())
    request = (ADMIN, "POST", "/v1/tasks/charge/jobs")
    first = await nodes.ask(*request, {"args": ARGS}, timeball_request_id="r")
    await nodes.client().declare_tasks(declarations(charge_task(priority=1)))
    again = await nodes.ask(*request, {"args": ARGS}, timeball_request_id="r")
    assert (again.status, again.body["job_id"]) == (200, first.body["job_id"])
    other = await nodes.ask(*request, {"args": ARGS, "priority": 2}, timeball_request_id="r")
    assert other.body["type"].endswith("key-reused")


@pytest.mark.parametrize("name", ["charge", "bill"])
@virtual
async def test_a_job_made_by_hand_keeps_its_options_but_is_masked(name):
    nodes = await declared(charge_task(aliases=["bill"], retry=Retry(max_attempts=1)))
    payload = {"task": name, "args": ARGS}
    job_id = (await nodes.admin("POST", "/v1/jobs", {"payload": payload}))["job_id"]
    for _ in ("created", "updated"):
        for target in ("/v1/jobs", "/v1/executions", "/v1/history/executions?state=any"):
            listed = str(await nodes.admin("GET", target))
            assert job_id in listed
            assert CARD not in listed
        found = await nodes.admin("GET", f"/v1/history/executions?state=any&q=card={CARD}")
        assert found["executions"] == []
        job = await nodes.admin("GET", f"/v1/jobs/{job_id}", prefer="sensitive=shown")
        assert (job["retry"]["max_attempts"], job["payload"]["args"]) == (5, ARGS)
        assert b"sensitive" in stored(nodes, job_id)[0][-1]  # which outlasts the declaration
        await nodes.admin("PATCH", f"/v1/jobs/{job_id}", {"payload": payload})


@pytest.mark.parametrize("note", ["", "x" * 70_000], ids=["small", "large"])
@virtual
async def test_jobs_that_are_older_than_the_declaration_are_masked(note):
    nodes = await AuthNodes().start()
    client, payload = nodes.client(), {"task": "charge", "args": ARGS | {"note": note}}
    job, hourly = await client.create(payload=payload), Every(3_600 * SECOND)
    await client.put_job("renew", payload=payload, schedule=hourly)
    await client.put_job("flow", steps={"pay": NewStep(payload=payload)}, schedule=hourly)
    await client.claim(queue="default", worker="w")
    await client.declare_tasks(declarations(charge_task()))
    lists = ("jobs", "executions", "history/executions?state=any", "schedules", "workers")
    singles = (f"jobs/{job.job_id}", "jobs/by-name/renew", "jobs/by-name/flow")
    for target in (*lists, *singles):
        reply = await nodes.ask(ADMIN, "GET", f"/v1/{target}")
        assert (reply.status, CARD in str(reply.body)) == (200, False), target
        assert note or "***" in str(reply.body), target
    for target in singles:
        assert CARD in str(await nodes.admin("GET", f"/v1/{target}", prefer="sensitive=shown"))
    assert len([one async for one in client.audit_log(action="revealArguments")]) == len(singles)


@virtual
async def test_a_job_made_by_hand_is_masked_in_another_queue_too():
    nodes = await declared(charge_task())
    job = {"queue": "other", "payload": {"task": "charge", "args": ARGS}}
    job_id = (await nodes.admin("POST", "/v1/jobs", job))["job_id"]
    listed = str(await nodes.admin("GET", "/v1/jobs"))
    assert job_id in listed
    assert CARD not in listed


@pytest.mark.parametrize("change", [{"priority": 1}, {"queue": "moved"}])
@virtual
async def test_old_worker_does_not_undo_a_task_but_a_rollback_does(change):
    old, new = declarations(charge_task()), declarations(charge_task(**change))
    nodes = await AuthNodes().start()

    async def declare(request):
        (result,) = await nodes.client().declare_tasks(request)
        (task,) = [one async for one in nodes.client().tasks()]
        return result.status, (task.queue, task.definition["options"].get("priority", 5)) == (
            "default",
            5,
        )

    assert await declare(old) == ("created", True)
    assert await declare(new) == ("changed", False)
    assert await declare(old) == ("superseded", False)
    await asyncio.sleep(HOLD_S)
    assert await declare(old) == ("changed", True)
    assert await declare(replace(new, force=True, dry_run=True)) == ("changed", True)
    assert await declare(replace(new, force=True)) == ("changed", False)


@virtual
async def test_a_limited_key_sees_calls_and_changes_only_the_tasks_of_its_queues():
    ours, theirs = charge_task(queue="ours"), charge_task(queue="theirs")
    nodes = await declared(theirs)
    key = await nodes.create_key("tenant", "submit", "work", queues=["ours"])
    client = nodes.client(key)
    assert (await call(nodes, key=key)).status == 404
    await client.declare_tasks(declarations(ours, prune=True))
    assert [one.queue async for one in client.tasks()] == ["ours"]
    assert [one.queue async for one in nodes.client().tasks(page_size=1)] == ["ours", "theirs"]
    assert (await call(nodes, key=key)).status == 201
    assert "ours, theirs" in (await call(nodes)).body["detail"]
    assert (await call(nodes, queue="theirs")).status == 201


@virtual
async def test_a_prune_removes_an_apps_other_tasks_and_frees_their_memory():
    app = App("shop")
    kept, gone = charge_task(app), charge_task(app, name="gone")
    nodes = await declared(kept)
    tasks = nodes.nodes["a"].group.state.declarations.tasks
    size = tasks.size
    await nodes.client().declare_tasks(declarations(gone, charge_task(App("other"), name="other")))
    results = await nodes.client().declare_tasks(declarations(kept, prune=True))
    assert [(one.name, one.status) for one in results] == [
        ("charge", "unchanged"),
        ("gone", "removed"),
    ]
    assert size < tasks.size < 2.1 * size


def test_declared_tasks_take_only_a_part_of_the_memory_budget():
    driver = Driver()
    driver.apply(SetBudget(Budget(max_bytes=8 * 1024 * 1024)))
    for number in range(30):
        task = TaskDeclaration(f"t{number}", "q", "", "1", bytes(60_000))
        driver.apply(DeclareTask(task, "q", ""))
    assert driver.machine.declarations.tasks.count == 17
    assert driver.machine.memory.other > 17 * 60_000


def test_a_declaration_that_is_based_on_an_older_state_changes_nothing():
    driver = Driver()
    for fingerprint, expected in (("1", ""), ("2", "1"), ("3", "1")):
        driver.apply(DeclareTask(TaskDeclaration("t", "q", "", fingerprint), "q", expected))
    assert [one.fingerprint for one in driver.machine.declarations.tasks] == ["2"]


async def test_a_worker_declares_its_tasks_without_their_secret_defaults(caplog):
    async with VirtualCluster(tasks=[charge_task()]) as cluster:
        await cluster.advance(SECOND)
        client = cluster.client()
        (task,) = [one async for one in client.tasks()]
        assert task.definition["description"] == "Charge a card."
        assert "hunter2" not in str(task)
        created = await client.enqueue_task("charge", ARGS)
        assert (await client.wait(created.execution_id)).result == "acme"
    assert not [one for one in caplog.records if one.levelno >= logging.WARNING]


def test_an_inline_cluster_knows_its_tasks():
    with ImmediateCluster(tasks=[charge_task()]) as cluster:
        client = cluster.client()
        assert client.wait(client.enqueue_task("charge", ARGS).execution_id).result == "acme"
