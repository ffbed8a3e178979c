"""Finds the steps of docs/upgrading.md that a program and its cluster show while 0.24 runs.

These are the changes that no import refuses. Whether one hurts depends on what the code does, so
none is an error. Recent jobs stand for what the callers will go on sending.
"""

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, NamedTuple

from timeball.client.api.client import Client
from timeball.client.definitions.cron_dialects import refuse_quartz_days
from timeball.client.deploy_check.new_code import NewCode, check_arguments
from timeball.client.deploy_check.report import generalized
from timeball.client.errors import InvalidRequest
from timeball.client.messages import (
    DEFAULT_PRIORITY,
    MAX_BATCH,
    OWN_TASKS,
    ClusterView,
    DeclarationResult,
    FoundExecution,
    Recurring,
    ScheduleView,
)
from timeball.client.messages.schedule_list import TASK_OWNER_PREFIX
from timeball.client.outbox.outbox import deferring_databases
from timeball.client.tasks import Task
from timeball.client.tasks.time_zones import zone_at_next_put
from timeball.client.worker.hosting.discovery import Discovered

_PREVIOUS = "0.24."
_FULL_ARCHIVE_PCT = 60
"""From here a node of this release warns, if it may delete nothing."""

_SOFT_TIMEOUT = "`except Exception` no longer catches SoftTimeout; clean up in `finally`"
_ONE_ATTEMPT = (
    "a job with one attempt becomes a dead letter if a deploy interrupts it; raise --drain above "
    "its duration"
)
_DEFERRED = "a worker refuses an outbox in SQLite without a transaction_mode; set it to IMMEDIATE"
_INHERITED = "work that these tasks start inherits their priority and partition key by default"


class Step(NamedTuple):
    """What changes, and the name of a task, schedule, API key or cluster that it concerns."""

    text: str
    subject: str


async def upgrade_steps(
    client: Client, found: Discovered, changes: Iterable[DeclarationResult], *, forced: bool
) -> dict[str, list[str]]:
    """Return the subjects of each step. Unless `forced`, there are none once 0.24 has gone."""
    cluster = await client.cluster()
    workers = [each async for each in client.workers()]
    releases = {cluster.version, *(each.version for each in workers)}
    if not (forced or any(each.startswith(_PREVIOUS) for each in releases)):
        return {}
    code = NewCode(found, [])
    steps = list(_of_cluster(cluster))
    steps += [Step(_DEFERRED, alias) for alias in deferring_databases()]
    for task in found.tasks:
        steps += _of_task(task)
    changed = set()
    for change in changes:
        if change.status == "undeclared" and change.job_id:
            steps.append(Step("a schedule that has left the code stops", change.name))
        elif change.status == "changed":
            changed.add(change.job_id)
    async for view in client.schedules(page_size=MAX_BATCH):
        steps += _of_schedule(view, code, is_changed=view.job.job_id in changed)
    for name in sorted({*(task.name for task in found.tasks), *OWN_TASKS}):
        async for job in _recent_jobs(client, task=name):
            steps += _of_job(job, code)
    for queue in sorted({queue for each in workers if not each.tasks for queue in each.queues}):
        text = f"an --exec or --http worker of queue {queue!r} needs --task for these tasks"
        jobs = _recent_jobs(client, queue=queue)
        steps += [Step(text, x.task) async for x in jobs if x.task and x.task not in OWN_TASKS]
    text = "these keys get sensitive arguments only if they ask, with the role submit or operate"
    reveals = client.audit_log(action="reveal", page_size=MAX_BATCH)
    steps += [Step(text, each.actor) async for each in reveals]
    return _grouped(steps)


async def _recent_jobs(client: Client, **filters: Any) -> AsyncIterator[FoundExecution]:
    """Read one page of each kind, because a whole search could go through all of the history."""
    for state in ("unfinished", "finished"):
        page = await client.search_page(state=state, limit=MAX_BATCH, **filters)
        for job in page.executions:
            yield job


def _of_cluster(cluster: ClusterView) -> Iterator[Step]:
    if cluster.totals.get("keys_forgotten"):
        yield Step(
            "idempotency keys have been forgotten early, and now get 429 if they fill the memory "
            "budget; add memory, or shorten idempotency_window_ms",
            cluster.cluster,
        )
    archive = cluster.archive
    if archive and archive.bytes * 100 > archive.max_bytes * _FULL_ARCHIVE_PCT:
        yield Step(
            "the archive is nearly full, and new jobs get 429 if it has mostly dead letters and "
            "queues with --archive-keep; raise max_bytes, or purge",
            cluster.cluster,
        )


def _of_task(task: Task[..., Any]) -> Iterator[Step]:
    options = task.options
    if task._policy and task._policy.soft_ms:
        yield Step(_SOFT_TIMEOUT, task.name)
    if (retry := options.get("retry")) and retry.max_attempts == 1:
        yield Step(_ONE_ATTEMPT, task.name)
    if options.get("priority") not in (None, DEFAULT_PRIORITY) or options.get("partition_key"):
        yield Step(_INHERITED, task.name)


def _of_schedule(view: ScheduleView, code: NewCode, *, is_changed: bool) -> Iterator[Step]:
    job = view.job
    task = code.task(job.queue, job.task)
    is_put = view.owner.startswith(TASK_OWNER_PREFIX)
    # The check cannot see the call of `put_schedule`, which may state a zone.
    if task and (is_put or is_changed) and isinstance(job.schedule, Recurring):
        if zone := zone_at_next_put(task.app, job.schedule):
            yield Step(
                f"these tasks have schedules in UTC, which move to {zone} when they are next "
                "declared or put without a zone; to keep their times, state time_zone='UTC'",
                job.task,
            )
    for rule in getattr(job.schedule, "schedules", [job.schedule]):
        try:
            refuse_quartz_days(getattr(rule, "expression", ""), "schedule")
        except InvalidRequest as error:
            yield Step(f"its next put is refused: {error.detail}", view.shown_name or job.job_id)


def _of_job(job: FoundExecution, code: NewCode) -> Iterator[Step]:
    task = code.task(job.queue, job.task)
    if job.task in OWN_TASKS:
        yield Step("only the role admin defines jobs of these tasks", job.task)
    elif task is None:
        return
    elif task.app and (app := code.other_app(job)):
        yield Step(
            f"the jobs of app {app!r} wait for its own workers; if this code is to run them, give "
            f"its workers `--tag of-app:{app}` before you upgrade the nodes",
            job.task,
        )
        return
    elif job.state == "succeeded":  # the check itself reports the unfinished ones
        verdict = check_arguments(task, job.payload)
        if verdict and verdict.severity == "error":
            yield Step(f"recent jobs would now be refused: {verdict.detail}", job.task)
    # A call may have other options than its task.
    if job.max_attempts == 1:
        yield Step(_ONE_ATTEMPT, job.task)
    if task and job.priority not in (None, DEFAULT_PRIORITY):
        yield Step(_INHERITED, job.task)
    for warning in job.warnings:
        yield Step(f"recent jobs have this warning, which may now be an error: {warning}", job.task)


def _grouped(steps: Iterable[Step]) -> dict[str, list[str]]:
    """Texts that differ only in ids or values are one step, with the first of them."""
    texts: dict[str, str] = {}
    subjects: dict[str, set[str]] = {}
    for step in steps:
        text = texts.setdefault(generalized(step.text), step.text)
        subjects.setdefault(text, set()).add(step.subject)
    return {text: sorted(names) for text, names in subjects.items()}
