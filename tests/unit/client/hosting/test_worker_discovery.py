"""`timeball worker MODULE` finds tasks and hooks, and reports bad input in one line."""

import logging
import os
import sys

import pytest
from click.testing import CliRunner

from timeball.client import configure
from timeball.client.cli import main
from timeball.client.worker.hosting import locations, run
from timeball.client.worker.hosting.discovery import discover
from timeball.client.worker.hosting.locations import SourceWatcher

HEAD = "from timeball.client import *\n"
SEND = "@task\ndef send(): ...\n"


@pytest.fixture(autouse=True)
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(run, "configure_logging", lambda *_: None)
    locations._start_directory.cache_clear()
    (tmp_path / "shop").mkdir()

    def write(name, text):
        (tmp_path / "shop" / f"{name}.py").write_text(HEAD + text)

    yield write
    for name in [name for name in sys.modules if name.split(".")[0] == "shop"]:
        del sys.modules[name]


def worker(*arguments):
    return CliRunner().invoke(main, ["worker", *arguments, "--url", "http://127.0.0.1:1"])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("def broken(:\n", "cannot import shop.tasks: shop/tasks.py:2: SyntaxError: "),
        ("\nimport absent_library\n", "shop/tasks.py:3: ModuleNotFoundError: No module named"),
        ("import os\nos.environ['ABSENT']\n", "shop/tasks.py:3: KeyError: 'ABSENT'"),
        ("raise SystemExit('a\\nb')\n", r"shop/tasks.py:2: SystemExit: a\nb"),
        ("@task(queu='a')\ndef f(): ...\n", "shop/tasks.py:2: TypeError: task 'f': unknown option"),
        (SEND + SEND, "are named 'send': shop/tasks.py:2 and shop/tasks.py:4"),
        ("x = 1\n", "tasks.py) has no tasks"),
        ("@on_startup\ndef up(app): ...\n", "shop/tasks.py:2: TypeError: the hook 'up' must take"),
        ("@on_startup(queues='gpu')\ndef up(): ...\n", "queues takes a list, such as ['gpu']"),
        ("@on_startup(queues=[])\ndef up(): ...\n", "the hook would never run"),
        ("@on_shutdown(['gpu'])\ndef down(): ...\n", "write @on_shutdown(queues=[...])"),
        ("@task(slots=11)\ndef f(): ...\n", "task 'f' takes 11 slots, but this worker has 10"),
        ("import timeball\n@timeball.on_shutdown\ndef down(): yield\n", "'down' is a generator"),
        (SEND + "@on_startup\ndef up(): 1 / 0\n", "hook 'up' failed: shop/tasks.py:5: ZeroDiv"),
        (
            "import datetime\n@task(schedule=Every(interval_ms=1, anchor=datetime.datetime.now()))"
            "\ndef f(): ...\n",
            "shop/tasks.py:3: the periodic task 'f' is invalid: ",
        ),
    ],
)
def test_broken_task_module_is_reported_in_one_line_with_its_location(write, text, message):
    write("tasks", text)
    result = worker("shop.tasks")
    assert result.exit_code == 1
    (line,) = result.stderr.splitlines()
    assert message.replace("/", os.sep) in line


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("shop.absent", "no module named 'shop.absent' in "),
        ("shop.a:app", "is not a module name"),
        ("shop.a shop.b", "are named 'send': shop/a.py:2 and shop/b.py:2"),
        ("shop.a --concurrency mail=2", "this worker serves only: default"),
        ("shop.a --middleware shop.a:absent", "has no attribute 'absent'"),
        ("shop.a --middleware shop.a:Worker.x", "has no attribute"),
        ("shop.a --max-memory 512", "expected a size with a unit"),
        ("shop.a --exec true", "specify modules with tasks"),
        ("shop.a --timeout 5s", "--timeout requires --exec or --http"),
        ("--exec true --processes 2", "--processes requires a module with tasks"),
    ],
)
def test_invalid_worker_arguments_are_named_in_the_error(write, arguments, message):
    write("a", SEND)
    write("b", SEND)
    result = worker(*arguments.split())
    assert result.exit_code in (1, 2)
    assert message.replace("/", os.sep) in " ".join(result.stderr.split())


