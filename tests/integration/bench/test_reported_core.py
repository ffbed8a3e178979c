"""A node reports its core in the log, the metrics and the cluster status."""

import asyncio
import os

import pytest
from click.testing import CliRunner

from support.api_keys import READER
from timeball.client.cli import main
from timeball.cluster.monitoring import build_info

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_local_node_reports_its_core_and_keeps_the_default_allocator(shared_cluster):
    core, url = build_info.core(), shared_cluster.url("a")
    allocator = build_info.allocator() if os.environ.get("PYTHONMALLOC") else "pymalloc"
    assert f"core: {core}, allocator: {allocator}" in shared_cluster.log_path("a").read_text()

    async with READER.session() as session, session.get(f"{url}/metrics") as response:
        labels = f'allocator="{allocator}",core="{core}",version="{build_info.version()}"'
        assert f"timeball_build_info{{{labels}}} 1.0" in await response.text()

    status = await asyncio.to_thread(
        CliRunner().invoke, main, ["cluster"], env=READER.variables(url)
    )
    assert f"{core} core" in status.output
