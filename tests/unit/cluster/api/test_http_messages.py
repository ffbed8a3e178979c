"""Errors name the cause, the object and the remedy, in our words and not in a decoder's."""

import re

import msgspec
import pytest

from timeball.cluster.api.openapi import build

RAW = re.compile(
    r"Expected `|got `|Invalid (enum )?value|regex|\\A|\[A-Za-z|is malformed|truncated|Object "
    r"(missing|contains)|codec|Number out of range|another value|any value"
)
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
async def test_no_route_leaks_a_raw_decoder_error_message(api, method, path):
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
                assert not RAW.search(reply.body["detail"]), (url, body, reply.body["detail"])
    assert refused


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({"priority": 12}, "priority: expected an integer from 0 to 9, got 12"),
        ({"queue": "my queue"}, "queue: expected a name of 1 to 64 letters, digits"),
        ({"prioritty": 1}, "prioritty: unknown field (did you mean 'priority'?); allowed: queue"),
        ({"delay_ms": 1}, "(did you mean 'schedule.delay_ms' or 'debounce.delay_ms'?)"),
        ({"interval": 1}, "(did you mean 'schedule.interval_ms'?)"),
        ({"every": 1}, "(did you mean 'schedule' of type 'every'?)"),
        ({"run_at": 1}, "(did you mean 'schedule' of type 'at'?)"),
        ({"max_attempts": 1}, "(did you mean 'retry.max_attempts'?)"),
        ({"timeout": 1}, "(did you mean 'timeout_ms'?)"),
        ({"app": "shop"}, "app: unknown field; allowed"),  # not that of the job in `on_end`
        ({"retry": {"backoff": "exp"}}, "'exponential', 'fixed', 'linear' or 'list', got 'exp'"),
        ({"schedule": {"type": "after", "delay_ms": "5m"}}, "(in milliseconds), got '5m'"),
        ({"schedule": {"type": "at", "timezone": "UTC"}}, "allowed: time"),
        ({"": 1}, "body: unknown field"),
        ({"schedule": {}}, "schedule.type: required field is missing; expected 'at', 'after'"),
        ({"payload": msgspec.Raw(b"{'a': 1}")}, "line 1, column 13"),
        (b'{"priority": 1,}', "remove the trailing comma"),
    ],
)
async def test_validation_error_states_the_allowed_values(api, body, message):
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
