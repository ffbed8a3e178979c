"""The files of the guide to Flask and FastAPI, and a lifespan in a real worker."""

import re
import sys
from pathlib import Path

from support.building import ROOT

GUIDE = (ROOT / "docs/guides/flask-and-fastapi.md").read_text("utf-8")
LIFESPAN = """
import asyncio, contextlib, anyio, fastapi, timeball

@contextlib.asynccontextmanager
async def lifespan(web):
    async with anyio.create_task_group():
        yield {"loop": asyncio.get_running_loop()}
    print("event: lifespan ended")

web = fastapi.FastAPI(lifespan=lifespan)

@timeball.on_startup
def outer():
    yield
    print("event: outer ended")

@timeball.on_startup
async def run_lifespan():
    global state
    async with web.router.lifespan_context(web) as state:
        await work.aenqueue()
        yield
    raise OSError("cannot close")

@timeball.on_shutdown
def stop():
    print("event: shutdown")

@timeball.App("lifespan").task(queue="lifespan")
async def work():
    print("event: same loop", state["loop"] is asyncio.get_running_loop())
"""


def test_the_files_of_the_guide_pass_its_tests(start, tmp_path):
    for name, code in re.findall(r"```python\n# (\S+)\n(.*?)```", GUIDE, re.DOTALL):
        (tmp_path / name).write_text(code)
    tests = start(sys.executable, "-m", "pytest", "-q")
    assert tests.wait(100) == 0, tests.log.read_text()
    assert "2 passed" in tests.log.read_text()


def test_a_worker_runs_its_jobs_inside_the_lifespan(start, tmp_path):
    (tmp_path / "tasks.py").write_text(LIFESPAN)
    worker = start(Path(sys.executable).with_name("timeball"), "worker", "tasks", "--until-empty")
    assert worker.wait(100) == 0, worker.log.read_text()
    events = re.findall(r"event: (.*)", log := worker.log.read_text())
    assert events == ["same loop True", "shutdown", "lifespan ended", "outer ended"]
    assert "the shutdown hook 'run_lifespan' failed: OSError: cannot close" in log
