"""A directory on Windows: its node, its privacy, its backup and its web UI."""

import random
import re
import socket
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

import pytest

from support import samples
from support.building import ROOT
from support.directories import CREATE, payloads, refusal, until
from timeball._system import files, users
from timeball.client import SyncClient

pytestmark = pytest.mark.timeout(1_800)

PATIENT = """
from timeball.client import SyncClient
# Under Wine, every program that waits for a node slows its start.
client = SyncClient(timeout_ms=300_000, failover_wait_ms=300_000)
"""
WRITER = f"""{PATIENT}
import itertools, sys
with client:
    for number in itertools.count(int(sys.argv[1])):
        client.create(payload=number)
        print("stored", number, "now", flush=True)
"""


def test_readme_example_runs(product):
    product.variables |= {"TIMEBALL_URLS": "", "PYTHONUNBUFFERED": "1"}
    waiting = None
    for action, name, text in samples.steps(ROOT / "README.md"):
        if action == "save":
            product.write(name, text)
        elif waiting is None:
            waiting = product.start("-Werror", name)
            until(lambda first=waiting: "sent to" in first.output() or first.poll() is not None)
        else:
            assert product.python("-Werror", name) == text
    assert re.search("(?s)sent to ann.*sent to bob", waiting.output())
    assert "weekly_report" in product.timeball("schedule", "list", "--url", "dir:data/jobs")
    assert not re.search("WARNING|ERROR|Traceback", waiting.output() + product.log)


def test_ten_programs_that_start_at_once_get_one_node(product):
    source = f"""{PATIENT}
input("ready")
client.create(payload=1)
input("stored")
"""
    programs = [product.start_direct("-c", source) for _ in range(10)]
    until(lambda: all("ready" in each.output() for each in programs), 300)
    for each in programs:
        each.stdin.write(b"\n")
        each.stdin.flush()
    until(lambda: all("stored" in x.output() or x.poll() is not None for x in programs), 300)
    assert (payloads(product.url), product.node_starts) == ([1] * 10, 1)


def test_twenty_kills_of_node_or_program_lose_no_acknowledged_job(product):
    def stored():
        output = "".join(each.output() for each in writers)
        return set(map(int, re.findall(r"stored (\d+) now", output)))

    rng = random.Random(0)
    writers = [product.start_direct("-c", WRITER, 0)]
    for kill in range(1, 21):
        before = len(stored())
        until(lambda before=before: len(stored()) > before + 10, 300)
        if kill % 4:
            product.kill_node()
        if kill % 2 == 0:
            time.sleep(rng.random())  # it may be launching a node
            writers[-1].kill()
            writers.append(product.start_direct("-c", WRITER, kill * 1_000_000))
    writers[-1].kill()
    found = payloads(product.url)
    assert stored() <= set(found)
    assert len(found) == len(set(found))
    assert "Traceback" not in "".join(each.output() for each in writers) + product.log


def test_backup_is_restored_into_a_new_directory_and_over_an_old_one(product):
    with SyncClient(product.url) as client:
        client.create(payload=1)
        cancelled = client.create(payload=0)
        client.cancel(cancelled.job_id)
        product.timeball("cluster", "compact")
        product.timeball("cluster", "backup", "FILE")
        client.create(payload=2)
    product.timeball("restore", "FILE", "--replace")
    product.timeball("restore", "FILE", "--into", "dir:copy")
    for url in (product.url, f"dir:{product.root}/copy"):
        with SyncClient(url) as client:
            assert client.wait(cancelled.execution_id).state == "cancelled"
            assert set(payloads(url)) - {0} == {1}
    assert "WARNING" not in product.log


