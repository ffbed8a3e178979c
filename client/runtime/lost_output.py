"""Keeps a `print` from failing its job when the output's reader has gone, or its disk is full.

Such an error would come after the job's work, which each retry would then repeat.
"""

import os
import sys
from collections.abc import Buffer
from contextlib import suppress
from functools import partial
from io import FileIO

from timeball.client.runtime.running import calling_execution


def discard_unwritable_output(*, only_of_jobs: bool = False) -> None:
    """Drop what standard output and error cannot take, instead of raising.

    With `only_of_jobs`, the program's own code still gets the error.
    """
    for stream in (sys.stdout, sys.stderr):
        buffer = getattr(stream, "buffer", None)
        file = getattr(buffer, "raw", buffer)  # an unbuffered stream has no layer in between
        # The file's method is replaced, because libraries keep references to the stream.
        if isinstance(file, FileIO):
            vars(file)["write"] = partial(_write, file, only_of_jobs)


def _write(file: FileIO, only_of_jobs: bool, data: Buffer) -> int:
    try:
        return FileIO.write(file, data)
    except OSError as error:
        # An error without a number is a signal handler's, such as an alarm's `TimeoutError`.
        if error.errno is None or (only_of_jobs and calling_execution() is None):
            raise
        if isinstance(error, BrokenPipeError):
            _detach_from(file.fileno())
        return memoryview(data).nbytes


def _detach_from(pipe: int) -> None:
    """Point the streams of a broken pipe at the null device, or it would kill a task's programs."""
    with suppress(OSError), FileIO(os.devnull, "w") as null:
        broken = [each for each in (1, 2) if os.path.sameopenfile(each, pipe)]
        for descriptor in broken:
            os.dup2(null.fileno(), descriptor)
