"""`timeball deploy`: check what new code would change or break, and apply its declarations."""

import logging
import sys
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from typing import Any

import click
import msgspec

from timeball.client.cli import declarations, output
from timeball.client.cli.context import CliContext, exit_on_error, with_client
from timeball.client.cli.declarations import Deploy
from timeball.client.cli.options import duration_option, flag, only_given, option, repeatable
from timeball.client.deploy_check.check import ReplayOptions, check_jobs
from timeball.client.deploy_check.report import Finding, JobReport
from timeball.client.deploy_check.upgrade import upgrade_steps
from timeball.client.messages import DeclarationResult
from timeball.client.runtime.logs import printable
from timeball.client.worker.hosting.discovery import WorkerStartError, discover

_MAX_FINDINGS = 30
_REALLY_RUNS = (
    "A replay runs no checkpoint's function and enqueues nothing, but code outside checkpoints "
    "really runs, including hooks and `finally` blocks."
)

_modules = click.argument("modules", nargs=-1, metavar="[MODULE]...")
_queues = repeatable(
    "--queue",
    "With --prune: also prune this queue, which no task of the modules uses now.",
    to="queues",
)


@click.group()
def deploy() -> None:
    """Check new code against the cluster, and apply what it declares.

    In a Django project, both commands also see all that `manage.py timeball_worker` serves.
    """


@deploy.command()
@_modules
@flag("--prune", "Delete the schedules, queue limits and tasks that the code no longer declares.")
@_queues
@repeatable("--reset", "Undo edits of this schedule, and start it again if it has ended.")
@flag("--dry-run", "Show what would happen, and change nothing.")
@with_client
def apply(cli: CliContext, /, modules: tuple[str, ...], **options: Any) -> None:
    """Apply the schedules, limits and tasks that these modules declare, now.

    This puts the app's version in charge, even if it is an earlier one. Operators' pauses and
    limits stay. So does an edit or a cancellation of a schedule whose code has not changed.
    Changing a limit needs the role `work`.
    """
    with exit_on_error(WorkerStartError):
        application = discover(
            modules, allow_empty=True, prunes=options["prune"], whole_project=True
        )
        # As for a worker, the modules name the cluster if the options and the environment do not.
        cli = cli._replace(connection=application.choose_cluster(cli.connection))
        results = cli.call(Deploy(application, **options).send)
    shown = declarations.without_routine_tasks(results)
    cli.show(shown, lambda _: declarations.summary(results, options["dry_run"]))
    if names := declarations.not_applied(results):
        raise click.ClickException(f"not applied: {', '.join(names)}")


class _Report(msgspec.Struct):
    """The output of `check`."""

    declarations: list[DeclarationResult]
    jobs: JobReport
    upgrade: dict[str, list[str]]
    """The steps of an upgrade of Timeball, each with the names that it concerns."""


@deploy.command()
@_modules
@flag("--prune", "List what `deploy apply --prune` would remove.")
@_queues
@flag("--upgrade", "List the upgrade steps even if no node or worker runs the previous release.")
@flag("--replay", f"Also replay unfinished runs with this code. {_REALLY_RUNS}")
@option(
    "--sample N",
    "With --replay: the most runs to replay. [default: 1000]",
    click.IntRange(1),
    to="max_runs",
)
@duration_option(
    "--sample-time", "With --replay: begin no replay after this long. [default: 30s]", to="max_ms"
)
@flag(
    "--show-sensitive",
    "With --replay: also replay runs that have sensitive arguments. The audit log records each.",
)
@with_client
def check(
    cli: CliContext,
    /,
    modules: tuple[str, ...],
    prune: bool,
    queues: tuple[str, ...],
    upgrade: bool,
    replay: bool,
    **sampling: Any,
) -> None:
    """Show what deploying these modules would change or break. Exit with 1 if it would do harm.

    It lists the declarations that would change, the schedules that would stop, and the pending jobs
    that this code could not run. It changes nothing in the cluster, and needs only the role
    `read`.
    """
    # Options that are not given are left out, so that the defaults of `ReplayOptions` apply.
    if (sampling := only_given(sampling)) and not replay:
        raise click.UsageError("--sample, --sample-time and --show-sensitive require --replay")
    with exit_on_error(WorkerStartError), redirect_stdout(sys.stderr):  # the modules may print
        application = discover(modules, allow_empty=True, prunes=prune, whole_project=True)
        cli = cli._replace(connection=application.choose_cluster(cli.connection))
        changes = cli.call(
            lambda client: declarations.changes_of(
                Deploy(application, prune, queues=queues), client
            )
        )
        steps = cli.call(lambda client: upgrade_steps(client, application, forced=upgrade))
        options = ReplayOptions(**sampling) if replay else None
        if replay:
            output.note(_REALLY_RUNS)
        with _without_worker_log():
            jobs = cli.call(
                lambda client: check_jobs(
                    client, application, options, changes, queues if prune else ()
                )
            )
    cli.show(_Report(changes, jobs, steps), _render_report)
    if names := declarations.not_applied(changes):
        raise click.ClickException(f"would not be applied: {', '.join(names)}")
    if jobs.hurts:
        raise click.ClickException("this deploy would hurt unfinished jobs")


@contextmanager
def _without_worker_log() -> Iterator[None]:
    """Each replay would log its warnings, which the report has once."""

    def drop(_: logging.LogRecord) -> bool:
        return False

    log = logging.getLogger("timeball.worker")
    log.addFilter(drop)
    try:
        yield
    finally:
        log.removeFilter(drop)


def _render_report(report: _Report) -> str:
    changes = report.declarations
    findings = report.jobs.findings
    parts = [declarations.results_table(changes) if changes else "No declaration would change."]
    parts += map(_render_finding, findings[:_MAX_FINDINGS])
    if hidden := findings[_MAX_FINDINGS:]:
        parts.append(f"{len(hidden):,} more findings are listed with --json.")
    parts += [
        f"upgrade: {printable(', '.join(names))}\n  {printable(text)}"
        for text, names in report.upgrade.items()
    ]
    return "\n\n".join([*parts, _render_coverage(report.jobs)])


def _render_finding(found: Finding) -> str:
    if not found.count:
        return f"{found.severity}: {printable(found.detail)}"
    examples = ", ".join(found.examples) + (", …" if found.count > len(found.examples) else "")
    subject = f"{found.count:,} of task {found.task} in queue {found.queue} ({examples})"
    return f"{found.severity}: {printable(subject)}\n  {printable(found.detail)}"


def _render_coverage(jobs: JobReport) -> str:
    lines = [f"Unfinished jobs checked for their task and arguments: {jobs.checked:,}."]
    if jobs.moving_schedules:
        lines.append(f"Schedules that move to their task's new queue: {jobs.moving_schedules:,}.")
    if jobs.pinned_elsewhere:
        lines.append(f"Runs that stay pinned to another version: {jobs.pinned_elsewhere:,}.")
    if jobs.sampled is None:
        if jobs.runs:
            lines.append(f"Runs whose checkpoints --replay would check: {jobs.runs:,}.")
        return "\n".join(lines)
    lines.append(f"Replayed {sum(x.replayed_runs for x in jobs.sampled):,} of {jobs.runs:,} runs.")
    lines += [
        f"  {printable(each.task)}: {each.replayed_runs:,} of {each.runs:,} runs, at "
        f"{each.replayed_places:,} of {each.places:,} places where they wait"
        for each in jobs.sampled
    ]
    return "\n".join(lines)
