"""Starts the programs of a user's application against the shared cluster."""

import os
import subprocess

import pytest


@pytest.fixture
def start(shared_cluster, tmp_path):
    """Start a program in the background. After the test it is stopped and its log shown."""
    started = []
    cluster_variables = {"TIMEBALL_URLS": ",".join(shared_cluster.urls)}

    def start(*command, cwd=tmp_path, **variables):
        log = tmp_path / f"program-{len(started)}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(
                command,
                cwd=cwd,
                env={**os.environ, **cluster_variables, **variables},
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
