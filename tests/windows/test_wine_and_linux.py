"""One directory, used from Wine and from Linux. These tests run on Linux, and start Wine."""

import subprocess
import sys
from contextlib import closing

import pytest

from support import wine
from support.directories import Product, kill_all, payloads, refusal, until

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        sys.platform != "linux" or not wine.HOME.exists(),
        reason="needs Linux and Wine: run `make test-windows`",
    ),
]

PROGRAM = """
import sys
from timeball.client import SyncClient
with SyncClient("dir:data/jobs", timeout_ms=300_000) as client:
    client.create(payload=int(sys.argv[1]))
    print("jobs", *sorted(client.job(job.job_id).payload for job in client.jobs()), flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def linux(tmp_path):
    with closing(Product(tmp_path)) as product:
        product.write("program.py", PROGRAM)
        yield product


def start_under_wine(product, number):
    """Return the program, once it has stored a job or failed, and its output."""
    path = product.root / f"wine-{number}"
    with path.open("w") as output:
        command = [*wine.python_command(), "program.py", str(number)]
        pipes = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output}
        program = subprocess.Popen(command, cwd=product.root, **pipes)
    until(lambda: "\njobs " in f"\n{path.read_text()}" or program.poll() is not None, 300)
    return program, path.read_text()


def remove_sockets(product):
    """Wine can neither open nor delete those of a node on Linux."""
    for name in ("node.sock", "node.stop"):
        (product.jobs / name).unlink(missing_ok=True)


@pytest.mark.parametrize("killed", [False, True], ids=["stopped", "killed"])
def test_each_system_opens_what_the_other_has_written(linux, killed):
    def end(program):
        if killed:
            kill_all(linux.jobs)
        program.communicate()
        linux.wait_until_no_process_is_left()

    program, output = start_under_wine(linux, 1)
    assert "jobs 1\n" in output
    end(program)
    program = linux.start("program.py", 2)
    until(lambda: "jobs 1 2\n" in program.output())
    end(program)
    remove_sockets(linux)
    program, output = start_under_wine(linux, 3)
    assert "jobs 1 2 3\n" in output
    end(program)


def test_node_on_one_system_keeps_the_other_system_out(linux):
    program, _ = start_under_wine(linux, 1)
    assert "shares its files but not its locks" in refusal(linux.url)
    program.communicate()
    linux.wait_until_no_process_is_left()
    program = linux.start("program.py", 2)
    until(lambda: "jobs 1 2\n" in program.output())
    for reason in ("belongs to a node on Linux", "shares its files but not its locks"):
        refused, output = start_under_wine(linux, 3)
        refused.communicate()
        assert reason in output
        remove_sockets(linux)
    program.communicate()
    linux.wait_until_no_process_is_left()
    assert payloads(linux.url) == [1, 2]
