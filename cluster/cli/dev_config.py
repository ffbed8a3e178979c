"""Chooses the ports of `timeball dev`, and writes them to its configuration once they are free.

It never moves to other ports unasked: programs that already run would still use the default ones,
and so send their jobs to another project's cluster.
"""

import re
from collections.abc import Iterable
from pathlib import Path

from timeball.client.runtime.dev_ports import DEV_DIRECTORY
from timeball.cluster.config import Settings, load_settings
from timeball.cluster.dev.local_cluster import LOOPBACK, PORTS, port_problem, write_config
from timeball.cluster.raft.errors import Misconfigured
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.server.command_errors import CommandFailed
from timeball.cluster.server.exit_codes import EXIT_CONFIG

NODES = ("a", "b", "c")
HTTP_PORT = 7001
RAFT_PORT_OFFSET = 100
MAX_BASE_PORT = 65535 - RAFT_PORT_OFFSET - len(NODES)
_PORT_STEP = 10


def prepare_config(config: Path, base_port: int | None) -> None:
    """Create the file, or move its nodes to `base_port`. Raises CommandFailed before any change.

    Git ignores the directory if it is new or the default one. Another may hold the user's files.
    """
    data = config.parent
    default = next((each for each in (data, data.parent) if each.name == DEV_DIRECTORY), None)
    own = default or (None if data.exists() else data)
    _choose_ports(config, base_port)
    if own is not None and not (own / ".gitignore").exists():
        (own / ".gitignore").write_text("*\n", "ascii")


def _choose_ports(config: Path, base_port: int | None) -> None:
    wanted = _ports(base_port or HTTP_PORT)
    http_ports = wanted[: len(NODES)]
    raft_ports = wanted[len(NODES) :]
    if not config.exists():
        _require_free(wanted)
        write_config(config, http_ports=http_ports, raft_ports=raft_ports, names=NODES)
        return
    settings = load_settings(config)
    # This comes before the ports, or the user's own cluster would be reported as another's.
    _require_stopped(settings)
    ports = [node.http.port for node in settings.nodes]
    # Once the members have changed, the log holds their addresses.
    stays = base_port is None or settings.join or ports == http_ports
    ports += [node.raft.port for node in settings.nodes]
    text = config.read_text("utf-8")
    # The text is edited in place, so that the user's other settings and comments stay.
    address = re.compile(rf'(?<="{LOOPBACK}:)\d+(?=")')
    written = set(map(int, address.findall(text)))
    can_move = not settings.join and len(ports) == len(wanted) and written.issuperset(ports)
    if stays:
        _require_free([port for port in ports if port in written], can_move)
    elif can_move:
        _require_free(wanted)
        # All ports are replaced in one pass, because the new ones may overlap the old.
        moved = dict(zip(map(str, ports), map(str, wanted), strict=True))
        config.write_text(address.sub(lambda port: moved.get(port[0], port[0]), text), "utf-8")
    else:
        detail = (
            f"the nodes in {config} were edited; change their ports there, not with --base-port"
        )
        raise CommandFailed(detail, EXIT_CONFIG)


def urls_at(base_port: int) -> list[str]:
    """Return the URLs of a development cluster."""
    return [f"http://{LOOPBACK}:{port}" for port in _ports(base_port)[: len(NODES)]]


def _ports(base_port: int) -> list[int]:
    """List the HTTP ports, and then the Raft ports."""
    starts = (base_port, base_port + RAFT_PORT_OFFSET)
    return [start + place for start in starts for place in range(len(NODES))]


def _first_problem(ports: Iterable[int]) -> str:
    return next(filter(None, (port_problem(LOOPBACK, port) for port in ports)), "")


def _require_free(ports: list[int], can_move: bool = True) -> None:
    if not (problem := _first_problem(ports)):
        return
    bases = (*range(ports[0] + _PORT_STEP, MAX_BASE_PORT, _PORT_STEP), *PORTS)
    for base in (base for base in bases if not _first_problem(_ports(base))):
        problem += (
            ". If another project's `timeball dev` has it, this project's jobs would go there. "
            f"Stop that one, or pass `--base-port {base}`{'' if can_move else ' and a new --data'}."
            f" Programs in other directories then need TIMEBALL_URLS={','.join(urls_at(base))}"
        )
        break
    raise CommandFailed(problem, EXIT_CONFIG)


def _require_stopped(settings: Settings) -> None:
    for node in settings.nodes:
        directory = settings.data_dir(node.name)
        if directory.is_dir():
            try:
                RealDisk().lock(directory).close()
            except Misconfigured:
                raise CommandFailed(
                    f"the cluster of {settings.path} is already running, at {node.http_url}; use "
                    "it, stop it, or pass another --data",
                    EXIT_CONFIG,
                ) from None
