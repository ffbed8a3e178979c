"""A node finds out how much memory it has, and the smallest node decides the budget."""

import asyncio
import subprocess
import sys

import pytest

from support.clock_nodes import Nodes
from support.raft_harness import virtual
from timeball.client.messages import MAX_BODY_BYTES
from timeball.cluster.runtime.resources import MIB, MemoryPlan, plan_memory
from timeball.cluster.search.pending import BUDGET_SHARE

LIMIT = str(300 * MIB)


@pytest.mark.parametrize(
    ("cgroups", "files"),
    [
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": LIMIT}),
        ("0::/", {"memory.max": str(600 * MIB), "memory.high": LIMIT}),
        ("4:memory:/a\n0::/", {"memory/a/memory.limit_in_bytes": LIMIT}),
        ("3:cpu:/x\n4:blkio,memory:/docker/1", {"memory/memory.limit_in_bytes": LIMIT}),
    ],
    ids=["v2 parent", "v2 high", "v1", "v1 in a container"],
)
def test_node_memory_is_taken_from_the_lowest_cgroup_limit(tmp_path, cgroups, files):
    files = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {"proc/self/cgroup": cgroups, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert plan_memory(0, 1, tmp_path)[:2] == (300 * MIB, "cgroup limit")
    assert plan_memory(700, 1, tmp_path)[:2] == (700 * MIB, "process.memory_mib")


def test_the_nodes_of_a_host_share_its_physical_memory(tmp_path):
    few, many = plan_memory(0, 100, tmp_path), plan_memory(0, 300, tmp_path)
    assert (many.total, many.source) == (few.total // 3, "physical memory")


@pytest.mark.parametrize("mib", [256, 512, 4_096, 65_536])
def test_memory_plan_fits_two_states_and_the_buffers(mib):
    plan = MemoryPlan.of(mib * MIB, "")
    states = 2 * plan.state + plan.state // BUDGET_SHARE
    buffers = plan.archive_feed + plan.events + max(plan.proposals, plan.forwarding)
    clients = plan.connections + plan.requests + plan.responses
    assert states + buffers + clients <= (mib - 128) * MIB
    assert min(plan.requests, plan.responses) > MAX_BODY_BYTES


@virtual
async def test_smallest_node_decides_the_memory_budget_even_while_it_is_down():
    async def budget():
        await asyncio.sleep(5)
        return (await cluster.serving()).group.state.memory.budget.max_bytes // MIB

    cluster = Nodes()
    cluster.memory = {name: MemoryPlan.of(1_024 * MIB, "") for name in "ab"}
    cluster.memory["c"] = MemoryPlan.of(512 * MIB, "")
    await cluster.start()
    assert await budget() == 113
    for name in "abc":
        cluster.kill(name)
    await cluster.start("a", "b")
    assert await budget() == 113
    cluster.memory["c"] = MemoryPlan.of(4_096 * MIB, "")
    await cluster.start("c")
    assert await budget() == 273


FREES_LARGE_BUFFERS = """
import re
from pathlib import Path
from timeball.cluster.runtime.resources import configure_malloc

def resident_mib():
    return int(re.search(r"RssAnon:\\s+(\\d+)", Path("/proc/self/status").read_text())[1]) >> 10

configure_malloc()
before, small = resident_mib(), []
for _ in range(2):
    large = [b"x" * (16 << 20) for _ in range(4)]
    small.append(b"x" * (1 << 20))
    del large
print(resident_mib() - before)
"""


def test_freed_large_buffers_are_returned_to_the_system():
    kept_mib = subprocess.check_output([sys.executable, "-P", "-c", FREES_LARGE_BUFFERS])
    assert int(kept_mib) < 16
