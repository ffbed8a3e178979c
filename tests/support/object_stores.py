"""Object stores that a test can take down: a directory, and SeaweedFS as an S3 server."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from pathlib import Path

from support.programs import program
from timeball.client.store.objects import Store, entry_of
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


def objects_in(url: str) -> list[str]:
    """Return the keys of the copies of values, and of the notes about them."""
    return sorted(key for key in Store(url).backend.keys() if entry_of(key))  # noqa: SIM118
