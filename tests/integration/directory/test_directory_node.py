"""The node of a `dir:` address: how it starts and ends, who may use it, and its upgrades."""

import fcntl
import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import tzdata

import timeball
from support.directories import (
    CREATE,
    SERVICE_USER,
    kill_all,
    payloads,
    processes_in,
    refusal,
    until,
)
from timeball.client import Client, SyncClient
from timeball.cluster.directory.lifetime import LINGER_S
from timeball.cluster.state.schema.feature_levels import SUPPORTED_LEVEL

TWENTY = """
import multiprocessing
from timeball.client import SyncClient

def create(number):
    barrier.wait()
    SyncClient().create(payload=number)

forks = multiprocessing.get_context("fork")
barrier = forks.Barrier(20)
for number in range(20):
    forks.Process(target=create, args=[number]).start()
"""
OLDER_NODE = f"""
from timeball.cluster.monitoring import build_info
from timeball.cluster.server import group
from timeball.cluster.state.machine import StateMachine

build_info.version = lambda: "0.3.0"
group.StateMachine = lambda: StateMachine({SUPPORTED_LEVEL - 1})
"""


def test_twenty_processes_that_start_at_once_get_one_node(product):
    assert "Traceback" not in product.python("-c", TWENTY)
    assert product.node_starts == 1
    assert payloads(product.url) == list(range(20))
    product.wait_until_no_process_is_left()
    assert "no program uses the directory" in product.log


def test_node_waits_for_no_election_timeout(product):
    endless_timeout = """
from functools import partial
from timeball.cluster.directory import node
waits = {"election_min_s": 600, "election_max_s": 700, "leader_fallback_s": 700}
node.RaftSettings = partial(node.RaftSettings, **waits, idle_timeout_s=3_000)
"""
    for _ in ("a new directory", "an old one"):
        product.python("-c", CREATE, **product.in_node(endless_timeout))
        kill_all(product.jobs)
        product.wait_until_no_process_is_left()
    assert (product.node_starts, payloads(product.url)) == (2, [1, 1])


def test_client_that_arrives_as_the_node_ends_gets_the_next_one(product):
    stops_at_its_end = """
import os, signal
from timeball.cluster.server.node import Node
leave = Node._leave
Node._leave = lambda self: os.kill(os.getpid(), signal.SIGSTOP) or leave(self)
"""
    product.python("-c", CREATE, **product.in_node(stops_at_its_end))
    ending = product.node
    until(lambda: "(stopped)" in Path(f"/proc/{ending}/status").read_text())
    with SyncClient(product.url) as client, ThreadPoolExecutor() as threads:
        created = threads.submit(client.create, payload=2)
        time.sleep(0.5)
        os.kill(ending, signal.SIGCONT)
        created.result()
        assert (payloads(product.url), product.node_starts) == ([1, 2], 2)


def test_idle_client_keeps_the_node_and_replaces_one_that_ends(product, caplog):
    with SyncClient(product.url) as client:
        client.create(payload=0)
        time.sleep(LINGER_S + 1)
        assert "the node ends" not in product.log
        for payload, number in enumerate([signal.SIGKILL, signal.SIGTERM], 1):
            os.kill(product.node, number)
            product.wait_until_no_process_is_left()
            client.create(payload=payload)
        assert payloads(product.url) == [0, 1, 2]
    assert "responds" not in caplog.text


async def test_slow_start_outlasts_the_failover_wait_in_silence(product, caplog):
    product.jobs.mkdir(parents=True)
    with (product.jobs / "node.start").open("w") as starting, ThreadPoolExecutor() as threads:
        fcntl.flock(starting, fcntl.LOCK_EX)
        threads.submit(lambda: time.sleep(4) or starting.close())
        async with Client(product.url, failover_wait_ms=3_000) as client:
            assert (await client.cluster()).leader == "a"
    # An earlier test's create warns after a delay that no worker serves its queue.
    assert [text for text in caplog.messages if "no worker has ever" not in text] == []


