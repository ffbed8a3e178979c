"""Presses Ctrl-C in the console of a Windows program, which all of its processes share."""

import subprocess
import sys

_PRESS = """
import ctypes, sys
kernel = ctypes.windll.kernel32
kernel.FreeConsole()
assert kernel.AttachConsole(int(sys.argv[1])), ctypes.WinError()
assert kernel.SetConsoleCtrlHandler(None, True), ctypes.WinError()
assert kernel.GenerateConsoleCtrlEvent(0, 0), ctypes.WinError()
"""


def start_options():
    """Return the options of `Popen` for a program that `press_ctrl_c` can reach."""
    import ctypes

    # A child inherits that Ctrl-C is ignored, as it is in the steps of a CI runner.
    ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
    return {"creationflags": subprocess.CREATE_NO_WINDOW}  # a console of its own


def press_ctrl_c(process):
    subprocess.run([sys.executable, "-I", "-S", "-c", _PRESS, str(process.pid)], check=True)
