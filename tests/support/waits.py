"""The table of all the ways in which an execution waits, and how to get a node into each.

A row's function returns the ids of the executions that wait. Where it can, it makes two: a run of a
schedule, and a step of a workflow. A way to be stuck that `support.stuck` has makes a plain job, so
a run and a step wait for that one.
"""

from collections.abc import Awaitable, Callable
from datetime import date
from functools import partial
from typing import NamedTuple

from msgspec.structs import force_setattr

from support import stuck
from support.stuck import DAY, HOUR, QUEUE, SECOND
from timeball.client import After, Cron, Failure, NewJob, Success
from timeball.client.messages import (
    Batch,
    CheckpointWrite,
    Debounce,
    LimitUse,
    Mismatch,
    NewStep,
    Suspension,
)

DAY_MS = 86_400_000
YEARLY = "0 0 1 7 *"
MISMATCH = Mismatch(message="it differs", stored="step 'charge'", new="step 'bill'", difference="d")


class Row(NamedTuple):
    """`state` is what the pages call the executions, and `cause` is that of their reason."""

    name: str
    arrange: Callable[[stuck.Site], Awaitable[list[str]]]
    state: str
    cause: str | None
    packs: bool = False


ROWS: list[Row] = []


def row(state, cause, *, packs=False):
    def add(function):
        ROWS.append(Row(function.__name__, function, state, cause, packs))
        return function

    return add


async def run_and_step(client, queue=QUEUE, **options):
    """Create a run of a schedule and a step of a workflow, which are both due."""
    job = await client.put_job(f"{queue}-yearly", queue=queue, schedule=Cron(YEARLY), **options)
    run = await client.trigger_job(job.job_id)
    workflow = await client.create_workflow({"load": NewStep(queue=queue, **options)})
    view = await client.workflow(workflow.workflow_id, consistency="strong")
    return [run.execution_id, view.steps["load"].execution_id]


async def claim(client, queue=QUEUE, count=2):
    holds = []
    while len(holds) < count:
        claimed = await client.claim(
            worker="by-hand", queue=queue, max_executions=count, lease_ms=3_600_000, wait_ms=5_000
        )
        assert claimed.executions
        holds += [(one.execution_id, one.token) for one in claimed.executions]
    return holds


async def suspended_in(client, *call, queue=QUEUE, **fields):
    """Create a run and a step, which both wait for such a checkpoint."""
    ids = await run_and_step(client, queue)
    for hold in await claim(client, queue):
        await client.write_checkpoints([CheckpointWrite(*hold, *call, **fields)])
        await client.suspend([Suspension(*hold, [call[0]])])
    return ids


async def park(client, queue=QUEUE):
    ids = await run_and_step(client, queue)
    await client.suspend(
        [Suspension(*hold, parked=MISMATCH) for hold in await claim(client, queue)]
    )
    return ids


async def _running(client, queue, **options):
    job = await client.create(queue=queue, **options)
    await claim(client, queue, 1)
    return job.execution_id


# Nothing to explain.


@row("leased", None)
async def leased(site):
    ids = await run_and_step(site.client)
    await claim(site.client)
    return ids


@row("succeeded", None)
async def succeeded(site):
    ids = await run_and_step(site.client)
    await site.client.complete([Success(*hold) for hold in await claim(site.client)])
    return ids


@row("dead", None)
async def dead(site):
    ids = await run_and_step(site.client)
    holds = await claim(site.client)
    await site.client.fail([Failure(*hold, "E", non_retryable=True) for hold in holds])
    return ids


@row("cancelled", None)
async def cancelled(site):
    ids = await park(site.client)
    for one in ids:
        await site.client.cancel_execution(one, force=True)
    return ids


# Ordinary waits.


@row("scheduled", "delay")
async def delay(site):
    return [(await site.client.create(queue=QUEUE, schedule=After(DAY))).execution_id]


@row("retry", "retry")
async def retry(site):
    ids = await run_and_step(site.client)
    holds = await claim(site.client)
    await site.client.fail([Failure(*hold, "E", retry_after_ms=DAY_MS) for hold in holds])
    return ids


