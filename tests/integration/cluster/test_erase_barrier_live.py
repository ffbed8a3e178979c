"""The barrier of an erase on three real nodes."""

from support.api_keys import ADMIN
from support.archive.durable_runs import Run
from support.personal_data import call
from support.real_clusters import RealCluster
from timeball.client import Success

LARGE = "x" * 100_000


async def test_a_report_keeps_its_value_across_an_erase_and_a_failover(tmp_path, monkeypatch):
    (directory := tmp_path / "cluster").mkdir()
    monkeypatch.setenv("TIMEBALL_STORE", str(tmp_path / "store"))
    async with RealCluster.in_directory(directory) as cluster, ADMIN.client(cluster.urls) as worker:
        await (await Run.start(worker, payload=call("erased"))).complete(LARGE)
        await worker.create(payload="other")
        [held] = (await worker.claim(worker="w", lease_ms=600_000, wait_ms=30_000)).executions
        report = await worker._with_stored(Success(held.execution_id, held.token, LARGE))

        leader, urls = await cluster.leader(), dict(zip(cluster.names, cluster.urls, strict=True))
        follower = next(url for name, url in urls.items() if name != leader)
        async with ADMIN.client([follower]) as admin:
            erasure = await admin.erase_jobs(args={"customer": "erased"})
        assert (erasure.stored_values, erasure.warnings) == (1, [])

        await cluster.kill(leader)
        leaders = (leader, await cluster.leader())
        follower = next(url for name, url in urls.items() if name not in leaders)
        async with ADMIN.client([follower]) as sender:  # its first request is forwarded
            vars(sender).update(_checks=worker._checks, _held=worker._held)
            await sender.complete([report])
            assert await sender.load((await sender.execution(held.execution_id)).result) == LARGE
