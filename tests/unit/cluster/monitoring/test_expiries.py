"""Keys in use and backups warn in time, in every place, and only when someone has to act."""

import asyncio

import msgspec
import pytest

from support.auth_nodes import ADMIN, AuthNodes
from support.raft_harness import virtual
from timeball.client import Notification, NotificationCondition, NotificationJob, Success
from timeball.client.cli import health
from timeball.client.cli.commands.cluster import _text
from timeball.cluster.config import ConfigError
from timeball.cluster.config.single_node import single_node_settings
from timeball.cluster.health.expiries import DAY_MS


class Company(AuthNodes):
    async def open(self):
        await self.start()
        condition = NotificationCondition("cluster_near_limit")
        await self.client().put_notification_rule(
            "upkeep", condition, NotificationJob("tell"), group_ms=1_000
        )
        return self

    async def key(self, days, name="shop"):
        return await self.create_key(name, "work", expires_in_ms=int(days * DAY_MS))

    async def pass_days(self, days, using=None, every=None):
        for _ in range(round(days / (every or days))):
            for name in self.skews:
                self.skews[name] += int((every or days) * DAY_MS)
            await asyncio.sleep(0.5)
            if using:
                await self.client(using).claim(worker="w", wait_ms=0)

    async def findings(self):
        await asyncio.sleep(0.1)
        found = (await self.admin("GET", "/v1/attention?subject=cluster"))["findings"]
        return [(one["severity"], one["title"]) for one in found]

    async def notified(self):
        await asyncio.sleep(5)
        client = self.client()
        leases = (await client.claim(worker="w", queue="notifications", wait_ms=0)).executions
        await client.complete([Success(one.execution_id, one.token) for one in leases])
        sent = [one.payload["args"]["notification"] for one in leases]
        return "".join(msgspec.convert(one, Notification).title for one in sent)

    async def assert_warns(self, severity, title, labels, caplog):
        assert await self.findings() == [(severity, title)]
        assert title in await self.notified()
        view = await self.client().cluster()
        assert title in _text(view, {})
        assert not health.problems(view), "a script that checks the cluster's health goes on"
        assert caplog.text.count(f"{title}: ") == 1
        caplog.clear()
        metrics = (await self.ask(ADMIN, "GET", "/metrics")).body.decode()
        assert f"timeball_expiry_warning{{{labels}}} 1" in metrics


@virtual
async def test_key_of_a_worker_warns_ever_more_urgently_until_it_is_revoked(caplog):
    nodes, labels = await Company().open(), 'kind="api_key",name="shop"'
    key = await nodes.key(90)
    await nodes.pass_days(75, key, every=1)
    assert (await nodes.findings(), await nodes.notified()) == ([], "")
    await nodes.pass_days(1.5, key)
    await nodes.assert_warns("warning", "API key shop expires soon", labels, caplog)
    await nodes.pass_days(10, key, every=1)
    caplog.clear()
    await nodes.pass_days(1, key)
    await nodes.assert_warns("critical", "API key shop expires soon", labels, caplog)
    await nodes.pass_days(3)
    await nodes.assert_warns("critical", "API key shop has expired", labels, caplog)
    limited = nodes.client(await nodes.create_key("team", "read", queues=["q"]))
    assert "shop" not in str((await limited.findings(), await limited.cluster()))

    await nodes.revoke("shop")
    assert await nodes.findings() == []
    assert (await nodes.notified()).startswith("Cleared")


@pytest.mark.parametrize(
    ("life", "used", "every", "silent", "severities"),
    [
        pytest.param(90, 0, 1, 80, [], id="never used"),
        pytest.param(90, 75, 1, 3, [], id="replaced but not revoked"),
        pytest.param(90, 60, 30, 20, ["warning"], id="monthly job"),
        pytest.param(7, 1, 0.25, 0.1, ["info"], id="short-lived and new"),
        pytest.param(7, 1, 0.25, 3, [], id="short-lived and replaced"),
        pytest.param(7, 4, 0.25, 0.1, ["warning"], id="short-lived and forgotten"),
        pytest.param(7, 6, 1, 5, [], id="long expired"),
    ],
)
@virtual
async def test_key_warns_only_if_it_is_needed(life, used, every, silent, severities):
    nodes = await Company().open()
    await nodes.pass_days(used, await nodes.key(life), every)
    await nodes.pass_days(silent)
    assert [severity for severity, _ in await nodes.findings()] == severities


@virtual
async def test_new_leader_neither_clears_nor_repeats_the_warning_of_a_key():
    nodes = await Company("abc").open()
    await nodes.pass_days(80, await nodes.key(90))
    assert "API key shop" in await nodes.notified()
    nodes.kill((await nodes.serving()).me.name)
    assert await nodes.notified() == ""
    assert len((await nodes.client().cluster()).expiries) == 1


@virtual
async def test_use_of_a_key_is_written_rarely():
    nodes = Company()
    key, state = await (await nodes.start()).key(90), nodes.nodes["a"].group.state
    before = state.applied_index
    await nodes.pass_days(0.2, key, every=0.01)
    assert state.applied_index - before == 1


@pytest.mark.parametrize(
    ("setting", "pauses", "days"),
    [
        ("", [1, 1], 1),
        ("", [7, 2, 5], 7),
        ("", [0.1, 0.1], 1),
        ("backup_every_ms = 604_800_000", [], 7),
    ],
)
@virtual
async def test_backups_that_have_stopped_warn_until_the_next(setting, pauses, days, caplog):
    nodes = Company()
    nodes._config += f"[limits]\n{setting}"
    await (await nodes.open()).pass_days(30)
    assert await nodes.findings() == [], "this cluster may not need backups"
    await nodes.client().confirm_backup()
    for pause in pauses:
        await nodes.pass_days(pause)
        assert await nodes.notified() == ""
        await nodes.client().confirm_backup()
    await nodes.pass_days(days * 1.05)
    assert await nodes.findings() == []
    await nodes.pass_days(days * 0.05)
    await nodes.assert_warns("warning", "A backup is overdue", 'kind="backup",name=""', caplog)
    await nodes.client().confirm_backup()
    assert (await nodes.notified()).startswith("Cleared")


@virtual
async def test_one_backup_before_an_upgrade_notifies_nobody():
    nodes = await Company().open()
    await nodes.client().confirm_backup()
    await nodes.pass_days(40)
    assert await nodes.findings() == [("info", "The last backup is over a day old")]
    assert await nodes.notified() == ""


def test_node_without_a_file_reads_the_interval_of_backups_from_a_variable():
    variables = {"TIMEBALL_DATA_DIR": "/data", "TIMEBALL_BACKUP_EVERY_MS": "0"}
    assert single_node_settings(variables).limits.backup_every_ms == 0
    with pytest.raises(ConfigError, match="milliseconds"):
        single_node_settings(variables | {"TIMEBALL_BACKUP_EVERY_MS": "weekly"})


@virtual
async def test_single_backup_does_not_warn_if_no_more_are_expected():
    nodes = Company()
    nodes._config += "[limits]\nbackup_every_ms = 0"
    await (await nodes.start()).client().confirm_backup()
    await nodes.pass_days(400)
    assert await nodes.findings() == []
