"""A sensitive argument is used in every option that can have it, and shown only on request."""

import asyncio
import base64
import functools
import hashlib
import inspect
import logging
import re
from contextlib import suppress
from datetime import timedelta
from typing import Any, get_type_hints
from urllib.parse import unquote

import pydantic
from msgspec.structs import replace

from support.archive.history_nodes import history_nodes  # noqa: F401
from support.auth_nodes import ADMIN, HOURLY, park, read_stream, sample
from support.raft_harness import virtual
from timeball.client import (
    App,
    Debounce,
    Every,
    Limit,
    RateLimit,
    Retry,
    Worker,
    Workflow,
    current_execution,
)
from timeball.client.agents.named_limits import ModelLimits
from timeball.client.api.current import working_with
from timeball.client.messages import Batch, NewTaskJob
from timeball.client.runners.job_command import Command
from timeball.client.tasks.options import CALL_ONLY, TaskKeywords
from timeball.cluster.api.routes import ENDPOINTS

SECRET = {
    "long": hashlib.shake_128().hexdigest(150),
    "escaped": "wJalrXUtn/K7MDENGq+bPxRfiCY",
    "number": 735_190_246,
    "nested": {"keys": ["Zq8vLm3Tpw"]},
}
SECOND, DAY = timedelta(seconds=1), timedelta(days=1)
PATHS = ["secret.long", "secret.escaped", "secret.number"]

app = App("shop", version="1", queue="pay", retry=Retry(max_attempts=1))
rate = RateLimit(executions=10**9, per=SECOND)
plain = app.limit("plain", rate_limit=rate)
hashed = app.limit("hashed", rate_limit=rate, sensitive=True)


def values_of(secret):
    return [secret["long"], secret["escaped"], secret["number"], *secret["nested"]["keys"]]


def texts(max_length):
    return [f"of:{value}"[:max_length] for value in values_of(SECRET)]


def limit_uses(limit, secret):
    """By method of `Limit`, the ways to give it the secret."""
    return {
        "key": [limit.key(key) for value in values_of(secret) for key in (value, ("eu", value))],
        "per": [*map(limit.per, PATHS), limit.per(lambda **all: tuple(values_of(all["secret"])))],
        "cost": [
            limit.cost(x) for x in (PATHS[2], secret["number"], lambda secret: secret["number"])
        ],
    }


def all_limits(secret):
    return [x for limit in (plain, hashed) for xs in limit_uses(limit, secret).values() for x in xs]


OPTIONS = {
    "limits": [[limit] for limit in all_limits(SECRET)],
    "debounce": [Debounce(key, delay=SECOND, per=PATHS) for key in texts(200)],
    "batch": [Batch(2, 0, key) for key in texts(255)],
    "concurrency_key": texts(255),
    "partition_key": texts(255),
    "idempotency_key": texts(255),
    "tags": [texts(64)],
    "headers": [{"token": text} for text in texts(400)],
}
"""The values with which each option names the argument or repeats it."""
IN_DECORATORS = "sensitive|per|args"
REFUSED_IF_SENSITIVE = "tenant|inherited"
"""See `test_tenants.py`."""
NAMES_OF_CODE = "name|aliases|task|queue|requires|pin|on_end|revision"
WITHOUT_TEXT = (
    "((soft_|cleanup_)?timeout|expires_after|deadline)(_ms)?|expires_at|delay|run_at|schedule|wait"
    "|wait_for_worker|size|priority|retry|retry_on|idempotency|hold_key|pinned|run_in|check_result"
    "|strict_retry|check_arguments|slots"
)


def test_every_option_is_covered_or_cannot_have_an_argument():
    names = {*CALL_ONLY, *TaskKeywords.__annotations__}
    names.update(NewTaskJob.__struct_fields__)
    for function in (app.task, app.batch, pay.with_options):
        parameters = inspect.signature(function).parameters.values()
        names.update(each.name for each in parameters if each.kind is each.KEYWORD_ONLY)
    others = "|".join([IN_DECORATORS, REFUSED_IF_SENSITIVE, NAMES_OF_CODE, WITHOUT_TEXT])
    assert {name for name in names if not re.fullmatch(others, name)} == OPTIONS.keys()
    methods = inspect.getmembers(Limit, inspect.isfunction)
    chained = {n for n, f in methods if n[0] != "_" and get_type_hints(f)["return"] is Limit}
    assert chained == limit_uses(plain, SECRET).keys()


