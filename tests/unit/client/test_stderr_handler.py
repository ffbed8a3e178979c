"""Logging goes on while nobody reads standard error."""

import io
import logging
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from timeball.client.runtime import stderr_handler
from timeball.client.runtime.stderr_handler import StderrHandler


def log(handler, text):
    handler.handle(logging.makeLogRecord({"msg": text}))


def test_lines_beyond_the_backlog_are_dropped_and_counted(monkeypatch):
    monkeypatch.setattr(stderr_handler, "MAX_BACKLOG", 2_000_010)
    read_end, write_end = os.pipe()
    with open(read_end) as reader, ThreadPoolExecutor(1) as pool:
        with open(write_end, "w") as stream:
            monkeypatch.setattr(sys, "stderr", stream)
            handler = StderrHandler()
            for text in ("x" * 2_000_000, "kept", "also kept", "lost", "lost"):
                log(handler, text)
            output = pool.submit(reader.read)
            handler.flush()
            log(handler, "later")
            handler.flush()
        assert output.result().splitlines()[1:] == [
            "kept",
            "also kept",
            "2 log lines were dropped, because standard error was not read",
            "later",
        ]
    assert "timeball-stderr" not in [thread.name for thread in threading.enumerate()]


@pytest.fixture
def terminal():
    """A real terminal: the stream that programs write to, and the one that shows their output."""
    if not hasattr(os, "openpty"):
        pytest.skip("this system has no pseudo-terminals")
    screen, device = os.openpty()
    with open(device, "w") as stream, open(screen) as shown:
        yield stream, shown


def test_unread_terminal_stops_no_caller_and_later_shows_every_line_in_order(terminal, monkeypatch):
    stream, shown = terminal
    monkeypatch.setattr(sys, "stderr", stream)
    handler = StderrHandler()
    lines = [f"{number} {'x' * 3_000}" for number in range(100)]
    caller = threading.Thread(target=lambda: [log(handler, line) for line in lines])
    caller.start()
    caller.join(20)
    was_stopped = caller.is_alive()
    assert [shown.readline().rstrip() for _ in lines] == lines
    caller.join()
    handler.flush()
    assert not was_stopped


def test_terminal_that_is_read_shows_log_lines_and_printed_ones_in_order(terminal, monkeypatch):
    stream, shown = terminal
    monkeypatch.setattr(sys, "stderr", stream)
    monkeypatch.setattr(stderr_handler, "_WAIT_S", 20)  # a busy machine starts the thread late
    handler = StderrHandler()
    for number in range(50):
        log(handler, f"logged {number}")
        os.write(stream.fileno(), b"printed\n")
        assert shown.readline() + shown.readline() == f"logged {number}\nprinted\n"


def test_stream_without_a_descriptor_is_written_at_once(monkeypatch):
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    log(StderrHandler(), "x" * 10_000)
    assert len(sys.stderr.getvalue()) == 10_001


LOGS_WHILE_FINALIZED = """
import logging
from timeball.client.runtime.stderr_handler import StderrHandler

class Connection:
    def __init__(self):
        self.logger = logging.Logger("app")
        self.logger.addHandler(StderrHandler())

    def __del__(self):
        self.logger.warning("x" * 10_000)

connection = Connection()
"""


def test_long_line_is_written_while_the_interpreter_is_finalized():
    command = [sys.executable, "-c", LOGS_WHILE_FINALIZED]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
    assert done.stderr == "x" * 10_000 + "\n"
