"""Tasks: the submitted payload, how a worker decodes it, and which arguments are rejected."""

import asyncio
import os
from dataclasses import dataclass
from datetime import UTC, datetime

import pytest

from support.handler_kinds import square
from timeball.client import (
    After,
    Client,
    InvalidRequest,
    Retry,
    SyncClient,
    Worker,
    current_execution,
    task,
)
from timeball.client.tasks import InvalidArguments

CLAIMS = "/v1/claims"
COMPLETE = "/v1/executions/complete"
FAIL = "/v1/executions/fail"
CREATED = {"status": "created", "job_id": "7", "execution_id": "7-1764480000000"}


@dataclass
class Address:
    street: str
    zip_code: int


@task(queue="mail", retry=Retry(max_attempts=3), priority=7)
async def send(to: str, copies: int = 1, *, at: datetime | None = None) -> list[object]:
    """Send a letter."""
    return [to, copies, at, current_execution().attempt]


@task(queue="mail", name="deliver")
def bring(where: Address, raw: bytes = b"") -> object:
    return [type(where).__name__, where.zip_code, raw]


def test_submit_creates_a_job_with_the_task_options_and_named_arguments(kit) -> None:
    async def scenario() -> None:
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then("/v1/jobs", *[kit.Answer(201, CREATED)] * 2)
            created = await send.submit(client, "ann", at=datetime(2026, 1, 2, tzinfo=UTC))
            assert created.job_id == "7"
            later = send.with_options(schedule=After(delay_ms=5), priority=1)
            await later.submit(client, to="bob", copies=2)
            first, second = (seen.body for seen in peer.seen)
        assert first["payload"] == {
            "task": "send",
            "args": {"to": "ann", "at": "2026-01-02T00:00:00Z"},
        }
        assert (first["queue"], first["priority"], first["retry"]["max_attempts"]) == ("mail", 7, 3)
        assert (second["queue"], second["priority"]) == ("mail", 1)
        assert second["schedule"] == {"type": "after", "delay_ms": 5}
        assert second["payload"]["args"] == {"to": "bob", "copies": 2}

    kit.run(scenario())


def test_task_can_be_submitted_with_the_sync_client(kit) -> None:
    with kit.serving() as peer, SyncClient(peer.url) as client:
        peer.then("/v1/jobs", kit.Answer(201, CREATED))
        assert bring.submit(client, Address("Elm", 12)).job_id == "7"
    [seen] = peer.seen
    assert seen.body["payload"] == {
        "task": "deliver",
        "args": {"where": {"street": "Elm", "zip_code": 12}},
    }


@pytest.mark.parametrize(
    ("args", "kwargs", "kind", "says"),
    [
        ((), {}, TypeError, "send: missing a required argument: 'to'"),
        (("ann",), {"subject": "hi"}, TypeError, "unexpected keyword argument 'subject'"),
        ((), {"too": "ann"}, TypeError, "'too' is not a parameter"),
        (("ann", 1, 2), {}, TypeError, "too many positional"),
        ((5,), {}, InvalidRequest, "send.to: Expected `str`, got `int`"),
        (("ann",), {"copies": True}, InvalidRequest, "send.copies: Expected `int`, got `bool`"),
        (("ann",), {"copies": object()}, InvalidRequest, "send.copies"),
    ],
)
def test_invalid_argument_is_rejected_by_name_before_anything_is_sent(
    args, kwargs, kind, says
) -> None:
    with pytest.raises(kind, match=says):
        send.envelope(*args, **kwargs)


def test_invalid_nested_argument_is_reported_with_its_path() -> None:
    with pytest.raises(InvalidRequest) as caught:
        bring.envelope(Address("Elm", "12"))  # type: ignore[arg-type]
    assert [error.field for error in caught.value.errors] == ["deliver.where.zip_code"]


