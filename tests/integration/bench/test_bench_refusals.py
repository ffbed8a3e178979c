"""A benchmark shows the refusals that its clients have retried."""

from timeball.bench.harness import refusals
from timeball.bench.harness.probes import REFUSALS, scrape


async def test_cluster_of_a_benchmark_prints_its_refusals(tmp_path, monkeypatch, capsys):
    async def with_refusals(session, url):
        samples = await scrape(session, url)
        return {REFUSALS: samples[REFUSALS] + 1_200}

    monkeypatch.setattr(refusals, "scrape", with_refusals)
    monkeypatch.setattr(refusals, "_SCRAPE_S", 30)
    async with refusals.BenchCluster.in_directory(tmp_path, names=("a",)) as cluster:
        pass
    assert not cluster.running("a")
    assert "The nodes refused 1,200 requests for overload." in capsys.readouterr().err
