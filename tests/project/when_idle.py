"""Runs a command on CPU time that no other process wants, and prints its output when it ends.

Usage: `python tests/project/when_idle.py COMMAND ...`
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path


def lower_priority():
    os.nice(19)
    with contextlib.suppress(AttributeError, OSError):  # only on Linux
        os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
    # Linux may share the CPUs between sessions first, and each node has a session of its own.
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text("19")


def main():
    with subprocess.Popen(
        sys.argv[1:],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        start_new_session=True,
        preexec_fn=lower_priority,
    ) as process:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, lambda received, _: os.killpg(process.pid, received))
        output, _ = process.communicate()
    sys.stdout.buffer.write(output)
    return process.returncode


if __name__ == "__main__":
    sys.exit(main())