def test_worker_dispatches_by_task_name_with_typed_arguments(kit) -> None:
    async def scenario() -> None:
        payloads = [
            {"task": "send", "args": {"to": "ann", "at": "2026-01-02T00:00:00Z"}},
            {"task": "deliver", "args": {"where": {"street": "Elm", "zip_code": 1}, "raw": "aGk="}},
        ]
        grant = kit.granted(
            *[kit.delivery(n, payload=p, queue="mail") for n, p in enumerate(payloads)]
        )
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then(CLAIMS, grant)
            async with Worker(client, tasks=[send, bring], concurrency={"mail": 2}):
                await peer.until(lambda: sum(len(s.body["items"]) for s in peer.to(COMPLETE)) == 2)
        assert peer.to(CLAIMS)[0].body["queue"] == "mail"
        assert peer.to(CLAIMS)[0].body["max_executions"] == 2
        done = {i["token"]: i["result"] for s in peer.to(COMPLETE) for i in s.body["items"]}
        assert done[1_000][:2] == ["ann", 1]
        assert done[1_000][2] == datetime(2026, 1, 2, tzinfo=UTC)
        assert done[1_001] == ["Address", 1, b"hi"]

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("payload", "kind", "says"),
    [
        ({"task": "sent", "args": {}}, "UnknownTask", "has no task 'sent'.*deliver, send"),
        ({"task": "send", "args": {"too": "x"}}, "InvalidArguments", "send.too: unknown field"),
        ({"task": "send"}, "InvalidArguments", "send.to: required field is missing"),
        ({"task": "send", "args": {"to": 1}}, "InvalidArguments", "send.to: Expected `str`"),
        (["send"], "InvalidArguments", "not a task call"),
    ],
)
def test_payload_that_does_not_match_the_signature_fails_the_attempt(
    kit, payload, kind, says
) -> None:
    async def scenario() -> None:
        grant = kit.granted(kit.delivery(1, payload=payload, queue="mail"))
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then(CLAIMS, grant)
            refused = {"execution_id": "1-1", "verdict": "stale", "status": 409, "refusal": "late"}
            peer.then("/v1/executions/decline", kit.Answer(200, {"results": [refused]}))
            async with Worker(client, tasks=[send, bring]):
                await peer.until(lambda: peer.to(FAIL))
        [item] = peer.to(FAIL)[0].body["items"]
        assert item["error_type"] == kind
        assert "non_retryable" not in item  # a newer worker may know better
        with pytest.raises(AssertionError, match=says):
            raise AssertionError(item["message"])

    kit.run(scenario())


def test_a_task_can_run_in_a_process(kit) -> None:
    async def scenario() -> None:
        payload = {"task": "square", "args": {"number": 7}}
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.then(CLAIMS, kit.granted(kit.delivery(1, payload=payload)))
            async with asyncio.timeout(30), Worker(client, tasks=[square]):
                await peer.until(lambda: peer.to(COMPLETE))
        number, pid = peer.to(COMPLETE)[0].body["items"][0]["result"]
        assert number == 49
        assert pid != os.getpid()

    asyncio.run(scenario())


def test_task_can_be_called_directly_like_its_function() -> None:
    assert square(3)[0] == 9
    assert send.__doc__ == "Send a letter."
    assert (send.queue, send.name, bring.name) == ("mail", "send", "deliver")


def test_unsupported_task_signature_is_rejected_with_the_parameter_name() -> None:
    def odd(x: int): ...

    odd.__annotations__ = {"x": type("Lock", (), {})}
    with pytest.raises(TypeError, match=r"'x'.*type"):
        task(odd)


def test_worker_rejects_duplicate_task_names_and_mixing_up_tasks_and_handlers(kit) -> None:
    async def scenario() -> None:
        async with Client() as client:
            with pytest.raises(ValueError, match="'mail' are named 'send'"):
                Worker(client, tasks=[send, send.with_options(priority=1)])
            with pytest.raises(TypeError, match="not a task"):
                Worker(client, tasks=[print])  # type: ignore[list-item]
            with pytest.raises(TypeError, match=r"tasks=\[send\]"):
                Worker(client, "mail", send)

    kit.run(scenario())


def test_payload_arguments_are_validated_and_omit_parameters_with_defaults() -> None:
    assert send.arguments({"to": "ann"}) == {"to": "ann"}
    with pytest.raises(InvalidArguments):
        send.arguments({})
