"""A script whose durable runs hold its own classes, and the three ways to start its worker."""

SCRIPT = """
import enum, sys
from dataclasses import dataclass
from pydantic import BaseModel
from timeball import App, Retry, current_execution
from timeball.client import run_worker

app = App("shop", retry=Retry(max_attempts=1))

class Reason(enum.Enum):
    STOLEN = 1

class Declined(Exception):
    pass

@dataclass
class Receipt:
    cents: int

class Customer(BaseModel):
    name: str

def charge(*reasons):
    raise Declined("no", *reasons)

@app.task
def seven() -> int:
    return 7

def pay():
    run = current_execution().sync
    try:
        run.checkpoint("plain", charge)
    except Declined as error:
        assert error.args == ("no",)
    try:
        run.checkpoint("copied", lambda: charge(Reason.STOLEN, object()))
    except Declined as error:
        assert error.args[1] is Reason.STOLEN
    assert run.checkpoint("receipt", lambda: Receipt(5)) == Receipt(5)
    assert run.checkpoint("customer", lambda: Customer(name="ann")) == Customer(name="ann")
    child = run.checkpoint("child", lambda: seven.enqueue())
    run.receive("approval")
    return child.result()

@app.task
def in_thread() -> int:
    return pay()

@app.task(run_in="process")
def in_process() -> int:
    return pay()

if __name__ == "__main__":
    if sys.argv[1] == "run":
        app.run(until_empty=True, concurrency=1)
    else:
        run_worker(["main"], until_empty=True, concurrency=1)
"""
"""Save it as `main.py`."""
TASKS = "main.in_thread", "main.in_process"
STARTS = {
    "app.run": ("main.py", "run"),
    "run_worker": ("main.py", "run_worker"),
    "timeball worker": (
        "-m",
        "timeball.client.cli",
        "worker",
        "main",
        "--until-empty",
        "--concurrency=1",
    ),
}
"""The arguments of Python."""


def suspend(client, work, sets=1):
    """Let `work` suspend a run of each task, and return their ids. Do so for each of `sets`."""
    calls = [{"task": name, "args": {}} for name in TASKS]
    runs = [[client.create(payload=call).execution_id for call in calls] for _ in range(sets)]
    work()
    assert {state for each in runs for state in _states(client, each)} == {"suspended"}
    return runs


def resume(client, work, runs):
    """Let `work` resume the runs, and return the state of each, or its error."""
    for run in runs:
        client.send_message(run, "approval")
    work()
    return _states(client, runs)


def _states(client, runs):
    return [_state(client.execution(run)) for run in runs]


def _state(run):
    if run.state == "dead":
        return run.attempts[-1].error.message
    return "suspended" if run.waiting_for else run.state
