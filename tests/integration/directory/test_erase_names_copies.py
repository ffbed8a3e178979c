"""An erase fails and names the copies of the data that Timeball has made by itself."""

import shutil

from support.directories import CREATE
from timeball.client import SyncClient
from timeball.client.messages import Success
from timeball.cluster.backup.own_copies import own_copies
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

OLDER_NODE = f"""
from timeball.cluster.server import group
from timeball.cluster.state.machine import StateMachine

group.StateMachine = lambda: StateMachine({SUPPORTED_LEVEL - 1})
"""
ERASE = ("job", "erase", "--queue", "default", "--yes")


def test_erase_names_the_backup_of_an_upgrade_and_the_data_before_a_restore(product):
    product.python("-c", CREATE, **product.in_node(OLDER_NODE))
    product.wait_until_no_process_is_left()
    with SyncClient(product.url) as client:
        [lease] = client.claim(worker="w", wait_ms=5_000).executions
        client.complete([Success(lease.execution_id, lease.token)])
        backup = product.jobs / "backups/before-upgrade.backup"
        assert str(backup) in product.timeball(*ERASE, code=1)
        backup.rename(product.root / "FILE")
        product.timeball(*ERASE)
    product.wait_until_no_process_is_left()

    product.timeball("restore", "FILE", "--replace")
    (place,) = (product.jobs / "backups").iterdir()
    with SyncClient(product.url) as client:
        assert str(place) in client.erase_jobs(queue="default").warnings[0]
        shutil.rmtree(place.parent)
        assert client.erase_jobs(queue="default").warnings == []


def test_a_grown_cluster_knows_the_old_data_of_its_directory(product):
    product.python("-c", CREATE)
    product.timeball("init", "prod")
    product.timeball("grow", product.url, "--config", "prod/timeball.toml")
    (place,) = (product.jobs / "backups").iterdir()
    assert own_copies(product.root / "prod/data/a", has_archive=True) == [str(place)]


def test_only_what_timeball_has_written_counts_as_a_copy(tmp_path):
    copies = ["a.new", "a/archive/damaged.db", "backups/before-recovery-20270101-000000"]
    for name in (*copies, "a/archive/archive.db", "backups/nightly.backup"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    found = own_copies(tmp_path / "a", has_archive=True)
    assert found == [str(tmp_path / name) for name in copies]
    assert str(tmp_path / "a/archive/archive.db") in own_copies(tmp_path / "a", has_archive=False)
