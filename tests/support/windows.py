"""Runs a test's programs on Windows, which has no /proc to find them in."""

import ctypes
import os
import subprocess

from support.directories import Product, until
from timeball._system import locks, processes, signals

_ACCESS_LIST = 4


class WindowsProduct(Product):
    """Its programs are started by the virtual environment's launcher, unless they are `direct`."""

    def start_direct(self, *arguments):
        """Start Python itself, so that `signals.terminate` and `kill` reach it."""
        path = self.root / f"output-{len(self._started)}"
        with path.open("w") as output:
            process = subprocess.Popen(
                [processes.python(), *map(str, arguments)],
                cwd=self.root,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                **processes.apart_options(os.environ | self.variables),
            )
        process.output = path.read_text
        self._started.append(process)
        return process

    def share(self, directory):
        """Let everyone use a directory and its new files. Wine's `icacls` does nothing."""
        from timeball._system.windows.api import check, kernel, security

        descriptor = ctypes.c_void_p()
        parse = security.ConvertStringSecurityDescriptorToSecurityDescriptorW
        check(parse("D:(A;OICI;FA;;;WD)", 1, ctypes.byref(descriptor), None))
        check(security.SetFileSecurityW(str(directory), _ACCESS_LIST, descriptor))
        kernel.LocalFree(descriptor)

    @property
    def has_node(self):
        return (self.jobs / "node.lock").exists() and locks.is_locked(self.jobs / "node.lock")

    def kill_node(self):
        os.kill(self.node, signals.KILL)

    def wait_until_no_process_is_left(self):
        until(lambda: not self.has_node)

    def close(self):
        for process in self._started:
            process.kill()
            process.stdin.close()
            process.wait()
        self.wait_until_no_process_is_left()
