"""Real workers under a crowded leader, through killed leaders, killed workers and a drain."""

import asyncio
from pathlib import Path

import pytest

from support.crowded_nodes import LAUNCHER
from support.crowded_nodes.worker import CROWDED, work
from timeball.bench.harness import workload
from timeball.bench.harness.polling import client_credentials, running
from timeball.bench.harness.runner import Runner
from timeball.bench.verify.checkers import check
from timeball.bench.verify.history import (
    Delivered,
    HandlerStarted,
    ReportSent,
    history_files,
    read_history,
)
from timeball.bench.verify.run import Run
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import waiting_for


@pytest.mark.timeout(600)
async def test_crowded_fleet_keeps_the_promises_and_a_drain_repeats_no_job(tmp_path, monkeypatch):
    monkeypatch.setattr(workload, "STREAM_SPACING_S", 0.01)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]))

    def history():
        return read_history(history_files(tmp_path))

    async def until_crowded(worker):
        """Wait until a worker has started further jobs of a crowded leader."""

        def count():
            starts = [x for x in history() if isinstance(x, HandlerStarted) and x.label == CROWDED]
            return sum(one.source == worker.name for one in starts)

        wanted = count() + 20
        async with waiting_for("a crowded leader", 60):
            while count() < wanted:  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    async with Runner(tmp_path, lambda *_: None) as runner:
        cluster = LocalCluster.in_directory(tmp_path, secure=True)
        cluster.launcher = LAUNCHER
        await runner.enter_async_context(cluster)
        runner.enter_context(client_credentials(cluster))
        nodes = await runner.nodes(cluster)
        client = await runner.recording_client(cluster.urls, timeout_ms=60_000)
        workers, stop = runner.workers(work, cluster.urls, 4_000), asyncio.Event()
        for _ in range(4):
            await workers.add()
        async with running(workload.submit_stream(client, stop)) as (stream,):
            for _ in range(2):
                await until_crowded(workers.started[0])
                leader = await cluster.leader()
                await cluster.kill(leader)
                await cluster.restart(leader, timeout_s=60)
                await until_crowded(workers.started[0])
                await workers.replace(workers.started[0])
            drained = workers.started[-1]
            await until_crowded(drained)
            drained.send("terminate")
            assert await drained.wait() == 0
            stop.set()
            await stream
        async with waiting_for("the jobs to end", 60):
            while (queue := await client.queue("default")).scheduled or queue.leased:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        await workers.end()
        final = await nodes.final_state(client, 30)
    run = Run(history(), final)
    assert [str(x) for finding in check(run).values() for x in finding.violations] == []
    started = {one.token for one in run.of(HandlerStarted) if one.source == drained.name}
    assert started <= {one.token for one in run.of(ReportSent)}
    for delivery in run.of(Delivered):
        if delivery.token in started:
            assert run.deliveries[delivery.execution_id][-1].token == delivery.token
