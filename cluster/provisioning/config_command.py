"""`timeball config check`: validate a configuration file without starting a node."""

import os
from collections.abc import Iterator
from pathlib import Path

import click
from click.core import ParameterSource

from timeball.cluster.api.auth.sign_on import is_unconfirmed_by_entra
from timeball.cluster.api.auth.signing_keys import SigningKeys
from timeball.cluster.config.address import Address
from timeball.cluster.config.loader import load_settings
from timeball.cluster.config.persistent_disk import require_persistent_disk
from timeball.cluster.config.schema import ConfigError
from timeball.cluster.config.settings import Settings
from timeball.cluster.config.single_node import DATA_DIR, NODE, single_node_settings
from timeball.cluster.provisioning.member_files import set_members
from timeball.cluster.server.command_errors import reporting_errors
from timeball.cluster.tls.credentials import load_credentials
from timeball.cluster.tls.node_tls import NodeTls
from timeball.cluster.tls.pem import CertificateError


@click.group()
def config() -> None:
    """Work with a cluster's configuration file."""


# The client's commands reach this hidden one by entry point, as they must not import the server.
config.add_command(set_members)


@config.command()
@click.argument("file", required=False, type=click.Path(path_type=Path))
@click.option(
    "--config",
    "option",
    type=click.Path(path_type=Path),
    envvar="TIMEBALL_CONFIG",
    show_envvar=True,
    help="The configuration file, if FILE is not given.",
)
@click.option(
    "--node",
    envvar="TIMEBALL_NODE",
    show_envvar=True,
    help="Also check that this user, on this machine, can use that node's files.",
)
@click.option("--strict", is_flag=True, help="Exit with 1 if there are warnings.")
@reporting_errors()
def check(file: Path | None, option: Path | None, node: str | None, strict: bool) -> None:
    """Validate a configuration file and print a summary.

    Exits with 0 if the file is valid and 2 if it is not. It opens no port, changes no file and
    prints no secret, so it is safe to run beside a running node. Without a file, it checks the
    variables of a single node.
    """
    path = file or option
    # The image sets TIMEBALL_CONFIG, whether or not a file is mounted there.
    source = click.get_current_context().get_parameter_source("option")
    has_file = option is not None and (source is ParameterSource.COMMANDLINE or option.exists())
    if DATA_DIR in os.environ and not (file or has_file or node):
        settings = single_node_settings()
        path = settings.path
        node = NODE
    elif path is None:
        raise click.UsageError("give the configuration file as FILE, --config or TIMEBALL_CONFIG")
    else:
        settings = load_settings(path)
    keys = SigningKeys(settings) if settings.auth and settings.auth.sso else None
    keys_error = keys.error if keys else None
    if node is not None:
        _check_node(settings, node)
        if keys_error is not None:
            raise keys_error
    click.echo(f"{path} is valid")
    for label, text in _summary(settings):
        click.echo(f"  {label:<9} {text}")
    # With `--node`, that node's certificate was checked above, and the others may be elsewhere.
    warnings = [*settings.warnings, *(_certificate_problems(settings) if node is None else ())]
    if keys_error is not None:  # this may not be a node's machine
        warnings.append(f"{keys_error.field}: {keys_error.detail}")
    if keys and keys.skipped:
        warnings.append(f"auth.sso.keys_file: {keys.skipped}")
    for warning in warnings:
        click.echo(f"Warning: {path}: {warning}", err=True)
    if strict and warnings:
        raise click.exceptions.Exit(1)


def _check_node(settings: Settings, name: str) -> None:
    settings.node(name)
    if settings.tls is not None:
        # This loads the files as a starting node does, and raises if they are unusable.
        NodeTls(settings, name)
    require_persistent_disk(settings, name)
    directory = settings.data_dir(name)
    # A node creates its directory, so the nearest existing one decides.
    existing = next(filter(Path.exists, (directory, *directory.parents)))
    if not existing.is_dir():
        raise ConfigError(settings.path, "process.data_dir", f"{existing} is not a directory")
    if not os.access(existing, os.W_OK | os.X_OK):
        detail = f"this user cannot write to {existing}; change its owner, or the path"
        raise ConfigError(settings.path, "process.data_dir", detail)


def _certificate_problems(settings: Settings) -> Iterator[str]:
    """Check the certificates of the nodes whose files this user can read on this machine."""
    for node in settings.nodes if settings.tls is not None else ():
        files = settings.tls_files(node.name)
        if all(os.access(path, os.R_OK) for path in (files.cert_file, files.key_file)):
            try:
                load_credentials(settings, node.name)
            except CertificateError as error:
                yield f"node {node.name} would not start: {error}"


def _summary(settings: Settings) -> Iterator[tuple[str, str]]:
    yield "cluster", settings.name
    if settings.cluster_id is not None:
        joins = "; a node without data joins it" if settings.join else ""
        yield "id", settings.cluster_id + joins
    yield "queues", "any" if settings.queues is None else ", ".join(sorted(settings.queues))
    yield "tls", "off" if settings.tls is None else settings.tls.mode
    yield "api keys", "not required" if settings.auth is None else "required"
    if settings.auth is not None and (sso := settings.auth.sso) is not None:
        yield "sign-on", f"tokens of {sso.issuer} for {sso.audience}, in the header {sso.header}"
        yield "  clients", ", ".join((sso.audience, *sso.trusted_clients))
        for key in SigningKeys(settings).current:
            algorithms = ", ".join(one.algorithm_name for one in key.bound)
            yield "  key", f"{key.key_id or 'without an id'} for {algorithms}"
        for grant in sso.grants:
            who = ", ".join((*grant.groups, *grant.people))
            yield f"  {grant.role}", f"{who} in {', '.join(grant.queues) or 'all queues'}"
        if is_unconfirmed_by_entra({}, sso) and {x for g in sso.grants for x in g.people} - {"*"}:
            yield "  needs", "the optional claim xms_edov in Entra's tokens, for grants by people"
    for node in settings.nodes:
        yield "node", node.name
        yield "  http", node.http_url + _listening(node.http, node.http_bind)
        if (hosts := settings.allowed_hosts(node)) is not None:
            yield "  hosts", f"only {', '.join(('its own names', *hosts))}; see allowed_hosts"
        yield "  raft", str(node.raft) + _listening(node.raft, node.raft_bind)
        yield "  data", str(settings.data_dir(node.name))


def _listening(advertised: Address, bound: Address) -> str:
    return "" if bound == advertised else f", listening on {bound}"
