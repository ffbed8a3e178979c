"""Plain tasks that block in a call of Timeball, which a handler's process can import."""

from contextlib import closing
from datetime import timedelta

from timeball import App, current_execution
from timeball.client import SoftTimeout, SyncClient

app = App("blocked", queue="blocked")


@app.task(queue="blocked-unserved")
def never(note: str = "") -> None:
    """No worker runs it."""


@app.task
def block(how: str, urls: list[str]) -> None:
    """Wait for ever. The clean-up enqueues a job whose key is this execution's id."""
    run, other = current_execution(), never.enqueue()
    try:
        run.write("state", "blocked")
        if how == "result":
            other.result()
        elif how == "stream":
            list(other.stream("out"))
        elif how == "late":
            run.interrupted.wait_in_thread()
            other.result()
        else:
            with closing(SyncClient(urls)) as own:
                list(own.events(queue="blocked-silent")) if how == "events" else own.wait(other.id)
    except Exception as error:
        never.with_options(idempotency_key=run.execution_id).enqueue(type(error).__name__)
        raise


def _time_out() -> str:
    try:
        list(never.enqueue().stream("out"))
    except SoftTimeout:
        return never.enqueue().state()
    return "no error"


@app.task(soft_timeout=timedelta(milliseconds=300))
def limited_in_thread() -> str:
    return _time_out()


@app.task(soft_timeout=timedelta(milliseconds=300), run_in="process")
def limited_in_process() -> str:
    return _time_out()
