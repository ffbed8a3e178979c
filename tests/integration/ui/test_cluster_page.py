"""An admin changes the members of a real cluster, with TLS and API keys, from the cluster page."""

import pytest
from playwright.async_api import expect

from support.real_clusters import RealCluster
from timeball.client import Client
from timeball.cluster.dev.local_cluster import free_ports
from timeball.cluster.server.exit_codes import EXIT_REMOVED

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]


async def test_admin_can_undo_an_addition_move_the_leader_and_remove_a_node(open_tab, tmp_path):
    cluster = RealCluster.in_directory(tmp_path, names=("a",))
    options = {"api_key": cluster.api_key, "ca_file": cluster.ca_file}
    async with cluster:
        await cluster.add_node("b")
        async with Client(cluster.urls, **options) as client:
            # Node a was started before the file was updated, and has read it again.
            assert (await cluster.view("a")).config_warning is None
            raft, http = (f"127.0.0.1:{port}" for port in free_ports(2))
            await client.add_member("c", raft=raft, http=http)

        tab = await open_tab(cluster.url("b"), cluster.api_key)
        await tab.go("cluster")
        rows = tab.page.get_by_role("table", name="Members").get_by_role("row")
        await expect(rows.last).to_contain_text("Waiting for it to connect")
        await tab.shows("it lacks node c")
        assert await tab.serious_findings() == []
        await tab.click("Remove node c")
        await tab.click("Remove node")
        await expect(rows).to_have_count(3)
        await tab.shows("2 nodes survive no more failures than 1")

        await tab.click("Make leader node b")
        await tab.click("Transfer leadership")
        await tab.shows("Node b is the leader.")
        await tab.click("Remove node a")
        await tab.shows("1 voter remains")
        await tab.click("Remove node")
        await expect(rows).to_have_count(2)
        await tab.page.goto("about:blank")

        assert await cluster.wait("a") == EXIT_REMOVED
        await cluster.remove_node("a")  # a repeat, which takes it out of the file
        await cluster.start_node("a")
        assert await cluster.wait("a") == EXIT_REMOVED
    log = cluster.log_path("a").read_text("utf-8")
    assert log.count("was removed from the cluster") >= 2
    assert "Traceback" not in log + cluster.log_path("b").read_text("utf-8")
