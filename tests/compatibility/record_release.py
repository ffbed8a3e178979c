"""Records the installed version as a release. Run `make record-release` on the release commit.

It adds `releases/<version>/`, which every later version must read: the data directories of a
three-node cluster, the records that those hold, the layout of stored records, and the digests of a
sample application. Of its JSON files, it writes only what differs from the previous release.

It also replaces `interface/`, with which only the next release is compared.
"""

import asyncio
import re
import sys
import tempfile
import time
from pathlib import Path

import aiohttp

from compatibility import (
    previous_interface,
    python_interface,
    recorded_releases,
    sample_data,
    server_interface,
)
from compatibility.digests.processes import record_digests
from timeball.client.runtime.release import VERSION
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

POLL_S = 0.05


async def take_snapshot(api: sample_data.Api) -> int:
    """Make a node write a snapshot of everything acknowledged so far; return its log index."""
    await api.get("/v1/cluster")
    index = (await api.call("POST", "/v1/cluster/snapshot"))["index"]
    written = rf"^timeball_raft_snapshot_index {index}\.0$"
    while not re.search(written, await api.metrics(), re.MULTILINE):  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)
    return index


async def record_cluster(directory: Path) -> tuple[dict[str, dict], str]:
    """Run a cluster in `directory`; return the JSON files to write and the archive of its data."""
    cluster = LocalCluster.in_directory(directory, limits=sample_data.LIMITS)
    async with asyncio.timeout(120), cluster, aiohttp.ClientSession() as session:
        nodes = {name: sample_data.Api(session, cluster.url(name)) for name in cluster.names}
        api = nodes[await cluster.leader()]
        while (await api.get("/v1/cluster"))["feature_level"] < SUPPORTED_LEVEL:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        open_work = {"snapshot": await sample_data.fill(api, "snapshot")}
        snapshots = {name: await take_snapshot(node) for name, node in nodes.items()}
        open_work["journal"] = await sample_data.fill(api, "journal")
        await asyncio.sleep(2)  # progress reaches the log within a second
        files = {
            "records": await sample_data.read_all(api, open_work),
            "metrics": server_interface.metrics([await one.metrics() for one in nodes.values()]),
        }
        await cluster.caught_up()
    now_ms = time.time_ns() // 1_000_000
    files["cluster"] = {"stopped_ms": now_ms, "snapshots": snapshots, "open_work": open_work}
    return files, sample_data.pack(directory)


def main() -> None:
    target = recorded_releases.RELEASES / VERSION
    if target.exists():
        sys.exit(f"{target} exists and must not change: raise `VERSION` in release.py first")
    with tempfile.TemporaryDirectory() as directory:
        files, archive = asyncio.run(record_cluster(Path(directory)))
    interface = {name: describe() for name, describe in server_interface.STATIC.items()}
    interface["python"] = python_interface.documented()
    interface["metrics"] = files.pop("metrics")
    previous_interface.replace(interface)
    files["stored"] = server_interface.stored_records()
    files["digests"] = record_digests()
    target.mkdir(parents=True)
    for name, content in files.items():
        recorded_releases.write(target, name, content)
    (target / "data.zip.base64").write_text(archive, "ascii")
    print(f"recorded {target}")


if __name__ == "__main__":
    main()