def test_node_serves_and_stops_only_for_those_who_can_read_its_files(product):
    def reply(name, secret=None):
        with open(product.jobs / name, "rb", opener=files.open_descriptor) as file:
            port, own = file.read().split()
        with socket.create_connection(("127.0.0.1", int(port))) as sock:
            sock.sendall((own if secret is None else secret) + request)
            try:
                return sock.recv(12)
            except ConnectionError:
                return b""

    request = b"GET /v1/jobs HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with SyncClient(product.url) as client:
        client.cluster()
        for secret in (b"", b"0" * 32):
            assert reply("node.sock", secret) == reply("node.stop", secret) == b""
        assert reply("node.sock") == b"HTTP/1.1 200"
        assert "the node ends" not in product.log
        reply("node.stop")
        until(lambda: "another node takes over" in product.log)


def test_port_of_a_dead_node_gets_no_connection(product):
    payloads(product.url)
    product.kill_node()
    product.wait_until_no_process_is_left()
    with socket.create_server(("127.0.0.1", 0)) as other:
        (product.jobs / "node.sock").write_text(f"{other.getsockname()[1]} secret")
        assert payloads(product.url) == []
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()


def test_shared_directory_gets_a_private_access_list_unless_it_has_other_files(product):
    product.write("data/jobs/shop.db", "")
    if users.is_private(product.jobs):
        subprocess.run(["icacls", product.jobs, "/grant", "*S-1-1-0:R"], check=True)
    assert "holds other files, such as 'shop.db'" in refusal(product.url)
    assert not users.is_private(product.jobs)
    (product.jobs / "shop.db").rename(product.jobs / ".gitkeep")
    assert payloads(product.url) == []
    assert users.is_private(product.jobs)


def test_wrong_setting_fails_at_once_and_the_log_is_rotated(product):
    product.write("data/jobs/node.log", "old\n" * 300_000)
    product.write("data/jobs/settings.toml", "[limits]\nmax_pendng = 1")
    assert "limits.max_pendng: unknown key" in refusal(product.url)
    assert "old\n" not in product.log
    assert "max_pendng" in product.log


def test_path_with_spaces_and_other_scripts_works(product):
    product.jobs = product.root / "My Shop, Inc" / "Łukasz 仕事"
    product.python("-c", CREATE, TIMEBALL_URLS=f"dir:{product.jobs}")
    assert payloads(f"dir:{product.jobs}") == [1]


def test_web_ui_is_served(product):
    def get(url):
        with urllib.request.urlopen(url) as response:
            return response.headers.get_content_type()

    payloads(product.url)
    ui = product.start_direct("-m", "timeball.client.cli", "ui", "--no-browser")
    link = until(lambda: re.search("web UI: (.*)", ui.output()))[1]
    assert get(link) == "text/html"
    assert get(link.replace("/ui/", "/v1/jobs")) == "application/json"


@pytest.mark.parametrize("held", ["source", "target"])
def test_rename_waits_for_a_scanner_but_not_for_ever(product, held):
    source, target = product.root / "source", product.root / "target"
    source.write_text("new")
    target.write_text("old")
    with Path(product.root, held).open() as scanner:
        with pytest.raises(PermissionError):
            files.replace(source, target)
        closing = threading.Timer(0.2, scanner.close)
        closing.start()
        files.replace(source, target)
        closing.join()
    assert target.read_text() == "new"


def test_node_starts_if_the_program_in_the_base_prefix_cannot_run(product):
    """That of the Microsoft Store has to be started through its alias."""
    product.python("-c", f"import sys; sys.base_prefix = 'C:/WindowsApps'\n{CREATE}")
    assert payloads(product.url) == [1]


def test_temporary_folder_can_be_removed_once_its_node_has_ended(product):
    program = """
        import psutil, tempfile
        from pathlib import Path
        from timeball import App, configure

        app = App("shop")
        seven = app.task(name="seven")(lambda: 7)
        with tempfile.TemporaryDirectory() as folder:
            directory = Path(folder, "jobs")
            configure(f"dir:{directory}")
            with app.running():
                assert seven.enqueue().result() == 7
                node = psutil.Process(int(Path(directory, "node.lock").read_text().split()[1]))
            configure()
            node.wait()
        print("is left:", directory.exists())
    """
    product.write("program.py", program)
    assert "is left: False" in product.python("program.py", TIMEBALL_URLS="")