@row("suspended", "snooze")
async def snooze(site):
    ids = await run_and_step(site.client)
    holds = await claim(site.client)
    await site.client.suspend([Suspension(*hold, delay_ms=DAY_MS) for hold in holds])
    return ids


@row("suspended", "sleep")
async def sleep(site):
    return await suspended_in(site.client, "nap", "sleep", delay_ms=DAY_MS)


@row("suspended", "message")
async def message(site):
    return await suspended_in(site.client, "approval", "receive")


@row("suspended", "child")
async def child(site):
    ids = await suspended_in(site.client, "part", "call", job=NewJob("children"))
    await claim(site.client, "children")
    return ids


@row("suspended", "job")
async def other_job(site):
    other = await _running(site.client, "others")
    return await suspended_in(site.client, "other", "call", awaited_id=other)


@row("suspended", "schedule_time")
async def wait_for_a_day_without_a_run(site):
    await site.client.put_job("rates", queue="others", schedule=Cron("0 1 * * *"))
    return await suspended_in(
        site.client, "rates", "call", awaited_schedule="rates", at="2026-03-01"
    )


@row("suspended", "no_worker")
async def wait_for_a_day_whose_run_is_stuck(site):
    await site.client.put_job("rates", queue="others", schedule=Cron("0 1 * * *"))
    ids = await suspended_in(
        site.client, "rates", "call", awaited_schedule="rates", at="2026-01-01"
    )
    await site.cluster.advance(2 * HOUR)
    return ids


@row("suspended", "reply")
async def reply(site):
    other = await _running(site.client, "others")
    await site.client.send_request(other, "status", message_id="m")
    return await suspended_in(site.client, "status wait", "receive", message=f"$reply/{other}/m")


@row("suspended", "named_limit")
async def acquire(site):
    await site.client.set_limit("api", max_concurrency=1)
    await _running(site.client, "others", limits=[LimitUse("api")])
    return await suspended_in(site.client, "quota", "sleep", limits=(LimitUse("api"),))


@row("suspended", "predecessor")
async def predecessor(site):
    job = NewJob(QUEUE, idempotency_key="cart")
    first = await site.client.send_or_start(job, "add")
    await claim(site.client, count=1)
    await site.client.cancel_execution(first.execution_id)
    return [(await site.client.send_or_start(job, "add")).execution_id]


@row("scheduled", "debounce")
async def debounce(site):
    options = {"queue": QUEUE, "debounce": Debounce(delay_ms=1, key="k")}
    await site.client.create(**options)
    await claim(site.client, count=1)
    return [(await site.client.create(**options)).execution_id]


@row("scheduled", "overlap")
async def overlap(site):
    schedule = Cron(YEARLY, overlap="buffer_all")
    job = await site.client.put_job("yearly", queue=QUEUE, schedule=schedule)
    await site.client.trigger_job(job.job_id)
    await claim(site.client, count=1)
    await site.cluster.advance(SECOND)
    return [(await site.client.trigger_job(job.job_id)).execution_id]


@row("scheduled", "backfill")
async def backfill(site):
    job = await site.client.put_job("daily", queue=QUEUE, schedule=Cron("0 5 * * *"))
    days = {"start": date(2025, 3, 1), "until": date(2025, 3, 2)}
    runs = await site.client.backfill_job(job.job_id, **days, at_once=1)
    await claim(site.client, count=1)
    return runs.created[1:]


@row("scheduled", "batch")
async def batch(site):
    ids = await run_and_step(site.client, batch=Batch(size=10, wait_ms=DAY_MS))
    await site.client.claim(worker="w", queue=QUEUE, max_executions=10)
    return ids


# What holds up a run and a step themselves.


@row("parked", "parked")
async def parked(site):
    return await park(site.client)


@row("paused", "job_paused")
async def paused(site):
    ids = await suspended_in(site.client, "approval", "receive")
    for one in ids:
        await site.client.pause_execution(one)
    return ids


@row("scheduled", "workers_quiet")
async def quiet(site):
    await site.start_worker(name="w")
    await site.client.quiet_worker("w")
    return await run_and_step(site.client, task="order")


