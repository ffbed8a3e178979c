"""Numbered jobs, and the check of one node's history against them.

Everything about a job follows from its number, so the check needs no record of the run.
"""

import asyncio
import time
from collections.abc import Mapping

import msgspec

from timeball.client import Client, NotFound
from timeball.client.messages import NewJob, Retry

QUEUE = "history"
ERROR_TYPE = "Refused"
DEAD_EVERY = 50
"""Jobs whose number is a multiple of this fail permanently."""
_TASKS = 3
_READERS = 16
_SHOWN = 5
_POLL_S = 0.2
_RETRY = Retry(max_attempts=100, initial_ms=0)
"""A failover may cost an attempt, and must not end a job."""


def job_of(number: int) -> NewJob:
    """Return the job with this number."""
    task = f"task-{number % _TASKS}"
    return NewJob(queue=QUEUE, payload={"number": number}, task=task, retry=_RETRY)


def result_of(number: int) -> int | None:
    """Return what the job with this number returns; None if it fails."""
    return 3 * number + 1 if number % DEAD_EVERY else None


def dead_among(jobs: int) -> int:
    """Return how many of the first `jobs` jobs fail."""
    # This rounds up, because job 0 fails too.
    return -(-jobs // DEAD_EVERY)


class NodeReport(msgspec.Struct):
    """What one node's history contains."""

    history: str = ""
    correct: int = 0
    """Sampled executions that it returned as they were submitted and reported."""
    wrong: list[str] = []
    """The first few of the others."""
    counted: int = 0
    """Executions in its statistics, whatever their outcome."""
    counted_dead: int = 0
    dead_letters: int = 0
    seconds_until_complete: float = 0.0


async def check_node(
    client: Client, sample: Mapping[int, str], since_ms: int, wait_s: float
) -> NodeReport:
    """Read a node's history, given the sampled execution ids by job number."""
    report = NodeReport()
    began = time.monotonic()
    while True:
        statistics = await client.statistics(after=since_ms, consistency="strong")
        report.history = statistics.history.state
        report.seconds_until_complete = round(time.monotonic() - began, 1)
        # A node that was down or wiped fetches its missing history from the others.
        if report.history in ("complete", "off") or report.seconds_until_complete >= wait_s:
            break
        await asyncio.sleep(_POLL_S)
    for series in statistics.series:
        total = series.total
        report.counted += total.succeeded + total.dead + total.cancelled + total.skipped
        report.counted_dead += total.dead
    report.dead_letters = (await client.dead_groups(error_type=ERROR_TYPE)).total
    if report.history == "incomplete":
        return report  # a lookup that misses would wait for the rest
    # The readers share this iterator, so each execution is read once.
    rest = iter(sample.items())

    async def read() -> None:
        for number, execution_id in rest:
            difference = await _difference(client, number, execution_id)
            if not difference:
                report.correct += 1
            elif len(report.wrong) < _SHOWN:
                report.wrong.append(f"{execution_id}: {difference}")

    await asyncio.gather(*(read() for _ in range(_READERS)))
    return report


async def _difference(client: Client, number: int, execution_id: str) -> str:
    """Describe how an execution and its job differ from what is expected; "" if they do not."""
    try:
        execution = await client.execution(execution_id)
        job = await client.job(execution.job_id)
    except NotFound:
        return "not found"
    submitted = job_of(number)
    result = result_of(number)
    # Attempts that a fault has ended have other outcomes, and are allowed.
    errors = [attempt.error_type for attempt in execution.attempts if attempt.outcome == "failed"]
    found = (job.queue, job.payload, execution.task, execution.state, execution.result, errors)
    outcome = ("dead", None, [ERROR_TYPE]) if result is None else ("succeeded", result, [])
    expected = (submitted.queue, submitted.payload, submitted.task, *outcome)
    return "" if found == expected else f"expected {expected}, got {found}"
