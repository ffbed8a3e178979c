"""Each method of the client states its facts, and they agree with the endpoint that it calls."""

import inspect
import re
from contextlib import closing
from datetime import UTC, datetime

import msgspec
import pytest

from timeball.client import Client, messages
from timeball.client.api import facts
from timeball.client.durable.base.enqueue_log import _result_type
from timeball.client.transport.flow import TrafficClass
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.routes import ENDPOINTS

PUBLIC = sorted(
    {name for name, _ in inspect.getmembers(Client, inspect.isfunction) if name[0] != "_"}
    - {"close", "new_request_id"}  # they call no endpoint
)
UNCHECKED = {
    "backup",
    "clean_store",
    "erase_jobs",
    "load",
    "purge",
    "purge_matching",
    "replay",
    "replay_matching",
    "reschedule",
    "retry_execution",
    "run_now",
}
"""These begin with a file, the object store or a lookup, and not with their own endpoint."""
ARGUMENTS = {
    "execution_id": "1-1",
    "job": messages.NewJob(idempotency_key="key"),
    "schedule": messages.Every(interval_ms=60_000),
    "steps": {"a": messages.NewStep()},
    "declarations": messages.TaskDeclarations(()),
    "check": messages.DeclarationsCheck(),
    "request": messages.ScheduleApply(),
    "until": datetime(2030, 1, 1, tzinfo=UTC),
    "wait_ms": 60_000,
}


class Sent(BaseException):
    """Ends a call at its first request."""


class FirstRequest:
    async def drive(self, steps):
        with closing(steps):
            raise Sent(next(steps))

    async def open(self, send):
        raise Sent(send)


async def first_request(name):
    method = getattr(Client("http://127.0.0.1:1", transport=FirstRequest()), name)
    arguments = {
        each.name: ARGUMENTS.get(each.name, "1")
        for each in inspect.signature(method).parameters.values()
        if each.default is each.empty or each.name == "wait_ms"
        if each.kind is not each.VAR_KEYWORD
    }
    if name == "put_schedules":
        of_task = messages.OfTask(task="t", name="")
        job = {"schedule": ARGUMENTS["schedule"]}
        arguments |= {"jobs": {"ann": job}, "of_task": of_task}
    call = method(**arguments)
    with pytest.raises(Sent) as sent:
        await (anext(call) if inspect.isasyncgen(call) else call)
    return sent.value.args[0]


def endpoint_of(send):
    path = send.path.partition("?")[0]
    found = [
        each
        for each in ENDPOINTS
        if each.method == send.method and re.fullmatch(re.sub(r"{\w+}", "[^/]+", each.path), path)
    ]
    return min(found, key=lambda each: each.path.count("{"))


def test_every_public_method_states_its_facts():
    assert [name for name in PUBLIC if name not in facts.FACTS] == []


def test_the_result_of_every_logged_method_can_be_decoded():
    for name, stated in facts.FACTS.items():
        if stated.logged:
            assert msgspec.inspect.type_info(_result_type(name)) != msgspec.inspect.AnyType()


async def test_the_facts_agree_with_the_request_and_its_endpoint():
    for name in sorted(set(PUBLIC) - UNCHECKED):
        stated, send = facts.of(name), await first_request(name)
        endpoint = endpoint_of(send)
        assert stated.waits == (send.traffic is TrafficClass.POLLS), name
        if send.method == "GET" or endpoint.kind in ("read", "write"):
            assert stated.changes == (endpoint.kind == "write"), name
        if stated.changes and not stated.logged:
            assert endpoint.permission is permissions.WORK or "/outbox/" in endpoint.path, name
