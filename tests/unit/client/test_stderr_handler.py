"""Logging goes on while nobody reads standard error."""

import io
import logging
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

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
