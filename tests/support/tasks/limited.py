"""Tasks with `retry_on` or a soft timeout, which a process can import."""

import time

from support.tasks.errors import CardDeclined, Declined
from timeball.client import RetryLater, SoftTimeout, task

ERRORS = {
    "listed": CardDeclined,
    "other": lambda: KeyError("user"),
    "later": lambda: RetryLater(10),
    "listed group": lambda: ExceptionGroup("all", [CardDeclined(), Declined()]),
    "mixed group": lambda: ExceptionGroup("some", [CardDeclined(), KeyError()]),
}


@task(retry_on=Declined)
async def raise_in_loop(error: str):
    raise ERRORS[error]()


@task(retry_on=[OSError, Declined])
def raise_in_thread(error: str):
    raise ERRORS[error]()


@task(retry_on=(Declined,), run_in="process")
def raise_in_process(error: str):
    raise ERRORS[error]()


@task(soft_timeout_ms=20, timeout_ms=3_600_000, run_in="process")
def sleep_in_process():
    try:
        time.sleep(600)
    except SoftTimeout as error:
        return str(error)
