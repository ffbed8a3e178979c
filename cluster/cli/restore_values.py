"""The part of `timeball restore` that concerns object stores."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import click

from timeball.client.store.objects import STORE_VARIABLE, Store, configured_store, open_store
from timeball.cluster.backup.source import BackupSource
from timeball.cluster.backup.values import BackedUpValues, NoStore, restore_values
from timeball.cluster.cli.ownership import keeping_owner
from timeball.cluster.server.command_errors import CommandFailed
from timeball.cluster.server.exit_codes import EXIT_DAMAGED


def choose_stores(settings: tuple[str, ...]) -> list[Store]:
    """Return the stores of `--store`, or else that of the environment."""
    try:
        if settings:
            return [open_store(setting) for setting in settings]
        return list(filter(None, [configured_store()]))
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def put_values_back(source: BackupSource, values: BackedUpValues, given: list[Store]) -> None:
    """Write the values of a verified backup. This comes first, so a failure can be retried."""
    if not values.stores:
        return
    try:
        targets = values.targets(given)
        with ExitStack() as owners:
            for target in targets:
                # Root must not leave objects in a directory that its workers cannot read.
                if (path := Path(target.name.removeprefix("file://"))).is_dir():
                    owners.enter_context(keeping_owner(path, advises=False))
            restore_values(source.reread(), targets)
    except NoStore as error:
        raise click.UsageError(
            f"the backup has large values from the store {error}. Name the new cluster's store "
            f"with --store or {STORE_VARIABLE}, or pass --no-values if they are already there"
        ) from None
    except OSError as error:
        detail = f"no jobs were restored, because their large values cannot be: {error}"
        raise CommandFailed(detail, EXIT_DAMAGED) from error
    names = ", ".join(target.name for target in targets)
    click.echo(f"large values: {values.held:,}, in {names}")


def warn_of_lacking_values(values: BackedUpValues) -> None:
    """Report the references of a backup of an earlier release, or of one with --no-values."""
    if values.lacking:
        click.echo(
            f"Warning: the backup refers to {values.lacking:,} large values that it does not "
            "contain. A job whose value is no longer in its store fails with StoredValueLost.",
            err=True,
        )
