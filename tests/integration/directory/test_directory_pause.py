"""`timeball cluster pause` and `resume`, on a directory whose node ends in between."""

import json

from support.directories import until

TASKS = """
import pathlib, time
from timeball import App

app = App("shop")

@app.task
def work() -> None:
    print("working", flush=True)
    while not pathlib.Path("go").exists():
        time.sleep(0.02)
"""
CLI = ("-m", "timeball.client.cli")
ENQUEUE = ("-c", "import tasks; tasks.work.enqueue()")


def test_pause_waits_for_the_running_job_and_outlasts_the_node(product):
    product.write("tasks.py", TASKS)
    product.python(*ENQUEUE)
    worker = product.start(*CLI, "worker", "tasks", "--until-empty")
    until(lambda: "working" in worker.output())
    assert "needs --wait" in product.timeball("cluster", "pause", "--timeout=1s", code=2)
    late = product.timeball("cluster", "pause", "--wait", "--timeout=1ms", code=1)
    assert "Error: the cluster is paused, but" in late
    product.python(*ENQUEUE)
    pause = product.start(*CLI, "cluster", "pause", "--wait")
    until(lambda: "Waiting: 1 job is running." in pause.output())
    product.write("go", "")
    assert "no job is running" in product.finish(pause)
    assert product.finish(worker).count("working") == 1
    product.wait_until_no_process_is_left()

    assert "paused since" in product.timeball("cluster")
    assert json.loads(product.timeball("cluster", "resume", "--json"))["status"] == "changed"
    assert "working" in product.timeball("worker", "tasks", "--until-empty")


def test_restore_says_that_the_cluster_stays_paused(product):
    product.timeball("job", "create")
    product.timeball("cluster", "pause")
    product.timeball("cluster", "backup", "jobs.backup")
    assert "stays paused" in product.timeball("restore", "jobs.backup", "--into", "dir:copy")
    assert "paused since" in product.timeball("cluster", "--url", "dir:copy")
