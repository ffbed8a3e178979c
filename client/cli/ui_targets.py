"""Where `timeball ui` sends requests: to the node of a directory, or over TLS to a cluster."""

import asyncio
import html
import re
from collections import deque
from typing import NamedTuple

from yarl import URL

from timeball.client.api.connection import ConnectionSettings
from timeball.client.transport.directory.link import POLL_S, DirectoryLink

CONNECT_S = 3.0


class NodeConnection(NamedTuple):
    """A connection for one request."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    host: str = ""
    """The Host header, if it is not the browser's."""
    prefix: str = ""
    """The path under which a proxy serves the node."""


class DirectoryTarget:
    """The node of a directory, which has no port."""

    api_key = None

    def __init__(self, url: str) -> None:
        self._link = DirectoryLink(url)
        self.name = str(self._link.path)

    async def connect(self) -> NodeConnection:
        """Raises UnusableDirectory or OSError."""
        # The node may not be running. `poll` starts it, and says when it is ready.
        while not self._link.poll(asyncio.get_running_loop().time()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return NodeConnection(*await asyncio.open_connection(sock=self._link.connect()))

    def adapt_page(self, page: bytes) -> bytes:
        """Return the UI's page as it is: the node itself reports the directory's address."""
        return page

    def close(self) -> None:
        """Let the node end once it is idle."""
        self._link.close()


class ClusterTarget:
    """The nodes of a cluster. Their CA is trusted here, so that the browser need not trust it."""

    def __init__(self, connection: ConnectionSettings) -> None:
        self._trust = connection.trust
        self._urls = deque(map(URL, connection.urls))
        """The first has responded last."""
        self.api_key = connection.api_key
        self.name = ",".join(connection.urls)

    async def connect(self) -> NodeConnection:
        """Connect to the first node that responds. Raises OSError."""
        failures = []
        for url in list(self._urls):
            context = self._trust.context() if url.scheme == "https" else None
            try:
                async with asyncio.timeout(CONNECT_S):
                    reader, writer = await asyncio.open_connection(
                        url.raw_host, url.port, ssl=context
                    )
            except TimeoutError:
                failures.append("timed out")
            except OSError as error:
                failures.append(str(error))
            else:
                self._urls.rotate(-self._urls.index(url))
                host = url.host_port_subcomponent or ""
                return NodeConnection(reader, writer, host, url.raw_path.rstrip("/"))
        raise ConnectionError("; ".join(failures))

    def adapt_page(self, page: bytes) -> bytes:
        """Give the UI the cluster's own address, and say whether it must ask for a key."""
        if self.api_key is not None:
            page = re.sub(rb'data-auth="\w+"', b'data-auth="given"', page, count=1)
        return page.replace(b"<html ", f'<html data-urls="{html.escape(self.name)}" '.encode(), 1)

    def close(self) -> None:
        """Do nothing: each request closes its own connection."""


Target = DirectoryTarget | ClusterTarget
