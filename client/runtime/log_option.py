"""The option that commands of the client and of the server share. `logs` must not import click."""

from collections.abc import Callable
from typing import get_args

import click

from timeball.client.runtime.logs import LogFormat


def log_format_option[**P](command: Callable[P, None]) -> Callable[P, None]:
    """Add --log-format to a command."""
    return click.option(
        "--log-format",
        type=click.Choice(get_args(LogFormat), case_sensitive=False),
        default="text",
        envvar="TIMEBALL_LOG_FORMAT",
        show_default=True,
        show_envvar=True,
        help="Write log records as lines of text, or as one JSON object per line.",
    )(command)
