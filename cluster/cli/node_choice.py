"""Finds the node that a command is for: in a configuration file, the variables or a directory."""

import os
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from timeball._system import production_problem
from timeball.client.runtime.directory_layout import SCHEME, is_directory, parse_directory
from timeball.cluster.config import ConfigError, Settings, load_settings
from timeball.cluster.config.single_node import DATA_DIR, NODE, single_node_settings
from timeball.cluster.health.member_list import JoinMarker

config_option = partial(
    click.option,
    "--config",
    type=click.Path(path_type=Path),
    envvar="TIMEBALL_CONFIG",
    show_envvar=True,
)
node_option = partial(click.option, "--node", "name", envvar="TIMEBALL_NODE", show_envvar=True)
generation_option = partial(
    click.option, "--generation", type=click.IntRange(min=1), default=1, show_default=True
)


def choose_node(config: Path | None, name: str | None) -> tuple[Settings, str]:
    """Return the settings and the node's name, given --config and --node. Raises ConfigError.

    A node with a name never starts without its file: it would found a cluster of its own.
    """
    if config is not None and name is not None:
        return load_node_settings(config), name
    source = click.get_current_context().get_parameter_source("config")
    # The image sets TIMEBALL_CONFIG, whether or not a file is mounted there.
    has_file = config is not None and (source is ParameterSource.COMMANDLINE or config.exists())
    if name is not None:
        raise click.UsageError("Missing option '--config'. Only a node with a file has a name.")
    if has_file:
        raise click.UsageError(f"Missing option '--node', which names a node of {config}.")
    if DATA_DIR not in os.environ:
        raise click.UsageError(
            f"pass --config and --node; or set {DATA_DIR}, for one node without a file"
        )
    settings = single_node_settings()
    _require_supported(settings)
    # The variables describe one node on loopback, without the secret that its peers require.
    if JoinMarker(settings, NODE).found():
        detail = (
            "its node has been joined by others; use the cluster's file, with --config and --node"
        )
        raise ConfigError(settings.path, DATA_DIR, detail)
    return settings, NODE


def load_node_settings(config: Path) -> Settings:
    """Load the file of a cluster that is to have a node on this machine. Raises ConfigError."""
    settings = load_settings(config)
    _require_supported(settings)
    return settings


def _require_supported(settings: Settings) -> None:
    # Only Windows has such a problem. A node there may still serve its own machine.
    if problem := production_problem():
        for node in settings.nodes:
            for address in (node.raft, node.http, node.raft_bind, node.http_bind):
                if not address.is_loopback:
                    detail = f"{problem}, but {address} is not on loopback; run it on Linux"
                    raise ConfigError(settings.path, f"node {node.name}", detail)


def choose_directory(url: str, option: str) -> Path:
    """Return the real path of the address `dir:PATH` that an option has given."""
    try:
        if not is_directory(url):
            # It is not quoted, because a URL may have a password.
            raise ValueError("this is no directory's address; write dir:data/jobs")
        return Path(parse_directory(url).removeprefix(SCHEME))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint=option) from None
