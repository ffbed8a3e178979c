"""How a schedule of `put_schedule` ends: by its bounds, which a repeat respects, or by its run."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from timeball import App, Cron, Every, Retry, current_execution
from timeball.client import InvalidRequest, Worker
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.settings import Budget

START = datetime(2026, 1, 1, tzinfo=UTC)
HOUR, DAY = timedelta(hours=1), timedelta(days=1)
THRICE = Every(DAY, max_runs=3)
sent: list[str] = []


def release(name="remind", **options):
    async def remind(to: str) -> None:
        sent.append(to)

    return App("shop").task(name=name, **options)(remind)


@pytest.fixture
async def cluster():
    sent.clear()
    async with VirtualCluster(start=START) as started:
        yield started
        state = started._node.group.state
        (twin := StateMachine()).load(state.dump())
        assert (twin.digest(), twin.memory.used) == (state.digest(), state.memory.used)


async def work(cluster, *tasks, days):
    async with Worker(cluster.client(), tasks=tasks):
        await cluster.advance(days=days, seconds=1)


@pytest.mark.parametrize("days", [3, 60], ids=["at once", "after retention"])
@pytest.mark.parametrize("schedule", [THRICE, Cron("0 9 * * *", until=START + 3 * DAY)])
async def test_repeated_put_does_not_start_an_ended_schedule_again(cluster, schedule, days):
    remind = release()
    first = await remind.aput_schedule("ann", schedule, "ann")
    await work(cluster, remind, days=days)
    await cluster.client().create(queue="other")  # retention runs with each entry
    assert (cluster._node.group.state.job(int(first.job_id)) is None) == (days == 60)
    again = await remind.aput_schedule("ann", schedule, "ann")
    assert (again.status, again.job_id, again.next_fires) == ("unchanged", first.job_id, [])
    await work(cluster, remind, days=4)
    assert len(sent) == 3
    assert await remind.aget_schedule("ann") is None


@pytest.mark.parametrize("change", ["times", "arguments", "options", "delete", "task"])
async def test_changed_put_or_one_after_a_delete_starts_it_again(cluster, change):
    remind, schedule = release(), Every(DAY, max_runs=1)
    await remind.aput_schedule("ann", schedule, "ann")
    await work(cluster, remind, days=30.5)
    await cluster.client().create(queue="other")
    if change == "delete":
        assert await remind.adelete_schedule("ann") is False
    task = {"options": remind.with_options(priority=1), "task": release("other")}.get(
        change, remind
    )
    schedule = Every(DAY, max_runs=2) if change == "times" else schedule
    put = await task.aput_schedule("ann", schedule, "Ann" if change == "arguments" else "ann")
    assert put.status == "created"
    assert (await task.aget_schedule("ann")).next_at == cluster.now + DAY


async def test_resume_and_edit_of_an_after_end_schedule_tell_its_next_time(cluster):
    remind = release()
    await remind.aput_schedule("ann", Every(HOUR, after_end=True), "ann")
    await (schedule := await remind.aget_schedule("ann")).pause()
    await schedule.resume()
    assert schedule.next_at == START + HOUR
    edit = await remind.aput_schedule("ann", Every(DAY, after_end=True), "ann")
    assert list(map(datetime.fromisoformat, edit.next_fires)) == [START + DAY]


async def test_changed_put_whose_end_has_passed_is_still_refused(cluster):
    remind, schedule = release(), Every(HOUR, until=START + HOUR)
    await remind.aput_schedule("ann", schedule, "ann")
    await work(cluster, remind, days=1)
    with pytest.raises(InvalidRequest, match="no future run time"):
        await remind.aput_schedule("ann", schedule, "bob")


@pytest.mark.parametrize(
    "deploy",
    [{"retry": Retry(max_attempts=12)}, {"queue": "mail"}, {"name": "n", "aliases": ["remind"]}],
)
async def test_deploy_does_not_make_a_repeat_a_change(cluster, deploy):
    old, new = release(), release(**deploy)
    await old.aput_schedule("ann", THRICE, "ann")
    await work(cluster, old, days=4)
    await work(cluster, new, days=1)
    assert (await new.aput_schedule("ann", THRICE, "ann")).status == "unchanged"
    await new.adelete_schedule("ann")
    assert (await new.aput_schedule("ann", THRICE, "ann")).status == "created"


async def test_erasing_an_ended_schedule_leaves_no_copy_of_it(cluster):
    remind = release()
    put = await remind.aput_schedule("ann", THRICE, "ann")
    await work(cluster, remind, days=4)
    await cluster.client().erase_jobs(put.job_id)
    assert not cluster._node.group.state.ended_schedules.by_name


async def test_oldest_ended_schedules_give_way_to_the_memory_budget(cluster):
    remind, group = release(), cluster._node.group
    for number in range(30):
        await remind.aput_schedule(f"u{number}", Every(HOUR, max_runs=1), "ann")
        await cluster.advance(seconds=1)
    await work(cluster, remind, days=1)
    await group.commit.propose(SetBudget(Budget(group.state.ended_schedules.size)))
    await cluster.client().cancel((await cluster.client().create(queue="other")).job_id)
    kept = list(group.state.ended_schedules.by_name)
    assert 0 < len(kept) < 30
    assert kept == [f"default.u{number}" for number in range(30 - len(kept), 30)]


app = App("farewells")


@app.task(retry=Retry(initial_delay=2 * HOUR, max_delay=2 * HOUR))
async def farewell(how: str) -> None:
    run = current_execution()
    if how == "child":
        await run.call("child", farewell.step("plain"))
    else:
        await farewell.adelete_schedule("ann")
    if how == "retry" and run.attempt == 1:
        raise OSError("the mail server is down")
    if how == "durable":
        await run.sleep("wait", 3 * HOUR)
    if how == "slow":
        await asyncio.sleep(60)
    sent.append(how)


@pytest.mark.parametrize("max_runs", [None, 1])
@pytest.mark.parametrize("how", ["slow", "retry", "durable", "child"])
async def test_run_that_deletes_its_own_schedule_finishes(cluster, how, max_runs):
    put = await farewell.aput_schedule("ann", Every(HOUR, overlap="allow", max_runs=max_runs), how)
    await work(cluster, farewell, days=1)
    assert sent == (["plain", "child"] if how == "child" else [how])
    assert (await cluster.client().job(put.job_id)).state == "completed"
    assert (await farewell.aput_schedule("ann", THRICE, how)).status == "created"


@pytest.mark.timeball(app, raise_errors=False)
@pytest.mark.parametrize("how", ["plain", "retry", "durable"])
def test_it_finishes_in_a_recording_cluster_too(timeball_recording, how):
    sent.clear()
    farewell.put_schedule("ann", Every(HOUR), how)
    timeball_recording.advance(days=1)
    assert sent == [how]


async def test_other_runs_of_the_schedule_are_cancelled(cluster):
    @App("shop").task(name="remind")
    async def remind() -> None:
        if (hour := current_execution().scheduled_at.hour) == 2:
            await remind.adelete_schedule("ann")
        await current_execution().sleep("wait", 3 * HOUR)
        sent.append(hour)

    await remind.aput_schedule("ann", Cron("@hourly", overlap="allow"))
    await work(cluster, remind, days=1)
    assert sent == [2]
