"""`timeball bench chaos` passes on a healthy cluster and detects a faulty one."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from timeball.bench.chaos import pressure
from timeball.bench.chaos.proxied_cluster import ProxiedCluster
from timeball.bench.harness.polling import client_credentials
from timeball.bench.verify.history import CreateSent, FinalState
from timeball.bench.verify.run import Run
from timeball.client import Client
from timeball.cluster.dev.timeouts import waiting_for

COMMAND = [str(Path(sys.executable).parent / "timeball"), "bench", "chaos"]
LIMIT_S = 110


@pytest.mark.timeout(LIMIT_S + 30)
@pytest.mark.real_commands  # forked nodes share a hash seed, which could hide a divergence
@pytest.mark.usefixtures("real_timeouts")
def test_short_chaos_run_finds_no_violation(tmp_path: Path) -> None:
    faults = "kill_leader,isolate_leader,power_off,one_way_link,cut_clients,stop_leader"
    command = [*COMMAND, "--minutes", "0.35", "--seed", "2", "--faults", faults, "--json"]
    done = subprocess.run(
        [*command, "--keep", str(tmp_path / "kept")],
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
    )
    assert done.returncode == 0, done.stderr + done.stdout
    report = json.loads(done.stdout)
    assert report["seed"] == 2
    assert report["violations"] == 0
    assert not any(report["broken"].values())
    for rule in ("lost", "early", "double_accepted", "duplicate_jobs", "tokens", "undelivered"):
        assert report["examined"][rule] > 100, rule
    for rule in ("missed_occurrences", "stale_accepted", "replicas", "overcome", "reads"):
        assert report["examined"][rule] > 0, rule
    features = "durable workflows debounce bulk outbox quotas api_keys notifications"
    for rule in (*features.split(), "search", "readable", "derived", "drained"):
        assert report["examined"][rule] > 0, rule
    assert report["failover"]["count"] >= 1
    assert "seed 2" in done.stderr


async def test_pressure_fails_until_the_budget_is_full_and_a_reader_has_a_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pressure, "REACHED_PCT", 10)
    limits = {"max_state_bytes": 16 * 2**20, "queue_share_pct": 1}
    cluster = ProxiedCluster.in_directory(tmp_path, names=("a",), limits=limits, secure=True)
    final = FinalState(asked_us=0, jobs=[], executions=[], nodes=[], expected_nodes=1)
    stop, load = asyncio.Event(), pressure.Pressure(cluster, [], fills=True, readers=2)

    def violated(*events: CreateSent) -> set[str]:
        return {one.subject for one in load.judge(Run(events, final)).violations}

    assert violated() == {"hoard", "pages"}
    async with cluster:
        with client_credentials(cluster):
            async with Client() as client, asyncio.TaskGroup() as group:
                await client.update_queue(pressure.PAGES, max_bytes=2**22)
                measuring = group.create_task(load.measure())
                for part in await load.parts(client, stop):
                    group.create_task(part)
                async with waiting_for(lambda: f"pressure: {load.report}", 45):
                    while violated():  # noqa: ASYNC110
                        await asyncio.sleep(0.1)
                stop.set()
                measuring.cancel()
    assert load.report.budget_mib == 16
    assert load.report.peak_node_mib["a"] > load.report.peak_state_mib > 1
    assert violated(CreateSent(at_us=0, source="client", request_id="refused")) == {"default"}


def test_chaos_command_rejects_an_unknown_fault_by_name(tmp_path: Path) -> None:
    done = subprocess.run(
        [*COMMAND, "--faults", "meteor"], capture_output=True, text=True, timeout=30
    )
    assert done.returncode == 2
    assert "unknown fault kind 'meteor'; choose from kill_leader" in done.stderr


def test_chaos_command_rejects_a_non_empty_output_directory(tmp_path: Path) -> None:
    (tmp_path / "precious").touch()
    done = subprocess.run(
        [*COMMAND, "--keep", str(tmp_path)], capture_output=True, text=True, timeout=30
    )
    assert done.returncode == 2
    assert "is not empty" in done.stderr
