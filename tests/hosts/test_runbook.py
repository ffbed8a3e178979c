"""Every command block of the runbook works, in order, over SSH and under systemd."""

import json

import pytest

from support.deployment.files import ROOT
from support.directories import until


def request(site, node, path, key="admin", options=""):
    """Return the status and body of a response."""
    output = site.shell(
        f'curl -sS --cacert prod/ca.pem -H "Authorization: Bearer $(cat prod/{key}.key)" '
        f"-w '%{{http_code}}' {options} 'https://tb-{node}:7001/v1/{path}'"
    )
    return int(output[-3:]), json.loads(output[:-3])


def submit(site, name, key):
    body = json.dumps({"tags": [name], "schedule": {"type": "after", "delay_ms": 86_400_000}})
    options = f"-H 'Content-Type: application/json' -d '{body}'"
    status, _ = request(site, "a", "jobs", key=key, options=options)
    assert status == 201


def jobs(site, node):
    _, page = request(site, node, "jobs?consistency=strong")
    return {job["tags"][0] for job in page["jobs"]}


def public_files(host):
    """Return what any user can read in /etc/timeball."""
    find = r"find /etc/timeball -type f -readable -printf '%P\n'"
    return set(host.run(f"cd /; runuser -u nobody -- {find}").split())


def certificate(site, node):
    return site.shell(f"cat prod/certs/{node}.pem").strip()


def serves_current_certificate(site, node):
    served = site.shell(f"openssl s_client -connect tb-{node}:7001 2>/dev/null || true")
    return certificate(site, node) in served


def main_pids(site):
    return {node: site.hosts[node].show(f"timeball@{node}", "MainPID") for node in "abc"}


@pytest.mark.timeout(1800)
def test_every_command_block_of_the_runbook_succeeds(site):
    site.add_hosts("abcd")
    site.follow("Install")
    submit(site, "first", "shop-1")
    assert public_files(site.hosts["a"]) == {"ca.pem", "timeball.toml", "certs/a.pem"}
    site.follow("Grow")
    assert jobs(site, "c") == {"first"}
    before = main_pids(site)
    site.follow("Upgrade or restart")
    assert main_pids(site).items().isdisjoint(before.items())

    site.follow("Pause for maintenance")
    site.follow("Back up")
    submit(site, "after the backup", "shop-1")
    site.follow("Restore")
    assert jobs(site, "b") == {"first"}

    site.follow("Rotate an API key")
    until(lambda: request(site, "a", "jobs", "shop-1")[0] == 401)
    site.shell("cp prod/admin.key prod/old.key")
    site.follow("Rotate the admin key")
    assert [request(site, "c", "jobs", key)[0] for key in ("old", "admin")] == [401, 200]

    before = main_pids(site)
    for heading in ("Renew certificates", "Rotate the CA"):
        old = certificate(site, "a")
        site.follow(heading)
        assert certificate(site, "a") != old
        until(lambda: all(serves_current_certificate(site, node) for node in "abc"))
    assert main_pids(site) == before

    submit(site, "second", "shop-2")
    site.hosts.pop("c").close()
    site.add_hosts("c")
    site.follow("Lose a node")
    site.follow("Lose a disk")
    assert jobs(site, "b") == jobs(site, "c") == {"first", "second"}

    submit(site, "third", "shop-2")
    site.follow("Replace a machine")
    site.follow("Change an address")
    assert [node["name"] for node in request(site, "d", "cluster")[1]["nodes"]] == ["b", "c", "d"]
    assert jobs(site, "d") == {"first", "second", "third"}
    runbook = (ROOT / "docs/guides/runbook.md").read_text("utf-8")
    sections = [section for section in runbook.split("\n## ") if "```sh" in section]
    headings = {section.partition("\n")[0] for section in sections}
    assert headings == {"Before you start", *site.sections_followed}
