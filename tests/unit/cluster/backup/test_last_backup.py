"""The role backup, and the replicated time of the last backup."""

import asyncio

import pytest

from support.auth_nodes import ADMIN, AuthNodes, read_stream
from support.raft_harness import virtual

CONFIRM = "/v1/cluster/backup/confirm"


async def age_ms(nodes):
    return (await nodes.admin("GET", "/v1/cluster"))["last_backup_age_ms"]


async def metric(nodes):
    text = (await nodes.ask(ADMIN, "GET", "/metrics")).body.decode()
    return float(text.partition("\ntimeball_last_backup_timestamp_seconds ")[2].split()[0])


@virtual
async def test_only_a_confirmed_backup_counts_and_it_survives_failovers_and_restarts():
    nodes = await AuthNodes("abc").start()
    key = await nodes.create_key("nightly", "backup")
    await read_stream(await nodes.ask(key, "POST", "/v1/cluster/backup"))
    assert (await age_ms(nodes), await metric(nodes)) == (None, 0)

    assert (await nodes.ask(key, "POST", CONFIRM)).status == 200
    confirmed_ms = nodes.true_ms()
    for _ in range(3):
        leader = (await nodes.serving()).me.name
        await nodes.admin("POST", "/v1/cluster/snapshot")
        await asyncio.sleep(1)
        nodes.kill(leader)
        await asyncio.sleep(3)
        assert await age_ms(nodes) == pytest.approx(nodes.true_ms() - confirmed_ms, abs=200)
        await nodes.start(leader)
    assert await metric(nodes) == pytest.approx(confirmed_ms / 1_000, abs=0.2)


@virtual
async def test_backup_key_is_audited_on_a_follower_and_records_no_other_action():
    nodes = await AuthNodes().start()
    key = await nodes.create_key("nightly", "backup")
    await nodes.ask(key, "POST", "/v1/audit", {"action": "takeBackup", "node": "b"})  # b sends it
    await nodes.ask(key, "POST", CONFIRM)
    forged = await nodes.ask(key, "POST", "/v1/audit", {"action": "takeSnapshot", "node": "a"})
    assert forged.status == 403
    entries = (await nodes.admin("GET", "/v1/audit?actor=nightly"))["entries"]
    assert [one["action"] for one in entries] == ["confirmBackup", "takeBackup"]
    reader = await nodes.create_key("reader", "read")
    assert (await nodes.ask(reader, "GET", "/v1/audit?actor=nightly")).body["entries"] == []
