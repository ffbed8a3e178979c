"""A shop whose deploy renames its step: `STEP` names it, and `LEDGER` is a file of its effects."""

import os
import time

from timeball.client import App, Retry, current_execution

app = App("parked-shop", queue="parked-shop")


def record(effect: str, number: int) -> None:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{effect} {number}\n")


@app.task(name="order", retry=Retry(max_attempts=3))
async def order(number: int) -> None:
    run = current_execution()
    await run.checkpoint(os.environ["STEP"], record, "charge", number)
    await run.receive("paid")
    await run.checkpoint("ship", record, "ship", number)


def plain_order(number: int) -> None:
    run = current_execution()
    run.sync.checkpoint(os.environ["STEP"], record, "charge", number)
    run.sync.receive("paid")


@app.task(name="in-thread")
def in_thread(number: int) -> None:
    plain_order(number)


@app.task(name="in-process", run_in="process")
def in_process(number: int) -> None:
    plain_order(number)


@app.task(name="ping")
async def ping(sent_s: float) -> float:
    """Return how long this job has waited."""
    return time.time() - sent_s


@app.on_retry
@app.on_failure
def failed(run) -> None:
    record("failure", run.arguments.get("number", -1))
