"""A task is edited under a reloader or in a notebook, and only the saved code runs."""

import os
import signal
import sys
from itertools import count
from pathlib import Path

import pytest

from support.building import install
from support.directories import until
from timeball.client import SyncClient
from timeball.cluster.dev.local_cluster import free_ports

YIELDS = "leaves its jobs to the newer worker"
TASKS = """
import logging, os, time
from timeball import App

if "LOG_INFO" in os.environ:
    logging.basicConfig()
    logging.getLogger("timeball.worker").setLevel("INFO")

app = App(os.environ.get("APP", "shop"))

def note(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\\n")

@app.task(name="work")
def work(job: str) -> None:
    time.sleep(0.02)
    note("done", f"{job} VERSION {os.getpid()}")

def started():
    note("started", f"VERSION {os.getpid()}")

"""
START = "from tasks import *\napp.running().start()\nstarted()\n"
WAIT = "import sys; sys.stdin.read()\n"
FLASK = "import flask\nweb = flask.Flask(__name__)\n"
ASGI = "from starlette.applications import Starlette\nweb = Starlette()\n"
DJANGO = {
    "settings.py": "INSTALLED_APPS = ['shop.Shop']\nDEBUG = True\nSECRET_KEY = 'test'\n"
    "ROOT_URLCONF = 'shop'",
    "shop.py": "from django.apps import AppConfig\nurlpatterns = []\n"
    "class Shop(AppConfig):\n name = 'shop'\n def ready(self): import start",
    "start.py": START,
}
LIFESPAN = """
import contextlib
from starlette.applications import Starlette
from tasks import *

@contextlib.asynccontextmanager
async def lifespan(_):
    async with app.running():
        started()
        yield

web = Starlette(lifespan=lifespan)
"""
RELOADERS = {
    "Flask's run": (
        "web.py {port}",
        {
            "web.py": f"import sys\nfrom tasks import *\n{FLASK}"
            "with app.running():\n started()\n web.run(port=int(sys.argv[1]), debug=True)"
        },
        2,
    ),
    "flask run": ("-m flask --app web run --debug --port {port}", {"web.py": START + FLASK}, 2),
    "runserver": ("-m django runserver --settings settings {port}", DJANGO, 2),
    "uvicorn": ("-m uvicorn web:web --reload --port {port}", {"web.py": LIFESPAN}, 1),
    "uvicorn's run": (
        "web.py {port}",
        {
            "web.py": f"{START}{ASGI}if __name__ == '__main__':\n import sys, uvicorn\n"
            " uvicorn.run('web:web', port=int(sys.argv[1]), reload=True)"
        },
        3,
    ),
}
"""The command, the files, and how many workers start before the first edit."""


def tasks(version, source=TASKS):
    return source.replace("VERSION", version)


class Jobs:
    def __init__(self, product, client):
        self._product, self._client, self._numbers = product, client, count()
        self.all = set()

    def enqueue(self):
        name = str(next(self._numbers))
        self._client.create(queue="default", payload={"task": "work", "args": {"job": name}})
        self.all.add(name)
        return name

    def done(self):
        return [line.split() for line in self._product.lines("done")]

    def run(self, number=40):
        """Return the versions and the processes that have run some new jobs."""
        names = {self.enqueue() for _ in range(number)}
        until(lambda: self.all <= {name for name, _, _ in self.done()})
        runs = [each for each in self.done() if each[0] in names]
        return {version for _, version, _ in runs}, {int(pid) for _, _, pid in runs}


@pytest.fixture
def jobs(product):
    product.variables["PYTHONDONTWRITEBYTECODE"] = "1"  # it may hide an edit of the same size
    product.write("tasks.py", tasks("one"))
    with SyncClient(product.url) as client:
        yield Jobs(product, client)


def wait_for_workers(product, version, number):
    def pids():
        return [int(x.split()[1]) for x in product.lines("started") if x.split()[0] == version]

    until(lambda: len(pids()) >= number)
    return pids()


@pytest.mark.timeout(300)
@pytest.mark.parametrize("kind", RELOADERS)
def test_only_the_saved_code_runs_under_a_reloader(product, jobs, kind):
    command, files, workers = RELOADERS[kind]
    product.variables["LOG_INFO"] = "1"
    for name, text in files.items():
        product.write(name, text)
    server = product.start(*command.format(port=free_ports(1)[0]).split())
    wait_for_workers(product, "one", workers)
    assert jobs.run()[0] == {"one"}
    for version in ("two", "three"):

        def has_reloaded(version=version):
            jobs.enqueue()  # none of these may be lost
            if len(jobs.all) % 100 == 0:  # a reloader misses an edit before its first scan
                product.write("tasks.py", tasks(version))
            return any(line.startswith(version) for line in product.lines("started"))

        product.write("tasks.py", tasks(version))
        until(has_reloaded)
        assert jobs.run()[0] == {version}
    assert server.output().count(YIELDS) == (workers > 1)
    assert "pool" not in server.output()