def test_tasks_and_hooks_are_found_once_in_imported_submodules(write):
    hooks = "@on_startup\ndef up(): ...\n@on_shutdown\nasync def down(): ...\n"
    lazy = "class Lazy:\n    def __getattribute__(self, name): 1 / 0\nlazy = Lazy()\n"
    write("mail", SEND + "urgent = send.with_options(priority=9)\n" + hooks + lazy)
    write("__init__", "from shop import mail\nfrom shop.mail import up\n")
    found = discover(["shop", "./shop/mail.py"])
    assert [task.name for task in found.tasks] == ["send"]
    assert [hook.__name__ for hook in found.startup + found.shutdown] == ["up", "down"]


def test_shutdown_hooks_run_in_reverse_after_a_failed_start_up(write, caplog):
    hooks = "@on_shutdown\ndef a(): print('a')\n@on_shutdown\ndef b(): print('b'); 1 / 0\n"
    write("tasks", SEND + hooks + "@on_startup\ndef up(): raise OSError\n")
    with caplog.at_level(logging.ERROR):
        assert worker("shop.tasks").stdout == "b\na\n"
    assert "the shutdown hook 'b' failed: ZeroDivisionError" in caplog.text


@pytest.mark.parametrize(
    ("arguments", "printed"),
    [
        ("", "load unload"),
        ("--queue gpu", "load unload"),
        ("--queue default", ""),
        ("--queue default --queue host-7", "load"),
    ],
)
def test_hooks_with_queues_run_only_in_a_worker_of_one_of_them(write, arguments, printed):
    hooks = """@task(queue="gpu")
def embed(): ...
@on_startup(queues=["gpu", "host-7"])
def load(): print("load")
@on_shutdown(queues=["gpu"])
def unload(): print("unload")
@on_startup(queues=["absent"])
def never(): print("never")
@on_startup
def stop(): raise OSError
"""
    write("tasks", SEND + hooks)
    result = worker("shop.tasks", *arguments.split())
    assert "hook 'stop' failed" in result.stderr
    assert result.stdout.split() == printed.split()


def test_a_file_that_was_saved_while_the_worker_started_counts_as_changed(write, tmp_path):
    write("tasks", SEND)
    watcher = SourceWatcher()
    watcher.watch([str(tmp_path / "shop")], imported_ns=0)
    assert watcher.changed() == str(tmp_path / "shop" / "tasks.py")
    assert watcher.changed() is None


@pytest.fixture
def key_without_urls(monkeypatch):
    monkeypatch.delenv("TIMEBALL_URLS", raising=False)
    monkeypatch.setenv("TIMEBALL_API_KEY", "of-environment")
    yield
    configure()


@pytest.mark.parametrize(
    ("options", "key"), [((), "of-environment"), (("--api-key", "of-option"), "of-option")]
)
def test_worker_sends_its_key_to_the_urls_from_configure(write, key_without_urls, options, key):
    hook = """@on_startup
def up():
    print(*current_client().connection_settings.as_environment().values())
    raise OSError
"""
    write("tasks", SEND + "configure('http://127.0.0.1:1')\n" + hook)
    result = CliRunner().invoke(main, ["worker", "shop.tasks", *options])
    assert result.stdout.split() == ["http://127.0.0.1:1", key]


@pytest.mark.parametrize("text", ["", "configure(api_key='')\n"])
def test_worker_with_a_key_refuses_the_default_addresses(write, key_without_urls, text):
    write("tasks", SEND + text + "@on_startup\ndef up(): raise OSError\n")
    result = CliRunner().invoke(main, ["worker", "shop.tasks", "--api-key", "of-option"])
    assert result.exit_code == 1
    assert "an API key is set but no node URL is" in result.stderr


def test_unclear_value_of_the_variable_for_no_schedules_is_refused(write, monkeypatch):
    write("tasks", SEND)
    monkeypatch.setenv("TIMEBALL_NO_SCHEDULES", "staging")
    assert "TIMEBALL_NO_SCHEDULES must be 1 or 0" in worker("shop.tasks").output
