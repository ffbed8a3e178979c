"""Object stores that a test can take down: a directory, and SeaweedFS as an S3 server."""

import asyncio
import json
import os
import shutil
import threading
import time
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from support.programs import program
from timeball.client.store.copies import entry_of
from timeball.client.store.objects import Store
from timeball.cluster.dev.local_cluster import free_ports

KEY, SECRET = "test-user", "not-a-secret"


class DirectoryStore:
    """While it is down, a file is in the directory's place."""

    def __init__(self, directory: Path, keep: str = "1d") -> None:
        self.root = directory / "store"
        self.root.mkdir()
        self.url = f"{self.root.as_uri()}?keep={keep}"

    async def start(self) -> None:
        if self.root.is_file():
            self.root.unlink()
            self.root.with_name("away").rename(self.root)

    async def remove(self) -> None:
        await self.start()
        shutil.rmtree(self.root)

    async def kill(self) -> None:
        self.root.rename(self.root.with_name("away"))
        self.root.touch()


class S3Store:
    """It listens on loopback only. Its URL has the endpoint and the credentials."""

    def __init__(self, directory: Path, keep: str = "1d") -> None:
        self.root = directory / "weed"
        self.root.mkdir()
        self._process = None
        names = [f"{x}.port{y}" for x in ("master", "volume", "filer", "s3") for y in ("", ".grpc")]
        self._ports = dict(zip(names, free_ports(len(names)), strict=True))
        self.port = self._ports["s3.port"]
        self.url = (
            f"s3://values/app?keep={keep}&endpoint=http://127.0.0.1:{self._ports['s3.port']}"
            f"&region=us-east-1&access_key_id={KEY}&secret_access_key={SECRET}"
        )

    async def start(self) -> None:
        credentials = [{"accessKey": KEY, "secretKey": SECRET}]
        user = {"name": KEY, "credentials": credentials, "actions": ["Admin", "Read", "Write"]}
        (self.root / "s3.json").write_text(json.dumps({"identities": [user]}))
        with (self.root / "log").open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(program("weed"), "server", "-s3", "-s3.config=s3.json", "-dir=."),
                *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
                *("-s3.port.iceberg=0", "-master.volumeSizeLimitMB=1024", "-volume.max=100"),
                *("-master.electionTimeout=1s", "-volume.minFreeSpace=0"),
                *(f"-{name}={port}" for name, port in self._ports.items()),
                cwd=self.root,
                env={"HOME": str(self.root), "PATH": os.defpath},
                stdout=log,
                stderr=log,
            )
        backend = Store(self.url).backend
        async with asyncio.timeout(90):
            while self._process.returncode is None:
                try:  # the first write creates the bucket
                    return await asyncio.to_thread(backend.put, "ready", memoryview(b"yes"))
                except OSError:
                    await asyncio.sleep(0.3)
        raise AssertionError((self.root / "log").read_text()[-2_000:])

    async def kill(self) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self._process.wait()

    async def remove(self) -> None:
        await self.kill()
        shutil.rmtree(self.root)


class FaultyProxy(ThreadingHTTPServer):
    """A proxy on loopback in front of an S3 server.

    `fault` gets each request's method and size. It returns None, a status, "stall" or "slow".
    """

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), _ProxyHandler)
        self.target, self.closed = port, threading.Event()
        self.fault = lambda _method, _size: None
        self.put_headers = []
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def server_close(self) -> None:
        self.closed.set()
        self.shutdown()
        super().server_close()

    def handle_error(self, *_) -> None:
        """Clients hang up on stalled requests."""


class _ProxyHandler(BaseHTTPRequestHandler):
    def forward(self) -> None:
        size = int(self.headers.get("content-length", 0))
        fault, body = self.server.fault(self.command, size), self.rfile.read(size)
        if self.command == "PUT":
            self.server.put_headers.append(self.headers)
        if fault == "stall":
            self.server.closed.wait(120)
            return
        if isinstance(fault, int):
            self.send_error(fault)
            return
        target = HTTPConnection("127.0.0.1", self.server.target, timeout=60)
        target.request(self.command, self.path, body, dict(self.headers))
        response = target.getresponse()
        data = response.read()
        target.close()
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() not in ("transfer-encoding", "content-length", "connection"):
                self.send_header(name, value)
        self.send_header("content-length", str(len(data)))
        time.sleep(3 if fault == "slow" and self.command == "PUT" else 0)
        self.end_headers()
        step = len(data) // 30 + 1 if fault == "slow" else len(data) + 1
        for start in range(0, len(data), step):
            self.wfile.write(data[start : start + step])
            time.sleep(0.1 if fault == "slow" else 0)

    do_GET = do_PUT = do_POST = do_DELETE = forward  # noqa: N815

    def log_message(self, *_) -> None:
        """The test's output is enough."""


def objects_in(url: str) -> list[str]:
    """Return the keys of the copies of values, and of the notes about them."""
    return sorted(key for key in Store(url).backend.keys() if entry_of(key))  # noqa: SIM118
