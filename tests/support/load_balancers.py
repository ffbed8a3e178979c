"""Debian's HAProxy and nginx in front of a test's cluster, with our files or Debian's defaults."""

import asyncio
import contextlib
import re
import signal
from pathlib import Path

import aiohttp

from support.api_keys import READER
from support.certificates import loopback_bundle, shared_ca_file
from support.programs import PROGRAMS, program
from timeball.cluster.dev.local_cluster import LOOPBACK, free_ports

CONFIGS = Path(__file__).resolve().parents[2] / "configs"
NGINX_MAIN = """
daemon off; user root; pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    include timeball.conf;
}
"""
SIMPLEST_LISTENER = """
listen timeball
    bind :443 ssl crt /etc/ssl/private/jobs.example.com.pem
    option httpchk GET /readyz
    default-server ssl ca-file /etc/timeball/ca.pem
    server a tb-a:7001 check
    server b tb-b:7001 check
    server c tb-c:7001 check
"""


class LoadBalancer:
    """`kind` is "haproxy" or "nginx" for the files in configs/, or "debian-haproxy".

    `edits` maps text of the file to its replacement. `launcher` is a prefix of the command.
    """

    def __init__(self, kind, cluster, directory, *, edits=None, launcher=()):
        self._edits = edits or {}
        self._launcher = launcher
        self._kind = kind
        self._cluster = cluster
        self._directory = directory
        (self._port,) = free_ports(1)
        self.log = directory / "balancer.log"
        """Its output. The lines that HAProxy sends to syslog begin with a level, such as `<0>`."""
        self.url = f"https://{LOOPBACK}:{self._port}"

    async def __aenter__(self):
        (self._directory / "front.pem").write_bytes(loopback_bundle(self._cluster.settings))
        command = self._nginx() if self._kind == "nginx" else self._haproxy()
        with self.log.open("ab") as log:
            command = (*self._launcher, *command)
            # Linux shares the CPUs among sessions. In that of the nodes and of all other tests,
            # a busy load balancer waits for seconds, and leases expire.
            self._process = await asyncio.create_subprocess_exec(
                *command, stdout=log, stderr=log, start_new_session=True
            )
        try:
            await asyncio.wait_for(self._wait_until_ready(), 30)
        except BaseException:
            await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *_):
        if self._process.returncode is None:
            self._process.terminate()
        await self._process.wait()

    def reload(self):
        self._process.send_signal(signal.SIGHUP if self._kind == "nginx" else signal.SIGUSR2)

    async def _wait_until_ready(self):
        async with READER.session() as session:
            while True:
                assert self._process.returncode is None, self.log.read_text()
                with contextlib.suppress(aiohttp.ClientError):
                    async with session.get(f"{self.url}/readyz") as response:
                        # HAProxy's master ignores a reload until it has logged that.
                        is_up = self._kind == "nginx" or "Loading success" in self.log.read_text()
                        if response.ok and is_up:
                            return
                await asyncio.sleep(0.05)

    def _haproxy(self):
        executable = program("haproxy")
        text = (CONFIGS / "haproxy.cfg").read_text()
        if self._kind == "debian-haproxy":
            debian = (PROGRAMS["haproxy"][0].directory / "etc/haproxy/haproxy.cfg").read_text()
            text = debian[debian.index("\ndefaults") :] + SIMPLEST_LISTENER
        # These need the installed package.
        text = re.sub(r"(?m)^\s*(user|group|errorfile)\s.*\n", "", text)
        text = text.replace("log /dev/log", "log stdout format short")
        text = text.replace("abns@timeball", f"abns@timeball-{self._port}")  # tests run in parallel
        return executable, "-W", "-f", self._write("haproxy.cfg", text)

    def _nginx(self):
        text = (CONFIGS / "nginx.conf").read_text()
        for number, name in enumerate("abc", 1):
            text = text.replace(f"192.0.2.{number}:7001", f"tb-{name}:7001")
        assert "192.0.2." not in text
        self._write("timeball.conf", text)
        self._write("nginx.conf", NGINX_MAIN)
        return program("nginx"), "-p", self._directory, "-c", "nginx.conf", "-e", "stderr"

    def _write(self, name, text):
        """Change addresses and paths, and follow the comments for nodes without TLS."""
        for old, new in self._edits.items():
            text = text.replace(old, new)
        if self._cluster.ca_file is None:
            text = re.sub(r"(?m)^ *(default-server ssl|proxy_ssl).*\n", "", text)
            text = text.replace("https://timeball", "http://timeball")
        text = re.sub(r":?443 ssl", f"{LOOPBACK}:{self._port} ssl", text)
        for node in self._cluster.settings.nodes:
            text = text.replace(f"tb-{node.name}:7001", str(node.http))
        for absent in set(re.findall(r"tb-(\w):7001", text)):  # from a smaller cluster
            text = re.sub(rf"(?m)^.*(tb-{absent}:7001|(leader|ready)/{absent}).*\n", "", text)
        text = text.replace("/etc/timeball/ca.pem", f'"{shared_ca_file()}"')
        text = text.replace("/etc/ssl/private/jobs.example.com", str(self._directory / "front"))
        (self._directory / name).write_text(text)
        return self._directory / name