def decline(secret) -> None:
    """Raise errors that escape the values, and that Python and pydantic have cut."""
    try:
        int(secret["long"])
    finally:
        pydantic.TypeAdapter(list[bool]).validate_python(values_of(secret))


@app.task(name="pay", sensitive=["secret"])
async def pay(secret: dict[str, Any], fails: bool = False) -> None:
    if fails:
        logging.getLogger("pay").warning("%r, %s", secret, f"{secret['number']:,}")
        current_execution().warn(repr(all_limits(secret)))
        current_execution().progress({"card": secret["escaped"], "of": secret["number"]})
        decline(secret)


@app.batch(size=2, per=["long", "escaped", "number"], sensitive=["secret"])
async def pay_all(secret: list[dict[str, Any]]) -> None:
    decline(secret[0])


@app.task
async def unmarked(value: Any) -> None:
    current_execution().warn(str(value))


async def respond():
    return "text"


@app.task(sensitive=["secret"])
async def durable(secret: dict[str, Any]) -> None:
    run = current_execution()
    for number, limit in enumerate(all_limits(secret)):
        with run.scope(str(number)):
            with suppress(TypeError):
                await run.acquire("quota", limit)
            with suppress(TypeError, ValueError):
                await (await run.acquire("estimate", limit.name)).settle(limit)
            with suppress(TypeError):
                await ModelLimits([limit]).checkpoint("model", respond, "small", len)
    with suppress(ValueError):
        await run.checkpoint("decline", async_decline, secret)
    run.progress(f"paying with {secret['escaped']}")
    await run.checkpoint("copy", copies_of, secret)
    await run.checkpoint("large", large_copy_of, secret)
    await asyncio.sleep(3)  # a heartbeat has the progress too
    await (await run.receive_request("why")).reject(repr(secret))
    run.write("x", "declined")
    await run.sleep("later", DAY)


async def copies_of(secret) -> Any:
    return {"whole": secret, secret["escaped"]: [f"Bearer {secret['long']}"]}


async def large_copy_of(secret) -> Any:
    return ["x" * 70_000, secret["number"]]


async def async_decline(secret) -> None:
    decline(secret)


@app.task(sensitive=["secret"])
async def parent(secret: dict[str, Any]) -> None:
    run = current_execution()
    await run.call("child", unmarked.step(secret))
    await unmarked.aenqueue(f"Bearer {secret['escaped']}")
    await Workflow(unmarked.step(secret["number"])).submit(run.client)
    await unmarked.aput_schedule("heir", Every(DAY), secret["escaped"])
    run.follow_up(unmarked.step(secret["nested"]))
    run.add_steps(unmarked.step(secret["long"]))
    for limit in all_limits(secret):
        if limit.has_key:
            with suppress(TypeError):
                await run.hold_limit(limit, DAY)


async def use_other_values(nodes):
    """Leave jobs whose keys repeat a secret that is not, or no longer, among their arguments."""
    client = nodes.client()
    repeats = {"concurrency_key": texts(255)[1], "partition_key": texts(255)[2], "tags": texts(64)}
    job = {"queue": "edited", "payload": pay.envelope(SECRET), "retry": {"max_attempts": 1}}
    job |= repeats | {"on_end": {"task": "after", "queue": "idle", **repeats}}
    job["payload"] = replace(job["payload"], headers={"token": texts(400)[0]})
    rerun, updated = [await nodes.admin("POST", "/v1/jobs", job) for _ in range(2)]
    await client.update_job(updated["job_id"], payload=pay.envelope({}))
    await client.cancel(updated["job_id"])
    # A worker in another language masks nothing itself, and its child takes the parent's key.
    (lease,) = (await client.claim(queue="edited", worker="raw")).executions
    hold = {"execution_id": lease.execution_id, "token": lease.token}
    child = {"name": "child", "kind": "call", "inherit": True}
    child["job"] = {"queue": "idle", "payload": {"task": "unmarked"}}
    await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [hold | child]})
    report = dict.fromkeys(["message", "backtrace", "output"], repr(SECRET))
    report["warnings"] = [repr(SECRET)]
    await nodes.admin("POST", "/v1/executions/fail", {"items": [hold | report]})
    copy = await client.rerun(rerun["job_id"], {"secret": "another"})
    await client.cancel(copy.job_id)
    await client.rerun(copy.job_id, {"secret": "a third"})


