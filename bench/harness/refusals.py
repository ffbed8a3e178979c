"""Shows the requests that a benchmark's nodes have refused for overload.

The library retries such a request, so its caller sees only a slow call. Only the nodes count them.
"""

import asyncio

import click

from timeball.bench.harness.probes import REFUSALS, scrape
from timeball.cluster.dev.local_cluster import LocalCluster

_SCRAPE_S = 2.0


class BenchCluster(LocalCluster):
    """The cluster of every benchmark. When it is closed, it prints its refusals, if any."""

    async def close(self) -> None:
        """Stop the nodes. The count of a node that was killed earlier is lost."""
        urls = [self.url(name) for name in self.names if self.running(name)]
        try:
            async with self.session(_SCRAPE_S) as session:
                samples = await asyncio.gather(*(scrape(session, url) for url in urls))
            refusals = sum(one.get(REFUSALS, 0) for one in samples)
            if refusals:
                # Standard output is left to the report, which programs read as JSON.
                click.echo(f"The nodes refused {refusals:,.0f} requests for overload.", err=True)
        finally:
            await super().close()
