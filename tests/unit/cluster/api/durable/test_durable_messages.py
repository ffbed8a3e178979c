"""Sending messages: how they are addressed, repeated and refused, and how values arrive."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import (
    After,
    Conflict,
    Every,
    Idempotency,
    InvalidRequest,
    NotFound,
    PermissionDenied,
    task,
)
from timeball.client.values.value_types import ValueType, decode_message, encode_message
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.durable import MAX_UNREAD_MESSAGES
from timeball.cluster.state.schema.operations import SendMessage

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


@dataclass
class Approval:
    by: str
    at: datetime = NOON


class Vote(msgspec.Struct):
    weight: Decimal


class Review(pydantic.BaseModel):
    stars: int = pydantic.Field(alias="rating")
    text: str = ""


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@task(queue="mail")
def fulfil(order: int) -> None: ...


def travelled(value, **options):
    return msgspec.msgpack.decode(msgspec.msgpack.encode(encode_message(value, **options)))


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        *((None, Any), ({"a": [1]}, Any), (NOON, Any), (NOON, datetime), (b"\xff", Any)),
        *(({"at": NOON, "pair": (1, 2)}, Any), ({"at": NOON}, dict[str, Any])),
        *((Approval("ann"), Approval), (Approval("ann"), Approval | None)),
        *(([Vote(Decimal("1.50"))], list[Vote]), (Review(rating=5), Review)),
        ({"$types": {}, "value": 1}, Any),
    ],
)
def test_a_message_value_arrives_equal(value, kind):
    assert decode_message(ValueType(kind), travelled(value)) == value


def test_a_message_value_that_would_change_is_an_error():
    for value in (object(), float("inf"), Login(password="secret"), {1: "a"}):
        with pytest.raises(InvalidRequest, match=r"^value"):
            encode_message(value)
    with pytest.raises(ValueError, match="Approval"):
        decode_message(ValueType(Any), travelled(Approval("ann")))
    mixed, kind = (Approval("ann"), 1), tuple[Approval, int]
    with pytest.raises(InvalidRequest, match="value_type"):
        encode_message(mixed)
    assert decode_message(ValueType(kind), travelled(mixed, annotation=kind)) == mixed


@virtual
async def test_a_job_handle_sends_to_its_execution_even_after_a_reschedule(history_nodes):
    client = await history_nodes().ready()
    job = await fulfil.with_options(schedule=After(delay_ms=60_000)).submit(client, 7)
    await client.update_job(job.job_id, schedule=After(delay_ms=1_000))
    sent = await job.send_message("approval", Approval("ann"))
    [unread] = [one async for one in client.unread_messages(sent.execution_id)]
    assert unread.value == {"by": "ann", "at": "2030-01-01T12:00:00Z"}
    received = await (await Run.claim(client)).write("approval", "receive")
    assert decode_message(ValueType(Approval), received.checkpoint.value) == Approval("ann")


@virtual
async def test_a_key_reaches_its_execution_after_its_window_has_ended(history_nodes):
    client = await history_nodes().ready()
    run = await Run.start(client, idempotency_key="k", idempotency=Idempotency(window_ms=1_000))
    await run.wait_for("go", "receive")
    await asyncio.sleep(2)
    assert (await client.send_message(None, "go", idempotency_key="k")).execution_id == run.id
    with pytest.raises(NotFound, match="no job has the key 'K'"):
        await client.send_message(None, "go", idempotency_key="K")


@virtual
async def test_a_key_must_name_one_execution_that_the_caller_may_see(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    keyed = {"idempotency_key": "k", "idempotency": Idempotency(scope="queue")}
    jobs = {queue: await client.create(queue=queue, **keyed) for queue in "ab"}
    with pytest.raises(Conflict, match="name the queue"):
        await client.send_message(None, "go", idempotency_key="k")
    limited = nodes.client(key=await nodes.create_key("a", "submit", queues=["a"]))
    by_queue = await client.send_message(None, "go", idempotency_key="k", queue="b")
    by_scope = await limited.send_message(None, "go", idempotency_key="k")
    assert by_queue.execution_id == jobs["b"].execution_id
    assert by_scope.execution_id == jobs["a"].execution_id
    with pytest.raises(PermissionDenied):
        await limited.send_message(None, "go", idempotency_key="k", queue="b")
    await client.create(queue="b", idempotency_key="hidden", schedule=Every(interval_ms=60_000))
    await nodes.run(queue="c", idempotency_key="ended")
    for key in ("hidden", "ended"):
        with pytest.raises(NotFound, match="no job has the key"):
            await limited.send_message(None, "go", idempotency_key=key)
    with pytest.raises(Conflict, match="recurring"):
        await client.send_message(None, "go", idempotency_key="hidden")
    with pytest.raises(InvalidRequest, match="either"):
        await client.send_message(None, "go")


@virtual
async def test_an_archived_execution_recognises_a_repeat_and_refuses_a_new_message(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    run = await Run.start(client, idempotency_key="k", idempotency=Idempotency(until="job_ends"))
    await client.send_message(run.id, "go", 1, message_id="m")
    await run.write("go", "receive")
    await run.complete()
    await nodes.run(10)
    assert not nodes.in_memory(run.id)
    for execution_id, key in ((run.id, None), (None, "k")):
        address = {"execution_id": execution_id, "idempotency_key": key, "name": "go"}
        assert (await client.send_message(**address, message_id="m")).duplicate
        with pytest.raises(Conflict, match=r"has ended \(succeeded\)"):
            await client.send_message(**address)
    assert [(one.name, one.value) async for one in client.checkpoints(run.id)] == [("go", 1)]


@virtual
async def test_a_retried_send_does_not_reach_the_next_holder_of_its_key(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    keyed = {"idempotency_key": "k", "idempotency": Idempotency(until="job_ends")}
    first = await Run.start(client, **keyed)
    sender = nodes.client()
    sender.new_request_id = lambda: "the same in each try"
    assert not (await sender.send_message(None, "go", idempotency_key="k")).duplicate
    await first.complete()
    second = await Run.start(client, **keyed)
    again = await sender.send_message(None, "go", idempotency_key="k")
    assert (again.execution_id, again.duplicate) == (first.id, True)
    assert not (await client.execution(second.id)).unread_messages
    assert (await client.execution(first.id)).unread_messages == 1
    StateMachine().load(nodes.nodes["a"].group.state.dump())


@pytest.mark.parametrize("first_is", ["running", "finished", "archived", "without an archive"])
@virtual
async def test_a_resent_message_does_not_reach_the_next_holder_of_its_key(history_nodes, first_is):
    archive = "enabled = false" if first_is == "without an archive" else ""
    nodes = history_nodes(archive=archive, limits="request_memory_ms = 1000\n")
    client = await nodes.ready()
    keyed = {"idempotency_key": "k", "idempotency": Idempotency(window_ms=1_000)}
    first = await Run.start(client, **keyed)
    await client.send_message(None, "go", idempotency_key="k", message_id="m")
    await first.write("go", "receive")
    if first_is != "running":
        await first.complete()
    await nodes.run(10 if first_is == "archived" else 0)
    assert nodes.in_memory(first.id) is (first_is != "archived")
    await asyncio.sleep(2)
    second = await Run.start(client, **keyed)
    again = await client.send_message(None, "go", idempotency_key="k", message_id="m")
    assert (again.execution_id, again.duplicate) == (first.id, True)
    other = await client.send_message(None, "go", idempotency_key="k", message_id="n")
    assert (other.execution_id, other.duplicate) == (second.id, False)
    assert [one.message_id async for one in client.unread_messages(second.id)] == ["n"]


@virtual
async def test_the_same_key_in_another_queue_accepts_the_same_message_id(history_nodes):
    client = await history_nodes().ready()
    for queue in "ab":
        await client.create(
            queue=queue, idempotency_key="k", idempotency=Idempotency(scope="queue")
        )
    for queue in "ab":
        sent = await client.send_message(
            None, "go", idempotency_key="k", queue=queue, message_id="m"
        )
        assert not sent.duplicate


@virtual
async def test_a_send_needs_no_archive_and_reads_none_for_a_random_id(history_nodes, monkeypatch):
    nodes = history_nodes()
    client = await nodes.ready()
    await Run.start(client, idempotency_key="k")
    reads = []

    async def fail(*arguments):
        reads.append(arguments)
        raise ArchiveUnavailable("the disk has failed")

    monkeypatch.setattr(nodes.nodes["a"].group.services.archive, "read", fail)
    assert not (await client.send_message(None, "go", idempotency_key="k")).duplicate
    assert not reads
    assert not (
        await client.send_message(None, "go", idempotency_key="k", message_id="m")
    ).duplicate
    assert reads


@virtual
async def test_an_occurrence_that_may_still_be_withdrawn_takes_no_message(history_nodes):
    client = await history_nodes().ready()
    job = await client.create(queue="mail", schedule=Every(interval_ms=60_000))
    await (await Run.claim(client)).complete()
    [planned] = [one async for one in client.executions(job=job.job_id) if one.state == "scheduled"]
    with pytest.raises(Conflict, match="not due yet"):
        await client.send_message(planned.execution_id, "go")
    await asyncio.sleep(61)
    assert not (await client.send_message(planned.execution_id, "go")).duplicate


@virtual
async def test_a_full_mailbox_is_a_clear_error(history_nodes):
    nodes = history_nodes()
    client = await nodes.ready()
    run = await Run.start(client)
    identity = [int(part) for part in run.id.split("-")]
    propose = nodes.nodes["a"].group.services.propose
    for sent in [propose(SendMessage(*identity, "a", str(n))) for n in range(MAX_UNREAD_MESSAGES)]:
        await sent.wait()
    with pytest.raises(Conflict, match="1,000 unread messages"):
        await client.send_message(run.id, "a")
    assert (await client.execution(run.id)).unread_messages == MAX_UNREAD_MESSAGES
