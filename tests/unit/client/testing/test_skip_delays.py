"""With `skip_delays=True`, a test need not wait for a delayed job, as in Celery's eager mode."""

from datetime import timedelta

import pytest

from timeball import App, Debounce, Every, RetryLater, Workflow, current_execution

pytestmark = pytest.mark.timeball(skip_delays=True)

HOUR = timedelta(hours=1)
app = App("delays")
ran = []


@pytest.fixture(autouse=True)
def _forget_runs():
    ran.clear()


@app.task
def note(text: str) -> None:
    ran.append(text)


@pytest.mark.parametrize("kind", ["delay", "run_at", "debounce", "expiry", "key"])
def test_delayed_job_runs_before_its_enqueue_returns(timeball_immediate, kind):
    began = timeball_immediate.now
    options = {
        "delay": {"delay": HOUR},
        "run_at": {"run_at": began + HOUR},
        "debounce": {"debounce": Debounce(delay=HOUR, key="all")},
        "expiry": {"delay": HOUR, "expires_after": HOUR, "deadline": HOUR},
        "key": {"delay": HOUR, "concurrency_key": "ann", "hold_key": True},
    }
    note.with_options(**options[kind]).enqueue("a")
    assert ran == ["a"]
    assert timeball_immediate.now == began
    assert timeball_immediate.assert_enqueued(note, "a").delay == HOUR


def test_jobs_of_tasks_workflows_and_batches_skip_their_delays(timeball_immediate):
    later = note.with_options(delay=HOUR)

    @app.task
    def start() -> None:
        later.enqueue("enqueued")
        later.enqueue_many([("many",), ("more",)])
        current_execution().follow_up(later.step("follow-up"))

    start.enqueue()
    Workflow(later.step("second").after(later.step("first"))).enqueue()
    assert ran == ["enqueued", "many", "more", "follow-up", "first", "second"]


def test_recorded_jobs_are_due_and_keep_the_order_of_their_key(timeball_recording):
    for text in "ab":
        note.with_options(delay=HOUR, concurrency_key="ann", hold_key=True).enqueue(text)
    note.with_options(delay=HOUR).enqueue("paused").pause()
    assert ran == []
    timeball_recording.run_due()
    assert ran == ["a", "b"]


def test_schedules_and_retries_still_wait(timeball_immediate):
    @app.task
    def busy() -> None:
        raise RetryLater(HOUR)

    note.put_schedule("hourly", Every(HOUR), "scheduled")
    assert (busy.enqueue().state(), ran) == ("retry", [])


def test_cluster_with_workers_ignores_the_marker(timeball_sync_cluster):
    assert note.with_options(delay=HOUR).enqueue("a").state() == "scheduled"
