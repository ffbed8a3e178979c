"""The data directories that a release wrote open with every record intact, also on a new node.

Three real nodes run in this process, on the real disk and over TCP. Their wall clock continues from
the moment at which the recorded cluster stopped, so no lease, key or record has expired meanwhile.
"""

import asyncio
import contextlib
import random
import re

import aiohttp
import msgspec
import pytest

from compatibility import previous_interface, recorded_releases, sample_data, server_interface
from timeball.client.messages import Membership
from timeball.cluster.config import load_settings
from timeball.cluster.dev.local_cluster import free_ports
from timeball.cluster.provisioning.member_files import update_config
from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.server.node import Node
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

GROWN = ("0.1.0", "0.4.0")
"""Releases whose cluster also gets a new node: the first, and the first with an archive."""
STEP_MS = 10


class Cluster:
    """The running nodes of one configuration, each with its API."""

    def __init__(self, config, stopped_ms, session):
        self.nodes = {}
        self.runs = []
        self._config = config
        self._now_ms = stopped_ms
        self._session = session

    async def keep_time(self):
        """Advance the nodes' clocks in steps, so that no stall of the host starts an election."""
        while True:
            await asyncio.sleep(STEP_MS / 1_000)
            self._now_ms += STEP_MS

    async def start(self, name):
        settings = load_settings(self._config)
        node = Node(
            settings,
            name,
            wall_clock_ms=lambda: self._now_ms,
            clock=lambda: self._now_ms / 1_000,
            rng=random.Random(name),
            # The leader must survive a slow disk, so that no request needs to be repeated.
            raft=RaftSettings(
                cluster=settings.name,
                leader_fallback_s=60.0,
                read_deadline_s=60.0,
                idle_timeout_s=60.0,
            ),
        )
        await node.start()
        self.runs.append(asyncio.create_task(node.run()))
        self.nodes[node] = sample_data.Api(self._session, node.me.http_url)

    async def ready(self):
        while not all(
            node.group.ready and node.group.state.level == SUPPORTED_LEVEL for node in self.nodes
        ):
            await self._pause()

    async def grow(self, name):
        """Add a node, and wait until it votes."""
        api = next(iter(self.nodes.values()))
        raft, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        added = await api.post("/v1/cluster/members", name=name, raft=raft, http=http)
        update_config(self._config, msgspec.convert(added, Membership))
        await self.start(name)
        while not all(one["votes"] for one in added["members"]):
            await self._pause()
            added = await api.call("GET", "/v1/cluster/members")
        await self.ready()

    async def digests(self):
        """Return the nodes' digests at one index. The leader may write an entry at any time."""
        path = "/v1/cluster?digest=true&consistency=strong"
        while True:
            views = [await api.call("GET", path) for api in self.nodes.values()]
            if len({view["applied_index"] for view in views}) == 1:
                return {view["state_digest"] for view in views}
            await self._pause()

    async def _pause(self):
        assert not any(run.done() for run in self.runs), "a node has halted"
        await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def running(config, stopped_ms):
    """Run the nodes of a configuration on free ports until the state is at the newest level."""
    ports = iter(free_ports(6))
    config.write_text(
        re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda _: str(next(ports)), config.read_text())
    )
    async with aiohttp.ClientSession() as session:
        cluster = Cluster(config, stopped_ms, session)
        keeping_time = asyncio.create_task(cluster.keep_time())
        try:
            for member in load_settings(config).nodes:
                await cluster.start(member.name)
            await cluster.ready()
            yield cluster
        finally:
            for node in cluster.nodes:
                node.request_stop()
            await asyncio.gather(*cluster.runs)
            keeping_time.cancel()


def restricted(value, recorded):
    """`value` without the fields that were added after `recorded` was read."""
    if isinstance(value, dict) and isinstance(recorded, dict):
        return {key: restricted(value[key], recorded[key]) for key in value if key in recorded}
    if isinstance(value, list) and isinstance(recorded, list) and len(value) == len(recorded):
        return [restricted(*pair) for pair in zip(value, recorded, strict=True)]
    return value


async def finish_open_work(api, work):
    """Check that keys, request ids and leases of the release are still valid."""
    for job_id, request in work["keyed"].items():
        repeated = await api.post("/v1/jobs", **request)
        assert (repeated["status"], repeated["job_id"]) == ("duplicate", job_id)
    results = (await api.post("/v1/jobs/batch", **work["batch"]))["results"]
    assert [result["job_id"] for result in results] == work["batch_job_ids"]

    leased = work["leased"]
    (again,) = (await api.post("/v1/claims", **work["claim"]))["executions"]
    assert (again["execution_id"], again["token"]) == (leased["execution_id"], leased["token"])
    path = f"/v1/executions/{leased['execution_id']}/complete"
    assert (await api.post(path, token=leased["token"]))["verdict"] == "accepted"

    queue = work["batch"]["jobs"][0]["queue"]
    claim = {"queue": queue, "worker": "new", "max_executions": 9, "wait_ms": 30_000}
    due = (await api.post("/v1/claims", **claim))["executions"]
    assert sorted(one["job_id"] for one in due) == sorted(work["batch_job_ids"])
    assert all(one["payload"] == sample_data.PAYLOAD for one in due)
    assert all(one["token"] > leased["token"] for one in due)


@pytest.mark.parametrize("release", recorded_releases.releases(), ids=lambda path: path.name)
async def test_data_directories_of_a_release_open_with_their_records_and_metrics_intact(
    release, tmp_path, monkeypatch
):
    monkeypatch.setattr("timeball.cluster.server.node.configure_gc", lambda: None)
    sample_data.unpack((release / "data.zip.base64").read_text("ascii"), tmp_path)
    recorded = recorded_releases.read(release, "cluster")
    async with running(tmp_path / "timeball.toml", recorded["stopped_ms"]) as cluster:
        nodes = cluster.nodes
        # A node that cannot read its snapshot falls back to the journal, which would hide it.
        loaded = {node.me.name: node.group.consensus.stats.last_snapshot_index for node in nodes}
        assert loaded == recorded["snapshots"]

        if release.name in GROWN:
            await cluster.grow("new")
        for node, api in nodes.items():
            for path, record in recorded_releases.read(release, "records").items():
                assert restricted(await api.get(path), record) == record, (node.me.name, path)

        if release == recorded_releases.releases()[-1]:
            metrics = server_interface.metrics([await api.metrics() for api in nodes.values()])
            previous_interface.check("metrics", metrics)

        for work in recorded["open_work"].values():
            await finish_open_work(next(iter(nodes.values())), work)
        assert len(await cluster.digests()) == 1
