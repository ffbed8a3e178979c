"""With `hold_key`, the jobs of a concurrency key run in order."""

from datetime import timedelta

import pytest

from support.old_states import upgraded
from timeball.client import (
    App,
    ChildFailed,
    Debounce,
    Ending,
    Every,
    NonRetryable,
    Retry,
    Snooze,
    Worker,
    Workflow,
    current_execution,
)
from timeball.client.messages import Hold
from timeball.client.testing import VirtualCluster

SECOND = timedelta(seconds=1)
ORDERED = {
    "hold_key": True,
    "concurrency_key": "k",
    "retry": Retry(backoff="fixed", initial_ms=2_000),
}
app = App("ordered")
tenant = app.limit("tenant", max_concurrency=5)
applied: list[int] = []
errors: dict[int, BaseException] = {}
"""What the first run of an event raises."""


@app.task(name="event", **ORDERED)
async def event(number: int) -> None:
    if number in errors:
        raise errors.pop(number)
    applied.append(number)


@app.batch(size=10, wait=SECOND, **ORDERED)
async def events(numbers: list[int]) -> None:
    for number in numbers:
        await event(number)


@app.task(**ORDERED)
async def calls_event(number: int) -> None:
    await current_execution().call("event", event.step(number))


@app.task(**ORDERED)
async def has_steps(number: int) -> None:
    await current_execution().sleep("sleep", SECOND)
    await event(number)


@app.task
async def handles(number: int, child: str, then: str) -> None:
    run = current_execution()
    if run.restart_value(bool, False):
        return
    try:
        await run.call("first", {"event": event, "calls": calls_event}[child].step(number))
    except ChildFailed:
        if then == "call":
            await run.call("instead", event.step(9))
        elif then == "restart":
            run.restart(True)
        elif then == "raise":
            raise


@app.task(**ORDERED)
async def reacts(ending: Ending) -> None:
    applied.append(9)


@pytest.fixture
async def cluster():
    applied.clear()
    errors.clear()
    async with VirtualCluster() as cluster:
        yield cluster


async def submit(cluster, *tasks):
    return [await one.submit(cluster.client(), number) for number, one in enumerate(tasks)]


async def work(cluster, **options) -> list[int]:
    async with Worker(cluster.client(), tasks=app, **options):
        await cluster.advance(seconds=20)
    return applied


@pytest.mark.parametrize(
    ("kind", "error"), [(event, OSError()), (event, Snooze(SECOND)), (events, OSError())]
)
async def test_a_job_that_runs_again_blocks_the_later_jobs_of_its_key(cluster, kind, error):
    errors[0] = error
    await submit(cluster, kind, kind, kind)
    assert await work(cluster, prefetch=5) == [0, 1, 2]


@pytest.mark.parametrize("is_released", [False, True])
async def test_a_job_whose_lease_is_lost_or_released_keeps_its_key(cluster, is_released):
    client = cluster.client()
    await submit(cluster, event, event, event)
    await cluster.advance(seconds=1)
    (held,) = (await client.claim(worker="lost", queue=event.queue, lease_ms=3_000)).executions
    if is_released:
        await client.release([Hold(held.execution_id, held.token)])
    assert await work(cluster) == [0, 1, 2]


async def test_the_order_holds_across_tasks_batches_and_partitions(cluster):
    spread = [event.with_options(partition_key=key) for key in "aabc"]
    await submit(cluster, events, *spread, events, event)
    assert await work(cluster) == list(range(7))


@pytest.mark.parametrize("obstacle", ["limit", "worker", "pause"])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_job_that_cannot_start_blocks_only_its_key(cluster, obstacle, is_cancelled):
    client = cluster.client()
    await work(cluster)  # declares the limit
    await client.pause_limit(tenant)
    options = {"limit": {"limits": [tenant]}, "worker": {"requires": ["gpu"]}}.get(obstacle, {})
    other = event.with_options(concurrency_key="other")
    first, *_ = await submit(cluster, event.with_options(**options), event, other)
    if obstacle == "pause":
        await client.pause_execution(first.execution_id)
    assert await work(cluster) == [2]
    await (first.cancel() if is_cancelled else client.resume_execution(first.execution_id))
    await client.resume_limit(tenant)
    assert await work(cluster, tags=["gpu"]) == ([2, 1] if is_cancelled else [2, 0, 1])


async def test_a_higher_priority_passes_only_jobs_that_have_not_started(cluster):
    errors[0] = OSError()
    await submit(cluster, event, event, event.with_options(priority=9, delay=SECOND / 2))
    assert await work(cluster) == [0, 2, 1]


async def test_a_dead_letter_keeps_its_key_and_its_replay_goes_first(cluster):
    errors[0] = NonRetryable("bad")
    other = event.with_options(concurrency_key="other")
    first, *_ = await submit(cluster, event, event.with_options(priority=4), other)
    assert await work(cluster) == [2]
    await event.with_options(priority=9).submit(cluster.client(), 3)
    await cluster.client().replay([first.execution_id])
    assert await work(cluster) == [2, 0, 3, 1]


async def test_a_debounced_dead_letter_goes_before_the_submits_that_wait_for_its_key(cluster):
    errors[0] = NonRetryable("bad")
    debounced = event.with_options(debounce=Debounce("d", delay=SECOND))
    (first,) = await submit(cluster, debounced)
    await work(cluster)
    await debounced.submit(cluster.client(), 1)
    assert await work(cluster) == []
    await cluster.client().replay([first.execution_id])
    assert await work(cluster) == [0, 1]


