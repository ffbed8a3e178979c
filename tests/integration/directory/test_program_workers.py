"""How a worker inside a real program starts and ends, and the mistakes that it warns of."""

import signal

import pytest

from support.directories import until
from timeball.client import SyncClient
from timeball.cluster.dev.local_cluster import free_ports

TASKS = """
import asyncio, os, sys, threading, time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from datetime import timedelta
from timeball import App, Retry, current_execution

app = App("shop", retry=Retry(max_attempts=1))

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.02)

@app.task(retry=Retry(max_attempts=2, initial_delay=timedelta(hours=1)))  # or a stop would end it
def slow() -> None:
    with open("began", "a") as file:
        file.write("began\\n")
    wait_for("go")

@app.task
def nap() -> None:
    time.sleep(0.5)

@app.task
async def in_pools() -> int:
    return await asyncio.to_thread(int, await current_execution().checkpoint("step", str, 7))

def begin():
    print(slow.enqueue().id, file=open("job", "w", buffering=1))
    wait_for("began")
    open("ready", "w").close()  # the job can begin before `enqueue` has returned its id
"""
DRAINS = "stopping when the running jobs end"


@pytest.fixture(autouse=True)
def tasks(product):
    product.write("tasks.py", TASKS)


def start(product, main):
    return product.start("-c", f"from tasks import *\n{main}")


def run(product, main):
    return product.finish(start(product, main))


def result_of_next_worker(product):
    product.write("go", "")
    main = "with app.running(): print(slow.job(open('job').read().strip()).result())"
    return run(product, main)


def test_worker_outlives_the_main_thread(product):
    main = """
def serve():
    threading.main_thread().join()
    print(in_pools.enqueue().result(wait=timedelta(seconds=60)))
    begin()
    threading.Timer(0.5, open, ["go", "w"]).start()

app.running().start()
threading.Thread(target=serve).start()
"""
    assert run(product, main) == "7\n"


@pytest.mark.parametrize(
    "thread",
    ["", "threading.Timer(3, int).start()", "threading.Thread(target=main_thread.join).start()"],
    ids=["alone", "beside a timer", "beside a thread that waits for the main one"],
)
def test_job_that_drains_at_the_end_of_a_script_can_use_a_pool(product, thread):
    main = f"""
main_thread = threading.main_thread()
pool = ThreadPoolExecutor(1, "uploads")
pool.submit(int).result()

@app.task(name="upload")
def upload() -> None:
    open("began", "w").close()
    time.sleep(1)
    pool.submit(print, "uploaded").result()

app.running().start()
upload.enqueue()
wait_for("began")
{thread}
"""
    assert run(product, main) == "uploaded\n"


FLUSHER = """
from timeball import on_shutdown, on_startup
done = threading.Event()
flusher = threading.Thread(target=done.wait)
"""
WITH_HOOKS = {
    "two hooks": "@on_startup\ndef set_up(): flusher.start()\n@on_shutdown\ndef end(): done.set()",
    "generator": "@on_startup\ndef set_up():\n flusher.start(); yield; done.set()",
    "started by the module": "flusher.start()\n@on_shutdown\ndef end(): done.set()",
}


@pytest.mark.parametrize("hooks", WITH_HOOKS)
def test_script_exits_if_a_shutdown_hook_ends_its_thread(product, hooks):
    product.write("tasks.py", TASKS + FLUSHER + WITH_HOOKS[hooks])
    assert run(product, "app.running().start()") == ""


@pytest.mark.parametrize("is_server_first", [False, True])
def test_worker_with_a_shutdown_hook_outlives_the_main_thread_or_says_why_not(
    product, is_server_first
):
    product.write("tasks.py", TASKS + FLUSHER + WITH_HOOKS["two hooks"])
    lines = ["app.running().start()", "threading.Thread(target=serve).start()"]
    if is_server_first:
        lines.reverse()
    serve = "def serve(): threading.main_thread().join(); print(done.wait(0.5)); wait_for('go')\n"
    program = start(product, serve + "\n".join(lines))
    expected = "call start() before" if is_server_first else "False"
    until(lambda: expected in program.output())
    product.write("go", "")
    assert ("call start() before" in product.finish(program)) == is_server_first


@pytest.mark.parametrize("pool", ["ThreadPoolExecutor", "ProcessPoolExecutor"])
@pytest.mark.parametrize("thread", ["", "threading.Thread(target=time.sleep, args=[1]).start()"])
def test_script_with_an_idle_pool_exits(product, pool, thread):
    main = f"pool = {pool}(1); pool.submit(int).result(); app.running().start(); {thread}"
    assert run(product, main) == ""


@pytest.mark.parametrize(
    "main",
    [
        "with app.running(drain=timedelta(0)): begin()",
        "app.running(drain=timedelta(0)).start(); begin()",
        "async def main():\n async with app.running(drain=timedelta(0)):\n"
        "  await asyncio.to_thread(begin)\nasyncio.run(main())",
        "threading.Thread(target=lambda: (begin(), os.kill(os.getpid(), 15))).start()\n"
        "app.run(drain=timedelta(0))",
    ],
    ids=["with", "start", "async with", "run"],
)
def test_task_that_outlasts_the_program_uses_no_attempt(product, main):
    run(product, main)
    assert result_of_next_worker(product) == "None\n"


def test_task_with_one_attempt_that_outlasts_the_program_is_a_dead_letter(product):
    main = "slow = slow.with_options(retry=Retry(max_attempts=1))\n"
    main += "with app.running(drain=timedelta(0)):\n"
    run(product, main + " print(slow.enqueue().id, file=open('job', 'w')); wait_for('began')")
    assert run(product, "print(slow.job(open('job').read().strip()).state())") == "dead\n"


