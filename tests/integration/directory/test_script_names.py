"""The names of a script's classes and tasks mean the same, however its worker is started."""

import itertools

import pytest

from support import script_runs
from support.script_runs import SCRIPT, STARTS
from timeball.client import Retry, SyncClient


def suspend(product, *command, sets=1):
    with SyncClient(product.url) as client:
        return script_runs.suspend(client, lambda: product.python(*command), sets)


def resume(product, runs, *command):
    with SyncClient(product.url) as client:
        return script_runs.resume(client, lambda: product.python(*command), runs)


WITHOUT_APP = (
    SCRIPT.replace("app = App(", "from timeball import task\n# ")
    .replace("@app.task\ndef in_thread", "@task(name='main.in_thread')\ndef in_thread")
    .replace("@app.task(", "@task(name='main.in_process', ")
    .replace("@app.", "@")
    .replace("app.run(", "run_worker([seven, in_thread, in_process], ")
)
"""Such a script is not shared, so `run_worker(["main"])` runs the tasks of a second copy."""


@pytest.mark.parametrize("script", [SCRIPT, WITHOUT_APP], ids=["app", "no app"])
def test_run_with_the_scripts_classes_goes_on_in_any_worker(product, script):
    product.write("main.py", script)
    sets = [suspend(product, *command, sets=len(STARTS)) for command in STARTS.values()]
    for place, (name, command) in enumerate(STARTS.items()):
        runs = [run for each in sets for run in each[place]]
        assert resume(product, runs, *command) == ["succeeded"] * 6, name


def test_run_goes_on_after_its_script_is_renamed(product):
    product.write("main.py", SCRIPT)
    [runs] = suspend(product, *STARTS["app.run"])
    script = SCRIPT.replace("@app.task(", "@app.task(aliases=['main.in_process'], ")
    for name in ("in_thread", "seven"):
        script = script.replace(f"task\ndef {name}", f"task(aliases=['main.{name}'])\ndef {name}")
    (product.root / "main.py").rename(product.root / "shop.py")
    product.write("shop.py", script)
    assert resume(product, runs, "shop.py", "run") == ["succeeded"] * 2


def test_namesake_in_the_tasks_module_is_not_taken_for_the_scripts_class(product):
    script, _, rest = SCRIPT.partition("def pay():")
    body, _, main = rest.partition("@app.task\n")
    script = script.replace('App("shop", ', 'App("shop", include=["billing"], ')
    product.write("main.py", f"{script}def pay():{body}{main[main.index('if __name__') :]}")
    billing = """
    from main import app, pay
    class Declined(Exception): ...
    class Receipt: ...
    @app.task(name="main.in_thread")
    def in_thread(): return pay()
    @app.task(name="main.in_process", run_in="process")
    def in_process(): return pay()
    """
    product.write("billing.py", billing)
    [runs] = suspend(product, *STARTS["app.run"])
    assert resume(product, runs, *STARTS["timeball worker"]) == ["succeeded"] * 2


FINAL_ERRORS = """
import sys
from datetime import timedelta
from timeball import App, Retry
from timeball.client import run_worker
app = App("shop")

class Declined(Exception): ...

def charge():
    raise Declined

@app.task
def in_thread(): charge()

@app.task(run_in="process")
def in_process(): charge()

if __name__ == "__main__":
    app.run(until_empty=True) if sys.argv[1] == "run" else run_worker(["main"], until_empty=True)
"""


@pytest.mark.parametrize("start", STARTS)
def test_non_retryable_error_is_named_as_its_script_is_imported(product, start):
    product.write("main.py", FINAL_ERRORS)
    attempts = {"main.Declined": 1, "other.Declined": 2}
    if start != "timeball worker":
        attempts["__main__.Declined"] = 1
    with SyncClient(product.url) as client:
        runs = {
            (task, name): client.create(
                payload={"task": task, "args": {}},
                retry=Retry(max_attempts=2, initial_ms=1, non_retryable_errors=(name,)),
            )
            for task, name in itertools.product(script_runs.TASKS, attempts)
        }
        product.python(*STARTS[start])
        found = {key: len(client.execution(x.execution_id).attempts) for key, x in runs.items()}
    assert found == {key: attempts[key[1]] for key in runs}


