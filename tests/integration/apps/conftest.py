"""Starts the programs of a user's application against the shared cluster."""

import subprocess

import pytest

from support.api_keys import APP, WORKER
from support.samples import STRICT_WARNINGS


@pytest.fixture
def _warnings_are_errors(monkeypatch):
    """Apply to the programs that a test starts."""
    monkeypatch.setenv("PYTHONWARNINGS", STRICT_WARNINGS)


@pytest.fixture
def start(shared_cluster, tmp_path):
    """Start a program in the background. After the test it is stopped and its log shown.

    By default a worker gets a worker's API key, and any other program an application's.
    """
    started = []

    def start(*command, cwd=tmp_path, key=None, **variables):
        key = key or (WORKER if {"worker", "timeball_worker"} & set(command) else APP)
        log = tmp_path / f"program-{len(started)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=cwd,
                env=key.environment(shared_cluster.urls) | variables,
                stdout=output,
                stderr=output,
            )
        process.log = log
        started.append(process)
        return process

    yield start
    for process in started:
        process.terminate()
    for process in started:
        try:
            process.wait(45)
        finally:
            process.kill()
            print(process.args, process.log.read_text())
