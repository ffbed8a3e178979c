"""Programs that run their own worker, with a real node."""

import signal

import pytest

from support.directories import until
from timeball.client import SyncClient
from timeball.cluster.dev.local_cluster import free_ports

README_0_21 = """
from timeball import App, Cron, configure

app = App("shop")


@app.task
def send_receipt(to: str) -> str:
    return f"sent to {to}"


@app.task(schedule=Cron("0 9 * * mon", "Europe/Berlin"))
def weekly_report() -> None:
    print("It is Monday, nine o'clock in Berlin")


if __name__ == "__main__":
    configure("dir:data/jobs")  # where the jobs are stored
    with app.running():  # runs jobs and schedules until the block ends
        print(send_receipt.enqueue("ann").result())
"""
TASKS = """
import os, time
from timeball import App, on_shutdown, on_startup

app = App("shop")

@on_startup
def open_pool(): print("opened", flush=True)

@on_shutdown
def close_pool(): print("closed", flush=True)

@app.task
def slow() -> None:
    open("began", "w").close()
    time.sleep(1)
    print("finished", flush=True)

def begin():
    slow.enqueue()
    while not os.path.exists("began"):
        time.sleep(0.02)
"""
SCHEDULED = """
import os, sys
from timeball import App, Cron

app = App(os.environ.get("APP", "shop"))

@app.task
def report() -> None: ...

for name in os.environ["ON"].split():
    report.declare_schedule(name, Cron(f"0 {os.environ.get('HOUR', 3)} 1 1 *"))

if __name__ == "__main__":
    with app.running(prune="prune" in sys.argv):
        report.put_schedule(f"user-of-{report.name}-{app.name}", Cron("0 0 1 1 *"))
"""
SETTINGS = """
INSTALLED_APPS = ["timeball.client.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}}
TASKS = {
    "default": {
        "BACKEND": "timeball.client.django.TimeballBackend",
        "OPTIONS": {"URLS": "dir:data/jobs"},
    }
}
"""
DJANGO_TASKS = """
from django.db import connection
from timeball import App

app = App("shop", retry_on=())

@app.task
def query_and_break() -> int:
    (one,) = connection.cursor().execute("select 1").fetchone()
    connection.connection.close()
    return one
"""


def test_readme_example_of_release_0_21_runs_and_leaves_no_process(product):
    product.write("tasks.py", README_0_21)
    assert product.python("-W", "error", "tasks.py", TIMEBALL_URLS="") == "sent to ann\n"
    product.wait_until_no_process_is_left()
    assert "WARNING" not in product.log


@pytest.mark.parametrize(
    "main",
    [
        "with app.running(): begin()",
        "app.running().start(); begin()",
        "async def main():\n async with app.running(): await asyncio.to_thread(begin)\n"
        "asyncio.run(main())",
        "signal.signal(15, lambda *_: sys.exit())\n"
        "with app.running(): begin(); signal.raise_signal(15); print('ignored')",
        "with app.running():\n if not os.fork(): sys.exit()\n os.wait(); begin()",
    ],
    ids=["with", "start", "async with", "signal", "fork"],
)
def test_worker_runs_between_the_hooks_and_drains(product, main):
    product.write("tasks.py", TASKS)
    source = f"import asyncio, signal, sys; from tasks import *\n{main}"
    assert product.python("-Wignore:This process", "-c", source) == "opened\nfinished\nclosed\n"


def test_start_at_import_adds_no_worker_to_the_command_or_a_tasks_process(product):
    in_process = "@app.task(run_in='process')\ndef pid() -> int: return os.getpid()\n"
    product.write("tasks.py", f"{TASKS}{in_process}app.running().start()")
    source = "from tasks import *; assert pid.enqueue().result() != os.getpid()"
    assert product.python("-c", source) == "opened\nclosed\n"
    assert product.timeball("worker", "tasks", "--until-empty").count("opened") == 1


def test_schedule_behind_a_flag_stops_only_once_its_worker_has_ended(product):
    def stopped():
        return [x.name for x in client.schedules() if x.job.timetable.stopped]

    product.write("main.py", SCHEDULED)
    source = "from main import *\nwith app.running(): print('ready', flush=True); sys.stdin.read()"
    with SyncClient(product.url) as client:
        with_flag = product.start("-c", source, ON="a b")
        until(lambda: "ready" in with_flag.output())
        product.python("main.py", ON="a")
        product.timeball("worker", "main", "--until-empty", ON="a")
        assert stopped() == []
        product.finish(with_flag)
        product.timeball("worker", "main", "--until-empty", "--processes", "2", ON="a")
        assert stopped() == ["default.b"]


