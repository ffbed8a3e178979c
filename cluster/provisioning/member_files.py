"""The file side of `timeball cluster add`, `move` and `remove`: configuration and certificates.

Those commands belong to the client, which must not import the server. They reach this module
through the hidden command `timeball config set-members` (decision 0007).
"""

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from shlex import join, quote
from typing import Any

import click

from timeball._system.files import exists
from timeball.client.messages import Membership, MemberView
from timeball.client.messages.validation import decode_text
from timeball.cluster.config import ConfigError, Settings, load_settings
from timeball.cluster.config.address import parse_address
from timeball.cluster.config.editing import Addresses, with_members
from timeball.cluster.config.environment import REFERENCE
from timeball.cluster.provisioning.options import parse_host, reporting_file_errors, warn_if_exposed
from timeball.cluster.server.command_errors import warn
from timeball.cluster.tls import pem
from timeball.cluster.tls.authority import Authority, current_hosts, default_ca_key
from timeball.cluster.tls.credentials import load_credentials
from timeball.cluster.tls.identity import host_name
from timeball.cluster.tls.pem import CertificateError


@click.command("set-members", hidden=True)
def set_members(*, prepare: bool | None = None, **arguments: Any) -> str | None:
    """Call `prepare_files` or `update_config` for a command of the client."""
    if prepare is None:
        raise click.UsageError("use `timeball cluster update-config`")
    with reporting_file_errors():
        return (prepare_files if prepare else update_config)(**arguments)


def prepare_files(
    path: Path,
    membership: Membership,
    planned: MemberView | None = None,
    ca_key: Path | None = None,
    hosts: Sequence[str] = (),
) -> None:
    """Check that `update_config` will work, and issue the certificate of a new or moved member.

    This runs before the cluster changes, so that a problem with the files leaves it as it was.
    Raises ConfigError, CertificateError, OSError, or click.UsageError for unusable addresses.
    """
    before = load_settings(path)
    members = _addresses(membership.members)
    # After an interrupted move of the only node, the file has none of the cluster's addresses.
    resumed = [planned] == membership.members and [one.name for one in before.nodes] == [*members]
    _check_same_cluster(before, membership, by_address=not resumed)
    # The file is replaced by a rename beside its real path, so the directory decides.
    if not os.access(path.resolve().parent, os.W_OK):
        raise ConfigError(path, "", "this user cannot write to its directory")
    if planned is not None:
        is_new = planned.name not in members
        members |= _addresses([planned])
        _check_reachable(members, planned.name, is_new=is_new)
    try:
        _, after = with_members(_read(path), before, membership.cluster_id, members)
    except ConfigError as error:
        # A single node on loopback needs no secret and no keys. It reads them only when it starts.
        if error.field not in ("secret", "auth"):
            raise
        detail = f"{error.detail}; then restart the running node, and repeat this command"
        raise ConfigError(path, error.field, detail) from error
    if planned is not None and after.tls is not None:
        extra = [parse_host(host) for host in hosts]
        # The other nodes refuse the certificates that a removed node of this name had.
        renew = planned.name in membership.removed
        _provide_certificate(after, planned.name, ca_key, extra, renew=renew and is_new)


def update_config(path: Path, membership: Membership, node: str | None = None) -> str:
    """Write the members into the configuration file. Return how to start `node`, if given."""
    old_text = _read(path)
    members = _addresses(membership.members)
    text, after = with_members(old_text, load_settings(path), membership.cluster_id, members)
    if text != old_text:
        # The file keeps its present mode. This one applies only to a new file.
        pem.replace_files([(path, text.encode(), pem.PRIVATE_MODE)])
    return "" if node is None else _start_steps(after, node, text)


def _read(path: Path) -> str:
    return decode_text(path.read_bytes())


def _addresses(members: Sequence[MemberView]) -> dict[str, Addresses]:
    try:
        return {one.name: (parse_address(one.raft), parse_address(one.http)) for one in members}
    except ValueError as error:
        raise click.UsageError(str(error)) from None


def _check_same_cluster(settings: Settings, membership: Membership, *, by_address: bool) -> None:
    """Two clusters with the same names have the same id, so an address must match too."""
    members = _addresses(membership.members)
    if settings.name != membership.cluster:
        reason = f"it is for the cluster {settings.name!r}, not {membership.cluster!r}"
    elif settings.cluster_id not in (None, membership.cluster_id):
        reason = f"its cluster_id is not {membership.cluster_id}"
    elif by_address and not any(
        {one.raft, one.http} & set(members.get(one.name, ())) for one in settings.nodes
    ):
        example = membership.members[0]
        reason = f"it lists none of the members, such as {example.name} at {example.raft}"
    else:
        return
    detail = f"this is not the file of the cluster at --url: {reason}; check --config and --url"
    raise ConfigError(settings.path, "", detail)


