"""Ordinary programs that rely on their imports, their client and a quiet log."""

import pytest

TASKS = """
import asyncio, os, threading, time
from datetime import timedelta
from timeball import *
from timeball.client import SyncClient, Worker, current_client, current_sync_client, use_client

app = App("shop", include=%r)

@app.task
def seven() -> int:
    return 7
"""
MAIL = """
from main import app

@app.task
def send() -> str:
    return "sent"
"""


def run(product, main, include=()):
    product.write("main.py", TASKS % (include,) + main)
    return product.python("-u", "main.py", TIMEBALL_URLS="dir:data/jobs")


@pytest.mark.parametrize(
    ("target", "first", "expected"),
    [("'main:web'", "", "main live"), ("web", "", "__main__ dev"), ("web", "import mail", "dev")],
)
def test_uvicorn_loads_its_script_anew_unlike_an_included_module(product, target, first, expected):
    main = f"""
import contextlib, fastapi, uvicorn
MODE = os.environ.get("SHOP_MODE", "dev")
{first}

@contextlib.asynccontextmanager
async def lifespan(web):
    async with app.running():
        print(__name__, MODE, await (await app.tasks["mail.send"].aenqueue()).result())
        os.kill(os.getpid(), 2)
        yield

web = fastapi.FastAPI(lifespan=lifespan)
if __name__ == "__main__":
    os.environ["SHOP_MODE"] = "live"
    uvicorn.run({target}, port=0, log_level="critical")
"""
    product.write("mail.py", MAIL)
    assert run(product, main, ["mail"]).endswith(f"{expected} sent\n")


def test_module_imports_a_name_that_the_script_defines_later(product):
    main = """
print("loading")
import mail

def price():
    return 5

def tax():
    return 1

if __name__ == "__main__":
    with app.running():
        print(mail.price(), mail.tax(), mail.send.enqueue().result(wait=timedelta(seconds=25)))
"""
    imports = "import main\nprint(hasattr(main, 'other'))\nfrom main import price, tax"
    product.write("mail.py", imports + MAIL)
    assert run(product, main) == "loading\nFalse\nloading\n5 1 sent\n"


def test_star_import_has_the_names_that_the_script_defines_later(product):
    main = """
import mail
RATE = 3

if __name__ == "__main__":
    with app.running():
        print(mail.RATE, mail.send.enqueue().result(wait=timedelta(seconds=25)))
"""
    product.write("mail.py", "from main import *" + MAIL)
    assert run(product, main) == "3 sent\n"


def test_jobs_reach_a_worker_whose_address_is_no_longer_the_default(product):
    main = """
def where():
    return os.path.relpath(current_client().connection_settings.urls[0][4:], home)

async def bare():
    async with Worker(tasks=app):
        os.mkdir("out")
        os.chdir("out")
        print(where())
        os.chdir(home)

home = os.getcwd()
asyncio.run(bare())
print(where())
os.environ["TIMEBALL_URLS"] = "dir:unused"
with use_client(SyncClient("dir:data/jobs")):
    running = app.running().start()
print(where())
running.stop()
print(where())
"""
    assert run(product, main).split() == ["data/jobs"] * 3 + ["unused"]


@pytest.mark.parametrize("stop", ["running.stop()", "await asyncio.to_thread(running.stop)"])
def test_stop_blocks_in_a_coroutine_that_a_job_has_handed_to_another_loop(product, stop):
    main = f"""
@app.task
def last() -> None:
    asyncio.run_coroutine_threadsafe(close(), loop)
    time.sleep(1)
    print("finished")

async def close():
    {stop}
    print("stopped")
    loop.stop()

loop = asyncio.new_event_loop()
running = app.running().start()
last.enqueue()
loop.run_forever()
loop.close()
"""
    assert run(product, main) == "finished\nstopped\n"


def test_worker_without_schedules_does_not_warn_of_a_late_one(product):
    main = """
with app.running(schedules=False):
    seven.declare_schedule("yearly", Cron("0 0 1 1 *", "UTC"))
"""
    assert run(product, main) == ""


def test_worker_of_a_wider_fixture_fails_no_strict_test(product):
    tests = """
import pytest

@pytest.fixture(scope="session")
def worker():
    with app.running():
        yield

def test_end_to_end(worker): pass
def test_unit(timeball_immediate): pass
"""
    product.write("test_shop.py", TASKS % ([],) + tests)
    plugin = ("--disable-plugin-autoload", "-p", "timeball.pytest_plugin")
    assert "order the fixtures" in product.python("-m", "pytest", "-Werror", "-rP", *plugin)


def test_second_copy_of_a_script_replaces_its_worker_quietly(product):
    assert run(product, "import uvicorn\napp.running().start()\nimport main") == ""


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("run_worker(app, **ONCE)", "import mail; run_worker(app, **ONCE)"),
        ("app.run(until_empty=True)", "run_worker(['main'], **ONCE)"),
    ],
)
def test_import_of_the_script_revives_no_cancelled_schedule(product, before, after):
    main = """
from timeball.client import run_worker
ONCE = {"until_empty": True, "log_level": "error"}
seven.declare_schedule("yearly", Cron("0 0 1 1 *", "UTC"))
if __name__ == "__main__":
    %s
    client = current_sync_client()
    print(len([client.cancel(job.job_id) for job in client.jobs(state="active")]))
"""
    product.write("mail.py", "import main")
    assert run(product, main % before).endswith("1\n")
    assert run(product, main % after) == "0\n"


def test_script_that_has_ended_is_imported_anew(product):
    product.write("main.py", TASKS % ([],))
    caller = "import runpy; runpy.run_path('main.py', run_name='__main__'); import main; "
    assert product.python("-c", caller + "print(main.seven.__module__)") == "main\n"


def test_imported_script_keeps_its_name_after_ipython_has_run_it(product):
    main = """
import inspect, main
del __name__  # as at the end of %run
print(main.__name__, inspect.getmodule(inspect.currentframe()) is main)
"""
    assert run(product, main) == "__main__ True\n"


@pytest.mark.parametrize(
    ("build", "path"),
    [("zipfile -c shop.zip main.py", "shop.zip"), ("compileall -b main.py", ".")],
)
def test_script_without_a_source_file_is_imported(product, build, path):
    main = """
import main
PRICE = 5
print(__name__, main.app is app, main.PRICE)
"""
    product.write("main.py", TASKS % ([],) + main)
    product.python("-m", *build.split())
    (product.root / "main.py").unlink()
    assert product.python("-m", "main", PYTHONPATH=path) == "__main__ True 5\n"


def test_gunicorn_loads_its_script_anew(product):
    main = """
def web(environ, start_response): ...

if __name__ == "__main__":
    from gunicorn.app.wsgiapp import run
    os.environ["SHOP_MODE"] = "live"
    run()
else:
    print(os.environ["SHOP_MODE"])
"""
    product.write("main.py", TASKS % ([],) + main)
    assert product.python("main.py", "--check-config", "main:web") == "live\n"


def test_hypercorn_without_processes_loads_its_script_anew(product):
    main = """
MODE = os.environ.get("SHOP_MODE", "dev")

async def web(scope, receive, send):
    print(MODE)
    os._exit(0)

if __name__ == "__main__":
    from hypercorn.config import Config
    from hypercorn.run import run
    os.environ["SHOP_MODE"] = "live"
    run(Config.from_mapping(application_path="main:web", bind="127.0.0.1:0", workers=0))
"""
    assert run(product, main) == "live\n"
