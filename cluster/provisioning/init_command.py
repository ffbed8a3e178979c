"""`timeball init`: writes the files of a new cluster with TLS and API keys."""

import contextlib
import errno
import os
import re
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from timeball._system.files import open_descriptor, sync
from timeball._system.processes import export_command, quote
from timeball.client.messages.key_secrets import generate_key, key_digest
from timeball.cluster.config import Address, ConfigError, Settings, parse_settings
from timeball.cluster.config.editing import node_table, quoted
from timeball.cluster.provisioning.options import (
    extra_hosts,
    ignore_secrets,
    parse_host,
    warn_if_exposed,
)
from timeball.cluster.server.command_errors import warn
from timeball.cluster.tls.authority import File, certificate_files
from timeball.cluster.tls.pem import PRIVATE_MODE, PUBLIC_MODE

_LOCAL_NODES = [(name, "127.0.0.1") for name in "abc"]
_MAX_NODES = 5
_OPTION_OF_KEY = {"name": "--name", "nodes": "--node", "process": "--data-dir"}
# It is always shown, because the nodes often run on other machines than this command.
_INSTALL = """\
For production on Linux, first install the compiled build, which needs much less CPU time.
Build its wheel into a directory `wheels`, as docs/install.md shows, and run on each machine:
  pip install --no-index --no-deps --force-reinstall --find-links wheels timeball
  pip install -c wheels/constraints.txt 'timeball[server]'
"""

CONFIG_FILE = "timeball.toml"
ADMIN_KEY_FILE = "admin.key"
RAFT_PORT_OFFSET = 100


def _parse_nodes(_context: object, _option: object, values: list[str]) -> list[tuple[str, str]]:
    nodes = []
    for value in values:
        name, equals, host = value.partition("=")
        if not equals or "=" in host:
            raise click.BadParameter(
                f"{value!r} is not NAME=HOST; give one per node, as in "
                "--node a=10.0.0.1 --node b=10.0.0.2 --node c=10.0.0.3"
            )
        nodes.append((name.strip(), parse_host(host)))
    return nodes


@click.command()
@click.argument(
    "directory",
    metavar="[DIR]",
    default="timeball-cluster",
    type=click.Path(path_type=Path, file_okay=False),
)
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="NAME=HOST",
    callback=_parse_nodes,
    help="A node's name, and the DNS name or IP address that others reach it at. "
    "Give 1, 3 or 5 nodes. Default: one node, a, on 127.0.0.1.",
)
@click.option("--local", is_flag=True, help="Use three nodes a, b and c on 127.0.0.1.")
@click.option(
    "--base-port",
    type=click.IntRange(1, 65536 - RAFT_PORT_OFFSET - _MAX_NODES),
    default=7001,
    show_default=True,
    help=f"HTTP port; the Raft port is {RAFT_PORT_OFFSET} higher. "
    "Nodes on the same host get consecutive ports.",
)
@click.option("--name", default="timeball", show_default=True, help="Name of the cluster.")
@click.option(
    "--data-dir",
    default="data/{node}",
    show_default=True,
    metavar="PATH",
    help="Each node's data directory, relative to DIR. {node} stands for the node's name.",
)
@extra_hosts
def init(
    directory: Path,
    nodes: list[tuple[str, str]],
    local: bool,
    base_port: int,
    name: str,
    data_dir: str,
    hosts: list[str],
) -> None:
    """Write the files of a new secure cluster to DIR (default: timeball-cluster).

    These are timeball.toml, a certificate authority (ca.pem, ca.key), a certificate and key for
    each node (certs/), and the first API key (admin.key). No existing file is overwritten. The keys
    and the data are added to DIR/.gitignore.

    One node is enough to start with: `timeball cluster add` adds more while it runs.
    """
    if local and nodes:
        raise click.UsageError("give either --local, or --node NAME=HOST for each node")
    try:
        settings = create_cluster_directory(
            directory,
            name,
            nodes or (_LOCAL_NODES if local else _LOCAL_NODES[:1]),
            base_port=base_port,
            data_dir=data_dir,
            hosts=hosts,
        )
    except ConfigError as error:
        # The error names a key of a file that the user has not written, so it is given as an
        # option.
        option = _OPTION_OF_KEY.get(re.split(r"\W", error.field)[0])
        raise click.BadParameter(error.detail, param_hint=option) from error
    except FileExistsError as error:
        raise click.UsageError(
            f"{error.filename} already exists, so nothing was written; choose another directory"
        ) from error
    except OSError as error:
        raise click.ClickException(
            f"cannot write {error.filename or directory}: {error.strerror}; nothing was written"
        ) from error
    click.echo(_next_steps(settings))
    warn_if_exposed(settings.path.with_name(ADMIN_KEY_FILE))
    for warning in settings.warnings:
        warn(warning)