@pytest.mark.parametrize("overlap", ["skip", "buffer_all", "allow"])
async def test_a_dead_run_stops_its_schedule_until_it_is_replayed(cluster, overlap):
    client, errors[0] = cluster.client(), NonRetryable()
    await submit(cluster, event.with_options(schedule=Every(5 * SECOND, overlap=overlap)))
    assert await work(cluster) == []
    (dead,) = [one.execution_id async for one in client.dead()]
    await client.replay([dead])
    assert len(await work(cluster)) > 1
    runs = [one async for one in client.executions(state="succeeded")]
    assert min(runs, key=lambda one: one.attempts[-1].token).execution_id == dead


async def test_a_retried_parent_resumes_the_dead_child_that_borrows_its_key(cluster):
    errors[0] = NonRetryable("bad")
    first, _ = await submit(cluster, calls_event, event)
    assert await work(cluster) == []
    await cluster.client().replay([first.execution_id])
    assert await work(cluster) == [0, 1]


@pytest.mark.parametrize("child", ["event", "calls"])
@pytest.mark.parametrize(
    ("then", "expected"), [("call", [9, 1]), ("return", [1]), ("restart", [1]), ("raise", [])]
)
async def test_a_dead_child_frees_its_key_once_its_failure_is_handled(
    cluster, child, then, expected
):
    errors[0] = NonRetryable("bad")
    await handles.submit(cluster.client(), 0, child, then)
    await event.with_options(delay=10 * SECOND).submit(cluster.client(), 1)
    assert await work(cluster) == expected


@pytest.mark.parametrize("when", ["failure", "always"])
async def test_only_the_clean_up_of_its_workflow_passes_a_dead_step(cluster, when):
    client = cluster.client()
    errors.update({0: NonRetryable("bad"), 8: NonRetryable("bad")})
    first = event.step(0)
    undo = event.step(9).after(event.step(8).after(first, when=when), when=when)
    flow = await Workflow(first, undo).submit(client)
    await event.submit(client, 1)
    other = event.with_options(concurrency_key="other").step(2)
    await Workflow(event.step(3).after(other, when="always")).submit(client)
    assert sorted(await work(cluster)) == [2, 9]
    assert await flow.state() == "failed"
    applied.clear()
    await client.retry_workflow(flow.id)
    assert (await work(cluster))[:3] == [0, 1, 3]


async def test_other_steps_wait_for_a_dead_step_until_their_workflow_is_retried(cluster):
    errors[0] = NonRetryable("bad")
    flow = await Workflow([event.step(number) for number in range(3)]).submit(cluster.client())
    assert await work(cluster) == []
    await flow.cancel()
    await cluster.advance(seconds=1)
    await cluster.client().retry_workflow(flow.id)
    assert await work(cluster) == [0, 1, 2]


async def test_only_its_own_reaction_passes_a_dead_letter(cluster):
    errors[0] = NonRetryable("bad")
    watched = event.with_options(on_end=reacts)
    first, *_ = await submit(cluster, watched, event, watched.with_options(concurrency_key="other"))
    await work(cluster)
    assert sorted(applied) == [2, 9]
    await cluster.client().replay([first.execution_id])
    assert (await work(cluster))[2:] == [0, 1, 9, 9]


async def test_the_continuation_of_a_dead_letter_takes_over_its_key(cluster):
    errors[0] = NonRetryable("bad")
    first, _ = await submit(cluster, has_steps, event)
    assert await work(cluster) == []
    await cluster.client().continue_execution(first.execution_id)
    assert await work(cluster) == [0, 1]


async def test_adding_until_dead_leaves_an_idempotency_key_valid(cluster):
    keyed = event.with_options(idempotency_key="once")
    first = await keyed.submit(cluster.client(), 0)
    repeat = await keyed.with_options(hold_key="until_dead").submit(cluster.client(), 0)
    assert repeat.job_id == first.job_id


async def test_until_dead_frees_the_key_and_the_replay_goes_last(cluster):
    errors[0] = NonRetryable("bad")
    first, _ = await submit(cluster, event.with_options(hold_key="until_dead"), event)
    view = await cluster.client().job(first.job_id)
    assert (view.hold_key, view.holds_until_dead) == (True, True)
    assert await work(cluster) == [1]
    await event.submit(cluster.client(), 2)
    await cluster.advance(seconds=1)
    await cluster.client().replay([first.execution_id])
    assert await work(cluster) == [1, 2, 0]


async def replay_beside_a_retry(cluster, overlap):
    """Replay the first run of a schedule while the second waits for a retry. Return both."""
    client, errors[0] = cluster.client(), NonRetryable()
    schedule = Every(60 * SECOND, overlap=overlap, max_runs=2)
    job = await event.with_options(
        hold_key="until_dead", schedule=schedule, retry=Retry(initial_delay=30 * SECOND)
    ).submit(client, 0)
    await cluster.advance(seconds=65)
    errors[0] = OSError()
    await cluster.advance(seconds=60)
    dead, retried = sorted([x.execution_id async for x in client.executions(job=job.job_id)])
    await client.replay([dead])
    await cluster.advance(seconds=60)
    return dead, retried


@pytest.mark.parametrize("overlap", ["skip", "buffer_one", "allow"])
async def test_a_replayed_run_of_a_schedule_goes_after_the_run_that_holds_the_key(cluster, overlap):
    async with Worker(client := cluster.client(), tasks=app):
        runs = await replay_beside_a_retry(cluster, overlap)
    replayed, retried = [await client.execution(one) for one in runs]
    assert (replayed.state, retried.state) == ("succeeded", "succeeded")
    assert retried.finished_at <= replayed.finished_at


async def test_runs_that_waited_for_each_other_go_on_after_an_upgrade():
    """At level 16, `replay_beside_a_retry` has left both runs waiting."""
    applied.clear()
    errors.clear()
    async with upgraded("runs-wait-for-each-other") as cluster:
        assert await work(cluster) == [0, 0]
