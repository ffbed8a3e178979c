"""The files of the guides to Django and hooks, and a lifespan in a real worker."""

import re
import subprocess
import sys
from pathlib import Path

from support import samples
from support.building import ROOT

PLACE_ORDER = """
from django.core.management import call_command
from django.test import Client
from shop.tasks import ask_for_review
from timeball.testing import ImmediateCluster

call_command("makemigrations", "shop")
call_command("migrate")
with ImmediateCluster():
    Client(headers={"host": "localhost"}).post("/orders", {"email": "ann@example.com"})
    ask_for_review.enqueue("ann@example.com")
"""
# By default, Sentry imports every installed library that it supports, which takes many seconds.
RUN_PAGE_WITH_SENTRY = """
import functools, runpy, sentry_sdk, sys

sentry_sdk.init = functools.partial(sentry_sdk.init, dsn="", auto_enabling_integrations=False)
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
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


def output_of_python(*arguments, cwd):
    strict = [f"-W{each}" for each in samples.STRICT_WARNINGS.split(",")]
    command = [sys.executable, *strict, *arguments]
    return subprocess.check_output(command, cwd=cwd, text=True, timeout=100)


def test_the_project_of_the_django_guide_sends_its_mails(tmp_path):
    files = samples.files_of(ROOT / "docs/guides/django.md")
    samples.save(files, tmp_path)
    shell = ("-m", "django", "shell", "--settings=mysite.settings", "--pythonpath=.")
    output = output_of_python(*shell, "-c", PLACE_ORDER, cwd=tmp_path)
    assert re.findall(r"Subject: (.*)", output) == ["Thank you", "How was it?"]


def test_the_hooks_of_the_guide_run(tmp_path):
    page = ROOT / "docs/guides/hooks.md"
    output = output_of_python("-c", RUN_PAGE_WITH_SENTRY, samples.__file__, page, cwd=tmp_path)
    assert "order 7 is unpaid: the card was declined" in output
    assert "the task took" in output


def test_a_worker_runs_its_jobs_inside_the_lifespan(start, tmp_path):
    (tmp_path / "tasks.py").write_text(LIFESPAN)
    worker = start(Path(sys.executable).with_name("timeball"), "worker", "tasks", "--until-empty")
    assert worker.wait(100) == 0, worker.log.read_text()
    events = re.findall(r"event: (.*)", log := worker.log.read_text())
    assert events == ["same loop True", "shutdown", "lifespan ended", "outer ended"]
    assert "the shutdown hook 'run_lifespan' failed: OSError: cannot close" in log
