"""Exported classes stay importable from the modules that defined them in earlier releases."""

import subprocess
import sys
from importlib.util import find_spec

from timeball.client.compatibility.import_paths import MOVED

PROGRAM = """
from timeball.client.handlers.limits import sleeps, soft_timeouts, task_limits
import timeball.client.handlers.limits.sleeps as same_sleeps
from timeball.client.durable import calls
from timeball.client.durable.time_limits import Expired
import timeball.client.handlers.durable.methods
from timeball.client.context import ExecutionContext, NonRetryable, RetryLater, current_execution
from timeball.client.handlers import Handler, RunIn
from timeball.client.processes import ProcessDied
from timeball.client.worker import Worker
import pickle, timeball.client as client, timeball.client.context

assert (RetryLater, ProcessDied, Worker) == (client.RetryLater, client.ProcessDied, client.Worker)
assert timeball.client.context.Signal is client.Signal
assert pickle.loads(b"ctimeball.client.context\\nNonRetryable\\n.") is client.NonRetryable
assert sleeps is same_sleeps is client.handlers.soft_timeout.sleeps
assert client.durable.methods is not client.handlers.durable.methods
"""


def test_released_import_paths_work_as_the_first_import_of_a_program():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def test_every_old_path_names_a_module_that_exists():
    assert [new for new in MOVED.values() if not find_spec(f"timeball.client.{new}")] == []
