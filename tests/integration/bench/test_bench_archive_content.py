"""The benchmark of searches by content finds its executions on real nodes. No speed is asserted."""

import pytest

from timeball.bench.archive import content


@pytest.mark.slow
async def test_content_benchmark_finds_each_execution_and_reports_the_index(tmp_path, monkeypatch):
    monkeypatch.setattr(content, "ROUNDS", 2)
    figures = await content.compare(2_000, tmp_path, lambda *_: None)
    assert (figures["archived"], len(figures["ratios"])) == ([200, 2_000], 4)
    size = figures["per_execution"]["bytes"]
    assert 0 < size["with_index"] - size["without_index"] < 30
