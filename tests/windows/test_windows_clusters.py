"""`timeball dev` on Windows, and what refuses to run there."""

import pytest

from support.directories import until
from support.tasks.worker_programs import free_dev_port
from timeball._system import signals
from timeball.client import SyncClient
from timeball.cluster.dev.local_cluster import port_problem

pytestmark = pytest.mark.timeout(600)

COMMAND = ("-m", "timeball.client.cli")


@pytest.mark.parametrize("how", ["terminate", "kill"])
def test_dev_serves_and_its_nodes_stop_cleanly_after_it(product, how):
    port = free_dev_port()
    product.variables["TIMEBALL_URLS"] = ""
    dev = product.start_direct(*COMMAND, "dev", "--base-port", port)
    until(lambda: "Ctrl-C" in dev.output() or dev.poll() is not None, 300)
    assert "Ctrl-C" in dev.output()
    product.timeball("job", "create", "--payload", "1")  # finds the project's ports
    with SyncClient(f"http://127.0.0.1:{port + 1}") as client:
        assert len(list(client.jobs())) == 1
    if how == "terminate":
        signals.terminate(dev)
        product.finish(dev)
    else:
        dev.kill()
    for offset, name in enumerate("abc"):
        log = product.root / f"timeball-data/{name}.log"
        until(lambda log=log: "has stopped" in log.read_text())
        assert not port_problem("127.0.0.1", port + offset)
        assert "Traceback" not in log.read_text()


def test_production_clusters_refuse_at_once(product):
    product.timeball("init", "production", "--node=a=192.0.2.1")  # files for another machine
    config = ("--config", "production/timeball.toml")
    for command in (
        ("server", *config, "--node", "a"),
        ("recover", *config, "--survivor", "a", "--force-new-cluster"),
        ("restore", "production/timeball.toml", *config, "--node", "a"),
        ("grow", product.url, *config),
        ("demo",),
        ("bench", "headline"),
    ):
        assert "on Windows" in product.timeball(*command, code=2)
