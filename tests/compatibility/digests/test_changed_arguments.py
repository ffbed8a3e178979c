"""A digest stays the same if an argument's class gains a default, or its set has another order."""

import dataclasses
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from timeball.client import Cron, TaskFailed, Worker, current_execution, task
from timeball.client.durable.record import names
from timeball.client.handlers import enqueue_log
from timeball.client.tasks.periodic import PeriodicTasks
from timeball.client.testing import VirtualCluster
from timeball.client.values.value_types import encode_message

OLD = [("parcel_id", int), ("carrier", str, "post")]
NEW = [OLD[0], ("gift_note", str, ""), OLD[1], ("weight", float, 1.5)]


def dataclass(fields):
    return dataclasses.make_dataclass("Parcel", fields)


def struct(fields):
    return msgspec.defstruct("Parcel", fields, rename="camel", tag=True)


def model(fields):
    return pydantic.create_model("Parcel", **{x[0]: (*x[1:], ...)[:2] for x in fields})


each_kind = pytest.mark.parametrize("kind", [dataclass, struct, model])


def version(cls, effects, **given):
    """Return the tasks of one version of an application."""

    @task
    async def deliver(parcels: list[cls]) -> None:
        effects.append("job")

    async def pack(_parcel) -> None:
        effects.append("checkpoint")

    @task
    async def dispatch(inbox: str) -> None:
        run = current_execution()
        for number in (1, 2):
            parcel = cls(parcel_id=number, **given)
            await run.checkpoint("pack", pack, parcel)
            await deliver.submit(run.client, [parcel])
            await run.client.send_message(inbox, "sent", parcel)
            await run.call("child", deliver.step([parcel]))
        await run.receive("go")

    deliver.declare_schedule("yearly", Cron("0 3 1 6 *"), [cls(parcel_id=1, **given)])
    return [dispatch, deliver]


async def deploy(first, second):
    """Begin a run with one version and finish it with another. Return its warnings."""
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        inbox = await client.create(queue="unserved")
        job = await first[0].submit(client, inbox.execution_id)
        async with Worker(client, tasks=first):
            await cluster.advance(minutes=1)
        async with Worker(client, tasks=second):
            await job.send_message("go")
            await job.result()
        return (await client.execution(job.execution_id)).warnings


@each_kind
@pytest.mark.parametrize("case", ["added", "removed", "stored without canonical hashes"])
async def test_replay_is_unaffected_by_fields_that_have_their_defaults(kind, case, monkeypatch):
    for module in (names, enqueue_log) if case.startswith("stored") else ():
        monkeypatch.setattr(module, "canonical_hashes", lambda *_: None)
    effects, order = [], (NEW, OLD) if case == "removed" else (OLD, NEW)
    assert not await deploy(*(version(kind(fields), effects) for fields in order))
    assert sorted(effects) == 2 * ["checkpoint"] + 4 * ["job"]


@pytest.mark.parametrize("factory", [list, lambda: ["fragile"]])
async def test_replay_is_unaffected_by_a_new_field_with_a_default_factory(factory):
    new = [*OLD, ("labels", list[str], dataclasses.field(default_factory=factory))]
    assert not await deploy(version(dataclass(OLD), []), version(dataclass(new), []))


async def test_replay_notices_a_new_field_that_is_set():
    with pytest.raises(TaskFailed, match="the items have changed"):
        await deploy(version(dataclass(OLD), []), version(dataclass(NEW), [], gift_note="Hi"))


@each_kind
async def test_cancelled_schedule_stays_cancelled_when_an_argument_gains_a_field(kind):
    async def declare(fields, **given):
        request = await PeriodicTasks(version(kind(fields), [], **given)).resolve(client)
        return (await client.declare_schedules(request))[0]

    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.cancel((await declare(OLD)).job_id)
        assert (await declare(NEW)).status == "ended"
        assert (await declare(NEW, gift_note="Hi")).status == "created"


LETTERS = list("abcdefghijkl")


@each_kind
def test_set_of_strings_is_sent_in_the_same_order_by_every_process(kind):
    cls = kind([("labels", set[str])])

    @task
    def label(parcel: cls, anything: Any) -> None: ...

    args = label.envelope(cls(labels=set(LETTERS)), {"in": [frozenset(LETTERS)]}).args
    assert args["parcel"]["labels"] == args["anything"]["in"][0] == LETTERS
    assert encode_message(cls(labels=set(LETTERS)))["value"]["labels"] == LETTERS


def test_set_whose_items_have_type_hints_arrives_equal():
    @task
    def label(anything: Any) -> None: ...

    mixed = {*LETTERS, b"x", UUID(int=1)}
    call = label.envelope(mixed)
    assert label.arguments(call.args, call.types) == {"anything": mixed}
