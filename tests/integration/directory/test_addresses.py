"""Real programs find the same address, or say why they do not."""

import signal
import sys
from pathlib import Path

import pytest

from support.directories import until
from support.tasks.worker_programs import free_dev_port

TASKS = """
from timeball import App, Cron, configure

configure({})
app = App("shop")

@app.task
def greet(name: str) -> str:
    return "hello, " + name
"""
DEFAULT = TASKS.format("default='dir:data/jobs'")
DJANGO_TASKS = """
from timeball import App
from timeball.client.django.tasks_api import root

app = App("shop")

@app.task
def own() -> None: print("ran own")

@root.task
def of_django() -> None: print("ran of_django")
"""
DJANGO_SETTINGS = """
import pathlib, timeball
INSTALLED_APPS = ["timeball.client.django", "shop"]
TASKS = {"default": {"BACKEND": "timeball.client.django.TimeballBackend"}}
"""
NOWHERE = "http://127.0.0.1:1"


@pytest.fixture(autouse=True)
def _no_variable(product):
    product.variables["TIMEBALL_URLS"] = ""


def test_worker_command_and_a_second_file_share_the_default_until_the_variable_is_set(product):
    product.write("tasks.py", DEFAULT)
    worker = product.start("-m", "timeball.client.cli", "worker", "tasks")
    until(lambda: "is ready" in worker.output())
    hello = "from tasks import greet; print(greet.enqueue('Ann').result())"
    assert product.python("-Werror", "-c", hello) == "hello, Ann\n"
    assert "WARNING" not in worker.output()
    other = "from tasks import *\nwith app.running(): greet.enqueue('Bob').result()"
    assert product.python("-Werror", "-c", other, TIMEBALL_URLS="dir:other") == ""
    assert (product.root / "other/node.lock").exists()


@pytest.mark.parametrize(
    "call", ["greet.put_schedule('ann', Cron('0 9 * * *', 'UTC'), 'Ann')", "greet.enqueue('Ann')"]
)
def test_job_just_before_the_first_worker_is_quiet_unless_its_queue_is_mistyped(product, call):
    product.write("tasks.py", DEFAULT)
    mistyped = call.replace("greet.", "greet.with_options(queue='mial').")
    program = f"from tasks import *\n{call}\n{mistyped}\nwith app.running(): pass"
    lines = product.python("-c", program).splitlines()
    (warning,) = [line for line in lines if "no worker" in line]
    assert warning.startswith("<string>:3: no worker has ever served queue 'mial'")


@pytest.mark.parametrize("rest", ["", "import sys; sys.stdin.read()"], ids=["exits", "lives on"])
def test_script_in_another_working_directory_is_told_where_its_job_is(product, rest):
    product.write("tasks.py", DEFAULT)
    (product.root / "home").mkdir()
    start = f"import os, sys; sys.path.insert(0, {str(product.root)!r}); os.chdir('home')"
    script = product.start("-c", f"{start}\nfrom tasks import *\ngreet.enqueue('Ann')\n{rest}")
    until(script.output)
    (warning,) = product.finish(script).splitlines()
    assert warning.startswith("<string>:3: no worker has ever served queue 'default'")
    assert f"dir:{product.root}/home/data/jobs" in warning


def django_project(product, settings):
    pytest.importorskip("django")
    product.write("settings.py", f"{DJANGO_SETTINGS}{settings}\n")
    product.write("shop/__init__.py", "")
    product.write("shop/tasks.py", DJANGO_TASKS)
    product.variables["DJANGO_SETTINGS_MODULE"] = "settings"


@pytest.mark.parametrize(
    ("settings", "worker"),
    [
        ("TIMEBALL_URLS = pathlib.Path('data/jobs')", "django timeball_worker"),
        ("TIMEBALL_URLS = 'dir:data/jobs'", "timeball.client.cli worker shop.tasks"),
        ("timeball.configure(default='dir:data/jobs')", "django timeball_worker"),
        ("timeball.configure('dir:data/jobs')", "django timeball_worker"),
        (
            f"TIMEBALL_URLS = {NOWHERE!r}; timeball.configure(timeout_ms=20_000)\n"
            "TASKS['default']['OPTIONS'] = {'URLS': 'dir:data/jobs'}",
            "timeball.client.cli worker shop.tasks",
        ),
    ],
    ids=["Path", "setting", "default", "configure", "option"],
)
def test_both_kinds_of_task_and_the_worker_use_a_django_projects_address(product, settings, worker):
    django_project(product, settings)
    enqueue = "from shop.tasks import *; own.enqueue(); of_django.enqueue()"
    product.python("-c", f"import django; django.setup()\n{enqueue}")
    output = product.python("-m", *worker.split(), "--until-empty")
    assert product.url in output
    assert ("ran own" in output, "ran of_django" in output) == (True, True)


