"""Plants a customer's name in every kind of value, and looks for it in stored bytes."""

import asyncio
import contextlib
import re
from compression import zstd

from support.archive.durable_runs import Run
from timeball.client import Failure, NewJob, Retry, Success
from timeball.client.messages import (
    Debounce,
    Every,
    NewStep,
    NotificationJob,
    Reaction,
    StreamAppend,
    StreamItem,
)
from timeball.client.messages.backup import ARCHIVE, BackupDecoder

ONCE = Retry(1)
HOURLY = Every(interval_ms=3_600_000)
_ZSTD_FRAME = re.compile(re.escape(zstd.compress(b"")[:4]))


def contains(data, name):
    """Whether the name is in the bytes, or in a compressed frame among them."""
    parts = [data]
    for found in _ZSTD_FRAME.finditer(data):
        with contextlib.suppress(zstd.ZstdError):
            rest = memoryview(data)[found.start() :]
            parts.append(zstd.ZstdDecompressor().decompress(rest))
    return any(name.encode() in part for part in parts)


def backup_contains(path, name):
    frames = []

    def add(kind, frame):
        if kind == ARCHIVE:
            frames.append(frame)

    state = BackupDecoder(on_frame=add).feed(path.read_bytes())
    return any(contains(part, name) for part in [b"".join(state), *frames])


def call(name, **more):
    return {"task": "t", "args": {"customer": name}, **more}


async def stream(run, value):
    append = StreamAppend(1, [StreamItem("log", value)])
    assert (await run.write("$streams", append=append)).verdict == "accepted"


async def succeeded(client, name):
    job = {"tags": [name], "idempotency_key": name, "partition_key": name, "concurrency_key": name}
    run = await Run.start(client, payload=call(name), **job)
    await client.complete([Success(*run.hold, name, output=name, progress=name, warnings=(name,))])


async def sensitive(client, name):
    await (await Run.start(client, payload=call(name, sensitive=["customer"]))).complete()


async def dead_and_reported(client, name):
    await client.put_notification_rule("deaths", "job_died", NotificationJob(queue="ops"))
    run = await Run.start(client, payload=call(name), retry=ONCE)
    await client.fail([Failure(*run.hold, f"No{name}", name, backtrace=name, output=name)])
    await (await Run.claim(client, "ops")).complete()
    await client.delete_notification_rule("deaths")


async def with_a_reaction(client, name):
    run = await Run.start(client, payload=call(name), on_end=Reaction("ended", "ops"))
    await run.complete(name)
    await (await Run.claim(client, "ops")).complete(name)


async def cancelled_in_bulk(client, name):
    await client.create(queue="later", payload=call(name))
    await client.wait_for_bulk((await client.start_bulk("cancel", args={"customer": name})).bulk_id)


async def debounced(client, name):
    for number in range(2):
        key, debounce = f"{name}{number}", Debounce(delay_ms=300)
        await client.create(
            queue="mail", payload=call(name), idempotency_key=key, debounce=debounce
        )
    await (await Run.claim(client)).complete()


async def parent_with_descendants(client, name):
    """Only the topmost job has the argument."""
    parent = await Run.start(client, payload=call(name))
    await parent.write("step", value=name)
    await stream(parent, name)
    await client.send_message(parent.id, "unread", name)
    await parent.write("child", "call", job=NewJob(queue="mail", payload=name))
    child = await Run.claim(client)
    await child.write("grandchild", "call", job=NewJob(queue="mail", payload=name))
    await (await Run.claim(client)).complete(name)
    await child.complete(name)
    await parent.complete()


async def child_of_a_shared_parent(client, name):
    parent = await Run.start(client, payload="all customers")
    job = NewJob(queue="mail", payload=call(name))
    await parent.write("child", "call", job=job, streams={"log": "log"})
    child = await Run.claim(client)
    await stream(child, name)
    await child.complete(name)
    await parent.complete("done")
    return parent.id


async def workflow(client, name):
    steps = {"a": NewStep(queue="mail", payload=call(name))}
    await client.create_workflow(steps, name=name, idempotency_key=name)
    await (await Run.claim(client)).complete(name)


async def step_that_never_ran(client, name):
    steps = {"a": NewStep(queue="mail", retry=ONCE)}
    steps["b"] = NewStep(queue="mail", payload=call(name), after=["a"])
    await client.create_workflow(steps)
    await (await Run.claim(client)).fail()


async def ended_schedule(client, name):
    job_id = (
        await client.put_job("digest", schedule=HOURLY, queue="mail", payload=call(name))
    ).job_id
    await client.trigger_job(job_id)
    await (await Run.claim(client)).complete(name)
    await client.cancel(job_id)


async def schedule_without_a_run(client, name):
    job_id = (await client.create(schedule=HOURLY, queue="mail", payload=call(name))).job_id
    await client.pause_job(job_id)
    await client.cancel(job_id)


async def scheduled_workflow(client, name):
    steps = {"a": NewStep(queue="mail", payload=call(name))}
    job_id = (await client.put_job("nightly", schedule=HOURLY, steps=steps)).job_id
    await client.trigger_job(job_id)
    await (await Run.claim(client)).complete(name)
    await asyncio.sleep(0.1)
    await client.cancel(job_id)


KINDS = (
    succeeded,
    sensitive,
    dead_and_reported,
    with_a_reaction,
    cancelled_in_bulk,
    debounced,
    parent_with_descendants,
    child_of_a_shared_parent,
    workflow,
    step_that_never_ran,
    ended_schedule,
    schedule_without_a_run,
    scheduled_workflow,
)
