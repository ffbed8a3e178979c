"""`timeball apikey` against real nodes: turning keys on, and replacing a lost admin key."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from support.real_clusters import RealCluster
from timeball.client import Client, Unauthenticated
from timeball.client.cli.app import main


async def apikey(cluster, key, *arguments, code=0):
    environment = {"TIMEBALL_URLS": ",".join(cluster.urls), "TIMEBALL_API_KEY": key}
    result = await asyncio.to_thread(
        CliRunner().invoke, main, ["apikey", *arguments], env=environment
    )
    assert result.exit_code == code, result.output
    return result


async def roll_out_admin_key(cluster, original, client):
    """Put a new key into the configuration, and restart one node at a time while jobs arrive."""
    generated = await apikey(cluster, None, "generate", "--name", "admin")
    cluster.config_of("a").write_text(f"{original}\n{generated.stderr}")
    for name in cluster.names:
        await cluster.stop_node(name)
        await cluster.start_node(name)
        async with asyncio.timeout(60):
            while not await cluster.is_ready(name):  # noqa: ASYNC110 — another process
                await asyncio.sleep(0.05)
        await client.create(queue="mail")
    return generated.stdout.strip()


async def test_keys_are_turned_on_node_by_node_and_a_lost_admin_key_is_replaced(tmp_path):
    cluster = RealCluster.in_directory(tmp_path, secure=False)
    original = cluster.config_of("a").read_text()
    async with cluster:
        arguments = ("--name", "app", "--role", "submit", "--queue", "mail*", "--expires", "90d")
        key = (await apikey(cluster, None, "create", *arguments)).stdout.strip()
        async with Client(cluster.urls, api_key=key) as app:
            lost = await roll_out_admin_key(cluster, original, app)
            assert "requires an API key" in (await apikey(cluster, None, "list", code=1)).stderr
            dated = ("--name", "ci", "--role", "read", "--expires", "2999-01-01")
            await apikey(cluster, lost, "create", *dated)
            assert "2999-01-01T00:00:00.000Z" in (await apikey(cluster, lost, "list")).stdout

            admin = await roll_out_admin_key(cluster, original, app)
            await apikey(cluster, lost, "list", code=1)
            listed = json.loads((await apikey(cluster, admin, "list", "--json")).stdout)
            assert [(each["name"], each["queues"]) for each in listed] == [
                ("admin", []),
                ("app", ["mail*"]),
                ("ci", []),
            ]
            assert "revoked" in (await apikey(cluster, admin, "revoke", "app")).stdout
            with pytest.raises(Unauthenticated, match="revoked"):
                await app.create(queue="mail")
        async with Client(cluster.urls, api_key=admin) as client:
            assert len([job async for job in client.jobs()]) == 6
    for path in tmp_path.rglob("*"):
        if path.is_file():
            content = path.read_bytes()
            assert not [secret for secret in (key, lost, admin) if secret.encode() in content], path
