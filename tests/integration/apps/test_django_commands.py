"""`timeball worker`, `schedule declare` and `manage.py timeball_worker` in a Django project."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from timeball.client import SyncClient
from timeball.client.cli.commands.run_worker import worker
from timeball.cluster.dev.local_cluster import free_ports

TASKS = """
from django.db import connection
from timeball.client import Every, on_startup, task as timeball_task
from shop.models import Order
from django_tasks import task

@on_startup
def create_table():
    with connection.schema_editor() as editor:
        editor.create_model(Order)

@task(queue_name="django-commands")
def add(email):
    Order.objects.create(email=email)

@timeball_task(queue="django-commands", name="count", run_in="process")
def count() -> int:
    return Order.objects.count()

@timeball_task(queue="django-commands", schedule=Every(86_400_000))
def daily() -> None: ...
"""
ENQUEUE = """
import time
from shop.tasks import add
result = add.enqueue("ann@example.com")
while not result.is_finished:
    time.sleep(0.02)
    result.refresh()
assert result.status == "SUCCESSFUL", result.errors
"""


@pytest.fixture
def project(tmp_path, shared_cluster):
    """A project with a backend for Django's Tasks API, whose settings name the cluster."""
    shutil.copytree(Path(__file__).with_name("tasks_api_project"), tmp_path, dirs_exist_ok=True)
    (tmp_path / "shop/tasks.py").write_text(TASKS)
    options = {"QUEUES": ["django-commands"], "OPTIONS": {"URLS": list(shared_cluster.urls)}}
    with (tmp_path / "mysite/settings.py").open("a") as settings:
        settings.write(f"TASKS['default'] |= {options!r}\n")
    return tmp_path


def timeball(*arguments):
    """Return a command line whose default cluster is a port of this test, where none listens."""
    [port] = free_ports(1)
    program = (
        "from timeball.client.api import connection; from timeball.client.cli.app import main;"
        f"connection.DEFAULT_URLS = ('http://127.0.0.1:{port}',); main()"
    )
    return sys.executable, "-c", program, *arguments


def test_worker_command_sets_up_the_django_project_and_uses_its_cluster(
    project, start, shared_cluster
):
    declare = start(*timeball("schedule", "declare", "shop.tasks", "--json"), TIMEBALL_URLS="")
    assert declare.wait() == 0
    [daily] = json.loads(declare.log.read_text())
    assert daily["status"] == "created"
    start(*timeball("worker", "shop.tasks"), TIMEBALL_URLS="")
    assert start(sys.executable, "manage.py", "shell", "-c", ENQUEUE, PYTHONPATH=".").wait(30) == 0
    with SyncClient(shared_cluster.urls) as client:
        job = client.create(queue="django-commands", payload={"task": "count", "args": {}})
        assert client.wait(job.execution_id, wait_ms=30_000).result == 1
        client.cancel(daily["job_id"])


def test_call_command_passes_options_on_as_values_or_text(project, start, shared_cluster):
    (project / "shop/tasks.py").write_text(
        "from timeball.client import task\n@task(queue='django-options', name='one')\n"
        "def one() -> int: return 1"
    )
    program = (
        "import django; from django.core.management import call_command; django.setup();"
        "call_command('timeball_worker', '--tag=gpu', '--lease=2s', concurrency=3, drain_ms=500)"
    )
    variables = {"DJANGO_SETTINGS_MODULE": "mysite.settings", "PYTHONPATH": "."}
    command = start(sys.executable, "-c", program, **variables)
    with SyncClient(shared_cluster.urls) as client:
        payload = {"task": "one", "args": {}}
        job = client.create(queue="django-options", payload=payload, requires=["gpu"])
        assert client.wait(job.execution_id, wait_ms=30_000).result == 1
    assert "'django-options', 3 at a time" in command.log.read_text()


def test_missing_django_project_is_reported_with_the_remedy(project, start):
    (project / "manage.py").unlink()
    command = start(*timeball("worker", "shop.tasks"))
    assert command.wait() == 1
    assert "set DJANGO_SETTINGS_MODULE, or start the worker in" in command.log.read_text()


def test_the_management_command_has_every_option_of_timeball_worker(project, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", ".")
    command = (sys.executable, "manage.py", "timeball_worker", "--help")
    shown = subprocess.run(command, cwd=project, check=True, capture_output=True, text=True).stdout
    flags = {flag for each in worker.params for flag in each.opts if flag.startswith("--")}
    assert flags - set(re.findall(r"(?m)^  (--[\w-]+)", shown)) == set()
