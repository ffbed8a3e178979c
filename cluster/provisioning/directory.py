"""Builds the directory of a new secure cluster: configuration, certificates and admin key."""

from __future__ import annotations

import contextlib
import errno
import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from timeball.client.messages.key_secrets import generate_key, key_digest
from timeball.cluster.config import Address, Settings, parse_settings
from timeball.cluster.config.editing import node_table, quoted
from timeball.cluster.tls.authority import File, certificate_files
from timeball.cluster.tls.pem import PRIVATE_MODE, PUBLIC_MODE

CONFIG_FILE = "timeball.toml"
ADMIN_KEY_FILE = "admin.key"
RAFT_PORT_OFFSET = 100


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
    text = _config_text(name, nodes, base_port, data_dir, admin_key)
    settings = parse_settings(text, directory / CONFIG_FILE)
    # The configuration comes last: even after a kill, a directory that has it is complete.
    _create_all(
        [
            *certificate_files(settings, hosts),
            (settings.path.with_name(ADMIN_KEY_FILE), f"{admin_key}\n".encode(), PRIVATE_MODE),
            (settings.path, text.encode(), PUBLIC_MODE),
        ]
    )
    return settings


def _config_text(
    name: str, nodes: Sequence[tuple[str, str]], base_port: int, data_dir: str, admin_key: str
) -> str:
    lines = [
        "# Every node uses this file. It holds no secret. Paths are relative to it.",
        f"name = {quoted(name)}",
    ]
    on_host: Counter[str] = Counter()
    for node, host in nodes:
        http = Address(host, base_port + on_host[host.lower()])
        raft = Address(host, http.port + RAFT_PORT_OFFSET)
        on_host[host.lower()] += 1
        lines += ["", node_table(node, raft, http).rstrip()]
    return "\n".join(lines) + (
        f"""

[process]
data_dir = {quoted(data_dir)}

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


def _create_all(files: Sequence[File]) -> None:
    """Create new files and their directories, and remove them all again on any failure."""
    for path, _, _ in reversed(files):
        if os.path.lexists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
    with contextlib.ExitStack() as undo:
        for path, content, mode in files:
            for parent in reversed(path.parents):
                if not parent.exists():
                    parent.mkdir(0o755)
                    undo.callback(parent.rmdir)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                undo.callback(path.unlink)
                file.write(content)
                file.flush()
                os.fsync(file.fileno())
        undo.pop_all()