@pytest.mark.parametrize("start", ["run", "run_worker"])
def test_process_task_of_a_packages_main_module_runs(product, start):
    product.write("shop/__init__.py", "")
    product.write("shop/__main__.py", SCRIPT.replace('["main"]', '["shop.__main__"]'))
    with SyncClient(product.url) as client:
        run = client.create(payload={"task": "shop.__main__.in_process", "args": {}}).execution_id
        product.python("-m", "shop", start)
    assert resume(product, [run], "-m", "shop", start) == ["succeeded"]


UNGUARDED = """
from timeball import App, Retry
from timeball.client import run_worker
app = App("shop", retry=Retry(max_attempts=1))

@app.task(run_in="process")
def seven() -> int:
    return 7
"""


def test_main_module_without_a_guard_is_not_run_for_another_modules_task(product):
    product.write("shop/tasks.py", UNGUARDED)
    main = """
    from shop.tasks import app, seven
    print("started")
    with app.running():
        print(seven.enqueue().result())
    """
    product.write("shop/__main__.py", main)
    assert product.python("-m", "shop") == "started\n7\n"


@pytest.mark.parametrize("call", ["app.run(until_empty=True)", "run_worker(app, until_empty=True)"])
def test_main_module_without_a_guard_starts_no_worker_in_its_tasks_process(product, call):
    product.write("shop/__main__.py", UNGUARDED + call)
    with SyncClient(product.url) as client:
        client.create(payload={"task": "shop.__main__.seven", "args": {}})
        assert 'under `if __name__ == "__main__":`' in product.python("-m", "shop")


SCHEDULED = """
from timeball import App, Cron, on_startup
app = App("shop")

@on_startup
def connect():
    print("connected")

@app.task(schedule=Cron("0 0 1 1 *", "UTC"))
def mail() -> None: ...

if __name__ == "__main__":
    with app.running():
        print(mail.name)
"""
TOOLS = {
    "cProfile": "-m cProfile -o profile pkg/tasks.py",
    "cProfile -m": "-m cProfile -o profile -m pkg.tasks",
    "python -m": "-m pkg.tasks",
    "pdb": "-m pdb -c continue -c quit pkg/tasks.py",
}


@pytest.mark.parametrize("tool", TOOLS)
def test_script_keeps_its_names_and_hooks_under_a_tool(product, tool):
    product.write("pkg/__init__.py", "")
    product.write("pkg/tasks.py", SCHEDULED)
    with SyncClient(product.url) as client:
        product.python("pkg/tasks.py")
        before = [(job.task, job.version) for job in client.jobs()]
        assert "connected\npkg.tasks.mail\n" in product.python(*TOOLS[tool].split())
        assert [(job.task, job.version) for job in client.jobs()] == before


TWO_NAMES = """
from timeball import App
app = App("shop", include=["mail"])

@app.task
def seven() -> int:
    return 7
"""


@pytest.mark.parametrize("prune", [False, True])
def test_app_that_is_imported_under_two_names_runs_unless_it_prunes(product, prune):
    product.write("src/tasks.py", TWO_NAMES)
    product.write("src/mail.py", "from tasks import app\n@app.task\ndef send(): ...")
    main = (
        f"from src.tasks import *\nwith app.running(prune={prune}): print(seven.enqueue().result())"
    )
    output = product.python("-c", main, code=int(prune), PYTHONPATH="src")
    assert output.count("WorkerStartError: the tasks of mail belong to a second copy") == prune
    assert "second copy" in output
    assert output.endswith("\n7\n") != prune


@pytest.mark.parametrize("command", ["deploy apply src.tasks --prune", "worker src.tasks --prune"])
def test_command_that_prunes_refuses_an_app_under_two_names(product, command):
    product.write("src/tasks.py", TWO_NAMES)
    product.write("src/mail.py", "from tasks import app\n@app.task\ndef send(): ...")
    assert "second copy" in product.timeball(*command.split(), code=1, PYTHONPATH="src")
