"""`timeball worker`, `deploy apply` and `manage.py timeball_worker` in a Django project."""

import json
import os
import re
import shutil
import subprocess
import sys
import time
from functools import partial
from operator import attrgetter
from pathlib import Path

import pytest

from support.api_keys import ADMIN, APP, WORKER
from timeball.client import Conflict, InvalidRequest
from timeball.client.cli.commands.run_worker import worker
from timeball.cluster.dev.local_cluster import free_ports

TASKS = """
from django.db import connection
from timeball.client import Every, on_startup, task as timeball_task
from shop.models import Order
from django.tasks import task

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

@timeball_task(queue="django-commands", schedule=Every(interval_ms=86_400_000))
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
    declare = start(
        *timeball("deploy", "apply", "shop.tasks", "--json"), key=WORKER, TIMEBALL_URLS=""
    )
    assert declare.wait() == 0
    [daily] = json.loads(declare.log.read_text())
    assert daily["status"] == "created"
    start(*timeball("worker", "shop.tasks"), TIMEBALL_URLS="")
    assert start(sys.executable, "manage.py", "shell", "-c", ENQUEUE, PYTHONPATH=".").wait(30) == 0
    with APP.sync_client(shared_cluster.urls) as client:
        job = client.create(queue="django-commands", payload={"task": "count", "args": {}})
        assert client.wait(job.execution_id, wait_ms=30_000).result == 1
        client.cancel(daily["job_id"])


def test_outbox_commands_find_the_project_in_the_current_directory(project):
    with (project / "mysite/settings.py").open("a") as settings:
        settings.write("INSTALLED_APPS += ['timeball.client.django.outbox']\n")
    run = partial(subprocess.run, cwd=project, capture_output=True, text=True, timeout=100)
    run([sys.executable, "manage.py", "migrate"], env={**os.environ, "PYTHONPATH": "."}, check=True)
    # Like the installed command, and unlike `python -c`, it does not import from the directory.
    status = run(timeball("outbox", "status", "--json"), env={**os.environ, "PYTHONSAFEPATH": "1"})
    assert status.returncode == 0, status.stderr
    assert [each["pending"] for each in json.loads(status.stdout)] == [0]


def test_worker_refuses_to_relay_beside_sqlite_transactions_that_cannot_wait(project, start):
    with (project / "mysite/settings.py").open("a") as settings:
        settings.write("INSTALLED_APPS += ['timeball.client.django.outbox']\n")
    refused = start(*timeball("worker", "shop.tasks"), TIMEBALL_URLS="")
    assert refused.wait(30) != 0
    assert '"transaction_mode": "IMMEDIATE"' in refused.log.read_text()
    assert "Traceback" not in refused.log.read_text()


CALLED_TASKS = """
from datetime import date
from django.db import transaction
from django.tasks import task
from timeball.client import App
from timeball.client.django import limited

@task(queue_name="django-called", priority=60, takes_context=True)
@limited(App("called").limit("django-called", max_concurrency=5).per("customer"))
def bill(context, customer: str, day: date, call: "Unknown" = None):
    "Bill a customer."
    return [context.task_result.kwargs["customer"], day.year, call]

urgent = bill.using(priority=100)

@task(queue_name="django-called")
@transaction.atomic
def double(number):
    return 2 * number

@task(queue_name="django-called")
async def total(*numbers, start=0):
    return sum(numbers, start)

@task(queue_name="django-called")
def positional(number, /): ...
"""
COMPARE = """
from shop.tasks import bill
result = bill.get_result({!r})
assert (result.kwargs["customer"], result.return_value[0]) == ("ann", "ann")
print("enqueued", bill.enqueue("ann", "2030-01-02").id)
"""


def test_django_tasks_are_declared_and_run_when_called_by_name(project, start, shared_cluster):
    (project / "shop/tasks.py").write_text(CALLED_TASKS)
    with (project / "mysite/settings.py").open("a") as settings:
        settings.write(
            "TASKS['default']['QUEUES'] = ['django-called', 'django-spare']\n"
            "TASKS['default']['OPTIONS'] |= {'RETRY': {'max_attempts': 1}, 'TIMEOUT_MS': 90_000}\n"
        )
    deploy = start(*timeball("deploy", "apply", "shop.tasks"), key=ADMIN)  # for the limit
    assert deploy.wait(60) == 0, deploy.log.read_text()
    worker = start(sys.executable, "manage.py", "timeball_worker", PYTHONPATH=".")
    with APP.sync_client(shared_cluster.urls) as client:
        while not (tasks := {one.name: one for one in client.tasks(queue="django-called")}).get(
            "shop.tasks.positional"
        ):
            assert worker.poll() is None, worker.log.read_text()
            time.sleep(0.05)
        assert tasks["shop.tasks.bill"].definition["description"] == "Bill a customer."
        assert list(client.tasks(queue="django-spare")) == []
        for name, args, result in [
            ("double", {"number": 21}, 42),
            ("total", {"start": 3}, 3),
            ("bill", {"customer": "ann", "day": "2030-01-02", "call": {}}, ["ann", 2030, {}]),
        ]:
            called = client.enqueue_task(f"shop.tasks.{name}", args)
            assert client.wait(called.execution_id).result == result
        with pytest.raises(InvalidRequest, match=r"args\.day"):
            client.enqueue_task("shop.tasks.bill", {"customer": "ann", "day": "soon"})
        with pytest.raises(Conflict, match="positional-only"):
            client.enqueue_task("shop.tasks.positional", {"number": 1})
        program = COMPARE.format(called.execution_id)
        shell = start(sys.executable, "manage.py", "shell", "-c", program, PYTHONPATH=".")
        assert shell.wait(30) == 0, shell.log.read_text()
        enqueued = client.wait(re.search(r"enqueued (\S+)", shell.log.read_text())[1])
        options = attrgetter("queue", "priority", "retry", "timeout_ms", "limits", "task")
        assert options(client.job(called.job_id)) == options(client.job(enqueued.job_id))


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
    command = start(sys.executable, "-c", program, key=WORKER, **variables)
    with APP.sync_client(shared_cluster.urls) as client:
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