@pytest.mark.parametrize(
    ("configured", "options", "expected"),
    [
        ("'http://127.0.0.1:2'", {"API_KEY": "secret"}, f"{NOWHERE} secret"),
        ("api_key='secret'", {"URLS": "http://127.0.0.1:2"}, "http://127.0.0.1:2 None"),
        ("api_key='secret'", {}, f"{NOWHERE} secret"),
    ],
    ids=["key of the backend", "key of configure", "one cluster"],
)
def test_key_without_an_address_goes_only_to_the_variables_cluster(
    product, configured, options, expected
):
    settings = f"timeball.configure({configured})\nTASKS['default']['OPTIONS'] = {options}"
    django_project(product, settings)
    program = """
import django; django.setup()
from shop.tasks import root
used = root.task_backends["default"].connection()
print(*used.urls, used.api_key)
"""
    assert product.python("-c", program, TIMEBALL_URLS=NOWHERE) == f"{expected}\n"


def test_django_check_reports_an_address_that_is_invalid_or_misnamed(product):
    django_project(product, "del TASKS\nTIMEBALL_URLS = 'data/jobs'\nURLS = 'dir:data/jobs'")
    output = product.python("-m", "django", "check", code=1)
    assert "TIMEBALL_URLS in Django's settings: not an http or https URL" in output
    assert "does not read the setting URLS" in output


def test_django_setting_may_repeat_a_variable_with_spaces(product):
    django_project(product, f"del TASKS\nTIMEBALL_URLS = '{NOWHERE} http://127.0.0.1:2'")
    assert "no issues" in product.python("-m", "django", "check")


def dev_output(product, configured, exported=""):
    """Run `timeball dev tasks` until its worker is ready. PORT stands for its first port."""
    port = str(free_dev_port())
    product.write("tasks.py", TASKS.format(configured.replace("PORT", port)))
    command = Path(sys.executable).with_name("timeball")
    dev = product.start(
        command, "dev", "tasks", "--base-port", port, TIMEBALL_URLS=exported.replace("PORT", port)
    )
    until(lambda: "is ready" in dev.output() or dev.poll() is not None)
    dev.send_signal(signal.SIGINT)
    return product.finish(dev).replace(port, "PORT").replace(product.url, "DIRECTORY")


@pytest.mark.parametrize(
    ("configured", "exported", "serves", "says"),
    [
        ("'dir:data/jobs'", "", "DIRECTORY", "serves DIRECTORY, which the code names"),
        ("default='dir:data/jobs'", "", "http://127.0.0.1:PORT", "their jobs to DIRECTORY"),
        ("", "dir:data/jobs", "http://127.0.0.1:PORT", "TIMEBALL_URLS names dir:data/jobs"),
        ("", NOWHERE, "http://127.0.0.1:PORT", "TIMEBALL_URLS names another cluster"),
        (repr(NOWHERE), "", "http://127.0.0.1:PORT", f"their jobs to {NOWHERE}"),
    ],
    ids=["directory", "default", "variable", "production", "production in the code"],
)
def test_dev_says_once_why_it_gets_no_jobs_and_serves_no_other_cluster(
    product, configured, exported, serves, says
):
    output = dev_output(product, configured, exported)
    assert f", cluster {serves}" in output
    assert output.count(says) == 1
    assert output.count("WARNING") == (0 if exported else 1)


@pytest.mark.parametrize("configured", ["default='dir:data/jobs'", "'http://localhost:PORT'"])
def test_dev_is_quiet_if_programs_use_it(product, configured):
    output = dev_output(product, configured, "http://127.0.0.1:PORT")
    assert "WARNING" not in output
    assert "their jobs" not in output


@pytest.mark.parametrize(
    ("before", "inside"),
    [
        ("greet.declare_schedule('ann', Cron('0 9 * * *'), 'Ann')", "pass"),
        ("pass", "for x in 'ab': greet.put_schedule(x, Cron('0 9 * * *'), x)"),
    ],
    ids=["declared", "put"],
)
def test_cron_without_a_zone_is_warned_of_once_in_new_york(product, before, inside):
    product.write("tasks.py", DEFAULT)
    program = f"from tasks import *\n{before}\nwith app.running():\n {inside}"
    output = product.python("-c", program, TZ="America/New_York")
    assert output.count("runs in UTC") == output.count("time_zone='America/New_York'") == 1
