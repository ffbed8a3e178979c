"""An in-process cluster for your tests: real scheduling rules in virtual time, without I/O.

    async def test_an_email_is_sent_on_the_third_attempt():
        async with VirtualCluster(start="2026-03-08T06:00Z") as cluster:
            client = cluster.client()
            async with Worker(client, tasks=[send]):
                job = await send.submit(client, to="ann")
                await cluster.run_until_idle()
            assert len((await client.execution(job.execution_id)).attempts) == 3

Use `VirtualCluster` with asyncio and `SyncVirtualCluster` without it; see
docs/guides/testing-your-jobs.md. Both run the server's code, and so need the `server` extra.

This is the only part of the client that imports the server (decision 0020).
"""

from timeball.client import aliases

try:
    from timeball.client.testing.cluster import Instant, NotIdle, VirtualCluster
    from timeball.client.testing.sync_cluster import SyncVirtualCluster
    from timeball.client.testing.virtual_time import TimeStood
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"a virtual cluster needs pip install '.[server]', run in a clone of Timeball ({error})",
        name=error.name,
    ) from error

__all__ = ["Instant", "NotIdle", "SyncVirtualCluster", "TimeStood", "VirtualCluster"]

aliases.import_all(__name__)
