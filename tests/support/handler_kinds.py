"""Handlers that child processes can import."""

import os
import signal
import subprocess
import threading
import time
from pathlib import Path

from timeball.client import NonRetryable, RetryLater, current_execution, task


def describe(context):
    """Return what a handler can observe in its thread or process."""
    assert current_execution() is context
    return [os.getpid(), threading.get_ident(), context.payload, context.token, context.attempt]


def misbehave(context):
    match context.payload:
        case "dies":
            os.kill(os.getpid(), signal.SIGKILL)
        case "exits":
            os._exit(139)
        case "leaves":
            raise SystemExit(3)
        case "later":
            raise RetryLater(after_ms=250)
        case "poison":
            raise NonRetryable("never")
        case "unkept":
            return object()
    return [os.getpid(), context.payload]


def obedient(context):
    """Work in small steps until interrupted."""
    for _ in range(3_000):
        context.raise_if_cancelled()
        context.interrupted.wait_in_thread(timeout_ms=10)
    return "not interrupted"


def report_and_wait(context):
    """Report progress many times, then wait until interrupted."""
    for number in range(2_000):
        context.progress(number)
    context.progress("last")
    context.interrupted.wait_in_thread(timeout_ms=30_000)
    context.raise_if_cancelled()


def stubborn(context):
    time.sleep(30)


def mark_then_hang(context):
    """Record the process id, then hang and ignore interrupts."""
    with open(context.payload, "w") as file:
        file.write(str(os.getpid()))
    time.sleep(30)


def outlive_a_signal(context):
    """Survive a signal that a terminal or service manager sends to the whole group."""
    os.kill(os.getpid(), signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGINT)
    return "drained"


@task(run_in="process")
def square(number: int) -> list[int]:
    """A task that runs in a child process."""
    return [number * number, os.getpid()]


def run_unchecked(context):
    """Run a script without looking at its exit code. The payload is its directory."""
    script = "setsid sh -c 'echo > began; sleep 600; echo > went-on'"
    subprocess.run(script, shell=True, cwd=context.payload, check=False)
    Path(context.payload, "went-on").touch()
    return "converted"


def print_then_hang(context):
    print("converting")
    mark_then_hang(context)


def outlast_the_lease(context):
    """Return just after the loss. The payload says how the handler learns of it, if at all."""
    if context.payload == "program":
        subprocess.run(["sh", "-c", "sleep 60"], check=False)
    while not context.must_stop:
        time.sleep(0.01)
    return context.payload == "signal" and bool(context.lost)
