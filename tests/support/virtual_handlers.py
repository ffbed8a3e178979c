"""Handlers that a process can import."""

import os
import time

from timeball.client import ExecutionContext, current_client, current_execution, task


def pid(_context: ExecutionContext) -> int:
    time.sleep(0.05)
    return os.getpid()


def current_settings(_) -> list[object]:
    client = current_client()
    return [client.timeout_ms, client.read_your_writes, client.connection_settings.urls]


def wait_for_the_cluster(context: ExecutionContext) -> None:
    context.sync_client.claim(queue="empty", worker="w", wait_ms=2_000)
    time.sleep(0.05)


@task(run_in="process")
def hours_covered() -> list[int | None]:
    run = current_execution()
    return [run.previous_success_at and run.previous_success_at.hour, run.scheduled_at.hour]
