"""A worker says why it does not start, if a module or a start-up hook blocks it."""

import logging
import sys
import threading

import pytest

from timeball.client import WorkerStartError, run_worker
from timeball.client.worker.hosting import run
from timeball.client.worker.hosting.discovery import discover

HEAD = "from timeball.client import *\n@task\ndef add() -> int: return 3\n"


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(run, "configure_logging", lambda *_: None)
    yield lambda text: (tmp_path / "sums.py").write_text(HEAD + text)
    sys.modules.pop("sums", None)


@pytest.mark.parametrize(
    "wait",
    [
        "assert add.enqueue().result() == add.enqueue().result() == 3",
        "Workflow(add.step()).enqueue().result()",
        "list(current_sync_client().stream(add.enqueue().id, 'lines'))",
    ],
)
def test_a_wait_for_a_job_at_import_is_logged_once(wait, write, timeball_immediate, caplog):
    write(wait)
    discover(["sums"])
    (line,) = caplog.messages
    assert "sums.py:4 waits for a job" in line
    assert 'if __name__ == "__main__":' in line


def test_an_enqueue_at_import_and_a_later_wait_are_not_logged(write, timeball_immediate, caplog):
    write("job = add.enqueue(); job.state()")
    discover(["sums"])
    assert sys.modules["sums"].job.result() == 3
    assert caplog.messages == []


def test_a_wait_for_a_job_in_a_start_up_hook_is_logged(write, caplog):
    write(
        "@on_startup\nasync def warm():\n"
        "    async with Client('http://127.0.0.1:1', timeout_ms=1) as client:\n"
        "        await client.wait_for_workflow('1', wait_ms=1)"
    )
    with pytest.raises(WorkerStartError):
        run_worker(["sums"], urls="http://127.0.0.1:1")
    assert "sums.py:7 waits for a job" in caplog.text


def test_an_import_that_blocks_in_another_way_is_logged_with_its_line(write, monkeypatch, caplog):
    monkeypatch.setattr("timeball.client.worker.hosting.slow_start.NOTICE_S", 0.01)
    monkeypatch.setattr(sys, "logged", logged := threading.Event(), raising=False)

    def release(record):
        if "sums.py:4" in record.getMessage():
            logged.set()
        return True

    monkeypatch.setattr(logging.getLogger("timeball.worker"), "filters", [release])
    write("import sys; sys.logged.wait(60)")
    discover(["sums"])
    assert logged.is_set()
    for thread in threading.enumerate():  # or its last warning could reach the next test
        if thread.name == "timeball-start":
            thread.join()
