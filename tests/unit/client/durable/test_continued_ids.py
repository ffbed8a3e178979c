"""A continuation repeats the calls that earlier runs have made with their own ids."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from uuid import UUID

import msgspec
import pytest

from timeball.client import NonRetryable, TaskFailed, Worker, current_execution, task
from timeball.client.testing import VirtualCluster
from timeball.cluster.history import continuations

done: list[str] = []
broken: set[str] = set()
live: dict[str, str] = {}


@dataclass(frozen=True)
class Reference:
    text: str
    version: int = 1


IDS = {
    "job id": lambda run: run.job_id,
    "execution id": lambda run: run.execution_id,
    "idempotency key": lambda run: run.idempotency_key,
    "key_for": lambda run: UUID(run.key_for("pay")),
    "text": lambda run: f"job{run.job_id}: {run.idempotency_key}/pay",
    "nested": lambda run: {run.job_id: [Reference(run.execution_id), Path("out", run.job_id)]},
    "by chance": lambda run: [run.job_id, [str(int(live["first"]) + n) for n in range(40)]],
}


@pytest.fixture(autouse=True)
def _fresh():
    for each in (done, broken, live):
        each.clear()


def perform(name: str, *_arguments: object) -> None:
    if name in broken:
        raise NonRetryable(name)
    done.append(name)


@task
async def notify(name: str, reference: object) -> None:
    done.append(name)


@task
async def pay(kind: str) -> None:
    run = current_execution()
    live.setdefault("first", run.job_id)
    own = IDS[kind](run)
    sent = msgspec.json.decode(msgspec.json.encode(own, enc_hook=str))
    for part in "abc":
        await run.checkpoint("step", perform, part, own, {run.job_id, "x"}, live.get("customer"))
        await run.call("child", notify.step(f"child {part}", sent))
        await notify.submit(run.client, f"enqueue {part}", sent)
        await run.sleep("pause", timedelta(seconds=1))


EFFECTS = sorted(f"{what}{part}" for what in ("", "child ", "enqueue ") for part in "abc")


@asynccontextmanager
async def died_at_b(kind):
    broken.update("bc")
    async with VirtualCluster(patience_s=60, check_replays=False) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[pay, notify]):
            job = await pay.submit(client, kind)
            with pytest.raises(TaskFailed):
                await job.result()
            broken.remove("b")
            yield client, job


async def state_of(job):
    await asyncio.sleep(10)
    return await job.state()


@pytest.mark.parametrize("kind", IDS)
async def test_a_continuation_of_a_continuation_repeats_no_effect(kind):
    async with died_at_b(kind) as (_, job):
        second = await job.continue_from()
        assert await state_of(second) == "dead"
        broken.clear()
        assert await state_of(await second.continue_from()) == "succeeded"
    assert sorted(done) == EFFECTS


@pytest.mark.parametrize("kind", ["key_for", "idempotency key"])
async def test_continuing_from_a_checkpoint_repeats_only_what_follows_it(kind):
    async with died_at_b(kind) as (_, job):
        broken.clear()
        # Each of these has new keys, and the stored call before its checkpoint is an enqueue.
        for name in ("pause", "pause#2", "pause#3"):
            job = await job.continue_from(name)
            assert await state_of(job) == "succeeded"
    assert sorted(done) == sorted([*EFFECTS, "c", "child c", "enqueue c"])


async def test_a_continuation_with_another_argument_beside_its_id_is_parked():
    async with died_at_b("job id") as (_, job):
        live["customer"] = "bob"
        assert await state_of(await job.continue_from()) == "parked"
    assert sorted(done) == ["a", "child a", "enqueue a"]


@pytest.mark.parametrize("kind", ["text", "key_for"])
async def test_a_continuation_that_an_earlier_release_has_made_finishes(kind, monkeypatch):
    def without_runs(*args, **kwargs):
        value = msgspec.msgpack.decode((record := origin(*args, **kwargs)).value)
        del value["runs"]
        return msgspec.structs.replace(record, value=msgspec.msgpack.encode(value))

    origin = continuations._origin
    monkeypatch.setattr(continuations, "_origin", without_runs)
    async with died_at_b(kind) as (_, job):
        broken.clear()
        assert await state_of(await job.continue_from("pause")) == "succeeded"
    assert sorted(done) == EFFECTS


@pytest.mark.parametrize("kind", ["text", "key_for"])
@pytest.mark.parametrize("checkpoint", [None, "pause"])
async def test_a_retried_dead_letter_repeats_no_effect(kind, checkpoint):
    async with died_at_b(kind) as (client, job):
        broken.clear()
        await client.replay([job.id], from_checkpoint=checkpoint)
        assert await state_of(job) == "succeeded"
    assert sorted(done) == EFFECTS


async def test_retries_from_checkpoints_and_continuations_may_alternate():
    async with died_at_b("key_for") as (client, job):
        job = await job.continue_from()
        assert await state_of(job) == "dead"
        await client.replay([job.id], from_checkpoint="pause#2")
        assert await state_of(job) == "dead"
        broken.clear()
        assert await state_of(await job.continue_from()) == "succeeded"
    assert sorted(done) == EFFECTS
