"""`timeball cluster backup`: downloads a backup of the cluster."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from timeball.client.cli.context import CliContext, with_client

_BAR_STEPS = 1_000


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, readable=False, path_type=Path))
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option(
    "--archive/--no-archive",
    default=None,
    help="Include the archive: older dead letters, results and statistics. Default: if the node "
    "keeps one.",
)
@with_client
def backup(cli: CliContext, /, file: Path, force: bool, archive: bool | None) -> None:
    """Save all jobs, schedules, history, queue settings and API keys to FILE.

    The cluster keeps running. The backup contains every write acknowledged before the command
    started. FILE appears only when it is complete and verified, and only its owner can read it.
    Needs an admin key if authentication is on. --timeout-ms limits the search for a node, not the
    download. Use `timeball restore` to start a new cluster from FILE.
    """
    if str(file) == "-":
        raise click.BadParameter("standard output is not supported; name a file", param_hint="FILE")
    hidden = not sys.stderr.isatty()
    try:
        with click.progressbar(
            length=_BAR_STEPS, label="backing up", file=sys.stderr, hidden=hidden
        ) as bar:

            def show(done: int, total: int) -> None:
                bar.update((_BAR_STEPS * done // total if total else _BAR_STEPS) - bar.pos)

            info = cli.call(
                lambda client: client.backup(file, overwrite=force, progress=show, archive=archive)
            )
    except FileExistsError as error:
        raise click.ClickException(f"{file} exists; pass --force to replace it") from error
    except OSError as error:
        raise click.ClickException(f"cannot write {file}: {error.strerror or error}") from error
    if archive is None and not info.archive:
        click.echo(
            f"Warning: node {info.node} keeps no archive, so the backup has only the dead letters "
            "and results that are in memory.",
            err=True,
        )
    cli.show(
        info,
        lambda: (
            f"saved {info.jobs:,} jobs to {file} ({file.stat().st_size:,} bytes, verified), "
            f"from node {info.node} at log index {info.index}"
        ),
    )
