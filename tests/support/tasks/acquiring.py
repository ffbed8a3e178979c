"""Tasks with limited steps that a handler's process can import."""

import time
from datetime import timedelta

from timeball.client import Limit, current_execution, task

QUOTA = Limit("step-quota").per("customer")


def ask(customer: str) -> list[float]:
    """Return the times of two calls, between which it holds its key."""
    run = current_execution()
    with run.sync.acquire("first", QUOTA.cost(50)) as quota:
        first = run.sync.checkpoint("one", _now)
        quota.settle(QUOTA.cost(7))
    run.sync.hold_limit(QUOTA, timedelta(milliseconds=400))
    run.sync.acquire("second", QUOTA)
    return [first, run.sync.checkpoint("two", _now)]


def _now() -> float:
    return time.time()


@task(queue="limited-steps", run_in="process")
def ask_in_a_process(customer: str) -> list[float]:
    return ask(customer)
