"""A directory's node forks its first archive process, which must keep nothing of the node."""

import os
import signal
from pathlib import Path

from support.directories import CREATE, payloads, processes_in, until
from timeball.client import SyncClient
from timeball.cluster.archive.storage import child


def archive_of(product):
    return int(Path(f"/proc/{product.node}/task/{product.node}/children").read_text() or 0)


def is_spawned(pid):
    return child.__name__ in Path(f"/proc/{pid}/cmdline").read_text()


def test_it_holds_only_its_sockets_its_own_files_and_the_log(product):
    with SyncClient(product.url) as client:
        client.create(payload=1)
        archive = archive_of(product)
        assert not is_spawned(archive)
        until(lambda: list(product.jobs.rglob("archive.db")))
        held = {int(x.name): x.readlink() for x in Path(f"/proc/{archive}/fd").iterdir()}
    standard = [held.pop(number) for number in range(3)]
    assert standard == [Path(os.devnull), Path(os.devnull), product.jobs / "node.log"]
    others = [x for x in held.values() if not x.is_relative_to(product.jobs / "a/archive")]
    assert [str(each).partition(":")[0] for each in others] == ["socket"] * child.SOCKETS


def test_it_ends_with_a_killed_node_and_keeps_no_successor_waiting(product):
    with SyncClient(product.url) as client:
        client.create(payload=1)
        node, archive = product.node, archive_of(product)
        os.kill(archive, signal.SIGSTOP)
        os.kill(node, signal.SIGKILL)
        until(lambda: node not in processes_in(product.root))
        assert (payloads(product.url), product.node_starts) == ([1], 2)
        if archive in processes_in(product.root):  # the system ends stopped orphans of a session
            os.kill(archive, signal.SIGCONT)
        until(lambda: archive not in processes_in(product.root))


def test_one_that_dies_is_reaped_and_its_successor_is_spawned(product):
    with SyncClient(product.url) as client:
        job = client.create(payload=1)
        forked = archive_of(product)
        os.kill(forked, signal.SIGKILL)
        client.cancel(job.job_id)
        until(lambda: "the archive works again" in product.log)
        assert not Path(f"/proc/{forked}").exists()
        assert is_spawned(archive_of(product))


def test_a_node_that_cannot_start_reaps_it(product):
    notes_children = """
import os, pathlib, time
end = os._exit
def note(code):
    pathlib.Path(f"../children-{os.getpid()}").write_text(
        pathlib.Path("/proc/thread-self/children").read_text() + "."
    )
    end(code)
os._exit = note

kill = os.kill
def kill_late(*arguments):  # as on a busy host: the child runs before the signal is sent
    time.sleep(1)
    kill(*arguments)
os.kill = kill_late
"""
    product.write("data/jobs/settings.toml", "[tls]")
    product.python("-c", CREATE, code=1, **product.in_node(notes_children))
    product.wait_until_no_process_is_left()
    left = sorted(each.read_text() for each in product.jobs.parent.glob("children-*"))
    assert len(left) == 2  # the process that has detached the node, and the node
    assert left[0] == "."


def test_its_crash_is_logged_and_does_not_go_on_as_a_second_node(product):
    crashes = """
from timeball.cluster.archive.storage import child
child.main = lambda sockets: 1 / 0
"""
    product.start("-c", f"{CREATE}; input()", **product.in_node(crashes))
    until(lambda: (product.jobs / "node.sock").exists() and "works again" in product.log)
    assert "ZeroDivisionError" in product.log
    assert product.node_starts == 1


def test_a_node_with_another_thread_does_not_fork(product):
    has_thread = """
import os, threading
start = lambda: threading.Thread(target=threading.Event().wait, daemon=True).start()
os.register_at_fork(after_in_child=start)
"""
    product.start("-c", f"{CREATE}; input()", **product.in_node(has_thread))
    until((product.jobs / "node.sock").exists)
    until(lambda: archive_of(product) and is_spawned(archive_of(product)))
