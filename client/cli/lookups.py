"""Asks the cluster what a name on the command line stands for: a job, task, queue or limit."""

import functools
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import click

from timeball.client.api.client import Client
from timeball.client.cli import output
from timeball.client.cli.context import CliContext, take
from timeball.client.cli.options import combined, option
from timeball.client.errors import InvalidRequest, NotFound, TimeballError
from timeball.client.messages import MAX_BATCH, JobView, LimitView, QueueDetails
from timeball.client.messages.validation import suggestion
from timeball.client.runtime.logs import printable

_FindSimilar = Callable[[Client, str], Awaitable[Sequence[str]]]

_SIMILAR = 50
TAKES_GIVEN_NAMES = "timeball.takes_given_names"
"""Set in click's `meta` by a command that also takes the name that `put_schedule` gave."""

job_selector = combined(
    click.argument("job_id", required=False),
    option("--name", "Select the job by name instead of JOB_ID.", to="job_name"),
)
"""Adds the parameters of `select_job`."""


def with_job_id(command: Callable[..., None]) -> Callable[..., None]:
    """Add JOB_ID and --name to a command, and pass it the selected job's id."""

    @job_selector
    @functools.wraps(command)
    def wrapped(cli: CliContext, job_id: str | None, job_name: str | None, **own: Any) -> None:
        command(cli, select_job(cli, job_id, job_name, **own), **own)

    return wrapped


def select_job(cli: CliContext, job_id: str | None, job_name: str | None, **parameters: Any) -> str:
    """Return the id of the job that JOB_ID or --name selects. `parameters` are the command's."""
    if job_name is not None and job_id is None:
        return job_named(cli, job_name, **parameters).job_id
    if job_name is not None or job_id is None:
        raise click.UsageError("specify exactly one of JOB_ID and --name")
    return job_id


def job_named(cli: CliContext, name: str, /, **parameters: Any) -> JobView:
    """Return the job that --name selects. `parameters` are the command's."""
    read_options = _lookup_consistency(parameters)
    takes_given_names = click.get_current_context().meta.get(TAKES_GIVEN_NAMES)

    async def find(client: Client) -> JobView:
        try:
            # Reading sensitive arguments unmasked would add an entry to the audit log.
            return await client.job_by_name(name, **read_options)
        except NotFound, InvalidRequest:
            # A name that was given to `put_schedule` need not be valid as a job's name.
            if takes_given_names and (job := await _job_put_as(client, name)):
                return job
            if meant := await _full_names(client, name, _similar_schedules):
                raise click.ClickException(f"no schedule is named {name!r}. Use {meant}") from None
            raise

    return cli.call(find)


async def _job_put_as(client: Client, name: str) -> JobView | None:
    jobs: list[JobView] = []
    with suppress(TimeballError):  # a key that may not read
        found = client.schedules(search=name, outcomes=0, consistency="strong")
        jobs = [each.job async for each in found if each.given_name == name]
    if len(jobs) > 1:
        ids = ", ".join(f"{job.job_id} in queue {job.queue}" for job in jobs)
        raise click.ClickException(f"several schedules are named {name!r}. Use a job id: {ids}")
    return next(iter(jobs), None)


def _lookup_consistency(parameters: Mapping[str, object]) -> dict[str, Any]:
    """Choose how to resolve a name: as the read options specify, or strongly for a write."""
    given = {name: parameters[name] for name in ("consistency", "min_index") if name in parameters}
    # A lagging node could name a job that no longer has this name, and the write would go to it.
    return given or {"consistency": "strong"}


def warn_of_short_tasks(cli: CliContext, tasks: Sequence[str | None]) -> None:
    """Warn of each name that is only the last part of a task's, such as an `App` gives it."""

    async def similar(client: Client, name: str) -> Sequence[str]:
        return (await client.names(name, limit=_SIMILAR)).tasks

    _warn_of_short_names(cli, "task", tasks, similar)


def warn_of_short_schedules(cli: CliContext, schedules: Sequence[str]) -> None:
    """Do the same for schedules, which are named after their queue and task."""
    _warn_of_short_names(cli, "schedule", schedules, _similar_schedules)


async def _similar_schedules(client: Client, name: str) -> Sequence[str]:
    found = await take(client.schedules(search=name, outcomes=0, page_size=_SIMILAR), _SIMILAR)
    return [each.name or "" for each in found]


async def _full_names(client: Client, name: str, similar: _FindSimilar) -> str:
    """Return the names whose last part is an unknown name, for a message; "" if there are none."""
    with suppress(TimeballError):  # such as for a key that may not read
        known = await similar(client, name)
        if name not in known:
            full = [each for each in known if each.endswith(f".{name}")]
            return printable(" or ".join(full[:3]))
    return ""


def _warn_of_short_names(
    cli: CliContext, kind: str, names: Sequence[str | None], similar: _FindSimilar
) -> None:
    async def warn(client: Client) -> None:
        for name in filter(None, names):
            if meant := await _full_names(client, name, similar):
                output.warn(f"no {kind} is named {name!r}. Use {meant}")

    if any(names):
        cli.call(warn)


def warn_of_unused_queue(cli: CliContext, name: str, view: QueueDetails | None = None) -> None:
    """Warn if a queue is new, or looks misspelled. Any name is valid, so no request fails."""

    def is_used(queue: QueueDetails) -> bool:
        return bool(queue.scheduled or queue.leased or queue.dead or queue.waiting_claims)

    async def warn(client: Client) -> None:
        with suppress(TimeballError):
            queues = [each async for each in client.queues(page_size=MAX_BATCH)]
            known = {each.name for each in queues if is_used(each) or each.declared_by}
            # The list of queues lacks those that are idle now, so the names that
            # the cluster knows are added.
            known.update((await client.names(limit=100)).queues)
            if name in known or name in (await client.names(name, limit=100)).queues:
                return
            if not _suggest("queue", name, known) and not [
                x async for x in client.tasks(queue=name)
            ]:
                output.warn(f"queue {name!r} is new: no job or worker is known to have used it")

    if view is None or not is_used(view):
        cli.call(warn)


async def checking_limit_name(
    client: Client, name: str, request: Awaitable[LimitView]
) -> LimitView:
    """Return the response about a limit, and warn if its name or key looks like a misspelling."""
    try:
        view = await request
    except NotFound:
        await _suggest_limit(client, name)
        raise
    if not _is_in_use(view):
        if not view.declared_by:
            await _suggest_limit(client, name)
        if view.key:
            with suppress(TimeballError):
                busiest = client.limit_keys(name)
                _suggest("key", view.key, [x.key async for x in busiest if x.key and _is_in_use(x)])
    return view


async def is_unknown_limit(client: Client, name: str) -> bool:
    """Whether the cluster says that no limit has this name, and that no job waits for one."""
    try:
        await client.limit(name, consistency="strong")
    except TimeballError as error:
        return isinstance(error, NotFound)
    return False


def _is_in_use(view: LimitView) -> bool:
    return bool(view.waiting or view.running or view.used)


async def _suggest_limit(client: Client, name: str) -> None:
    with suppress(TimeballError):
        limits = client.limits(page_size=MAX_BATCH)
        _suggest("limit", name, [x.name async for x in limits if x.name != name or _is_in_use(x)])


def _suggest(kind: str, name: str, known: Collection[str]) -> bool:
    """Warn if a name resembles a known one, and return whether it does."""
    if name in known or not (hint := suggestion(name, known)):
        return False
    output.warn(f"no job uses {kind} {name!r} now{hint}")
    return True
