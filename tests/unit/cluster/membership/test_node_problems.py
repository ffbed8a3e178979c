"""A node's own problems reach the status, the attention list and the notification rules."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from support.certificates import authority_of, install, tls_settings
from support.raft_harness import virtual
from timeball.client import Notification, NotificationCondition, NotificationJob, Success
from timeball.client.cli import health
from timeball.client.cli.commands.cluster import _text
from timeball.cluster.health.bottlenecks import CpuTime
from timeball.cluster.monitoring import build_info
from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.server import node
from timeball.cluster.tls import node_tls, pem
from timeball.cluster.tls.authority import Authority


@pytest.fixture
def secure(growing, tmp_path, monkeypatch):
    """Nodes with certificates, and the settings that name their files. Tests call `reload`."""
    monkeypatch.setattr(node_tls, "POLL_S", 10**6)
    settings = tls_settings(tmp_path / "tls", cluster="growing")

    def make():
        nodes, directory = growing(), settings.path.parent
        table = f"[tls]\nca_file = '{directory / settings.tls.ca_file}'\n"
        table += f"cert_file = '{directory / settings.tls.cert_file}'\n"
        table += f"key_file = '{directory / settings.tls.key_file}'\n"
        nodes._files = {name: f"{text}\n{table}" for name, text in nodes._files.items()}
        return nodes

    return make, settings


def issue(settings, name, days, authority=None):
    authority = authority or authority_of(settings)
    return authority.issue(settings.name, settings.node(name), days=days)


async def watch(nodes):
    """Put a rule. Return a client of the leader, and a follower."""
    leader = await nodes.serving()
    client = nodes.client([leader.me.name])
    condition = NotificationCondition("cluster_near_limit")
    await client.put_notification_rule("nodes", condition, NotificationJob("tell"), group_ms=1_000)
    return client, nodes.nodes[nodes.others(leader)[0]]


async def notifications(client):
    await asyncio.sleep(2.5)
    leases = (await client.claim(worker="w", queue="notifications", wait_ms=0)).executions
    for one in leases:
        await client.complete([Success(one.execution_id, one.token)])
    return [msgspec.convert(one.payload["args"]["notification"], Notification) for one in leases]


async def assert_reported(client, name, text, *, degraded):
    fired = await notifications(client)
    findings = (await client.findings()).findings
    assert any(f"node {name}" in one.title.lower() and text in one.detail for one in findings), (
        findings
    )
    view = await client.cluster()
    assert text in _text(view, {})
    assert any(text in line for line in health.problems(view)) == degraded
    assert any(text in one.message for one in fired[0].examples)


@virtual
async def test_certificate_that_expires_soon_is_reported_until_it_is_renewed(secure):
    make, settings = secure
    async with make() as nodes:
        client, follower = await watch(nodes)
        name = follower.me.name
        for days in (10, 1):
            install(settings, name, *issue(settings, name, days))
            follower.tls.reload()
            await assert_reported(client, name, "certificate expires on", degraded=days == 1)

        nodes.kill(name)
        assert await notifications(client) == [], "a node that has stopped has not recovered"
        install(settings, name, *issue(settings, name, 100))
        await nodes.start(name)
        assert [one.status for one in await notifications(client)] == ["cleared"]
        assert (await client.cluster()).problems == ()


@virtual
async def test_node_logs_and_exports_that_its_certificate_expires_soon(secure, caplog):
    make, settings = secure
    install(settings, "b", *issue(settings, "b", 10))
    async with make() as nodes:
        await asyncio.sleep(10)
        metrics = await nodes.nodes["b"].metrics.scrape()
    assert caplog.text.count("node b: its certificate expires on") == 1
    assert b'timeball_expiry_warning{kind="certificate",name="b"} 1' in metrics
    assert b'timeball_expiry_warning{kind="ca_certificate",name="b"} 0' in metrics


@virtual
async def test_certificate_copied_without_its_key_is_reported(secure):
    make, settings = secure
    async with make() as nodes:
        client, follower = await watch(nodes)
        name = follower.me.name
        certificate, _ = issue(settings, name, 100)
        settings.tls_files(name).cert_file.write_bytes(pem.certificates_pem([certificate]))
        follower.tls.reload()
        await assert_reported(client, name, "is not the key of", degraded=True)
        limited = nodes.client(key=await nodes.create_key("app", "read", queues=["q"]))
        assert (await limited.cluster()).problems == ()


@virtual
async def test_ca_that_expires_soon_is_reported(secure):
    make, settings = secure
    authority = Authority.create(days=2)
    settings.tls_files("a").ca_file.write_bytes(pem.certificates_pem([authority.certificate]))
    for name in "abc":
        install(settings, name, *issue(settings, name, 100, authority))
    async with make() as nodes:
        client, follower = await watch(nodes)
        await assert_reported(client, follower.me.name, "CA's certificate expires", degraded=True)


@virtual
async def test_failed_view_of_a_follower_is_reported(growing):
    async with growing() as nodes:
        client, follower = await watch(nodes)
        follower.views.failures["search index"].at_s = nodes.loop.time()
        await assert_reported(client, follower.me.name, "rebuild its search index", degraded=False)


@virtual
async def test_follower_that_is_low_on_disk_space_notifies(growing):
    async with growing() as nodes:
        client, follower = await watch(nodes)
        nodes.members[follower.me.name].disk.capacity = 100 << 20
        await nodes.wait(lambda: not follower.group.has_space())
        (fired,) = await notifications(client)
        assert f"node {follower.me.name}: it is low on disk space" in fired.examples[0].message
        (finding,) = (await client.findings()).findings
        assert finding.title == f"Node {follower.me.name} is low on disk space"


@virtual
async def test_interpreted_leader_that_keeps_refusing_jobs_is_reported(growing, monkeypatch):
    async with growing() as nodes:
        client, _ = await watch(nodes)
        leader = await nodes.serving()
        monkeypatch.setattr(build_info, "core", lambda: "interpreted")
        monkeypatch.setattr(node, "read_cpu_time", lambda *_: CpuTime(nodes.loop.time(), 0))
        leader.watch_load()
        # Twice a period, since a refusal at the very end of one may count for either side.
        for _ in range(12):
            with monkeypatch.context() as patch:
                patch.setattr(
                    leader.group, "commit", SimpleNamespace(congested=True, retry_after_ms=40)
                )
                with pytest.raises(Overloaded):
                    leader.group.services.require_capacity()
            await asyncio.sleep(0.5)
        text = "refused new jobs, because the core is interpreted and no CPU was left"
        await assert_reported(client, leader.me.name, text, degraded=False)
        (finding,) = (await client.findings()).findings
        assert finding.title == f"Node {leader.me.name} is falling behind"