def test_node_has_no_port_and_no_variable_or_module_of_its_program(product):
    product.write("uvloop.py", "raise RuntimeError")
    product.write("main.py", f"import sys; sys.executable = '/bin/uwsgi'\n{CREATE}\ninput()")
    product.start("main.py", PASSWORD="hunter2")
    until((product.jobs / "node.sock").exists)
    process = Path(f"/proc/{product.node}")
    assert b"hunter2" not in (process / "environ").read_bytes()
    ports = {f"socket:[{x.split()[9]}]" for x in (process / "net/tcp").read_text().splitlines()}
    assert ports.isdisjoint(each.resolve().name for each in (process / "fd").iterdir())


def test_long_path_with_spaces_and_commas_works_as_a_variable(product):
    url = f"dir:{product.root}/My Shop, Inc/{'ü' * 80}/#jobs?"
    product.python("-c", CREATE, TIMEBALL_URLS=url)
    product.timeball("job", "create", "--payload", "2", TIMEBALL_URLS=url)
    assert payloads(url) == [1, 2]


def test_node_of_a_deleted_directory_leaves_the_new_one_alone(product):
    with SyncClient(product.url) as old:
        old.create(payload=1)
        orphan = product.node
        shutil.rmtree(product.jobs)
        new = SyncClient(product.url)
        new.create(payload=2)
    with new:
        until(lambda: orphan not in processes_in(product.root))
        assert (payloads(product.url), product.node_starts) == ([2], 1)


def test_node_of_a_deleted_directory_acknowledges_nothing(product):
    with SyncClient(product.url) as client:
        client.create(payload=1)
        shutil.rmtree(product.jobs)
        client.create(payload=2)
        assert payloads(product.url) == [2]


def test_only_a_directory_of_its_own_is_made_private(product):
    product.write("data/jobs/shop.db", "")
    product.jobs.chmod(0o775)
    assert "holds other files, such as 'shop.db'" in refusal(product.url)
    assert "is a file" in refusal(f"{product.url}/shop.db")
    assert "Not a directory" in refusal(f"{product.url}/shop.db/jobs")
    assert product.jobs.stat().st_mode & 0o777 == 0o775
    (product.jobs / "shop.db").rename(product.jobs / ".gitkeep")
    assert payloads(product.url) == []
    assert product.jobs.stat().st_mode & 0o777 == 0o700


def test_another_user_is_refused_and_root_leaves_no_files_of_its_own(of_service):
    product, owner, other = of_service, SERVICE_USER, SERVICE_USER + 1
    with SyncClient(product.url) as client:
        client.create(payload=0)
        product.python("-c", CREATE, user=owner)
        assert f"belongs to user {owner}" in product.python("-c", CREATE, user=other, code=1)
        raw = "from socket import *; socket(AF_UNIX).connect('data/jobs/node.sock')"
        assert "PermissionError" in product.python("-c", raw, user=other, code=1)
        assert payloads(product.url) == [0, 1]
    product.wait_until_no_process_is_left()
    assert {each.stat().st_uid for each in product.jobs.rglob("*")} == {owner}


@pytest.mark.parametrize(("lacks", "text"), [("pysyncobj", "server extra")])
def test_program_that_cannot_run_a_node_says_why(product, lacks, text):
    source = f"import sys; sys.modules[{lacks!r}] = None; {CREATE}"
    assert text in product.python("-c", source, code=1)
    assert not product.jobs.parent.exists()


def test_settings_apply_and_a_wrong_one_fails_at_once(product):
    product.write("data/jobs/settings.toml", "[limits]\nmax_pendng = 1")
    assert "settings.toml: limits.max_pendng: unknown key" in refusal(product.url)
    product.write("tasks.py", "import timeball\nnap = timeball.task(lambda: 0)")
    for arguments in (["tasks"], ["--exec", "true"]):
        assert "max_pendng" in product.timeball("worker", *arguments, code=1)
    product.write("data/jobs/settings.toml", "[process]\nlog_level = 'error'")
    assert (payloads(product.url), product.node_starts) == ([], 0)


