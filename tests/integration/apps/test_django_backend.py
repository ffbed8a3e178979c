"""The Django backend in a real project, with the backport and with Django's own `django.tasks`."""

import sys
from pathlib import Path

import pytest

PROJECT = Path(__file__).with_name("django_project")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("api", ["django_tasks", "django.tasks"])
def test_backend_passes_the_django_task_backend_contract(api, start, database, tmp_path):
    variables = {
        "PYTHONPATH": str(PROJECT),
        "TASKS_API": api,
        "DJANGO_SETTINGS_MODULE": "settings",
        "DATABASE": database,
        "QUEUE": api,
        "STORE": str(tmp_path / "store"),
    }
    command = ("-m", "django", "timeball_worker", "--concurrency=1", "--name=django-worker")
    worker = start(sys.executable, *command, TIMEBALL_STORE=variables["STORE"], **variables)
    contract = start(sys.executable, PROJECT / "contract.py", **variables)
    assert contract.wait() == 0, contract.log.read_text()
    assert "Ran 26 tests" in contract.log.read_text()
    worker.terminate()
    assert worker.wait() == 0
    assert "failed and is not retried: OutOfStock: no tea" in worker.log.read_text()


@pytest.mark.parametrize(
    ("option", "says"),
    [("--queue=a,b", "the name of a queue must be"), ("missing.tasks", "no module named")],
)
def test_management_command_rejects_bad_input_with_a_one_line_error(start, option, says):
    variables = {"DATABASE": "dbname=none user=none host=/none", "QUEUE": "unused"}
    command = (sys.executable, "-m", "django", "timeball_worker", "--settings=settings", option)
    worker = start(*command, PYTHONPATH=str(PROJECT), **variables)
    assert worker.wait() == 1
    [line] = worker.log.read_text().splitlines()
    assert says in line
