"""A client process that `timeball dev` runs beside its nodes, such as a worker."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import Sequence

from timeball.cluster.dev.local_cluster import LocalCluster


class Companion:
    """Runs a Python module with the cluster's addresses in its environment.

    It has its own session, so Ctrl-C reaches only `timeball dev`, which stops it before the nodes.
    """

    def __init__(self, name: str, module: str, arguments: Sequence[str] = ()) -> None:
        self.name = name
        self._command = (sys.executable, "-P", "-m", module, *arguments)
        self._process: asyncio.subprocess.Process | None = None

    async def run(self, cluster: LocalCluster) -> int:
        """Start the process and return its exit code. Cancelling this leaves it running."""
        access = ("TIMEBALL_API_KEY", "TIMEBALL_API_KEY_FILE", "TIMEBALL_CA_FILE")
        inherited = {name: value for name, value in os.environ.items() if name not in access}
        own = {"TIMEBALL_URLS": ",".join(cluster.urls), **cluster.client_environment}
        self._process = await asyncio.create_subprocess_exec(
            *self._command, env=inherited | own, start_new_session=True
        )
        return await self._process.wait()

    def terminate(self) -> None:
        """Send SIGTERM. A worker drains after the first, and interrupts its jobs at the second."""
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.terminate()

    async def wait(self) -> None:
        """Wait until the process has exited, if it was started."""
        if self._process is not None:
            await self._process.wait()
