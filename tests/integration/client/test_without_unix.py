"""Commands and workers in processes that lack the modules and calls that Windows lacks."""

import os
import subprocess
import sys

import pytest
import pytest_asyncio

from support.api_keys import TESTER
from support.real_clusters import RealCluster

HIDE = """
import os, select, selectors, signal, socket, sys
import asyncio, multiprocessing.connection, subprocess  # these choose by sys.platform

selectors.DefaultSelector = selectors.SelectSelector
# Windows has `kill` too, but this system's looks up the hidden SIGKILL.
subprocess.Popen.kill = lambda process, kill=signal.SIGKILL: process.send_signal(kill)
for module, names in (
    (select, "poll epoll kqueue devpoll"),
    (os, "fork register_at_fork sysconf killpg setsid getpgid pidfd_open memfd_create fdatasync"),
    (os, "geteuid getegid chown getloadavg"),
    (signal, "SIGKILL SIGHUP SIGSTOP SIGCONT SIGUSR1 SIGUSR2 SIGPIPE SIGALRM SIGCHLD SIGQUIT"),
    (signal, "pthread_kill pthread_sigmask setitimer"),
    (socket, "MSG_DONTWAIT"),
):
    for name in names.split():
        vars(module).pop(name, None)
for name in ("fcntl", "resource", "pwd", "grp", "termios", "uvloop"):
    sys.modules[name] = None

def open_file(path, *args, real=os.open, **options):
    if os.path.isdir(path):
        raise PermissionError(path)
    return real(path, *args, **options)

os.open = open_file
"""
COMMAND = "from timeball.client.cli import main; main()"
TASKS = """
import timeball

@timeball.App("shop").task(soft_timeout_ms=60_000)
def measure(text: str) -> None:
    print("length", timeball.current_execution().sync.checkpoint("measure", len, text))
"""
ENQUEUE = "import tasks; tasks.measure.enqueue('x' * 2_000_000)\n"
DJANGO = """
import django, django.conf, django.core.management
django.conf.settings.configure(INSTALLED_APPS=["timeball.client.django", "shop"])
django.setup()
django.core.management.call_command("timeball_worker", *sys.argv[1:])
"""
IMPORT_ALL = """
import importlib, pkgutil, timeball.client
for each in pkgutil.walk_packages(timeball.client.__path__, "timeball.client.", lambda _: None):
    if each.name.split(".")[2] in ("cli", "durable", "handlers", "runners", "store", "worker"):
        each.name.endswith("__main__") or importlib.import_module(each.name)
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    """Not the shared one, because a cluster remembers the store that was used with it."""
    async with RealCluster.in_directory(tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster


@pytest.fixture
def run(tmp_path):
    def run(source, *arguments, environment=os.environ, code=0):
        done = subprocess.run(
            [sys.executable, "-c", f"{HIDE}sys.path.insert(0, '')\n{source}", *arguments],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        assert done.returncode == code, done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize("worker", [(COMMAND, "worker", "tasks"), (DJANGO,)], ids=["own", "Django"])
def test_worker_runs_a_job_whose_argument_is_in_a_directory(run, worker, cluster, tmp_path):
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/__init__.py").touch()
    (tmp_path / "shop/tasks.py").write_text("from tasks import measure")
    (tmp_path / "tasks.py").write_text(TASKS)
    (store := tmp_path.parent / "store-without-unix").mkdir(exist_ok=True)
    store.chmod(0o777)  # as Windows reports every directory
    environment = TESTER.environment(cluster.urls) | {"TIMEBALL_STORE": str(store)}
    run(ENQUEUE, environment=environment)
    assert "length 2000000" in run(*worker, "--until-empty", environment=environment)


def test_schedules_are_listed(run, cluster):
    run(IMPORT_ALL + COMMAND, "schedule", "list", environment=TESTER.environment(cluster.urls))


@pytest.mark.parametrize(
    ("program", "code"),
    [
        ((COMMAND, "worker", "--queue=q", "--exec=true"), 2),
        ((COMMAND, "worker", "--queue=q", "--allow-commands"), 2),
    ],
)
def test_what_needs_unix_says_so(run, program, code, cluster):
    environment = TESTER.environment(cluster.urls)
    assert "on Windows" in run(*program, environment=environment, code=code)
