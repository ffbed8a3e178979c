"""Who may use the files that Timeball creates on Windows."""

import os
from unittest.mock import Mock

import pytest

from support.directories import payloads
from timeball._system import users
from timeball._system.windows import security
from timeball.client import SyncClient
from timeball.client.transport.directory.access import open_private
from timeball.cluster.directory.stopped import make_place

pytestmark = pytest.mark.timeout(600)

WARNING = "other users have access to"


def admitted(path):
    return security._read(path)[1]


def test_new_directory_admits_its_user_by_name_whoever_owns_it(product, monkeypatch):
    """What a run as administrator creates belongs to that group, which the next run is not in."""
    # Wine stores no access lists, and shows the user in each. So also check that one was set.
    create_private = Mock(wraps=security.create_private)
    monkeypatch.setattr(security, "create_private", create_private)
    monkeypatch.delattr(security, "make_private")  # another program could see that half done
    os.close(open_private(product.jobs))
    create_private.assert_called_with(product.jobs)
    assert users.is_private(product.jobs)
    assert payloads(product.url) == []
    product.wait_until_no_process_is_left()
    make_place(product.jobs, "trial")
    (user,) = security._trusted() - {security._SYSTEM, security._ADMINISTRATORS}
    paths = [product.jobs, *product.jobs.rglob("*")]
    assert [path for path in paths if user not in admitted(path)] == []


@pytest.mark.parametrize("is_shared", [True, False])
def test_keys_and_backups_keep_their_access_and_warn_if_it_is_shared(product, is_shared):
    shop = product.root / "shop"
    for directory in (shop, shop / "certs"):
        directory.mkdir()
        if is_shared:
            product.share(directory)
        else:
            users.make_private(directory)
    before = admitted(shop)
    with SyncClient(product.url, timeout_ms=300_000, failover_wait_ms=300_000) as client:
        client.create()  # starts the node, and keeps it for the backup
        for command in (
            ("init", "shop"),
            ("cert", "issue", "--config", "shop/timeball.toml"),
            ("cert", "add-ca", "--config", "shop/timeball.toml"),
            ("cluster", "backup", "shop/jobs.backup"),
        ):
            assert product.timeball(*command).count(WARNING) == int(is_shared), command
    assert admitted(shop) == before
    if is_shared:
        assert not users.is_private(shop / "admin.key")


def test_init_prints_powershell(product):
    output = product.timeball("init", "Ann's $hop")
    assert "export" not in output
    assert '$env:TIMEBALL_URLS = "https://127.0.0.1:7001"' in output
    assert "Ann's `$hop\\admin.key\"" in output
    assert "Ann's `$hop\\timeball.toml\" --node a" in output
