"""A node frees the values that have left its state, however their work ended.

The memory budget no longer counts them, and a few dozen of the largest would crash a small node.
"""

import asyncio
import gc
import tracemalloc

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import After, Debounce, Every, Retry
from timeball.client.messages import NewJob, NewStep
from timeball.cluster.state.schema import operations

VALUE = "x" * 100_000
ONCE = Retry(max_attempts=1)
HOUR_MS = 3_600_000
ENDINGS = []


def ending(function):
    ENDINGS.append(function)
    return function


async def cancelled(client, queue="waiting", **options):
    job = await client.create(queue=queue, payload=VALUE, **options)
    await asyncio.sleep(0.1)
    await client.cancel(job.job_id)


@ending
async def succeeds(client):
    run = await Run.start(client, payload=VALUE, idempotency_key=client.new_request_id())
    await run.write("c", value=VALUE)
    await client.send_message(run.id, "unread", VALUE)
    await run.complete(VALUE)


@ending
async def dies_and_is_replayed(client):
    run = await Run.start(client, payload=VALUE, retry=ONCE)
    await run.fail()
    await asyncio.sleep(2)
    await client.replay([run.id])
    await (await Run.claim(client)).fail()


@ending
async def loses_its_lease(client):
    await Run.start(client, payload=VALUE, retry=ONCE)


@ending
async def is_cancelled_while_due(client):
    await cancelled(client)


@ending
async def is_cancelled_before_it_is_due(client):
    await cancelled(client, schedule=After(delay_ms=HOUR_MS), expires_after_ms=2 * HOUR_MS)


@ending
async def is_cancelled_while_its_key_is_held(client):
    job = await client.create(queue="keyed", payload=VALUE, concurrency_key="k")
    assert not (await client.claim(worker="w", queue="keyed", wait_ms=100)).executions
    await client.cancel(job.job_id)


@ending
async def is_cancelled_while_debounced(client):
    debounce = Debounce(delay_ms=HOUR_MS, key="k")
    await client.create(queue="waiting", payload=VALUE, debounce=debounce)
    await cancelled(client, debounce=debounce)


@ending
async def is_cancelled_while_it_recurs(client):
    await cancelled(client, schedule=Every(interval_ms=HOUR_MS))


@ending
async def is_cancelled_while_it_waits_for_a_child(client):
    run = await Run.start(client, payload=VALUE)
    await run.wait_for("child", "call", job=NewJob("waiting", VALUE))
    await client.cancel(run.delivery.job_id)


@ending
async def is_cancelled_while_it_sleeps(client):
    run = await Run.start(client, payload=VALUE)
    await run.wait_for("nap", "sleep", delay_ms=HOUR_MS)
    await client.cancel(run.delivery.job_id)


@ending
async def expires(client):
    await client.create(queue="waiting", payload=VALUE, expires_after_ms=500)


@ending
async def is_searched(client):
    job = await client.create(queue="waiting", payload={"id": 1, "text": VALUE})
    assert [each async for each in client.search_executions("id=1")]
    await client.cancel(job.job_id)


@ending
async def is_a_workflow(client):
    await client.create_workflow({"a": NewStep("mail", VALUE), "b": NewStep("mail", after=["a"])})
    for _ in "ab":
        await (await Run.claim(client)).complete(VALUE)


@ending
async def is_a_cancelled_workflow(client):
    steps = {"a": NewStep("waiting", VALUE), "b": NewStep("waiting", VALUE, after=["a"])}
    await client.cancel_workflow((await client.create_workflow(steps)).workflow_id)


@pytest.fixture
def values_in_memory():
    """Count the values decoded from the log. A node hardly ever collects old reference cycles."""
    code = operations.decode_entry.__code__
    decoded = [tracemalloc.Filter(True, code.co_filename, line) for *_, line in code.co_lines()]

    def count():
        traces = tracemalloc.take_snapshot().filter_traces(decoded).traces
        return sum(trace.size >= len(VALUE) for trace in traces)

    gc.disable()
    tracemalloc.start()
    yield count
    tracemalloc.stop()
    gc.enable()


@pytest.mark.parametrize("work", ENDINGS, ids=lambda work: work.__name__)
@virtual
async def test_a_node_frees_the_values_of_work_that(history_nodes, values_in_memory, work):
    client = await history_nodes("a", keep=0).ready()
    await client.update_queue("keyed", max_concurrency_per_key=1)
    for queue in (
        "waiting",
        "keyed",
        "keyed",
    ):  # others stay, so that no structure is dropped whole
        await client.create(queue=queue, concurrency_key="k" if queue == "keyed" else "")
    await client.claim(worker="w", queue="keyed", lease_ms=HOUR_MS)
    await client.create(queue="waiting", payload=VALUE)
    for _ in range(5):
        await work(client)
    await asyncio.sleep(40)
    await (await Run.start(client)).complete()
    await asyncio.sleep(2)
    assert values_in_memory() == 1