def test_task_that_outlasts_the_block_never_runs_twice_at_once(product):
    main = """
with app.running(drain=timedelta(0), lease=timedelta(seconds=3)):
    begin()
with app.running():
    time.sleep(5)
    print(len(open("began").readlines()))
    open("go", "w").close()
    print(slow.job(open("job").read().strip()).result())
"""
    assert run(product, main).endswith("1\nNone\n")


CTRL_C = {
    "with": "with app.running(): begin(); wait_for('never')",
    "start": "app.running().start(); begin(); wait_for('never')",
    "async with": "async def main():\n async with app.running():\n"
    "  await asyncio.to_thread(begin); await asyncio.Event().wait()\nasyncio.run(main())",
    "caught": "with app.running():\n try: begin(); wait_for('never')\n"
    " except KeyboardInterrupt: pass",
    "after the main thread": "app.running().start()\n"
    "def serve(): threading.main_thread().join(); begin(); wait_for('never')\n"
    "threading.Thread(target=serve).start()",
}


@pytest.mark.parametrize("main", CTRL_C)
def test_ctrl_c_during_a_job_prints_one_line_and_the_second_releases_it(product, main):
    program = start(product, CTRL_C[main])
    until((product.root / "ready").exists)
    program.send_signal(signal.SIGINT)
    until(lambda: DRAINS in program.output(), 25)
    program.send_signal(signal.SIGINT)
    program.wait(25)
    assert program.output().count(DRAINS) == 1
    assert result_of_next_worker(product) == "None\n"


def test_ctrl_c_of_an_idle_program_is_quiet(product):
    main = "try:\n with app.running(): raise KeyboardInterrupt\nexcept KeyboardInterrupt: pass"
    assert run(product, main) == ""


@pytest.mark.parametrize("threaded", [True, False])
def test_web_server_stops_quietly_without_its_backlog(product, threaded):
    (port,) = free_ports(1)
    main = f"""
import flask, logging, urllib.request, werkzeug.serving
logging.getLogger("werkzeug").disabled = True
web = flask.Flask("shop")
web.get("/")(lambda: str(nap.enqueue_many([()] * 1_000)))
server = werkzeug.serving.make_server("127.0.0.1", {port}, web, threaded={threaded})

def visit():
    urllib.request.urlopen("http://127.0.0.1:{port}").close()
    server.shutdown()

with app.running(concurrency=1):
    threading.Thread(target=visit).start()
    server.serve_forever()
"""
    assert run(product, main) == ""
    with SyncClient(product.url) as client:
        assert client.queue_slots("default").usable_slots > 500


@pytest.mark.parametrize(
    ("command", "starts"),
    [
        ("migrate", False),
        ("collectstatic --no-input", False),
        ("shell -c pass", True),
        ("import_orders", True),
    ],
)
def test_start_in_ready_does_nothing_in_djangos_own_commands(product, command, starts):
    files = {
        "manage.py": "import django.core.management as m; m.execute_from_command_line()",
        "settings.py": "INSTALLED_APPS = ['django.contrib.staticfiles', 'shop.Shop']\n"
        "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'shop.db'}}\n"
        "STATIC_URL, STATIC_ROOT = 'static/', 'static'",
        "shop/__init__.py": "from django.apps import AppConfig\nfrom tasks import app\n"
        "class Shop(AppConfig):\n name = 'shop'\n def ready(self): app.running().start()",
        "shop/management/commands/import_orders.py": "from django.core.management import *\n"
        "class Command(BaseCommand):\n def handle(self, **_): pass",
    }
    for name, text in files.items():
        product.write(name, text)
    product.python("manage.py", *command.split(), DJANGO_SETTINGS_MODULE="settings")
    assert product.jobs.exists() == starts


@pytest.mark.parametrize(
    ("test", "warnings"),
    [
        ("import web\ndef test_a(timeball_immediate): pass\ntest_b = test_a", 1),
        (
            "import web, pytest\n@pytest.mark.timeball_real_cluster\n"
            "def test_a(): assert web.in_pools.enqueue().result() == 7",
            0,
        ),
        ("def test_a(timeball_immediate): import web", 0),
    ],
    ids=["fixture", "real directory", "import under the fixture"],
)
def test_pytest_warns_of_a_real_worker_beside_a_fixture(product, test, warnings):
    product.write("web.py", "from tasks import *\napp.running().start()")
    product.write("test_web.py", test)
    plugin = ("--disable-plugin-autoload", "-p", "timeball.pytest_plugin")
    summary = product.python("-m", "pytest", *plugin).partition("warnings summary")[2]
    assert summary.count("real jobs of dir:") == warnings


CELL = """
@app.task
def version() -> int:
    return %d
"""


def test_replaced_worker_finishes_its_job_without_delaying_the_new_one(product):
    main = f"""
exec({CELL % 1!r})
app.running(drain=timedelta(0)).start()
begin()
exec({CELL % 2!r})
app.task(name="added")(lambda: None)
app.running().start()
print({{version.enqueue().result() for _ in range(20)}})
time.sleep(1.5)
open("go", "w").close()
slow.job(open("job").read().strip()).result()
while sum(each.name == "timeball-worker" for each in threading.enumerate()) > 1:
    time.sleep(0.02)
"""
    assert run(product, main) == "{2}\n"
    assert product.lines("began") == ["began"]