async def use_variables(nodes):
    """Leave a schedule as an import does, with a run that has printed its variables."""
    env = {f"V{place}": str(value) for place, value in enumerate(values_of(SECRET))}
    job = {"queue": "cron", "payload": Command("env", env=env).payload(), "schedule": HOURLY}
    job["retry"] = {"max_attempts": 1}
    named = await nodes.admin("PUT", "/v1/jobs/by-name/cron", job)
    await nodes.admin("POST", f"/v1/jobs/{named['job_id']}/trigger")
    (run,) = (await nodes.client().claim(queue="cron", worker="raw", wait_ms=1_000)).executions
    report = {"token": run.token, "message": repr(env), "output": repr(env)}
    await nodes.admin("POST", f"/v1/executions/{run.execution_id}/fail", report)


async def use_every_option(nodes, client):
    """Use each in a job, a call by name, a workflow and both kinds of schedule, where allowed."""
    steps = []
    for name, value in [(option, x) for option, values in OPTIONS.items() for x in values]:
        with suppress(TypeError):  # only the task's code can take a limit's value from a call
            sent = [limit.use() for limit in value] if name == "limits" else value
            body = {"args": {"secret": SECRET, "fails": True}, name: sent}
            await nodes.ask(ADMIN, "POST", "/v1/tasks/pay/jobs", body)
        try:
            task = pay.with_options(**{name: value})
            await task.submit(client, SECRET, fails=True)
        except TypeError as error:
            if "would show" not in str(error):
                raise
        else:
            if name not in ("debounce", "idempotency_key"):
                steps.append(task.step(SECRET))
                with working_with(client):
                    await task.aput_schedule(f"s{len(steps)}", Every(DAY), SECRET)
    await Workflow(*steps).submit(client)
    await client.put_job("flow", schedule=Every(DAY), steps=Workflow(*steps).steps)


async def populate(nodes):
    """Leave jobs with the secret in every state, and return the ids for `sample`."""
    client = await nodes.ready()
    rule = {"condition": {"kind": "job_died"}, "job": {}, "include_output": True}
    await nodes.admin("PUT", "/v1/notification-rules/nightly", rule)
    async with Worker(client, tasks=app):
        await asyncio.sleep(1)
        await use_every_option(nodes, client)
        await pay_all.submit(client, SECRET)
        waiting = await durable.submit(client, SECRET)
        message = {"execution_id": waiting.execution_id, "name": "why", "message_id": "m"}
        await nodes.admin("POST", "/v1/requests", message)
        await nodes.admin(
            "POST", "/v1/messages", message | {"name": "unread", "message_id": "n", "value": SECRET}
        )
        paying = {"task": "pay", "queue": "idle", "args": {"secret": SECRET}}
        await nodes.admin("PUT", "/v1/notification-rules/paying", rule | {"job": paying})
        await use_variables(nodes)
        await use_other_values(nodes)
        await asyncio.sleep(10)
        first = {"queue": "pay", "payload": pay.envelope(SECRET, fails=True), "retry": Retry(1)}
        steps = {"a": first, "b": first | {"queue": "idle", "after": ["a"], "when": "always"}}
        keyed = {"steps": steps, "idempotency_key": SECRET["escaped"]}
        await nodes.admin("POST", "/v1/workflows", keyed)
        await (await parent.submit(client, SECRET)).result()
        await asyncio.sleep(2)
    await pay.with_options(limits=[hashed.per(PATHS[0])]).submit(client, SECRET)  # it is held
    job = {"queue": "pay", "payload": pay.envelope(SECRET), "tags": texts(64)}
    named = await nodes.admin("PUT", "/v1/jobs/by-name/nightly", job | {"schedule": HOURLY})
    bulk = await nodes.admin("POST", "/v1/bulk", {"action": "cancel", "filter": {"task": "none"}})
    await nodes.create_key("nightly", "read")
    return {
        "job_id": named["job_id"],
        "bulk_id": bulk["bulk_id"],
        "name": "nightly",
        "queue": "pay",
        "limit": "plain",
        "task": "pay",
        "worker": "w",
    }


