"""A worker keeps its leases in a directory while a task has used up its open files."""

import os
import signal

from support.directories import until

PROGRAM = """
import contextlib, os, resource, time
from timeball import App, Retry

app = App("shop")

@app.task(retry=Retry(max_attempts=1))
def leak() -> str:
    resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))
    files = []
    print("leaking", flush=True)
    until_s = time.monotonic() + 20
    while time.monotonic() < until_s:
        with contextlib.suppress(OSError):
            while True:
                files.append(os.open(os.devnull, os.O_RDONLY))
        time.sleep(0.5)
    for each in files:
        os.close(each)
    return "ran once"

with app.running():
    job = leak.enqueue()
    time.sleep(22)
    print(job.result())
"""


def test_worker_without_open_files_starts_the_next_node(product):
    product.write("tasks.py", PROGRAM)
    program = product.start("tasks.py")
    until(lambda: "leaking" in program.output())
    os.kill(product.node, signal.SIGKILL)
    assert "ran once" in product.finish(program)
    assert "lost its lease" not in program.output()