PARENT = f"""{START}
import subprocess, sys
for line in sys.stdin:
    subprocess.Popen([sys.executable, "-c", "import start, time; time.sleep(300)"],
                     env=os.environ | dict([line.split()]))
"""


def start_parent(product):
    product.write("start.py", START)
    parent = product.start("-c", PARENT)
    wait_for_workers(product, "one", 1)
    return parent


def start_child(parent, variable="CHILD 1"):
    parent.stdin.write(f"{variable}\n".encode())
    parent.stdin.flush()


def test_parent_yields_only_while_its_child_runs_newer_code(product, jobs, tmp_path):
    product.variables["LOG_INFO"] = "1"
    (temporary := tmp_path / "temporary").mkdir()
    product.variables["TMPDIR"] = str(temporary)
    parent = start_parent(product)
    product.write("tasks.py", tasks("two"))
    start_child(parent)
    (child,) = wait_for_workers(product, "two", 1)
    assert jobs.run()[0] == {"two"}
    os.kill(child, signal.SIGKILL)
    assert jobs.run() == ({"one"}, {parent.pid})
    assert "takes jobs again, with the code from before the change" in parent.output()
    assert product.finish(parent).count(YIELDS) == 1
    assert list(temporary.glob("timeball-*")) == []


@pytest.mark.parametrize("other", ["none", "unrelated", "same code", "other app", "other cluster"])
def test_changed_files_alone_do_not_stop_a_worker(product, jobs, other):
    parent = start_parent(product)
    if other == "same code":
        start_child(parent)
        wait_for_workers(product, "one", 2)
    product.write("tasks.py", tasks("two"))
    if other == "unrelated":
        product.start("-c", START + WAIT)
    elif other.startswith("other"):
        start_child(parent, "APP blog" if other == "other app" else "TIMEBALL_URLS dir:other")
    if other not in ("none", "same code"):
        wait_for_workers(product, "two", 1)
    for _ in range(2):  # the first jobs would make it yield
        assert parent.pid in jobs.run()[1]
    assert parent.output() == ""


def test_edit_of_a_module_that_was_imported_after_the_start_counts(product, jobs):
    product.write("tasks.py", tasks("one").replace("time.sleep(0.02)", "import helpers"))
    product.write("helpers.py", "")
    parent = start_parent(product)
    jobs.run(1)
    product.write("helpers.py", "RATE = 2")
    start_child(parent)
    child = wait_for_workers(product, "one", 2)[1]
    assert jobs.run()[1] == {child}


def test_four_spawned_web_workers_all_work_without_a_warning(product, jobs):
    main = "if __name__ == '__main__':\n import sys, uvicorn\n uvicorn.run('web:web', "
    options = "port=int(sys.argv[1]), workers=4, timeout_worker_healthcheck=60, log_level='error')"
    product.write("web.py", START + ASGI + main + options)
    server = product.start("web.py", *free_ports(1))
    pids = set(wait_for_workers(product, "one", 9))
    until(lambda: jobs.run() and {int(pid) for _, _, pid in jobs.done()} == pids)
    assert (len(pids), server.output()) == (5, "")


NOTEBOOK = """
import sys
from jupyter_client.manager import start_new_kernel

def show(message):
    if message["msg_type"] in ("stream", "error"):
        print(message["content"], flush=True)

manager, kernel = start_new_kernel(startup_timeout=90)
for line in sys.stdin:
    kernel.execute_interactive(open(line.strip()).read(), output_hook=show)
manager.shutdown_kernel()
"""


@pytest.mark.timeout(400)
def test_only_the_latest_cell_runs_in_a_jupyter_kernel(product, jobs, tmp_path_factory):
    packages = tmp_path_factory.mktemp("jupyter")
    install(Path(sys.executable), "--target", packages, "ipykernel==7.4.0")
    path = os.pathsep.join([os.environ["PYTHONPATH"], str(packages)])
    notebook = product.start("-c", NOTEBOOK, PYTHONPATH=path, HOME=str(product.root))
    without_app = TASKS.replace("app = App", "# ")
    for version, cell in (("one", TASKS), ("two", TASKS), ("three", without_app)):
        product.write("cell", f"{tasks(version, cell)}app.running().start(); started()")
        start_child(notebook, "cell")
        until(lambda v=version: jobs.enqueue() and v in " ".join(product.lines("started")))
        assert jobs.run()[0] == {version}
    assert "'name': 'stderr'" not in product.finish(notebook)
