"""The warnings of the server's commands, and the errors that end them, each with its exit code."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from timeball.cluster.config import ConfigError
from timeball.cluster.raft.errors import Corrupted, DiskFull, Halted, Misconfigured
from timeball.cluster.server.exit_codes import EXIT_CONFIG, EXIT_DAMAGED, EXIT_HALTED


class CommandFailed(click.ClickException):
    """Ends a command with a one-line message on standard error."""

    def __init__(self, message: str, exit_code: int = 1) -> None:
        super().__init__(message)
        self.exit_code = exit_code  # type: ignore[misc]  # click reads it from the instance


@contextmanager
def reporting_errors() -> Iterator[None]:
    """End a command with the exit code for an unusable configuration or data directory."""
    try:
        yield
    except ConfigError as error:
        raise CommandFailed(str(error), EXIT_CONFIG) from error
    except (Corrupted, DiskFull, Misconfigured) as error:
        raise CommandFailed(str(error), EXIT_DAMAGED) from error
    except Halted as error:
        raise CommandFailed(str(error), EXIT_HALTED) from error


def warn(text: object) -> None:
    """Print a warning on standard error."""
    click.echo(f"Warning: {text}", err=True)
