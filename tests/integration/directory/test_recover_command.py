"""`timeball recover` on the files of a real directory and of a real server."""

import os
import re
import shlex
import shutil
import subprocess
from contextlib import contextmanager
from itertools import count

import pytest

from support.damaged_data import contents, recover, stored_state
from support.directories import CREATE, SERVICE_USER, payloads, refusal, until
from timeball.client import Failure, NewJob, Retry, SyncClient
from timeball.cluster.config import load_settings
from timeball.cluster.dev.local_cluster import free_ports, write_config

KILLED_AT_A_STEP = """
import os, sys
from timeball.cluster.cli.server import main

steps = int(sys.argv.pop())

def step(event, _arguments):
    global steps
    if event in ("os.rename", "os.mkdir", "os.rmdir", "sqlite3.connect"):
        steps -= 1
        if steps < 0:
            os.kill(os.getpid(), 9)

sys.addaudithook(step)
main()
"""

KILLED_AFTER_STAGING = """
import os, sys
from timeball.client.cli import main

def kill(event, arguments):
    if event == "os.rename" and os.path.basename(arguments[0]) == "a":
        os.kill(os.getpid(), 9)

sys.addaudithook(kill)
main()
"""

OVERTAKEN_BY_A_RECOVERY = """
import os, sys
from timeball.cluster.cli.server import main

data = sys.argv.pop()

def set_aside(event, _arguments):
    if event == "socket.bind" and not os.path.exists(f"{data}.new"):
        os.rename(data, f"{data}.new")  # as a recovery leaves it before its last step

sys.addaudithook(set_aside)
main()
"""


def fill(product, jobs, *, has_snapshot=False):
    """Return the last job's id, once the node has ended."""
    with SyncClient(product.url) as client:
        ids = [int(client.create(payload=number).job_id) for number in range(jobs)]
        if has_snapshot:
            client.take_snapshot()
            until(lambda: list(product.jobs.glob("a/snapshot-*")))
    product.wait_until_no_process_is_left()
    return ids[-1]


def run_advice(product, error):
    command = shlex.split(re.search("run `(.*?)`", error)[1])
    start = command.index("timeball")
    variables = dict(word.split("=") for word in command[:start])
    return product.timeball(*command[start + 1 :], **variables)