@row("scheduled", "cluster_paused")
async def cluster_paused(site):
    await site.client.pause_cluster()
    return await run_and_step(site.client)


@row("scheduled", "key_held_by_dead")
async def key_of_a_dead_letter(site):
    ordered = {"concurrency_key": "ann", "hold_key": True}
    await site.client.create(queue=QUEUE, **ordered)
    (hold,) = await claim(site.client, count=1)
    await site.client.fail([Failure(*hold, "E", non_retryable=True)])
    return await run_and_step(site.client, **ordered)


@row("scheduled", "queue_limit")
async def key_in_use(site):
    await _running(site.client, QUEUE, concurrency_key="ann")
    ids = await run_and_step(site.client, concurrency_key="ann")
    await site.client.claim(worker="w", queue=QUEUE)
    return ids


@row("scheduled", "named_limit")
async def named_limit(site):
    await site.client.set_limit("api", max_concurrency=1)
    await _running(site.client, QUEUE, limits=[LimitUse("api")])
    return await run_and_step(site.client, limits=[LimitUse("api")])


@row("scheduled", "workers_busy")
async def workers_busy(site):
    await _running(site.client, QUEUE)
    return await run_and_step(site.client)


@row("scheduled", "catch_up_limit")
async def catch_up(site):
    time, node, _ = site.cluster._parts()
    force_setattr(node.settings.limits, "catch_up_per_s", 1)  # it applies when the clock is set
    for user in range(20):
        job = await site.client.put_job(f"user-{user}", queue=QUEUE, schedule=Cron("0 4 * * *"))
    [planned] = [one async for one in site.client.executions(job=job.job_id)]
    await node.set_clock(partial(time.set_wall_clock, time.now_ms + 3 * DAY_MS), False)
    return [planned.execution_id]


# Packed jobs.


async def _packed(site, count=300):
    jobs = await site.client.create_many(
        [NewJob(QUEUE, task="order", schedule=After(70 * SECOND))] * count
    )
    await site.cluster.advance(5 * SECOND)
    assert site.node.group.state.packed.count
    return jobs[-1].execution_id


@row("scheduled", "delay", packs=True)
async def packed_and_not_due(site):
    return [await _packed(site)]


@row("scheduled", "unknown_task", packs=True)
async def packed_without_a_worker(site):
    last = await _packed(site)
    await site.cluster.advance(70 * SECOND)
    return [last]


@row("scheduled", "queue_full", packs=True)
async def packed_behind_failing_jobs(site):
    last = await _packed(site)
    await site.client.update_queue(QUEUE, max_bytes=1)
    await site.cluster.advance(70 * SECOND)
    take = partial(site.client.claim, worker="w", queue=QUEUE, max_executions=100, wait_ms=500)
    while leases := (await take()).executions:
        holds = [(one.execution_id, one.token) for one in leases]
        await site.client.fail([Failure(*hold, "E", retry_after_ms=DAY_MS) for hold in holds])
    return [last]


# The ways to be stuck.


async def _stuck(cause, site):
    job = await stuck.SCENARIOS[cause](site)
    await site.cluster.advance(310 * SECOND)
    return [job.execution_id]


async def _behind_stuck(cause, site):
    (job,) = await _stuck(cause, site)
    return await suspended_in(site.client, "other", "call", queue="waiters", awaited_id=job)


_STATES = {
    "parked": "parked",
    "job_paused": "paused",
    "missing_version": "suspended",
    "store_failing": "suspended",
}
# A paused schedule has no execution. In a paused cluster or a full one, no other job can begin.
for _cause in stuck.SCENARIOS.keys() - {"schedule_paused"}:
    _state = _STATES.get(_cause, "scheduled")
    ROWS.append(Row(f"job_{_cause}", partial(_stuck, _cause), _state, _cause))
    if _cause not in ("cluster_paused", "limit_full"):
        ROWS.append(Row(f"behind_{_cause}", partial(_behind_stuck, _cause), "suspended", _cause))
ROWS.sort(key=lambda one: one.name)
