"""A worker's text log shortens only the tracebacks that the cluster stores."""

import asyncio
import contextlib
import logging

import pytest

from timeball.client import App, Retry, TaskFailed, Worker
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting import console
from timeball.client.worker.hosting.discovery import discover


@pytest.fixture(autouse=True)
def _text_log(caplog, monkeypatch):
    monkeypatch.setattr(console.log, "filters", [])
    monkeypatch.setattr(console, "flush_each_printed_line", lambda: None)
    assert logging.root.handlers  # pytest's, so the root logger stays as it is
    console.configure_logging("text", "info", tracebacks=False)


async def fail_with(hook, **options):
    app = App("shop", retry=Retry(max_attempts=1))
    app.on_failure(hook)

    @app.task(**options)
    async def charge(card: str) -> None:
        raise ValueError(f"{card} was declined")

    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=app):
        with pytest.raises(TaskFailed):
            await (await charge.submit(client, "4242424242424242")).result()


@pytest.mark.parametrize("sensitive", [[], ["card"]])
async def test_error_in_a_hook_is_logged_with_its_traceback(caplog, sensitive):
    async def notify(run):
        raise ConnectionError(f"cannot mail {run.arguments['card']}")

    await fail_with(notify, sensitive=sensitive)
    card = "***" if sensitive else "4242424242424242"
    assert f"ConnectionError: cannot mail {card}" in caplog.text
    assert "in notify" in caplog.text
    assert not sensitive or "4242424242424242" not in caplog.text
    (failure,) = [x for x in caplog.records if "failed: ValueError" in x.getMessage()]
    assert "\n" not in logging.Formatter().format(failure)


async def test_stuck_task_is_logged_with_its_stack(caplog):
    app, may_end = App("shop", retry=Retry(max_attempts=1)), asyncio.Event()

    @app.task(timeout_ms=1_000)
    async def stubborn() -> None:
        while not may_end.is_set():
            with contextlib.suppress(asyncio.CancelledError):
                await may_end.wait()

    async with VirtualCluster() as cluster, Worker(client := cluster.client(), tasks=app):
        await stubborn.submit(client)
        await cluster.advance(seconds=30)
        may_end.set()
    timeout, stuck = [x.getMessage() for x in caplog.records if x.levelname == "ERROR"][:2]
    assert "AttemptTimedOut" in timeout
    assert "\n" not in timeout
    assert "is stuck" in stuck
    assert "await may_end.wait()" in stuck


def test_queue_that_no_task_names_is_logged_with_a_similar_one(caplog):
    caplog.set_level(logging.INFO)
    app = App("shop")

    @app.task(queue="mail")
    def send() -> None: ...

    console.log_banner([], discover([app]).tasks_of(["mial"]), {"mial": 1})
    assert "did you mean 'mail'?" in caplog.text