async def new_targets(nodes, request_id):
    """Return a dead letter and a leased step with the secret, which a request may use up."""
    job = {"queue": request_id, "payload": pay.envelope(SECRET), "retry": {"max_attempts": 1}}
    job |= {"pin": "shop", "tags": texts(64), "partition_key": SECRET["escaped"]}
    await nodes.admin("POST", "/v1/jobs", job)
    workflow = await nodes.admin("POST", "/v1/workflows", {"steps": {"a": job}})
    claim = {"queue": request_id, "worker": "w", "tags": ["version:shop@1"], "max_executions": 2}
    claimed = await nodes.admin("POST", "/v1/claims", claim | {"request_id": request_id})
    dead, leased = claimed["executions"]
    await nodes.admin(
        "POST", f"/v1/executions/{dead['execution_id']}/fail", {"token": dead["token"]}
    )
    hold = {name: leased[name] for name in ("execution_id", "token")}
    sleep = {"name": "nap", "kind": "sleep", "delay_ms": 600_000}
    await nodes.admin("POST", "/v1/executions/checkpoint", {"items": [hold | sleep]})
    named = job | {"queue": "pay", "schedule": HOURLY}
    named = await nodes.admin("PUT", f"/v1/jobs/by-name/{request_id}", named)
    ids = {"job_id": named["job_id"], "workflow_id": workflow["workflow_id"]}
    return hold | ids | {"dead": dead["execution_id"], "request_id": request_id}


@functools.cache
def pieces():
    """Any 16 characters of a value contain one of these, also in Base64 or in hex."""
    raw = [str(value).encode() for value in values_of(SECRET)]
    encoded = [base64.b64encode(each[skip:]) for each in raw for skip in range(3)]
    forms = [simplified(each) for each in (*raw, *encoded, *map(base64.b16encode, raw))]
    return {form[at : at + 8] for form in forms for at in range(0, len(form) - 7, 8)}


def simplified(body):
    return re.sub(r"[\\/+,_ -]", "", unquote(unquote(body.decode("latin-1")))).lower()


def leaks_in(body):
    text = simplified(body)
    return [text[max(at - 60, 0) : at + 20] for x in pieces() if (at := text.find(x)) >= 0][:2]


UNMASKED = {"claimExecutions", "takeBackup", "previewTask"}
"""Workers and backups need the values, and a preview returns the caller's own."""
ON_REQUEST = {"getJob", "getNamedJob", "getDelivery"}
SHOWN = "sensitive=shown"
NEED_OTHER_NODES = {"addMember", "moveMember", "removeMember"}
"""They know nothing of jobs, and only refuse here."""
BODIES = {
    "enqueueTask": {"args": {"secret": SECRET}},
    "previewTask": {"args": {"secret": SECRET}},
    "createApiKey": {"name": "new", "roles": ["read"]},
    "transferLeadership": {"name": "a"},
}
QUERIES = {"searchExecutions": "state=any&"}
USES_UP_JOBS = "(job|workflow)_id|executions|dead|claims|messages|requests|move"


async def all_objects(nodes):
    """By path, the values of its parameter."""
    found = await nodes.admin("GET", "/v1/history/executions?state=any&limit=1000")
    executions = [each["execution_id"] for each in found["executions"]]
    assert {nodes.in_memory(each) for each in executions} == {True, False}
    assert "notifications" in {each["queue"] for each in found["executions"]}
    jobs = (await nodes.admin("GET", "/v1/jobs?limit=1000"))["jobs"] + found["executions"]
    workflows = (await nodes.admin("GET", "/v1/workflows"))["workflows"]
    return {
        "{execution_id}": ("execution_id", executions),
        "{job_id}": ("job_id", {each["job_id"] for each in jobs}),
        "{workflow_id}": ("workflow_id", [each["workflow_id"] for each in workflows]),
        "limits/{name}": ("limit", ["plain", "hashed"]),
        "by-name/{name}": ("name", ["nightly", "flow", "cron"]),
        "nodes/{name}": ("name", ["a"]),
    }