@pytest.mark.parametrize("damage", ["cut", "covered flip", "empty metadata"])
def test_error_of_a_damaged_directory_names_the_command_that_saves_its_jobs(product, damage):
    last_id = fill(product, 300, has_snapshot=damage == "covered flip")
    journal = max(product.jobs.glob("a/journal-*"))
    raw = bytearray(journal.read_bytes())
    used = len(raw.rstrip(b"\0"))
    if damage == "cut":
        del raw[used * 95 // 100 :]
    elif damage == "covered flip":
        raw[used // 2] ^= 1
    else:
        (product.jobs / "a/metadata").write_bytes(b"")
    journal.write_bytes(raw)
    damaged = contents(product.jobs / "a")
    error = refusal(product.url)
    assert contents(product.jobs / "a") == damaged
    report = run_advice(product, error)
    print(report)
    saved = payloads(product.url)
    assert saved == list(range(len(saved)))
    assert len(saved) in (range(280, 290) if damage == "cut" else [300])
    assert f"Saved: {len(saved)} jobs" in report
    assert ("Later changes are lost" in report) is (damage == "cut")
    with SyncClient(product.url) as client:
        assert int(client.create().job_id) > last_id


@pytest.mark.filterwarnings("ignore:some executions may be missing")
def test_dead_letters_return_from_an_archive_that_lacks_its_end(product):
    product.write("data/jobs/settings.toml", "[limits]\nkeep_dead = 10")
    with SyncClient(product.url) as client:
        client.create_many(
            [NewJob(payload=os.urandom(50).hex(), retry=Retry(1)) for _ in range(300)]
        )
        while leases := client.claim(worker="w", max_executions=50, wait_ms=500).executions:
            client.fail([Failure(one.execution_id, one.token, "Broken", "") for one in leases])
            list(client.dead())  # writes the archive, which so gets several blocks
        product.timeball("cluster", "compact")
    product.wait_until_no_process_is_left()
    archive = product.jobs / "a/archive/archive.db"
    os.truncate(archive, archive.stat().st_size - 4096)
    with SyncClient(product.url) as client:
        until(lambda: "damaged.db" in str(client.findings()))
    report = run_advice(product, product.log)
    print(report)
    with SyncClient(product.url) as client:
        saved = len(list(client.dead()))
    assert saved >= 150  # the last page may have held a part of one block
    assert f"History: {saved} " in report
    assert saved == 300 or "may be lost" in report


@pytest.mark.timeout(400)
def test_recovery_that_is_killed_at_any_step_can_be_repeated(product):
    last_id = fill(product, 3)
    (product.jobs / "a/metadata").unlink()
    damaged = contents(product.jobs / "a")
    for step in count():
        copy = shutil.copytree(product.jobs, product.root / f"copy-{step}")
        process = product.start("-c", KILLED_AT_A_STEP, "recover", f"dir:{copy}", step)
        if process.wait(100) == 0:
            break
        assert process.returncode == -9, process.output()
        assert "Saved: 3 jobs" in process.output() + recover(f"dir:{copy}")
        (kept,) = copy.glob("backups/*/a")
        assert contents(kept) == damaged
        assert stored_state(copy / "a").job(last_id) is not None
        assert "needs no recovery" in recover(f"dir:{copy}")
    assert step > 10
    assert payloads(f"dir:{product.root}/copy-{step - 1}") == [0, 1, 2]


def kill_after_staging(product, command):
    """Kill a command when the new data is complete, and the old is still in its place."""
    fill(product, 1)
    if command == "restore":
        product.timeball("cluster", "backup", "FILE")
        product.wait_until_no_process_is_left()
        arguments = ("restore", "FILE", "--replace")
    else:
        (product.jobs / "a/archive/damaged.db").write_bytes(b"damaged")
        arguments = ("recover",)
    product.finish(product.start("-c", KILLED_AFTER_STAGING, *arguments), code=-9)
    assert (product.jobs / "a.new").is_dir()
    return arguments


@pytest.mark.parametrize("command", ["recover", "restore"])
@pytest.mark.parametrize("is_server", [False, True])
def test_staged_data_does_not_return_once_a_node_has_run_on(product, command, is_server):
    @contextmanager
    def node():
        if not is_server:
            yield product.url
            product.wait_until_no_process_is_left()
            return
        (port,) = free_ports(1)
        variables = {"TIMEBALL_DATA_DIR": str(product.jobs), "PORT": str(port)}
        server = product.start("-m", "timeball.client.cli", "server", **variables)
        until(lambda: "is listening" in server.output() or server.poll() is not None)
        yield f"http://127.0.0.1:{port}"
        server.terminate()
        product.finish(server)

    kill_after_staging(product, command)
    with node() as url:
        assert payloads(url) == [0]
    assert list(product.jobs.glob("backups/unused-*/a/metadata"))
    shutil.rmtree(product.jobs / "a")
    shutil.rmtree(product.jobs / "backups")
    with node() as url:
        assert payloads(url) == []


def test_staged_data_does_not_take_the_place_of_deleted_data(product):
    """A node of an earlier release may have run on, which leaves the staged data where it is."""
    kill_after_staging(product, "recover")
    shutil.rmtree(product.jobs / "a")
    assert f"{product.jobs / 'a'} is missing" in refusal(product.url)
    assert "interrupted command" in recover(product.url, code=3)
    shutil.rmtree(product.jobs / "a.new")
    assert payloads(product.url) == []


@pytest.mark.parametrize("command", ["recover", "restore"])
def test_command_that_is_killed_after_staging_and_again_after_the_move_is_finished(
    product, command
):
    arguments = kill_after_staging(product, command)
    product.finish(product.start("-c", KILLED_AFTER_STAGING, *arguments), code=-9)
    latest = max(product.jobs.glob("backups/before-*"))
    (product.jobs / "a").rename(latest / "a")  # the command's next step
    assert payloads(product.url) == [0]
    assert not (product.jobs / "a/archive/damaged.db").exists()


@pytest.mark.parametrize("has_file", [False, True])
def test_error_of_a_damaged_server_names_the_command_that_saves_its_jobs(product, has_file):
    def start():
        server = product.start("-m", "timeball.client.cli", "server", *options, **variables)
        until(lambda: "is listening" in server.output() or server.poll() is not None)
        return server

    port, raft_port = free_ports(2)
    url = f"http://127.0.0.1:{port}"
    data = product.root / "data/a"
    options = ()
    variables = {"TIMEBALL_DATA_DIR": str(data.parent), "PORT": str(port)}
    if has_file:
        config = product.root / "my file.toml"
        write_config(config, http_ports=[port], raft_ports=[raft_port], names=["solo"])
        data = load_settings(config).data_dir("solo")
        options = ("--config", config, "--node", "solo")
        variables = {}
    server = start()
    product.python("-c", CREATE, TIMEBALL_URLS=url)
    subprocess.run(["find", data, "-empty", "-delete"], check=True)
    for mode in ((), ("--dry-run",)):
        assert "in use" in product.timeball("recover", *options, *mode, code=3, **variables)
    server.terminate()
    product.finish(server)
    (data / "metadata").write_bytes(b"")
    assert "Saved: 1 jobs" in run_advice(product, product.finish(start(), code=3))
    data.rename(f"{data}.new")  # as a kill before the last step leaves it
    start()
    assert payloads(url) == [1]


def test_server_that_restarts_during_a_recovery_does_not_begin_without_its_jobs(product):
    def start(*command):
        server = product.start(*command, TIMEBALL_DATA_DIR=str(product.jobs), PORT=str(port))
        until(lambda: "is listening" in server.output() or server.poll() is not None)
        return server

    fill(product, 3)
    (port,) = free_ports(1)
    overtaken = start("-c", OVERTAKEN_BY_A_RECOVERY, "server", product.jobs / "a")
    assert "is listening" not in overtaken.output()
    assert "is being replaced" in product.finish(overtaken, code=3)
    start("-m", "timeball.client.cli", "server")
    assert payloads(f"http://127.0.0.1:{port}") == [0, 1, 2]


def test_damaged_member_is_referred_to_its_peers(product):
    config = product.root / "timeball.toml"
    ports = free_ports(6)
    write_config(config, http_ports=ports[:3], raft_ports=ports[3:], names=["a", "b", "c"])
    product.write(load_settings(config).data_dir("a") / "metadata", "")
    for command in ("server", "recover"):
        assert "they refill it" in product.timeball(command, "--config", config, "--node=a", code=3)


def test_recovery_by_root_leaves_the_files_to_their_owner(product):
    if os.geteuid():
        pytest.skip("only root can give files away")
    fill(product, 1)
    (product.jobs / "a/metadata").unlink()
    subprocess.run(["chown", "-R", str(SERVICE_USER), product.jobs], check=True)
    recover(product.url)
    assert {path.stat().st_uid for path in product.jobs.rglob("*")} == {SERVICE_USER}


def test_grown_directory_is_not_recovered_and_its_restore_warns(product):
    product.python("-c", CREATE)
    product.timeball("cluster", "backup", "FILE")
    assert "second time" not in product.timeball("restore", "FILE", "--replace")
    product.timeball("init", "prod")
    product.timeball("grow", product.url, "--config", "prod/timeball.toml")
    assert "moved to a cluster" in recover(product.url, code=3)
    assert "second time" in product.timeball("restore", "FILE", "--replace")
    assert payloads(product.url) == [1]


def test_recovery_beside_a_running_server_says_to_stop_it(product):
    variables = {"TIMEBALL_DATA_DIR": str(product.root / "data"), "PORT": str(free_ports(1)[0])}
    server = product.start("-m", "timeball.client.cli", "server", **variables)
    until(lambda: "is listening" in server.output())
    for mode in ((), ("--dry-run",)):
        error = product.timeball("recover", *mode, code=3, **variables)
        assert "stop the node, and run this again" in error
    server.terminate()
    product.finish(server)
