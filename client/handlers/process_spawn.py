"""Starts a handler's process so that it imports the same modules as its worker.

`multiprocessing` runs `python -c`, which looks in the working directory first, and the worker's
`sys.path` does too. A `signal.py` or `email.py` there would then replace the module that the worker
imported before. This process starts with `-P`, and imports such modules before it gets that path.
"""

from __future__ import annotations

import contextlib
import io
import multiprocessing.context
import os
import subprocess
import sys
import sysconfig
from multiprocessing import reduction, spawn, util
from typing import Any

from timeball.client.transport import guards

if sys.platform == "win32" or getattr(sys, "frozen", False):
    Process = multiprocessing.context.SpawnProcess
else:
    from multiprocessing import popen_spawn_posix

    class _Popen(popen_spawn_posix.Popen):
        """Differs from its base in the command line, and starts no resource tracker."""

        def _launch(self: Any, process: Any) -> None:
            data = io.BytesIO()
            multiprocessing.context.set_spawning_popen(self)
            try:
                reduction.dump(spawn.get_preparation_data(process.name), data)
                reduction.dump(process, data)
            finally:
                multiprocessing.context.set_spawning_popen(None)
            with contextlib.ExitStack() as ours, contextlib.ExitStack() as theirs:
                self.sentinel, alive = os.pipe()
                ours.callback(os.close, self.sentinel)
                theirs.callback(os.close, alive)
                source, sink = os.pipe()
                ours.callback(os.close, sink)
                theirs.callback(os.close, source)
                command = _command(source)
                self.pid = util.spawnv_passfds(command[0], command, [*self._fds, source, alive])
                self.finalizer = util.Finalize(self, ours.pop_all().close)
            with open(sink, "wb", closefd=False) as file:
                file.write(data.getbuffer())

    class Process(multiprocessing.context.SpawnProcess):  # type: ignore[no-redef]
        """A process of the "spawn" start method."""

        _Popen = staticmethod(_Popen)


def _command(descriptor: int) -> list[Any]:
    program = (
        "from multiprocessing.spawn import spawn_main\n"
        "import contextlib, pkgutil\n"
        f"for name in {_shadowed_modules()!r}:\n"
        "    with contextlib.suppress(ImportError): __import__(name)\n"
        f"spawn_main({descriptor})"
    )
    if guards.ACTIVE and not guards.ALLOWED:  # the process cannot reach the test's cluster
        program = f"import os; os.environ[{guards.FORBID_VARIABLE!r}] = '1'\n{program}"
    flags = subprocess._args_from_interpreter_flags()  # type: ignore[attr-defined]
    return [spawn.get_executable(), *flags, "-P", "-c", program, "--multiprocessing-fork"]


def _shadowed_modules() -> list[str]:
    """List the imported modules that a file early in `sys.path` would replace in a new process."""
    names = set()
    for entry in sys.path:
        if entry == sysconfig.get_path("stdlib"):
            break
        directory = os.path.abspath(entry)
        with contextlib.suppress(OSError):
            for name in {file.removesuffix(".py") for file in os.listdir(directory)}:
                origin = getattr(sys.modules.get(name), "__file__", None)
                if origin and not os.path.abspath(origin).startswith(os.path.join(directory, name)):
                    names.add(name)
    return sorted(names - {"__main__"})