async def requests_to(nodes, endpoint, ids, objects):
    """A read is made for every object of its kind, and a write for new ones."""
    if endpoint.method != "GET":
        if re.search(USES_UP_JOBS, endpoint.path):
            ids = ids | await new_targets(nodes, endpoint.id)
        if endpoint.id == "retryWorkflow":
            await nodes.admin("POST", f"/v1/workflows/{ids['workflow_id']}/cancel")
            await nodes.admin(
                "POST", f"/v1/executions/{ids['execution_id']}/fail", {"token": ids["token"]}
            )
        if endpoint.id == "runExecutionNow":
            delayed = await pay.with_options(delay=DAY).submit(nodes.client(), SECRET)
            ids = ids | {"execution_id": delayed.execution_id}
        if endpoint.id in ("goOn", "retryParked"):
            await pay.with_options(queue="parked").submit(nodes.client(), SECRET)
            ids = ids | {"parked": await park(nodes, "parked", f"step {SECRET}")}
        if endpoint.id == "claimExecutions":
            await pay.with_options(priority=9).submit(nodes.client(), SECRET)
        method, target, body = sample(endpoint, ids)
        return [(method, target, BODIES.get(endpoint.id, body))]
    if endpoint.id == "listWaitReasons":
        await pay.with_options(queue="reasons").submit(nodes.client(), SECRET)
        waiting = [await park(nodes, "reasons", f"step {SECRET}"), *objects["{execution_id}"][1]]
        return [sample(endpoint, ids | {"parked": each}) for each in waiting]
    name, values = next((v for k, v in objects.items() if k in endpoint.path), ("", [""]))
    targets = [sample(endpoint, ids | {name: value})[1] for value in values]
    if "limit" in {each.name for each in endpoint.all_parameters()}:
        targets += [f"{x}?{QUERIES.get(endpoint.id, '')}limit=1000" for x in targets if not name]
    return [("GET", target, None) for target in targets]


async def body_of(reply):
    return await read_stream(reply) if reply.response.stream else reply.response.body


def has_data(endpoint, reply, body):
    """A page must have items."""
    if endpoint.id == "previewRetry":
        return reply.status == 200 and b'"names":["' in body
    if endpoint.id == "previewBackfill":
        return reply.status == 200  # it has only counts
    if endpoint.id == "listWaitReasons":
        return reply.status == 200 and bool(reply.body["reasons"])
    if endpoint.method == "GET" and isinstance(reply.body, dict) and endpoint.id[:3] != "get":
        return reply.status == 200 and any(x for x in reply.body.values() if isinstance(x, list))
    return reply.status < 300 and bool(body)


@virtual
async def test_sensitive_argument_is_shown_only_where_it_was_asked_for(history_nodes, caplog):  # noqa: F811
    nodes = history_nodes(keep=20)
    ids = await populate(nodes) | await new_targets(nodes, "first")
    cancelled = await new_targets(nodes, "cancelled")
    await nodes.admin("POST", f"/v1/workflows/{cancelled['workflow_id']}/cancel")
    hold = f"/v1/executions/{cancelled['execution_id']}"
    await nodes.admin("POST", f"{hold}/fail", {"token": cancelled["token"]})
    await pay.with_options(tenant="acme", queue="tenants").submit(nodes.client(), SECRET)
    await nodes.client().terminate_worker("gone")
    objects = await all_objects(nodes)
    leaks, empty, asked = {}, {}, set()
    reader = await nodes.create_key("prometheus", "read")
    reads = [each for each in ENDPOINTS if each.method == "GET"]
    logs = [each for each in reads if each.id in ("listAudit", "followEvents")]
    writes = sorted((x for x in ENDPOINTS if x not in reads), key=lambda x: x.method == "DELETE")
    for endpoint in (*reads, *writes, *logs):
        bodies, responded = [], False
        for request in await requests_to(nodes, endpoint, ids, objects):
            reply = await nodes.ask(ADMIN, *request)
            bodies.append(await body_of(reply))
            responded |= has_data(endpoint, reply, bodies[-1])
            if endpoint.method == "GET":
                bodies.append(await body_of(await nodes.ask(reader, *request, prefer=SHOWN)))
            if endpoint.method == "GET" and endpoint.id not in asked:
                reply = await nodes.ask(ADMIN, *request, prefer=SHOWN)
                if leaks_in(await body_of(reply)):
                    asked.add(endpoint.id)
        if found := leaks_in(b"\n".join(bodies)):
            leaks[endpoint.id] = found
        if not responded:
            empty[endpoint.id] = bodies[0][:250]

    assert leaks.keys() == UNMASKED, leaks
    assert asked == ON_REQUEST
    assert empty.keys() == NEED_OTHER_NODES, empty
    assert leaks_in(caplog.text.encode()) == []