def test_log_is_rotated(product):
    product.write("data/jobs/node.log", "old\n" * 300_000)
    payloads(product.url)
    assert ("old\n" in product.log, product.node_starts) == (False, 1)
    assert Path(f"/proc/{product.node}/fd/2").resolve().name == "node.log"


def test_newer_client_replaces_the_node_which_first_backs_up(product):
    older = product.in_node(OLDER_NODE)
    is_old = "from timeball.client.runtime import release; release.VERSION = '0.3.0'\n"
    stays = "from timeball.client import SyncClient; import sys; client = SyncClient()\n"
    stays += "client.create(payload=1); print('ready', flush=True); sys.stdin.read()\n"
    program = product.start("-c", is_old + stays + "client.create(payload=2)", **older)
    until(lambda: "ready" in program.output())
    assert not (product.jobs / "backups").exists()
    with SyncClient(product.url) as client:
        assert client.cluster().feature_level == SUPPORTED_LEVEL
        product.finish(program)
        assert (payloads(product.url), product.node_starts) == ([1, 2], 2)
    product.wait_until_no_process_is_left()
    assert "will lack the history" not in product.log

    assert "before-upgrade.backup" in product.python("-c", is_old + CREATE, code=1, **older)
    backup = product.jobs.rename(product.root / "old") / "backups/before-upgrade.backup"
    product.timeball("restore", backup, TIMEBALL_DATA_DIR="data/jobs")
    product.python("-c", is_old + CREATE, **older)
    product.wait_until_no_process_is_left()

    (product.jobs / "backups").touch()  # so that no backup can be written
    problem = refusal(product.url)
    assert "the data is unchanged" in problem
    assert "restore" not in problem
    product.wait_until_no_process_is_left()
    product.python("-c", is_old + CREATE, **older)
    product.wait_until_no_process_is_left()
    (product.jobs / "backups").unlink()
    assert payloads(product.url) == [1, 1, 1]


def test_older_node_stays_if_the_newer_one_cannot_start(product, caplog):
    with SyncClient(product.url) as client:
        client.create(payload=1)
        (product.jobs / "node.lock").write_text("0.3.0 1")
        product.write("data/jobs/settings.toml", "[tls]")
        assert (payloads(product.url), product.node_starts) == ([1], 1)
    assert "keeps its node of an older release" in caplog.text


def test_program_whose_files_were_replaced_does_not_replace_the_node(product):
    """After a rollback, it would launch an older release than its own."""
    for package in (timeball, timeball.client):
        target = product.root / "site" / package.__name__.replace(".", "/")
        shutil.copytree(Path(package.__file__).parent, target, dirs_exist_ok=True)
    source = """
import pathlib
from timeball.client import SyncClient
first = SyncClient()
first.create(payload=1)
pathlib.Path("data/jobs/node.lock").write_text("0.3.0 1")
for file in pathlib.Path("site").rglob("*.py"):
    file.touch()
SyncClient().create(payload=2)
"""
    product.python("-c", source, PYTHONPATH=str(product.root / "site"))
    assert product.node_starts == 1


def test_deploy_into_a_new_environment_replaces_the_node_of_the_same_release(product):
    def install(name):
        for package in (timeball, timeball.client, tzdata):
            target = product.root / name / package.__name__.replace(".", "/")
            shutil.copytree(Path(package.__file__).parent, target, dirs_exist_ok=True)
        return {"PYTHONPATH": str(product.root / name)}

    def start(variables):
        program = product.start("-c", source, **variables)
        until(program.output)
        return program

    source = """
import sys
from timeball.client import Cron, SyncClient
client = SyncClient()
print(client.preview_schedule(Cron("0 8 * * *", "Europe/Berlin")), flush=True)
sys.stdin.read()
client.preview_schedule(Cron("0 8 * * *", "Asia/Tokyo"))
"""
    start(old := install("old"))
    program = start(new := install("new"))
    for variables in (old, new):
        product.python("-c", CREATE, **variables)
    shutil.rmtree(product.root / "old")
    product.finish(program)
    assert (payloads(product.url), product.node_starts) == ([1, 1], 2)
