"""A tiny run of every benchmark completes without violations. No speed is asserted."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from timeball.bench.load import scenarios
from timeball.bench.load.backlogs import enqueue_backlog
from timeball.bench.load.driver import WorkloadFailed
from timeball.bench.load.headline import fleet_summary
from timeball.bench.load.peak import overload, peak
from timeball.bench.load.plan import Fleet
from timeball.bench.load.plot import plot, plot_overload
from timeball.bench.load.results import MUST_BE_ZERO, violations
from timeball.bench.load.scenarios import Options, scale
from timeball.bench.load.verdict import judge
from timeball.client.testing import VirtualCluster
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.raft.config import CommitSettings

pytestmark = pytest.mark.asyncio(loop_scope="module")

NAMED = (
    *("rate_requested", "rate_achieved", "seconds", "executions", "redelivered", "fire_lag_ms"),
    *("wheel_lag_ms", "commit_ms", "loop_stall_ms", "cpu_us_per_execution", "rss_mb"),
    *("settings", "versions", "machine", "refused", *MUST_BE_ZERO),
)
TIMEBALL = str(Path(sys.executable).parent / "timeball")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    """Shared nodes for the benchmarks that kill none. Leftover jobs affect no other test."""
    async with LocalCluster.in_directory(tmp_path_factory.mktemp("bench")) as cluster:
        yield cluster


def show(_text: str, _share: float | None = None) -> None:
    """Discard progress output."""


def tiny(cluster: LocalCluster, **other: Any) -> Options:
    fields: dict[str, Any] = {"rate": 200.0, "seconds": 1.0, "warmup_s": 0.5, "executions": 300}
    return Options(**{**fields, "batch": 20, "urls": cluster.urls, **other})


def is_empty(directory: Path) -> bool:
    return not list(directory.iterdir())


def clean(figures: dict[str, Any]) -> bool:
    """No guarantee was violated, and no job was refused unless the machine stalled a commit.

    A create that joins the stalled commit waits for only a part of the stall.
    """
    stalled_ms = CommitSettings().max_wait_s * 1_000 / 2
    if figures["refused"] and figures["submitters"]["create_ms"]["max"] < stalled_ms:
        return False
    return {name: figures[name] for name in MUST_BE_ZERO} == dict.fromkeys(MUST_BE_ZERO, 0)


def assert_accounts_for_every_job(figures: dict[str, Any], measured: int) -> None:
    """Of 300 jobs, `measured` are due in the window, and all that were not refused have run."""
    account, refused = figures["account"], figures["refused"]
    assert measured - refused <= figures["executions"] <= measured
    assert account["delivered"] == account["accepted"] == account["acknowledged"] == 300 - refused


async def test_failover_benchmark_loses_no_job_and_measures_the_outage() -> None:
    command = [
        *(TIMEBALL, "bench", "failover", "--rate", "100", "--seconds", "2.5", "--warmup", "0.5"),
        *("--workers", "1", "--batch", "10", "--kill-leader-every", "1", "--json", "-"),
    ]
    process = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    output, errors = await process.communicate()
    assert process.returncode == 0, errors.decode()
    figures = json.loads(output)
    assert set(NAMED) <= set(figures)
    assert clean(figures)
    assert_accounts_for_every_job(figures, 250)
    assert 0 < len(figures["failover"]["gaps_ms"]) <= figures["failover"]["kills"]
    assert figures["cpu_us_per_execution"]["leader"] is None  # it was not one and the same


@pytest.mark.parametrize(
    "other",
    [
        {"batch": 1, "workers": 2, "submitters": 2},
        {"mode": "preloaded", "workers": 1, "pending": 100},
        {"client": "library", "batch": 1, "workers": 1, "concurrency": 3},
        {"client": "library", "mode": "preloaded", "submitters": 2},
    ],
    ids=["unbatched", "preloaded beside pending jobs", "library unbatched", "library preloaded"],
)
async def test_fire_lag_benchmark_completes_without_violations_in_each_mode(
    cluster: LocalCluster, tmp_path: Path, other: dict[str, Any]
) -> None:
    figures, observed = await scenarios.fire_lag(tmp_path, tiny(cluster, **other), show)
    assert clean(figures)
    assert_accounts_for_every_job(figures, 200)
    assert figures["client"] == other.get("client", "raw")
    assert figures["versions"]["core"] in ("compiled", "interpreted")
    stalls = figures["loop_stall_ms"]
    assert sorted(stalls["by_node"]) == cluster.names
    assert stalls["max"] == stalls["by_node"][stalls["node"]] > 0
    lag = figures["fire_lag_ms"]
    assert 0 <= lag["p50"] <= lag["p90"] <= lag["p99"] <= lag["p999"] <= lag["max"]
    picture = tmp_path / "lag.png"
    plot(figures, observed, picture)
    assert picture.read_bytes().startswith(b"\x89PNG")


async def test_fleet_benchmark_runs_each_job_once_on_an_existing_cluster(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    load = Fleet(workers=20, slots=4, tasks=3, job_ms=20)
    options = tiny(cluster, fleet=load, workers=1, batch=1)
    figures, _ = await scenarios.fire_lag(tmp_path, options, show)
    assert clean(figures)
    assert_accounts_for_every_job(figures, 200)
    assert figures["redelivered"] == 0
    assert "20 imitated workers of 4 slots, 3 tasks" in fleet_summary(figures)["clients"]


async def test_each_node_takes_a_snapshot_in_the_measured_window(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    options = tiny(cluster, seconds=7.5, workers=1, snapshot_meanwhile=True)
    figures, _ = await scenarios.fire_lag(tmp_path, options, show)
    assert clean(figures)
    assert figures["snapshots"]["taken"] == 3
    assert figures["snapshots"]["seconds_max"] > 0


async def test_peak_benchmark_searches_for_the_highest_rate_and_prints_each_rate(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    options = tiny(cluster, lowest=100.0, highest=150.0, p99_ms=60_000.0, workers=1)
    verdict, figures, observed, _ = await peak(tmp_path, options, show)
    assert verdict.startswith("Held" if figures["rate_held"] else "Missed")
    assert clean(figures)
    assert set(NAMED) <= set(figures)
    tried = figures["probes"]
    assert [probe["rate"] for probe in tried[:1]] == [100.0]
    held = [probe["rate"] for probe in tried if probe["held"]]
    assert figures["rate_held"] == max(held, default=None)
    assert all(bool(probe["why_not"]) != probe["held"] for probe in tried)
    assert figures["rate_requested"] == (max(held) if held else 100.0)
    assert observed.plan.rate == figures["rate_requested"]
    assert is_empty(tmp_path)  # a probe leaves nothing behind


async def test_overload_benchmark_measures_multiples_of_the_sustained_rate_and_plots_them(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    options = tiny(cluster, workers=1, seconds=0.5)
    verdict, figures, *_ = await overload(tmp_path, options, show, held=100.0)
    assert "of 400 jobs a second" in verdict
    assert [point["offered"] for point in figures["points"]] == [50, 100, 200, 400]
    assert any(point["delivered"] for point in figures["points"])  # a stall may fill one window
    assert [figures[name] for name in MUST_BE_ZERO] == [0, 0, 0, 0]
    plot_overload(figures, tmp_path / "overload.png")
    assert (tmp_path / "overload.png").read_bytes().startswith(b"\x89PNG")


async def test_submit_and_claim_benchmarks_process_every_job(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    (tmp_path / "submit").mkdir()
    submitted = await scenarios.submit(tmp_path / "submit", tiny(cluster), show)
    assert submitted["jobs"] == 300 - submitted["refused"] > 0
    assert submitted["jobs_per_s"] > 0
    claimed = await scenarios.claim(tmp_path, tiny(cluster), show)
    assert clean(claimed)
    assert claimed["executions"] == 300
    assert claimed["leases_per_s"] > 0


@pytest.mark.parametrize("recurring", [False, True])
async def test_burst_benchmark_delivers_jobs_in_creation_order(
    cluster: LocalCluster, tmp_path: Path, recurring: bool
) -> None:
    figures = await scenarios.burst(tmp_path, tiny(cluster, recurring=recurring), show)
    assert clean(figures)
    assert figures["executions"] == 300
    assert figures["out_of_order"] == 0
    assert 0 <= figures["first_ms"] <= figures["all_in_hands_ms"]


async def test_benchmark_counts_rejections_by_a_full_cluster_and_loses_no_job(
    tmp_path: Path,
) -> None:
    full = LocalCluster.in_directory(tmp_path / "nodes", limits={"max_pending": 55})
    async with full as cluster:
        options = tiny(cluster, mode="preloaded", workers=1)
        figures, observed = await scenarios.fire_lag(tmp_path, options, show)
    assert violations(figures) == []
    account = figures["account"]
    assert (account["acknowledged"], account["accepted"], figures["lost"]) == (50, 50, 0)
    assert figures["refused"] == 250
    assert judge(figures, observed).verdict.startswith("Missed 200 jobs a second (")


async def test_scale_benchmark_measures_pending_executions_snapshots_and_restarts(
    tmp_path: Path,
) -> None:
    options = Options(
        rate=100.0, seconds=2.0, warmup_s=0.5, batch=20, workers=1, pending=2_000, keyed=True
    )
    figures, observed = await scale(tmp_path, options, show)
    assert set(observed.ended.loops) == {"node a", "node b", "node c", "worker-0", "submitter-0"}
    assert clean(figures)
    assert figures["scale"]["pending"] == 2_000
    for weighed in (figures["scale"], figures["scale_with_keys"]):
        assert len(weighed["snapshots"]) == 3
        for taken in weighed["snapshots"].values():
            assert taken["mb"] > 0
            assert taken["s"] > 0
            assert taken["stall_ms"] is not None
        assert all(size > 0 for size in weighed["bytes_per_pending"].values())
        assert weighed["restart_to_ready_s"] > 0
        assert weighed["power_off_to_serving_s"] > 0
    for role in ("leader", "follower", "worker", "submitter"):
        assert figures["cpu_us_per_execution"][role] is not None
    assert figures["rss_mb"]["leader"] > 0
    assert figures["commit_ms"]["p50"] > 0
    assert figures["settings"]["nodes"]["fsync"] is True


@pytest.mark.parametrize(
    ("backlog", "due", "keys"), [("reminders", 0, 30), ("campaign", 0, 0), ("due", 30, 0)]
)
async def test_scale_benchmark_enqueues_each_kind_of_backlog(backlog, due, keys) -> None:
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await enqueue_backlog(client, backlog, 30, show)
        queue = await client.queue("waiting")
        jobs = [job async for job in client.jobs(queue="waiting")]
    assert (queue.scheduled, queue.ready) == (30, due)
    assert len({job.idempotency_key for job in jobs} - {None}) == keys


async def test_benchmarks_reject_options_that_they_cannot_measure(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    with pytest.raises(WorkloadFailed, match="external cluster"):
        await scale(tmp_path, tiny(cluster), show)
    with pytest.raises(WorkloadFailed, match="cannot kill nodes"):
        await scenarios.fire_lag(tmp_path, tiny(cluster, kill_leader_every_s=1.0), show)
    with pytest.raises(WorkloadFailed, match="requires --kill-leader-every"):
        await scenarios.failover(tmp_path, tiny(cluster), show)


@pytest.mark.parametrize("client", ["raw", "library"])
async def test_fire_lag_benchmark_runs_with_tls_and_api_keys(tmp_path: Path, client: Any) -> None:
    options = Options(rate=200.0, seconds=0.5, warmup_s=0.5, workers=1, client=client, secure=True)
    figures, observed = await scenarios.fire_lag(tmp_path, options, show)
    assert clean(figures)
    assert figures["executions"] > 0
    assert figures["settings"]["secure"]
    assert all(url.startswith("https://") for url in observed.plan.urls)
