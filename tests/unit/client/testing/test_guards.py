"""No client reaches a real cluster by accident. A listener of the test stands in for one."""

import asyncio
import os
import runpy
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from timeball.client import Client, SyncClient, Worker, configure, task
from timeball.client.outbox.waiting import uses_network
from timeball.client.testing import (
    ImmediateCluster,
    RealClusterForbidden,
    RecordingCluster,
    SyncVirtualCluster,
    VirtualCluster,
    allow_real_cluster,
)
from timeball.client.transport import guards


class Listener(ThreadingHTTPServer):
    requests = 0

    @property
    def url(self):
        return f"http://127.0.0.1:{self.server_port}"


class Accept(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.server.requests += 1
        self.rfile.read(int(self.headers["Content-Length"]))
        body = b'{"status": "created", "job_id": "real"}'
        head = f"HTTP/1.1 201 \r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        self.wfile.write(f"{head}\r\n\r\n".encode() + body)


@pytest.fixture
def real(monkeypatch):
    with Listener(("127.0.0.1", 0), Accept) as listener:
        threading.Thread(target=listener.serve_forever, args=(0.005,)).start()
        monkeypatch.setenv("TIMEBALL_URLS", listener.url)
        yield listener
        listener.shutdown()


@pytest.fixture
def application(real, tmp_path):
    """The globals of an application's module, whose client has an open connection."""
    (tmp_path / "shop.py").write_text(
        "from timeball.client import Client, SyncClient\n"
        f"blocking = SyncClient({real.url!r}, api_key='key')\n"
        f"awaited = Client({real.url!r}, gather_creates_ms=1)\n"
        f"def connect(): return SyncClient({real.url!r})\n"
    )
    names = runpy.run_path(str(tmp_path / "shop.py"))
    with names["blocking"] as client:
        assert client.create().job_id == "real"
        real.requests = 0
        yield names


@task
def double(number: int) -> int:
    return 2 * number


@pytest.mark.parametrize("kind", [ImmediateCluster, SyncVirtualCluster])
def test_clients_of_the_application_use_the_test_cluster(real, application, kind):
    async def submit():
        return await (await double.submit(application["awaited"], 4)).result()

    with kind(tasks=[double]), ThreadPoolExecutor(1) as thread:
        assert double.enqueue(1).result() == 2
        for client in (application["blocking"], application["connect"](), SyncClient()):
            assert double.submit(client, 2).result() == 4
        assert thread.submit(lambda: double.submit(SyncClient(), 3).result()).result() == 6
        assert asyncio.run(submit()) == 8
    assert real.requests == 0
    assert application["blocking"].create().job_id == "real"


async def test_clients_and_workers_of_the_application_use_an_async_cluster(real, application):
    async with VirtualCluster(), Worker(tasks=[double]):
        assert await (await double.aenqueue(1)).result() == 2
        assert await (await double.submit(application["awaited"], 2)).result() == 4
        job = await asyncio.to_thread(double.submit, application["blocking"], 3)
        assert await asyncio.to_thread(job.result) == 6
        with pytest.raises(RuntimeError, match="await the async form"):
            double.enqueue(4)
    assert real.requests == 0


def test_configured_middleware_still_applies(real):
    seen = []

    async def note(job, call_next):
        seen.append(job.queue)
        return await call_next(job)

    configure(real.url, middleware=[note])
    try:
        with RecordingCluster():
            double.enqueue(1)
    finally:
        configure()
    assert (seen, real.requests) == (["default"], 0)


def test_a_client_that_the_test_names_works_beside_a_virtual_cluster_only(real):
    with SyncClient(real.url) as client:
        with SyncVirtualCluster():
            assert client.create().job_id == "real"
        with RecordingCluster():
            assert client.create().job_id != "real"


async def test_a_worker_keeps_the_urls_that_the_test_names_but_not_configured_ones(real):
    configure(real.url)
    try:
        async with VirtualCluster(), Worker(urls=real.url).client as named:
            assert (uses_network(named), uses_network(Worker().client)) == (True, False)
    finally:
        configure()


def test_a_real_cluster_can_be_allowed_by_its_urls(real, application):
    with RecordingCluster() as cluster:
        with allow_real_cluster("http://other.invalid"):
            application["blocking"].create()
        with allow_real_cluster(real.url):
            application["blocking"].create()
            double.enqueue(1)
        assert (real.requests, len(cluster.enqueued())) == (1, 2)


def test_forbidding_refuses_calls_outside_a_test_cluster(real, application):
    with guards.forbidding():
        with pytest.raises(RealClusterForbidden, match=real.url):
            application["blocking"].create()
        with pytest.raises(RealClusterForbidden):
            asyncio.run(anext(Client().events()))
        with ImmediateCluster():
            assert double.enqueue(1).result() == 2
    assert real.requests == 0
    assert guards.FORBID_VARIABLE not in os.environ


def test_a_forked_copy_of_the_cluster_takes_no_jobs(real, monkeypatch):
    with RecordingCluster(), monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: 1)
        for submit in (SyncClient().create, lambda: double.enqueue(1)):
            with pytest.raises(RealClusterForbidden):
                submit()


