"""The options that say where a cluster is and how to authenticate to it."""

from __future__ import annotations

import warnings
from typing import Any

import click
from click.core import ParameterSource

from timeball.client.api.connection import DEFAULT_URLS, ConnectionSettings, parse_urls, resolve
from timeball.client.cli import output
from timeball.client.cli.options import option, option_group, repeatable

_OPTIONS = (
    repeatable(
        "--url",
        "URL of a node. Repeat, or separate URLs with commas. [env var: TIMEBALL_URLS]",
        to="urls",
        envvar="TIMEBALL_URLS",
        default=DEFAULT_URLS,
        show_default=", ".join(DEFAULT_URLS),
    ),
    option(
        "--api-key KEY",
        "API key. Other users of this machine can read it in the process list, so prefer "
        "--api-key-file or the variable. [env var: TIMEBALL_API_KEY]",
    ),
    option(
        "--api-key-file FILE",
        "File that contains the API key, such as the admin.key from `timeball init`. "
        "[env var: TIMEBALL_API_KEY_FILE]",
    ),
    option(
        "--ca-file FILE",
        "PEM file of the CA that signed the nodes' certificates. "
        "[env var: TIMEBALL_CA_FILE; default: the system's CAs]",
    ),
)


def _settings(options: dict[str, Any]) -> ConnectionSettings:
    try:
        urls = parse_urls(",".join(options.get("urls", ())))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--url") from error
    context = click.get_current_context()
    is_default = context.get_parameter_source("urls") is ParameterSource.DEFAULT
    if context.invoked_subcommand is not None:
        is_default = False  # the group makes no call, and its subcommand has its own --url
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            settings = resolve(
                None if is_default else urls,
                options.get("api_key"),
                options.get("api_key_file"),
                options.get("ca_file"),
                urls_later=bool(context.params.get("modules")),  # they may call `configure`
            )
        except ValueError as error:
            raise click.UsageError(str(error)) from None
    for warning in caught:
        output.warn(warning.message)
    return settings


connection_options = option_group("connection", _OPTIONS, _settings)
"""Adds --url, --api-key, --api-key-file and --ca-file, passed together as `connection`."""