def _next_steps(settings: Settings) -> str:
    directory = settings.path.parent
    local = all(node.http.is_loopback for node in settings.nodes)
    start = (
        "Start each node in a terminal of its own:"
        if local
        else "Copy timeball.toml, ca.pem, certs/NAME.pem and certs/NAME.key to each node's\n"
        "machine. Keep ca.key and admin.key private; no node needs them. Then start each node:"
    )
    if len(settings.nodes) == 1:
        start = start.replace(" in a terminal of its own", "").replace("each node", "the node")
    config = quote(str(settings.path)) if local else settings.path.name
    urls = ",".join(node.http_url for node in settings.nodes)
    return "\n".join(
        [
            f"Wrote the configuration, certificates and admin key to {directory}",
            "",
            _INSTALL,
            start,
            *(f"  timeball server --config {config} --node {node.name}" for node in settings.nodes),
            "",
            "Connect as the administrator:",
            f"  {export_command('TIMEBALL_URLS', urls)}",
            f"  {export_command('TIMEBALL_CA_FILE', str(directory / 'ca.pem'))}",
            f"  {export_command('TIMEBALL_API_KEY_FILE', str(directory / ADMIN_KEY_FILE))}",
            "  timeball cluster",
            "  timeball ui",
            *_growth_steps(settings),
        ]
    )


def _growth_steps(settings: Settings) -> list[str]:
    if len(settings.nodes) > 1:
        return []
    (node,) = settings.nodes
    lines = [
        "One node survives a crash or a restart, but not the loss of its disk. Take backups, and",
        "when you need redundancy, add two nodes while it runs:",
        "  timeball cluster add NAME --raft HOST:7101 --http HOST:7001",
    ]
    if node.http.is_loopback:
        lines += [
            "Only this machine can reach the node. Before other machines connect, give it a DNS",
            f"name or IP address, with `timeball init --node {node.name}=HOST` or, with a restart:",
            f"  timeball cluster move {node.name} --raft HOST:{node.raft.port} "
            f"--http HOST:{node.http.port}",
        ]
    return ["", *lines]


def create_cluster_directory(
    directory: Path,
    name: str,
    nodes: Sequence[tuple[str, str]],
    *,
    base_port: int,
    data_dir: str,
    hosts: Sequence[str] = (),
) -> Settings:
    """Write all files of a new cluster, or none, and return its settings.

    Args:
        nodes: The name and host of each node. Nodes on one host get consecutive ports.
        base_port: The HTTP port of the first node on each host.
        hosts: Further host names for every certificate, such as a load balancer's.

    Raises:
        ConfigError: The arguments make an invalid configuration.
        FileExistsError: One of the files exists. Nothing is ever overwritten.
        OSError: A file cannot be written.
    """
    admin_key = generate_key()
    text = _config_text(name, nodes, base_port, data_dir, admin_key=admin_key)
    # The node's own parser checks the arguments, before any file is written.
    settings = parse_settings(text, directory / CONFIG_FILE)
    # The configuration comes last: even after a kill, a directory that has it is complete.
    _create_all(
        [
            *certificate_files(settings, hosts),
            (settings.path.with_name(ADMIN_KEY_FILE), f"{admin_key}\n".encode(), PRIVATE_MODE),
            (settings.path, text.encode(), PUBLIC_MODE),
        ],
        then=lambda: ignore_secrets(settings),
    )
    return settings


def _config_text(
    name: str, nodes: Sequence[tuple[str, str]], base_port: int, data_dir: str, admin_key: str
) -> str:
    lines = [
        "# Every node uses this file. It holds no secret. Paths are relative to it.",
        f"name = {quoted(name)}",
    ]
    # Nodes on different hosts use the same ports. DNS names ignore case.
    on_host: Counter[str] = Counter()
    for node, host in nodes:
        http = Address(host, base_port + on_host[host.lower()])
        raft = Address(host, http.port + RAFT_PORT_OFFSET)
        on_host[host.lower()] += 1
        lines += ["", node_table(node, raft, http).rstrip()]
    lines += ["", "[process]", f"data_dir = {quoted(data_dir)}"]
    # A name may have only IPv6 addresses, and may not resolve here, or not yet.
    addresses = [Address(host, base_port) for _, host in nodes]
    if any(address.is_name and not address.is_loopback for address in addresses):
        lines.append("dual_stack = true")
    return "\n".join(lines) + (
        f"""

[tls]
ca_file = "ca.pem"
cert_file = "certs/{{node}}.pem"
key_file = "certs/{{node}}.key"

[auth]
enabled = true

# The key in {ADMIN_KEY_FILE}. Create further keys with `timeball apikey create`.
[[auth.keys]]
name = "admin"
role = "admin"
sha256 = "{key_digest(admin_key).hex()}"
"""
    )


def _create_all(files: Sequence[File], then: Callable[[], None]) -> None:
    """Create new files and their directories, and call `then`. Remove them on any failure."""
    # In reverse, the error names the configuration if that exists. `lexists` also sees a broken
    # link, which `O_EXCL` would refuse.
    for path, _, _ in reversed(files):
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
    with contextlib.ExitStack() as undo:
        for path, content, mode in files:
            for parent in reversed(path.parents):
                if not parent.exists():
                    parent.mkdir(0o755)
                    undo.callback(parent.rmdir)
            # The mode is set at creation, so that a key is never readable by others.
            descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
            with open(descriptor, "wb") as file:
                undo.callback(path.unlink)
                file.write(content)
                file.flush()
                sync(file.fileno())
        then()
        undo.pop_all()