@pytest.mark.slow
def test_a_task_in_a_process_cannot_reach_a_real_cluster(real, tmp_path, monkeypatch):
    (tmp_path / "guarded_tasks.py").write_text(
        "from timeball.client import SyncClient, task\n"
        "@task(run_in='process')\n"
        "def submit() -> str:\n"
        "    try: return SyncClient().create().job_id\n"
        "    except AssertionError as error: return type(error).__name__\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    submit = __import__("guarded_tasks").submit
    with SyncVirtualCluster(tasks=[submit], patience_s=100):
        assert submit.enqueue().result() == "RealClusterForbidden"
    assert real.requests == 0


FORGETS_THE_FIXTURE = """
import pytest, subprocess, sys
from timeball.client import App, SyncClient

app = App("shop")

@app.task
def double(number: int) -> int:
    return 2 * number

def test_forgets():
    double.enqueue(1)

def test_forgets_in_a_process():
    subprocess.run([sys.executable, "-c", "import test_user; test_user.test_forgets()"], check=True)

def test_has_a_temporary_directory(tmp_path):
    with SyncClient(tmp_path / "jobs") as client:
        assert double.submit(client, 1).state() == "scheduled"

@pytest.mark.timeball(app, raise_errors=False)
def test_immediate(timeball_immediate):
    assert double.enqueue(1).result() == 2

@pytest.mark.timeball(app, raise_errors=False)
def test_virtual(timeball_sync_cluster):
    assert double.enqueue(1).result() == 2

@pytest.mark.timeball_real_cluster
def test_means_it():
    assert double.enqueue(1).job_id == "real"
"""


@pytest.mark.slow
def run_tests(directory, *arguments):
    """Run Python in a project. The system's temporary directory is another one."""
    # Not within the project, whose path is too long for the socket of a forkserver.
    with tempfile.TemporaryDirectory() as temporary:
        variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TMPDIR": temporary}
        variables["PYTHONSAFEPATH"] = ""  # the Makefile sets it, which hides the project's modules
        done = subprocess.run(
            [sys.executable, *arguments],
            cwd=directory,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            check=False,
        )
    return done.stdout + done.stderr


@pytest.mark.slow
def test_pytest_fails_a_test_that_forgot_its_fixture(real, tmp_path):
    (tmp_path / "test_user.py").write_text(FORGETS_THE_FIXTURE)
    options = ("-q", "--strict-markers", "--tb=line", "-ptimeball", "--basetemp=base")
    output = run_tests(tmp_path, "-m", "pytest", *options)
    assert "2 failed, 4 passed" in output, output
    assert f"a test tried to reach the real cluster at {real.url}" in output
    assert real.requests == 1


@pytest.mark.slow
def test_the_pytest_setting_allows_real_clusters(real, tmp_path):
    (tmp_path / "test_user.py").write_text(FORGETS_THE_FIXTURE)
    (tmp_path / "pytest.ini").write_text("[pytest]\ntimeball_forbid_real_clusters = false")
    output = run_tests(tmp_path, "-m", "pytest", "-ptimeball", "test_user.py::test_forgets")
    assert ("1 passed" in output, real.requests) == (True, 1), output


def test_only_a_directory_in_the_temporary_one_is_no_real_cluster(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))
    with guards.forbidding():
        for name, is_allowed in (("tmp/jobs", True), ("tmp-jobs", False), ("tmp/../jobs", False)):
            with SyncClient(tmp_path / name) as client:
                assert uses_network(client.stepped) == is_allowed


DJANGO_PROJECT = {
    "settings.py": """
INSTALLED_APPS = ["timeball.client.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3"}}
""",
    "shop/management/commands/test.py": """
from django.core.management.commands import test

class Command(test.Command):
    def handle(self, *args, **options):
        print("the project's own command")
        super().handle(*args, **options)
""",
    "test_user.py": """
import tempfile
from django.db import transaction
from django.test import TestCase
from timeball.client import SyncClient, task, use_client
from timeball.testing import allow_real_cluster

@task
def confirm(): ...

class Tests(TestCase):
    def test_has_a_temporary_directory(self):
        with SyncClient(f"dir:{tempfile.mkdtemp()}") as client, use_client(client):
            for is_rolled_back in (True, False):
                with transaction.atomic():
                    confirm.enqueue()
                    transaction.set_rollback(is_rolled_back)
            assert len(list(client.jobs())) == 1

class OtherTests(TestCase):
    def test_forgets(self):
        try:
            SyncClient().create()
        except AssertionError as error:
            print("forgets:", type(error).__name__, flush=True)

    def test_means_it(self):
        with allow_real_cluster():
            SyncClient().create()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_django_fails_a_test_that_forgot_its_cluster(real, tmp_path, processes):
    for name, text in DJANGO_PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    output = run_tests(
        tmp_path, "-m", "django", "test", "--settings=settings", f"--parallel={processes}"
    )
    for text in ("project's own command", "forgets: RealClusterForbidden", "Ran 3 tests", "OK"):
        assert text in output, output
    assert real.requests == 1
