"""A real HAProxy between the clients of a chaos run and its nodes.

It has the defaults of Debian's package, which are harder on leases than `configs/haproxy.cfg`: it
resets connections after it has read a response, and hides that a client has left.
"""

import asyncio
import signal
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from timeball.cluster.config import Settings
from timeball.cluster.dev.local_cluster import LOOPBACK, POLL_S, START_S, NodeFailed, free_ports
from timeball.cluster.dev.timeouts import waiting_for
from timeball.cluster.tls.pem import PRIVATE_MODE

RELOAD_EVERY_S = 7.0
_DEFAULTS = """\
global
    maxconn 4000
defaults
    mode http
    timeout connect 5000
    timeout client 50000
    timeout server 50000
    option httpchk GET /readyz
"""


class HaProxy:
    """Listens on one port for each node, and on one that balances over all of them."""

    def __init__(self, program: Path, directory: Path) -> None:
        self._program = program
        self._directory = directory
        self._log = directory / "haproxy.log"
        self._process: asyncio.subprocess.Process | None = None
        self.url = ""
        self.urls_by_node: dict[str, str] = {}

    async def start(self, settings: Settings, targets: Mapping[str, str]) -> None:
        """Start it in front of these URLs, by their nodes' names. Raises `NodeFailed`."""
        config = self._directory / "haproxy.cfg"
        config.write_text(self._configure(settings, targets), "utf-8")
        with self._log.open("wb") as log:
            # `-W` starts a master process, which keeps its id and reloads on SIGUSR2.
            self._process = await asyncio.create_subprocess_exec(
                self._program, "-W", "-f", config, stdout=log, stderr=log
            )
        async with waiting_for("HAProxy to listen", START_S):
            while not await self._is_listening():
                # This raises with HAProxy's log if it has exited, as for a bad configuration.
                self._running_process()
                await asyncio.sleep(POLL_S)

    async def reload_until(self, stop: asyncio.Event) -> None:
        """Reload it again and again, as after a change of its file."""
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(stop.wait(), RELOAD_EVERY_S)
                return
            self._running_process().send_signal(signal.SIGUSR2)

    async def close(self) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.terminate()
            await self._process.wait()

    def _configure(self, settings: Settings, targets: Mapping[str, str]) -> str:
        """Choose the ports, and return the text of the configuration."""
        first = settings.nodes[0]
        scheme = urlsplit(first.http_url).scheme
        front_tls = back_tls = ""
        if scheme == "https":
            files = settings.tls_files(first.name)
            # HAProxy's `crt` takes the certificate and its key from one file.
            bundle = self._directory / "haproxy.pem"
            # The file gets its mode before the private key is written to it.
            bundle.touch(PRIVATE_MODE)
            bundle.write_bytes(files.cert_file.read_bytes() + files.key_file.read_bytes())
            front_tls = f"ssl crt '{bundle}'"
            back_tls = f"ssl ca-file '{files.ca_file}'"
        servers = {
            name: f"server {name} {urlsplit(url).netloc} {back_tls}"
            for name, url in targets.items()
        }
        shared_port, *ports = free_ports(1 + len(servers))
        self.url = f"{scheme}://{LOOPBACK}:{shared_port}"
        lines = ["listen all", f"bind {LOOPBACK}:{shared_port} {front_tls}"]
        lines += [f"{server} check" for server in servers.values()]
        for (name, server), port in zip(servers.items(), ports, strict=True):
            self.urls_by_node[name] = f"{scheme}://{LOOPBACK}:{port}"
            # Sidecars, repeaters and status readers must each reach one particular node.
            lines += [f"listen only-{name}", f"bind {LOOPBACK}:{port} {front_tls}", server]
        return _DEFAULTS + "\n".join(lines) + "\n"

    async def _is_listening(self) -> bool:
        try:
            _, writer = await asyncio.open_connection(LOOPBACK, urlsplit(self.url).port)
        except OSError:
            return False
        writer.close()
        return True

    def _running_process(self) -> asyncio.subprocess.Process:
        assert self._process is not None, "start() comes first"
        if self._process.returncode is not None:
            raise NodeFailed("haproxy", self._process.returncode, self._log.read_text("utf-8"))
        return self._process