def test_prune_removes_only_what_this_code_has_declared(product):
    def declared():
        names = {job.timetable.name.removeprefix("default.") for job in client.jobs(state="active")}
        assert "user-of-main.report-shop" in names
        return {name for name in names if not name.startswith("user")}

    for name in ("main.py", "second.py"):
        product.write(name, SCHEDULED)
    with SyncClient(product.url) as client:
        product.python("main.py", ON="a b")
        product.python("second.py", ON="of-script")
        product.python("main.py", ON="of-app", APP="blog")
        others = {"of-script", "of-app"}
        assert product.python("main.py", ON="a") == ""
        assert [x.name for x in client.schedules() if x.job.timetable.stopped] == ["default.b"]
        assert declared() == {"a", "b"} | others
        for names in ("a", "a b", "a"):
            assert product.python("main.py", "prune", ON=names) == ""
            assert declared() == {*names.split()} | others
        product.timeball("worker", "main", "--prune", "--until-empty", ON="")
        assert declared() == others


def test_edit_that_is_undone_takes_effect_at_the_next_start(product):
    source = SCHEDULED.replace("@app.task", "@app.task(priority=int(os.environ['HOUR']))")
    limit = "app.queue('default', max_concurrency=int(os.environ['HOUR']))\nfor name"
    product.write("main.py", source.replace("for name", limit))
    for hour in "343":
        assert product.python("main.py", ON="a", HOUR=hour) == ""
    assert "0 3 1 1 *" in product.timeball("job", "get", "--name", "default.a", "--json")


@pytest.mark.parametrize("worker", ["Worker(tasks=app, urls='dir:data/jobs', ", "app.running("])
def test_django_job_gets_a_new_connection_after_one_has_broken(product, worker):
    product.write("settings.py", SETTINGS)
    product.write("shop/tasks.py", DJANGO_TASKS)
    source = f"""
import asyncio, django
django.setup()
from shop.tasks import *
from timeball.client import Worker

async def main():
    async with {worker}concurrency=1):
        for _ in range(3):
            print(await (await query_and_break.aenqueue()).result())

asyncio.run(main())
"""
    output = product.python("-c", source, DJANGO_SETTINGS_MODULE="settings", TIMEBALL_URLS="")
    assert output == "1\n1\n1\n"


@pytest.mark.parametrize(
    "command",
    [
        "django timeball_worker",
        *(f"timeball.client.cli worker {x}" for x in ("shop", "shop.tasks")),
    ],
)
def test_tasks_module_that_only_imports_another_has_its_tasks(product, command):
    product.write("settings.py", SETTINGS)
    product.write("shop/services/tasks.py", DJANGO_TASKS)
    product.write("shop/tasks.py", "import shop.services.tasks")
    variables = {"DJANGO_SETTINGS_MODULE": "settings", "TIMEBALL_URLS": ""}
    output = product.python("-m", *command.split(), "--until-empty", **variables)
    assert "at a time: shop.services.tasks.query_and_break" in output


def test_caller_learns_that_the_worker_imports_the_module_under_another_name(product):
    product.write("src/shop/tasks.py", TASKS)
    worker = product.start("-m", "timeball.client.cli", "worker", "src/shop/tasks.py")
    until(lambda: "is ready" in worker.output())
    output = product.python("-c", "from shop.tasks import *; slow.enqueue()", PYTHONPATH="src")
    assert "One has 'src.shop.tasks.slow'" in output


HOSTS = {
    "uvicorn": """
import contextlib, uvicorn, starlette.applications

@contextlib.asynccontextmanager
async def lifespan(_):
    work = asyncio.create_task(Worker(tasks=app).run())
    yield
    await work
    print("stopped", flush=True)

uvicorn.run(starlette.applications.Starlette(lifespan=lifespan), port=int(sys.argv[1]))
""",
    "handler in the loop": """
async def main():
    asyncio.get_running_loop().add_signal_handler(15, (stopping := asyncio.Event()).set)
    await asyncio.gather(Worker(tasks=app).run(), stopping.wait())
    print("stopped")

asyncio.run(main())
""",
    "handler that exits": """
signal.signal(15, lambda *_: sys.exit(1))
asyncio.run(Worker(tasks=app).run())
print("stopped")
""",
}


@pytest.mark.parametrize("host", HOSTS)
def test_sigterm_stops_both_a_worker_and_its_host(product, host):
    product.write("tasks.py", TASKS)
    head = "import asyncio, signal, sys; from timeball.client import Worker; from tasks import *"
    program = product.start("-c", f"{head}; slow.enqueue(){HOSTS[host]}", *free_ports(1))
    until((product.root / "began").exists)
    program.send_signal(signal.SIGTERM)
    program.wait(30)
    assert [x for x in program.output().split("\n") if x.isalpha()] == ["finished", "stopped"]
