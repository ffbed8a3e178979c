"""Each job of a batch can have its own options."""

from datetime import UTC, datetime, timedelta

import pytest

from timeball import App, Debounce, Ending, Every, Retry
from timeball.client import InvalidRequest
from timeball.client.testing import RecordingCluster

START = datetime(2030, 1, 1, tzinfo=UTC)
DAY = timedelta(days=1)
app = App("trials", queue="trials")


@app.task(name="remind")
async def remind(user: int) -> int:
    return user


@app.task(name="note")
async def note(fields: dict) -> dict:
    return fields


def reminders(count):
    for user in range(count):
        yield remind.with_options(
            run_at=START + user * DAY, idempotency_key=f"trial-{user}"
        ).prepare(user)


@pytest.fixture
def recording():
    with RecordingCluster(app, start=START) as cluster:
        yield cluster


def test_each_job_has_its_own_time_and_key(recording):
    first = remind.enqueue_many(reminders(2))
    again = remind.enqueue_many([*reminders(3), (7,), {"user": 8}])
    assert [job.status for job in again] == ["duplicate"] * 2 + ["created"] * 3
    assert again[:2] == first
    assert remind.with_options(run_at=START, idempotency_key="trial-0").enqueue(0) == first[0]
    recording.advance(DAY)
    assert [job.state() for job in again[:3]] == ["succeeded", "succeeded", "scheduled"]
    assert again[4].result() == 8


def test_prepared_call_is_the_same_request_as_an_enqueue(recording):
    own = App("options")
    tenant = own.limit("tenant", max_concurrency=2)

    @own.task(name="ended")
    def ended(ending: Ending) -> None: ...

    @own.task(name="limited", limits=[tenant.per("user")], on_end=ended, timeout=DAY)
    def limited(user: int) -> None: ...

    @own.batch(name="batched", size=5, retry=Retry(max_delay=DAY))
    def batched(users: list[int]) -> None: ...

    debounced = remind.with_options(debounce=Debounce(delay=DAY, per="user"), tags=["a"])
    for task in (limited, batched, debounced):
        keyed = task.with_options(idempotency_key=task.name)
        assert task.enqueue_many([keyed.prepare(1)]) == [keyed.enqueue(1)]


def test_call_keeps_the_arguments_that_it_was_prepared_with(recording):
    fields = {"users": [1]}
    call = note.prepare(fields)
    fields["users"].append(2)
    note.enqueue_many([call])
    recording.assert_enqueued(note, {"users": [1]})


@pytest.mark.parametrize(
    ("options", "args", "error", "text"),
    [
        ({}, (), TypeError, "user"),
        ({}, ("ann",), InvalidRequest, "user"),
        ({"priority": 10}, (1,), InvalidRequest, "priority"),
        ({"idempotency_key": 7}, (1,), InvalidRequest, "idempotency_key"),
        ({"run_at": START.replace(tzinfo=None)}, (1,), InvalidRequest, "zone"),
        ({"schedule": Every(DAY)}, (1,), TypeError, "cannot recur"),
        ({"request_id": "a"}, (1,), TypeError, "use idempotency_key"),
    ],
)
def test_invalid_call_is_refused_when_it_is_prepared(options, args, error, text):
    with pytest.raises(error, match=text):
        remind.with_options(**options).prepare(*args)


@pytest.mark.parametrize(
    ("sender", "text"),
    [
        (note, "another task, remind"),
        (remind.with_options(priority=9), "would not get priority"),
        (remind.with_options(headers={"tenant": "a"}), "would not get headers"),
    ],
)
def test_batch_refuses_a_call_that_would_ignore_its_task_or_options(recording, sender, text):
    with pytest.raises(TypeError, match=text):
        sender.enqueue_many([remind.prepare(1)])
    recording.assert_not_enqueued()


def test_hook_sees_the_options_and_headers_of_each_call(recording):
    hooked = App("hooked").task(name="hooked")(remind.function)
    seen = []
    hooked.before_enqueue(lambda job: seen.append((job.task.options["priority"], job.headers)))
    shared = hooked.with_options(headers={"tenant": "a"})
    calls = [shared.with_options(priority=user).prepare(user) for user in (1, 2)]
    assert not seen
    shared.enqueue_many(calls)
    assert seen == [(1, {"tenant": "a"}), (2, {"tenant": "a"})]


def test_prepared_call_of_a_periodic_task_runs_once(recording):
    @App("periodic").task(name="tick", schedule=Every(DAY))
    def tick() -> None: ...

    tick.enqueue_many([tick.prepare(), tick.with_options(delay=DAY).prepare()])
    recording.advance(3 * DAY)
    assert len(recording.enqueued()) == 2
