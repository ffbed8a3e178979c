"""Tasks for the tests of hooks and Sentry. A handler's process imports them by name."""

import asyncio
import os
import time

from timeball.client import App, Retry, current_execution

app = App("hooked", retry=Retry(max_attempts=2, backoff="list", delays_ms=(10,)))


class Declined(Exception):
    pass


def _act(action: str) -> dict[str, str]:
    if action == "decline":
        import sentry_sdk

        sentry_sdk.set_tag("bank", "first")
        raise Declined("no funds")
    if action == "crash":
        os._exit(3)
    while action == "stop":
        current_execution().raise_if_cancelled()
        time.sleep(0.01)
    if action == "hang after a step":
        current_execution().sync.checkpoint("first", int)
        with open(current_execution().headers["file"], "a") as file:
            print("stored", file=file)
        current_execution().sync.checkpoint("second", time.sleep, 60)
    if action == "hang":
        time.sleep(60)
    if action == "enqueue":
        in_loop.enqueue("return")
    return dict(current_execution().headers)


@app.task
async def in_loop(action: str, card: str = "") -> dict[str, str]:
    if action == "hang":
        await asyncio.sleep(3_600)
    if action == "enqueue":
        await in_loop.aenqueue(action := "return")
    return _act(action)


@app.task
def in_thread(action: str, card: str = "") -> dict[str, str]:
    return _act(action)


@app.task(run_in="process")
def in_process(action: str, card: str = "") -> dict[str, str]:
    return _act(action)


@app.task(run_in="process")
def recorded(action: str) -> dict[str, str]:
    """Its hooks are registered in `hooks_elsewhere`."""
    return _act(action)


def handle_in_process(context) -> None:
    _act("decline")


@app.task
def recorded_in_thread(action: str) -> dict[str, str]:
    return _act(action)
