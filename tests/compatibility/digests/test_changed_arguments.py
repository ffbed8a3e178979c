"""A digest stays the same if an argument's class gains a default, or its set has another order."""

import dataclasses
from collections import namedtuple
from typing import Any
from uuid import UUID

import attrs
import msgspec
import pydantic
import pytest
from msgspec.structs import replace

from timeball.client import Cron, TaskFailed, Worker, current_execution, task
from timeball.client.durable.base import enqueue_log
from timeball.client.durable.record import arguments
from timeball.client.tasks.periodic import PeriodicTasks
from timeball.client.testing import VirtualCluster
from timeball.client.values import record_defaults
from timeball.client.values.value_types import encode_message
from timeball.cluster.api.writes.declarations.code_reconciler import CodeReconciler

OLD = [("parcel_id", int), ("carrier", str, "post")]
NEW = [OLD[0], ("gift_note", str, ""), OLD[1], ("weight", float, 1.5)]


def dataclass(fields):
    return dataclasses.make_dataclass("Parcel", fields)


def struct(fields):
    return msgspec.defstruct("Parcel", fields, rename="camel", tag=True)


def model(fields):
    return pydantic.create_model("Parcel", **{x[0]: (*x[1:], ...)[:2] for x in fields})


def attrs_class(fields):
    own = {x[0]: attrs.field(type=x[1], default=(*x, attrs.NOTHING)[2]) for x in fields}
    return attrs.make_class("Parcel", own)


def named_tuple(fields):
    return namedtuple("Parcel", [x[0] for x in fields], defaults=[x[2] for x in fields[1:]])


def array_struct(fields):
    return msgspec.defstruct("Parcel", fields, array_like=True, tag=True)


KINDS = [dataclass, struct, model, attrs_class]
each_kind = pytest.mark.parametrize("kind", KINDS)


@pytest.fixture(autouse=True)
def forget_classes_of_other_tests(monkeypatch):
    monkeypatch.setattr(record_defaults, "_classes", {})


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
    for module in (arguments, enqueue_log) if case.startswith("stored") else ():
        monkeypatch.setattr(module, "canonical_hashes", lambda *_, **__: None)
    effects, order = [], (NEW, OLD) if case == "removed" else (OLD, NEW)
    assert not await deploy(*(version(kind(fields), effects) for fields in order))
    assert sorted(effects) == 2 * ["checkpoint"] + 4 * ["job"]


@pytest.mark.parametrize("factory", [list, lambda: ["fragile"]])
async def test_replay_is_unaffected_by_a_new_field_with_a_default_factory(factory):
    new = [*OLD, ("labels", list[str], dataclasses.field(default_factory=factory))]
    assert not await deploy(version(dataclass(OLD), []), version(dataclass(new), []))


async def test_replay_notices_a_new_field_that_is_set():
    with pytest.raises(TaskFailed, match="the stored step 'pack' with other arguments"):
        await deploy(version(dataclass(OLD), []), version(dataclass(NEW), [], gift_note="Hi"))


OTHER_RECORDS = {
    "changed default": [OLD[0], ("carrier", str, "courier")],
    "changed default and new field": [OLD[0], ("carrier", str, "courier"), NEW[1]],
    "other fields": [OLD[0], ("is_return", bool, True)],
}


@pytest.mark.parametrize("case", OTHER_RECORDS)
async def test_replay_notices_a_record_with_other_defaults(case):
    effects = []
    with pytest.raises(TaskFailed, match="the stored step 'pack' with other arguments"):
        await deploy(*(version(dataclass(x), effects) for x in (OLD, OTHER_RECORDS[case])))


async def test_replay_does_not_take_an_enqueue_with_a_changed_default_for_the_stored_one():
    def enqueuing(cls):
        @task
        async def deliver(parcel: cls) -> None: ...

        @task
        async def dispatch(_inbox: str) -> None:
            await deliver.submit(current_execution().client, cls(1))
            await current_execution().receive("go")

        return [dispatch, deliver]

    versions = (enqueuing(dataclass(x)) for x in (OLD, OTHER_RECORDS["changed default"]))
    with pytest.raises(TaskFailed, match=r"a new enqueue.* without repeating the stored receive"):
        await deploy(*versions)


@pytest.fixture(params=["current node", "older node"])
async def client(request, monkeypatch):
    if request.param == "older node":
        monkeypatch.setattr(CodeReconciler, "with_fingerprints", lambda _, result, _queue: result)
    async with VirtualCluster() as cluster:
        yield cluster.client()


async def declare(client, tasks, force=False):
    request = await PeriodicTasks(tasks).resolve(client)
    return (await client.declare_schedules(replace(request, force=force)))[0]


MANY = [(f"option_{number}", int, 0) for number in range(70)]


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        *((kind, OLD, NEW) for kind in KINDS),
        *((kind, OLD, [*OLD, NEW[1]]) for kind in (named_tuple, array_struct)),
        (struct, OLD, [*OLD, ("gift_note", str, msgspec.field(default_factory=lambda: "Enjoy"))]),
        (struct, [*OLD, *MANY], [*OLD, NEW[1], *MANY]),
    ],
)
async def test_cancelled_schedule_stays_cancelled_when_an_argument_gains_a_field(
    client, kind, old, new
):
    await client.cancel((await declare(client, version(kind(old), []))).job_id)
    assert (await declare(client, version(kind(new), []))).status == "ended"
    assert (await declare(client, version(kind(new), [], gift_note="Hi"))).status == "created"


@pytest.mark.parametrize("given", [{}, {"carrier": "courier"}])
async def test_schedule_does_not_get_the_defaults_of_a_class_with_the_same_fields(client, given):
    await declare(client, version(dataclass(OLD[:1]), []))
    tasks = version(dataclass(OLD), [], **given)
    version(dataclass(OTHER_RECORDS["changed default"]), [])
    assert (await declare(client, tasks)).status == ("changed" if given else "unchanged")


async def test_schedule_changes_when_a_dict_gains_a_key_that_is_a_default_of_some_class(client):
    version(dataclass(OLD), [])
    await declare(client, version(dict, []))
    assert (await declare(client, version(dict, [], carrier="post"))).status == "changed"


async def test_schedule_runs_with_a_changed_default_after_a_forced_declaration(client):
    await declare(client, version(dataclass(OLD[:1]), []))
    await declare(client, version(dataclass(OLD), []), force=True)
    tasks = version(dataclass(OTHER_RECORDS["changed default"]), [])
    job = await client.job((await declare(client, tasks)).job_id)
    assert tasks[1].arguments(job.payload["args"])["parcels"][0].carrier == "courier"


async def test_one_dry_run_finds_the_fingerprint_of_a_new_or_changed_schedule(monkeypatch):
    plan, planned = CodeReconciler.plan, []
    monkeypatch.setattr(CodeReconciler, "plan", lambda *x: planned.append(x) or plan(*x))
    async with VirtualCluster() as cluster:
        for carrier in ("post", "courier"):
            tasks = version(struct([*OLD, *MANY[:8]]), [], carrier=carrier)
            planned.clear()
            request = await PeriodicTasks(tasks).resolve(cluster.client())
            assert len(planned) == 1
            await cluster.client().declare_schedules(request)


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
