"""One client and one `App`, however a program is laid out, started and given its address."""

import itertools

import pytest

from support.directories import until
from timeball.client import SyncClient
from timeball.cluster.dev.local_cluster import free_ports

MAIN = """
import atexit, threading
from datetime import timedelta
from timeball import App, Every, configure, on_startup

{configure}
app = App("shop", include={include})
ran, jobs = set(), []

def note(name):
    ran.add(name)
    if len(ran) == 4:
        app.stop()
    return name

@on_startup
def enqueue():
    jobs.extend(x.enqueue() for name, x in sorted(app.tasks.items()) if name.endswith("once"))

{tasks}

if __name__ == "__main__":
    app.run(prune=True)
    print("results", sorted(job.result() for job in jobs))
"""
TASKS = """
@app.task
def NAME_once() -> str:
    return note("NAME")

@app.task(schedule=Every(timedelta(seconds=1)))
def NAME_often() -> None:
    note("NAME often")
"""
ADDRESSES = {
    "default": "configure(default='dir:data/jobs')",
    "urls": "configure('dir:data/jobs')",
    "variable": "",
}
LAYOUTS = {
    "one file": ("tasks.py", "tasks", "tasks"),
    "modules": ("tasks.py", "tasks", "mail"),
    "src package": ("src/shop/tasks.py", "shop.tasks", "shop.mail"),
}
STARTS = {
    "script": "{path}",
    "python -m": "-m {module}",
    "worker by name": "-m timeball.client.cli worker {module}",
    "worker by path": "-m timeball.client.cli worker {path}",
}


def write_program(product, layout, address):
    path, module, other = LAYOUTS[layout]
    tasks = TASKS.replace("NAME", "bill")
    mail = TASKS.replace("NAME", "mail")
    include = []
    if other == module:
        tasks += mail
    else:
        include = [other]
        imports = f"import {module}\nfrom {module} import *\nassert {module}.app is app"
        product.write(path.replace("tasks", "mail"), imports + mail)
    product.write("src/shop/__init__.py", "")
    product.write(path, MAIN.format(configure=ADDRESSES[address], include=include, tasks=tasks))
    product.variables["PYTHONPATH"] = str(product.root / "src")
    if address != "variable":
        product.variables["TIMEBALL_URLS"] = ""


@pytest.mark.parametrize(
    ("address", "layout", "start"), list(itertools.product(ADDRESSES, LAYOUTS, STARTS))
)
def test_all_tasks_and_schedules_run_under_their_names(product, address, layout, start):
    write_program(product, layout, address)
    path, module, other = LAYOUTS[layout]
    command = STARTS[start].format(path=path, module=module).split()
    if (layout, start) == ("src package", "worker by path"):
        # The file is loaded under two names. That is a warning, and with a prune an error.
        advice = "`timeball worker shop.tasks`"
        assert advice in product.python(*command, "--prune", code=1)
        worker = product.start(*command)
        until(lambda: "is ready" in worker.output())
        assert advice in worker.output()
        return
    output = product.python(*command)
    assert ("results ['bill', 'mail']" in output) == ("worker" not in start)
    assert "WARNING" not in output
    with SyncClient(product.url) as client:
        names = {each.task for each in client.executions(state="succeeded")}
    owners = (f"{module}.bill", f"{other}.mail")
    assert names == {f"{owner}_{kind}" for owner in owners for kind in ("once", "often")}


def test_included_module_has_the_scripts_app_also_in_a_process_task(product):
    script = """
    from dataclasses import dataclass
    from timeball import App
    app = App("shop", include=["mail"])

    @dataclass
    class Letter:
        to: str

    @app.task(run_in="process")
    def write() -> Letter:
        return Letter("ann")

    if __name__ == "__main__":
        with app.running():
            print(app.tasks["mail.send"].enqueue(write.enqueue().result()).result())
    """
    mail = """
    from tasks import Letter, app

    @app.task(run_in="process")
    def send(letter: Letter) -> str:
        return letter.to
    """
    product.write("tasks.py", script)
    product.write("mail.py", mail)
    assert product.python("tasks.py") == "ann\n"


@pytest.mark.parametrize("path", ["main.py", "shop/main.py"])
def test_uvicorn_that_imports_its_script_keeps_the_tasks_names(product, path):
    script = """
    import os, sys, uvicorn
    from contextlib import asynccontextmanager
    from fastapi import FastAPI
    from timeball import App
    app = App("shop")

    @app.task
    def name() -> str:
        return name.name

    @asynccontextmanager
    async def lifespan(web):
        async with app.running():
            print(await (await name.aenqueue()).result(), flush=True)
            os.kill(os.getpid(), 2)
            yield

    web = FastAPI(lifespan=lifespan)
    if __name__ == "__main__":
        uvicorn.run("main:web", port=int(sys.argv[1]), log_level="critical")
    """
    product.write("shop/__init__.py", "")
    product.write(path, script)
    assert product.python(path, *free_ports(1)) == "main.name\n"
