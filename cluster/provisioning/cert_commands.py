"""`timeball cert`: issues and renews node certificates, and rotates the cluster's own CA.

The commands work on the files that `[tls]` names, and never contact a node.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import click

from timeball._system.files import exists
from timeball.cluster.config import ConfigError, Settings, load_settings
from timeball.cluster.provisioning.options import (
    extra_hosts,
    ignore_secrets,
    reporting_file_errors,
    warn_if_exposed,
)
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import (
    CA_DAYS,
    NODE_DAYS,
    Authority,
    File,
    current_hosts,
    default_ca_key,
    is_issued_by,
)
from timeball.cluster.tls.pem import CertificateError

_config = click.option(
    "--config",
    required=True,
    type=click.Path(path_type=Path),
    help="The cluster's configuration file. It must have a [tls] table.",
)
_ca_key = click.option(
    "--ca-key",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The CA's private key. Default: tls.ca_file with the extension .key.",
)


@contextlib.contextmanager
def _cluster(config: Path, ca_key: Path | None) -> Iterator[tuple[Settings, Path, Path]]:
    """Yield the settings and the paths of the CA bundle and key. Report errors in one line."""
    with reporting_file_errors():
        settings = load_settings(config)
        if settings.tls is None:
            raise ConfigError(config, "tls", 'add a [tls] table; mode = "accept" keeps plain peers')
        # A rotation changes one file, and would leave the other nodes without the new CA.
        if "{node}" in settings.tls.ca_file:
            raise ConfigError(
                config, "tls.ca_file", "remove {node}: all nodes must share one CA file"
            )
        ca_file = settings.tls_files(settings.nodes[0].name).ca_file
        yield settings, ca_file, ca_key or default_ca_key(ca_file)


@click.group()
def cert() -> None:
    """Issue node certificates and rotate the certificate authority (CA)."""


@cert.command()
@_config
@click.option("--node", "names", multiple=True, metavar="NAME", help="Only this node. Repeatable.")
@extra_hosts
@click.option(
    "--days",
    type=click.IntRange(1, CA_DAYS),
    default=NODE_DAYS,
    show_default=True,
    help="Days until the certificates expire. They never outlive the CA.",
)
@_ca_key
def issue(config: Path, names: list[str], hosts: list[str], days: int, ca_key: Path | None) -> None:
    """Issue or renew node certificates, each with a new key.

    A renewed certificate keeps the host names of the one that it replaces. Running nodes load the
    new files without a restart.
    """
    with _cluster(config, ca_key) as (settings, ca_file, key_file):
        if not exists(ca_file):
            raise CertificateError(f"{ca_file} does not exist; run `timeball cert add-ca` first")
        authority = Authority.load(ca_file, key_file)
        names = list(dict.fromkeys(names or [node.name for node in settings.nodes]))
        files: list[File] = []
        for name in names:
            # Names from an earlier `--host`, such as a load balancer's, are stored nowhere else.
            kept = current_hosts(settings.tls_files(name).cert_file)
            files += authority.node_files(settings, name, [*kept, *hosts], days)
        # A certificate names its node, and peers refuse it from any other (decision 0029).
        if len({path for path, _, _ in files}) < len(files):
            raise ConfigError(
                config, "tls", "the nodes would share a file; put {node} in cert_file and key_file"
            )
        _write_keys(settings, files)
        for name in names:
            paths = settings.tls_files(name)
            expiry = pem.read_certificates(paths.cert_file)[0].not_valid_after_utc
            click.echo(f"{name}: {paths.cert_file}, {paths.key_file} (expires {expiry:%Y-%m-%d})")
            warn_if_exposed(paths.key_file)
    click.echo("Copy each pair to its node. A running node loads it without a restart.")


@cert.command("add-ca")
@_config
@_ca_key
def add_ca(config: Path, ca_key: Path | None) -> None:
    """Create a CA and add it to tls.ca_file.

    Use it for a cluster's first CA, or to start a rotation. CAs already in the file stay trusted
    until `timeball cert prune-ca`. An existing CA key is kept with the extension .old.
    """
    with _cluster(config, ca_key) as (settings, ca_file, key_file):
        trusted = pem.read_certificates(ca_file) if exists(ca_file) else []
        authority = Authority.create()
        # In this order, an interruption leaves the previous key usable.
        bundle = pem.certificates_pem([*trusted, authority.certificate])
        files = [(ca_file, bundle, pem.PUBLIC_MODE)]
        if exists(key_file):
            # A second rotation would overwrite the key of a CA that nodes may still depend on.
            if exists(_previous(key_file)):
                raise CertificateError(
                    f"{_previous(key_file)} exists, so a rotation is in progress; finish it with "
                    "`timeball cert issue` and `timeball cert prune-ca`"
                )
            old_key = pem.key_pem(pem.read_key(key_file))
            files.append((_previous(key_file), old_key, pem.PRIVATE_MODE))
        _write_keys(settings, [*files, (key_file, pem.key_pem(authority.key), pem.PRIVATE_MODE)])
    warn_if_exposed(key_file)
    click.echo(f"Added a new CA to {ca_file}; its private key is {key_file}.")
    click.echo(f"Copy {ca_file.name} to every node and client, then run `timeball cert issue`.")


@cert.command("prune-ca")
@_config
@_ca_key
def prune_ca(config: Path, ca_key: Path | None) -> None:
    """Finish a rotation: remove all CAs but the current one from tls.ca_file.

    Run it once every node uses a certificate from the current CA. It also deletes the old CA key.
    """
    with _cluster(config, ca_key) as (settings, ca_file, key_file):
        current = Authority.load(ca_file, key_file).certificate
        # Without its CA in the bundle, the other nodes and all clients would refuse such a node.
        for node in settings.nodes:
            cert_file = settings.tls_files(node.name).cert_file
            if not is_issued_by(pem.read_certificates(cert_file)[0], current):
                raise CertificateError(
                    f"{cert_file} is from an older CA, so nothing was removed; run "
                    "`timeball cert issue` and copy the new files to the nodes first"
                )
        removed = len(pem.read_certificates(ca_file)) - 1
        pem.replace_files([(ca_file, pem.certificates_pem([current]), pem.PUBLIC_MODE)])
        _previous(key_file).unlink(missing_ok=True)
    click.echo(f"Removed {removed} old CA(s) from {ca_file}. Copy it to every node and client.")


def _write_keys(settings: Settings, files: list[File]) -> None:
    pem.replace_files(files)
    with contextlib.suppress(OSError):  # the configuration may be read-only, and the keys elsewhere
        ignore_secrets(settings)


def _previous(key_file: Path) -> Path:
    return key_file.with_name(f"{key_file.name}.old")
