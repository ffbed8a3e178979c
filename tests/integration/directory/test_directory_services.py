"""A directory under a service manager, and root's commands on a service's directory."""

import os
import signal
import subprocess
import time

import pytest

from support.directories import CREATE, SERVICE_USER, payloads, printed_id, processes_in, until
from timeball.client import SyncClient
from timeball.cluster.directory.lifetime import SIGNAL_WAIT_S

TASKS = """
import os, time
from timeball import App, Retry

app = App("shop")

@app.task(queue="long", retry=Retry(max_attempts=1))
def export() -> None:
    print("export began", flush=True)
    while not os.path.exists("may-end"):
        time.sleep(0.1)
    print("export ended", flush=True)

@app.task(queue="short")
def mail() -> str:
    return "sent"
"""


def start_worker(product, queue):
    return product.start("-m", "timeball.client.cli", "worker", "tasks", "--queue", queue)


def begin_export(product):
    product.write("tasks.py", TASKS)
    service = start_worker(product, "long")
    job = printed_id(product.python("-c", "from tasks import *; print(export.enqueue().id)"))
    until(lambda: "export began" in service.output())
    return service, f"from tasks import *; export.job({job!r}).result()"


def stop(product, service):
    """Signal all processes of the service that has the node, as systemd does."""
    os.kill(product.node, signal.SIGTERM)
    service.terminate()


def test_other_service_is_served_while_the_one_with_the_node_drains(product):
    service, result = begin_export(product)
    other = start_worker(product, "short")
    mail = "from tasks import *; print(mail.enqueue().result())"
    product.python("-c", mail)
    stop(product, service)
    time.sleep(SIGNAL_WAIT_S + 1)
    assert "sent" in product.python("-c", mail)
    assert (service.poll(), product.node_starts) == (None, 1)
    product.write("may-end", "")
    product.finish(service)
    until(lambda: product.node_starts == 2)
    assert "sent" in product.python("-c", f"{result}\n{mail}")
    assert other.poll() is None


def test_lone_service_that_drains_a_long_job_runs_it_once(product):
    service, result = begin_export(product)
    stop(product, service)
    time.sleep(25)
    product.write("may-end", "")
    assert product.finish(service).count("export ended") == 1
    product.wait_until_no_process_is_left()
    assert product.node_starts == 1
    product.python("-c", result)


def back_up_one_job(product):
    with SyncClient(other := f"dir:{product.root}/other") as client:
        client.create(payload=0)
        product.timeball("cluster", "backup", "FILE", TIMEBALL_URLS=other)


def owners(directory):
    return {each.lstat().st_uid for each in (directory, *directory.rglob("*"))}


@pytest.mark.parametrize("umask", ["022", "077"])
def test_service_starts_after_roots_flock_has_made_the_lock_file(of_service, umask):
    product = of_service
    subprocess.run(f"umask {umask}; flock node.lock true", shell=True, cwd=product.jobs, check=True)
    product.python("-c", CREATE, user=SERVICE_USER)
    assert owners(product.jobs) == {SERVICE_USER}


def test_root_restores_and_grows_and_leaves_every_file_to_the_owner(of_service):
    product = of_service
    back_up_one_job(product)
    for _ in range(2):
        product.timeball("restore", "FILE", "--replace")
        assert owners(product.jobs) == {SERVICE_USER}
        product.python("-c", CREATE, user=SERVICE_USER)
        assert payloads(product.url) == [0, 1]
    product.timeball("init", "prod")
    product.timeball("grow", product.url, "--config", "prod/timeball.toml")
    assert owners(product.jobs) == owners(product.root / "prod/data/a") == {SERVICE_USER}


def test_roots_command_starts_no_node_where_the_owner_cannot_reach_its_directory(of_service):
    """With DynamicUser=yes, only a running service reaches /var/lib/private."""
    product = of_service
    with SyncClient(product.url) as client:
        client.create(payload=1)
    product.wait_until_no_process_is_left()
    product.jobs.parent.chmod(0o700)
    error = product.timeball("cluster", "backup", "FILE", code=1)
    assert f"may not enter {product.jobs.parent}" in error
    assert (processes_in(product.root), product.node_starts) == (set(), 1)
    assert "may not enter" in product.python("-c", CREATE)  # a program goes on, with a warning
    assert os.stat(f"/proc/{product.node}").st_uid == SERVICE_USER