def _check_reachable(members: Mapping[str, Addresses], node: str, *, is_new: bool) -> None:
    """Refuse addresses with which a node and the others could not connect to each other."""
    for address in members[node]:
        if address.is_wildcard:
            raise click.UsageError(f"{address} means all interfaces; give an address to connect to")
        parse_host(address.host)
    if not is_new:
        return  # nodes leave loopback one at a time
    others = {name: addresses for name, addresses in members.items() if name != node}
    local = [name for name, pair in others.items() if any(one.is_loopback for one in pair)]
    if local and not any(address.is_loopback for address in members[node]):
        raft, http = members[local[0]]
        raise click.UsageError(
            f"node {local[0]} listens only on loopback ({raft}, {http}), so a node on another "
            "machine cannot reach it. First give it its machine's DNS name or IP address, with "
            f"`timeball cluster move {local[0]} --raft HOST:{raft.port} --http HOST:{http.port}`"
        )
    # If all other nodes share one machine, the new one may be on it too.
    machines = {raft.host for raft, _ in others.values() if not raft.is_loopback}
    if len(machines) > 1 and any(address.is_loopback for address in members[node]):
        raise click.UsageError(
            "nodes on other machines cannot reach a loopback address; give the DNS name or IP "
            f"address of node {node}'s machine"
        )


def _provide_certificate(
    settings: Settings, node: str, ca_key: Path | None, hosts: Sequence[str], *, renew: bool
) -> None:
    """Issue the node's certificate, unless it has one that is valid for its addresses."""
    files = settings.tls_files(node)
    own = settings.node(node)
    key_file = ca_key or default_ca_key(files.ca_file)
    kept = current_hosts(files.cert_file)
    wanted = {host_name(host) for host in hosts}
    try:
        load_credentials(settings, node)
        problem = None if wanted <= set(map(host_name, kept)) else "it lacks a --host"
    except CertificateError as error:
        problem = str(error)
    if problem is None and not renew:
        return
    if problem is None and not exists(key_file):
        warn(
            f"an earlier node {node} was removed, so the other nodes refuse "
            f"{files.cert_file} unless its validity began after that."
        )
        return
    if not exists(key_file):
        raise CertificateError(
            f"node {node} needs a certificate ({problem}), but the CA's key {key_file} does not "
            "exist. Pass --ca-key, or have your own CA issue a certificate for "
            f"{' and '.join(sorted({own.raft.host, own.http.host}))} and save it as "
            f"{files.cert_file} and {files.key_file}"
        )
    for other in settings.nodes:
        theirs = settings.tls_files(other.name)
        shared = {theirs.cert_file, theirs.key_file} & {files.cert_file, files.key_file}
        if other.name != node and shared:
            detail = "the nodes would share a file; put {node} in cert_file and key_file"
            raise ConfigError(settings.path, "tls", detail)
    authority = Authority.load(files.ca_file, key_file)
    # The certificate of a removed node may name another machine, so its hosts are not kept.
    inherited = kept if kept and not renew else _shared_hosts(settings, node)
    pem.replace_files(authority.node_files(settings, node, [*inherited, *hosts]))
    warn_if_exposed(settings.tls_files(node).key_file)


def _shared_hosts(settings: Settings, node: str) -> list[str]:
    """Return the names that all other certificates have, such as a load balancer's."""
    others = [one for one in settings.nodes if one.name != node]
    listed = [set(current_hosts(settings.tls_files(one.name).cert_file)) for one in others]
    own = {str(host_name(address.host).value) for one in others for address in (one.raft, one.http)}
    present = [hosts for hosts in listed if hosts]
    return sorted(set.intersection(*present) - own) if present else []


def _start_steps(settings: Settings, node: str, text: str) -> str:
    own = settings.node(node)
    directory = settings.path.parent
    if own.raft.is_loopback:
        return f"  timeball server --config {quote(str(settings.path))} --node {node}"
    files = list(dict.fromkeys(_needed_files(settings, node)))
    # Only these keep their paths relative to the configuration when they are unpacked.
    inside = [file for file in files if file.is_relative_to(directory) and ".." not in file.parts]
    names = [file.relative_to(directory).as_posix() for file in inside]
    lines = [
        f"  # Here: copy its files to {own.raft.host}. No node needs the CA's key or an API key.",
        f"  tar -C {quote(str(directory))} -cf - {join(names)} |",
        f"    ssh {own.raft.host} 'mkdir -p timeball-cluster && tar -C timeball-cluster -xf -'",
        *(f"  # Also copy {file}, which the file names." for file in files if file not in inside),
        f"  # On {own.raft.host}:",
    ]
    keys = "\n".join(line for line in text.splitlines() if not line.lstrip().startswith("#"))
    if names := sorted({found["name"] for found in REFERENCE.finditer(keys)}):
        lines.append(f"  # Set {', '.join(names)} as on the other nodes.")
    config = quote(f"timeball-cluster/{settings.path.name}")
    return "\n".join([*lines, f"  timeball server --config {config} --node {node}"])


def _needed_files(settings: Settings, node: str) -> Iterator[Path]:
    yield settings.path
    if settings.secret_file is not None:
        yield settings.secret_file
    if settings.tls is not None:
        yield from settings.tls_files(node)
