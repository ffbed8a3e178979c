"""Web applications with a failover wait, while no node of their cluster runs."""

import socket
import subprocess
import sys

import pytest
from integration.apps.test_web_examples import BIN, EXAMPLES, fetch, wait_for_port

from timeball.cluster.dev.local_cluster import free_ports

DJANGO = """
import sys, django, timeball
from django.conf import settings
from timeball.client import Unavailable

urls, where = sys.argv[1:]
options = {"URLS": urls, "ENQUEUE_ON_COMMIT": True}
if where == "configure":
    timeball.configure(failover_wait_ms=500)
else:
    options["FAILOVER_WAIT_MS"] = 500
settings.configure(
    TASKS={"default": {"BACKEND": "timeball.client.django.TimeballBackend", "OPTIONS": options}},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
)
django.setup()
from django.db import transaction
from django.tasks import task, task_backends

@task
def review(): ...

@timeball.task
def confirm(): ...

assert not list(task_backends["default"].check())
for enqueue in (transaction.atomic(lambda: review.enqueue()), confirm.enqueue):
    for is_later in (False, True):
        try:
            enqueue()
        except Unavailable as error:
            assert ("was not sent" in str(error)) == is_later and urls in str(error), error
        else:
            sys.exit("no error")
"""


@pytest.fixture
def down():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"http://127.0.0.1:{bound.getsockname()[1]}"


def test_each_process_of_the_flask_example_waits_only_once(down, tmp_path, monkeypatch):
    monkeypatch.setenv("TEXTS_DATABASE", f"sqlite:///{tmp_path}/texts.db")
    monkeypatch.setenv("TIMEBALL_URLS", down)
    monkeypatch.setenv("HOME", str(tmp_path))
    [port], log = free_ports(1), tmp_path / "gunicorn.log"
    command = [BIN / "gunicorn", "--preload", "--workers=2", f"--bind=127.0.0.1:{port}", "app:app"]
    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd=EXAMPLES / "flask", stderr=output) as server,
    ):
        try:
            server.log = log
            wait_for_port(port, server)
            statuses = [fetch(port, "/counts", b"a b", "text/plain")[0] for _ in range(4)]
        finally:
            server.terminate()
    assert statuses == [503] * 4
    assert log.read_text().count("calls now fail at once") in (1, 2)
    assert "timeball dev" not in log.read_text()


@pytest.mark.parametrize("where", ["configure", "option"])
def test_both_kinds_of_task_in_django_have_the_failover_wait(where, down, tmp_path):
    (tmp_path / "site_.py").write_text(DJANGO)
    subprocess.run([sys.executable, tmp_path / "site_.py", down, where], check=True, timeout=100)
