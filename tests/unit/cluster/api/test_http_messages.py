"""Errors name the cause, and the field or the object."""

import re

import pytest

from timeball.cluster.api.openapi import build

WRONG = [None, True, -1, 2**63, 1.5, "", 300 * "x", [], [[]], {}, {"type": "x"}, {"x": 1}]
DAMAGED = [b"{", b"{'a': 1}", b'{"a": 1,}', b"\xff", b'"\xff"', b"1e999", b"NaN", b"\xc1", b"{} x"]
DOCUMENT = build()


def fields_of(operation):
    content = operation.get("requestBody", {}).get("content", {})
    schema = content.get("application/json", {}).get("schema", {})
    name = schema.get("$ref", "").rpartition("/")[2]
    return DOCUMENT["components"]["schemas"].get(name, schema).get("properties", {})


@pytest.mark.parametrize(
    ("method", "path"),
    [
        (method, path)
        for path, methods in DOCUMENT["paths"].items()
        for method in methods
        if re.match("/v1/(jobs|sched|queues|exec|claims|dead|workers)", path)
    ],
)
async def test_no_route_fails_on_invalid_input(api, method, path):
    operation = DOCUMENT["paths"][path][method]
    job = await api.create({"type": "cron", "expression": "@daily"})
    target = re.sub(r"\{\w+\}", job, path)
    requests = [(re.sub(r"\{\w+\}", name, path), {"x": 1}) for name in ("a%20b", 300 * "x", "%ff")]
    for parameter in operation.get("parameters", []):
        requests += [
            (f"{target}?{parameter.get('name')}={text}", None) for text in ("", "%ff", "-1")
        ]
    if "requestBody" in operation:
        requests += [(target, body) for body in (*DAMAGED, *WRONG)]
        requests += [(target, {name: value}) for name in fields_of(operation) for value in WRONG]
    refused = 0
    for url, body in requests:
        for form in ("json", "msgpack"):
            reply = await api.request(
                method.upper(), url, body, form=form, accept=f"application/{form}"
            )
            if reply.status >= 400:
                refused += 1
                assert reply.status < 500, (url, body, reply.body)
    assert refused


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"priority": 12}, "priority: Expected `int` <= 9"),
        ({"queue": "my queue"}, "a name of 1 to 64 letters, digits"),
        ({"prioritty": 1}, "prioritty: unknown field"),
        ({"retry": {"backoff": "exp"}}, "retry.backoff: Invalid enum value 'exp'"),
        ({"": 1}, "body: unknown field"),
        ({"schedule": {}}, "schedule.type: required field is missing"),
        (b'{"priority": 1,}', "body: JSON is malformed: trailing comma"),
    ],
)
async def test_validation_error_names_the_field(api, body, message):
    assert message in (await api.request("POST", "/v1/jobs", body)).body["detail"]


async def test_conflict_error_names_the_job_or_queue(api):
    once = await api.create()
    ended = await api.create({"type": "cron", "expression": "@daily"})
    await api.request("DELETE", f"/v1/jobs/{ended}")
    for name, reply in [
        (f"job {once}", await api.request("POST", f"/v1/jobs/{once}/trigger")),
        (f"job {once}", await api.request("PATCH", f"/v1/jobs/{once}", {}, if_match='"9"')),
        (f"job {ended}", await api.request("POST", f"/v1/jobs/{ended}/trigger")),
        ("queue 'mail'", await api.request("PATCH", "/v1/queues/mail", {}, if_match='"9"')),
    ]:
        assert name in reply.body["detail"]
