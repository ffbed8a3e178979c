"""`check_replays=True` fails a test whose task would replay differently, and no other."""

import asyncio
import linecache
import re
import uuid
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import count

import pytest

from support.tasks.random_argument import plain
from timeball import current_execution, task
from timeball.client import CheckpointMismatch
from timeball.testing import ImmediateCluster, RecordingCluster, ReplayDiffers, SyncVirtualCluster

HOUR, NUMBERS, EFFECTS = timedelta(hours=1), count(), []
CLUSTERS = pytest.mark.parametrize("cluster", [RecordingCluster, SyncVirtualCluster])


@pytest.fixture(autouse=True)
def no_extra_replays():
    """Leave the clusters their own default."""


def same(value):
    return value


@task
async def mail(text: str) -> None:
    EFFECTS.append(text)


async def random_argument(run):
    await run.checkpoint("a", same, uuid.uuid4().hex)  # calls 'a' with


async def time_argument(run):
    with suppress(Exception):
        await run.checkpoint("a", str, datetime.now(UTC))  # calls 'a' with


async def other_name(run):
    await run.sleep(f"nap {next(NUMBERS)}", 0)  # which the task has not called


async def lost_branch(run):
    state = []
    await run.checkpoint("a", state.append, 1)
    if state:
        await run.checkpoint("b", same, 1)  # does not call 'b'


async def no_call_at_all(run):
    if not EFFECTS:
        await run.checkpoint("a", EFFECTS.append, 1)  # does not call 'a'


async def lost_result(run):
    state = []
    await run.checkpoint("a", state.append, 1)  # returns [] instead of [1]
    return state


async def error_in_replay(run):
    state = []
    await run.checkpoint("a", state.append, 1)  # raises IndexError
    return state[0]


async def other_enqueue(run):
    await mail.aenqueue(uuid.uuid4().hex)  # a new enqueue
    await run.checkpoint("a", same, 1)


async def endless(run):
    async def set_event():
        event.set()

    event = asyncio.Event()
    await run.checkpoint("a", set_event)
    await event.wait()  # does not end


@task
async def calling(name: str):
    return await globals()[name](current_execution())


def run_to_end(cluster, main, *args):
    main.enqueue(*args)
    cluster.run_until_idle()


def run_checked(cluster, main, *args):
    EFFECTS.clear()
    with cluster(tasks=[main, mail], check_replays=True) as opened:
        job = main.enqueue(*args)
        opened.run_until_idle()
        return job.state()


def assert_fails_at_its_comment(cluster, main, *args):
    with pytest.raises(ReplayDiffers) as raised:
        run_checked(cluster, main, *args)
    path, line = re.search(r"(/.+?):(\d+): ", str(raised.value)).groups()
    assert linecache.getline(path, int(line)).split("# ")[1].strip() in str(raised.value)


@CLUSTERS
@pytest.mark.parametrize(
    "body",
    [
        random_argument,
        time_argument,
        other_name,
        lost_branch,
        no_call_at_all,
        lost_result,
        error_in_replay,
        other_enqueue,
    ],
)
def test_replay_that_differs_fails_with_the_line(cluster, body):
    assert_fails_at_its_comment(cluster, calling, body.__name__)


def test_plain_task_is_checked_inline_and_in_its_process():
    assert_fails_at_its_comment(RecordingCluster, plain)
    assert_fails_at_its_comment(lambda **x: SyncVirtualCluster(patience_s=60, **x), plain)


def test_replay_that_hangs_fails_with_the_line():
    assert_fails_at_its_comment(SyncVirtualCluster, calling, "endless")


@CLUSTERS
def test_right_task_passes_and_repeats_no_effect(cluster):
    @task
    async def right(items):
        run = current_execution()
        run.warn("the task's own warning")
        await run.call("child", mail.step("child"))
        await run.first(run.receive("never"), run.sleep("nap", HOUR))
        with suppress(TimeoutError):
            async with run.timeout("limit", HOUR):
                await run.receive("late")
        await asyncio.gather(*(run.checkpoint(x, EFFECTS.append, x) for x in items.pop()))
        with run.unchecked():
            await run.checkpoint("random", same, uuid.uuid4().hex)
        with suppress(ValueError):
            await run.checkpoint("error", int, "x")
        await mail.aenqueue("last")
        return {"at": datetime.now(UTC), "patched": await run.patched("new")}

    assert run_checked(cluster, right, ["ab"]) == "succeeded"
    assert sorted(EFFECTS) == ["a", "b", "child", "last"]


@CLUSTERS
@pytest.mark.parametrize("body", [random_argument, lost_branch, other_enqueue])
def test_by_default_a_replay_that_would_be_parked_fails_its_test(cluster, body):
    with (
        pytest.raises(CheckpointMismatch, match=r"run\.patched"),
        cluster(tasks=[calling, mail]) as opened,
    ):
        run_to_end(opened, calling, body.__name__)


@CLUSTERS
@pytest.mark.parametrize("body", [time_argument, lost_result])
def test_by_default_a_replay_may_differ_as_it_may_in_production(cluster, body):
    with cluster(tasks=[calling]) as opened:
        job = calling.enqueue(body.__name__)
        opened.run_until_idle()
        assert job.state() == "succeeded"


def test_a_real_replay_that_differs_fails_at_once_and_names_its_line():
    @task
    async def order():
        await current_execution().checkpoint("a", same, uuid.uuid4().hex)  # this line
        await current_execution().sleep("nap", HOUR)

    with RecordingCluster(retry=True) as cluster, pytest.raises(CheckpointMismatch) as raised:
        run_to_end(cluster, order)
    path, line = str(raised.value).split(": ")[0].rsplit(":", 1)
    assert "# this line" in linecache.getline(path, int(line))
    assert len(cluster.errors) == 1


def test_check_can_be_turned_off_but_is_not_hidden_by_raise_errors():
    with ImmediateCluster(check_replays=False):
        assert plain.enqueue().state() == "succeeded"
    with pytest.raises(ReplayDiffers), ImmediateCluster(check_replays=True, raise_errors=False):
        plain.enqueue()


@pytest.mark.timeball(check_replays=True)
async def test_marker_turns_the_check_on(timeball_immediate):
    with pytest.raises(ReplayDiffers, match="calls 'a' with"):
        await plain.aenqueue()
