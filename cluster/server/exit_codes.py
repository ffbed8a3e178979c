"""The exit codes of the server's commands, and the errors that end a command with one of them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import click

from timeball.cluster.config import ConfigError
from timeball.cluster.raft.errors import Corrupted, DiskFull, Halted, Misconfigured

EXIT_CONFIG = 2
"""The configuration is invalid, or a port is in use."""
EXIT_DAMAGED = 3
"""A data file is unreadable or corrupted."""
EXIT_HALTED = 4
"""The node has halted itself, because continuing would be unsafe."""
EXIT_REMOVED = 5
"""The node was removed from its cluster."""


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
