"""A directory in a folder that shares its files, but not its locks or sockets, as Docker's may."""

import os
import random
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack, closing, suppress

import pytest

from support.directories import Product, kill_all, payloads, processes_in, until
from support.tasks.worker_programs import free_dev_port
from timeball.client import SyncClient

ROUNDS = int(os.environ.get("TIMEBALL_SHARED_ROUNDS", "10"))
ENQUEUES = """
import itertools, sys, time
from timeball.client import SyncClient
client = SyncClient()
for number in itertools.count():
    client.create(payload=f"{sys.argv[1]}-{number}")
    print(f"stored {sys.argv[1]}-{number}.", flush=True)
    time.sleep(0.02)
"""
ELSEWHERE = """
from timeball.cluster.runtime import data_lock
data_lock._boot_id = lambda: "another kernel"
"""


@pytest.fixture
def mount(tmp_path):
    """Return a new view of one folder, through FUSE."""
    if not (shutil.which("bindfs") and os.access("/dev/fuse", os.W_OK)):
        pytest.skip("needs bindfs and /dev/fuse")
    (tmp_path / "folder").mkdir()

    def mount(name, *options):
        (tmp_path / name).mkdir()
        subprocess.run(["bindfs", "--no-allow-other", *options, "folder", name], cwd=tmp_path)
        stack.callback(subprocess.run, ["fusermount", "-uz", tmp_path / name], check=True)
        product = Product(tmp_path / name / name)
        product.root.mkdir()
        (product.root / "data").symlink_to("..")
        product.root = product.root.resolve()
        stack.callback(kill_all, tmp_path / name)
        return stack.enter_context(closing(product))

    with ExitStack() as stack:
        yield mount


def stored(*programs):
    lines = (line for program in programs for line in program.output().splitlines())
    return {line[7:-1] for line in lines if line.startswith("stored ") and line.endswith(".")}


@pytest.mark.parametrize(
    ("options", "reason"),
    [((), "not its locks"), (("--enable-lock-forwarding", "--multithreaded"), "not its sockets")],
)
def test_other_side_is_refused_and_learns_why(mount, options, reason):
    one, other = mount("one", *options), mount("other", *options)
    program = one.start("-c", ENQUEUES, "one")
    until(lambda: stored(program))
    node = one.node
    assert reason in other.timeball("schedule", "list", "--timeout-ms", "60s", code=1)
    one.timeball("schedule", "list")
    assert (one.node, one.node_starts, program.poll()) == (node, 1, None)
    kill_all(one.root.parent)
    assert stored(program) <= set(payloads(other.url))


def test_server_is_refused_too(mount):
    one, other = mount("one"), mount("other")
    port = free_dev_port()
    server = one.start("-m", "timeball.client.cli", "server", **variables(port))
    until(lambda: "is the leader" in server.output())
    assert "not its locks" in other.timeball("server", code=3, **variables(port + 1))
    one.timeball("job", "create", "--payload", "1", TIMEBALL_URLS=f"http://127.0.0.1:{port}")


def variables(port):
    return {"TIMEBALL_DATA_DIR": "data/jobs", "PORT": str(port)}


def test_frozen_node_of_another_kernel_is_replaced_and_halts(mount):
    one, other = mount("one"), mount("other")
    program = one.start("-c", ENQUEUES + "    input()", "one", **one.in_node(ELSEWHERE))
    until(lambda: stored(program))
    frozen = one.node
    os.kill(frozen, signal.SIGSTOP)
    with SyncClient(other.url, timeout_ms=60_000) as client:
        client.create(payload="other")
        os.kill(frozen, signal.SIGCONT)
        program.stdin.write(b"\n")
        assert "not its locks" in one.finish(program, code=1)
        until(lambda: frozen not in processes_in(one.root.parent))
        other.timeball("job", "list")
    kill_all(other.root.parent)
    assert payloads(other.url) == ["one-0", "other"]
    assert "has taken over the data directory" in other.log


@pytest.mark.timeout(60 * ROUNDS)
def test_programs_and_commands_that_are_killed_on_both_sides_lose_no_job(mount):
    sides = [mount("one"), mount("other")]
    acknowledged = set()
    for seed in range(ROUNDS):
        rng, programs = random.Random(seed), []
        variables = [{}, sides[1].in_node(ELSEWHERE) if seed % 5 == 4 else {}]
        for step in range(rng.randrange(3, 7)):
            number = rng.randrange(2)
            side, action = sides[number], rng.choice(["program", "program", "command", "kill"])
            if action == "program" or step == 0:
                programs.append(side.start("-c", ENQUEUES, f"{seed}-{step}", **variables[number]))
            elif action == "command":
                side.start("-m", "timeball.client.cli", "schedule", "list", **variables[number])
            elif running := sorted(processes_in(side.root.parent)):
                with suppress(ProcessLookupError):
                    os.kill(rng.choice(running), signal.SIGKILL)
            time.sleep(rng.choice([0, 0, 0.3, 1, 2]))
        until(lambda ours=programs: stored(*ours) or None not in [x.poll() for x in ours])
        time.sleep(rng.random())
        for side in rng.sample(sides, 2):
            kill_all(side.root.parent)
        acknowledged |= stored(*programs)
        reader = rng.choice(sides)
        assert acknowledged <= set(payloads(reader.url)), seed
        kill_all(reader.root.parent)
    print(f"{len(acknowledged)} jobs; {reader.log.count('cannot start')} refusals")
    assert len(acknowledged) > ROUNDS
    assert "corrupted" not in reader.log
