"""The encoding of standard output, and the keys and escape sequences of a Windows console."""

import codecs
import io
import json
import os
import sys

from timeball._system import WINDOWS

if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes.wintypes import DWORD, HANDLE

    from timeball._system.windows.api import kernel

_ESCAPE = "timeball.escape"
_VIRTUAL_TERMINAL_PROCESSING = 4


def prefer_utf8() -> None:
    """Write UTF-8 to files and pipes. Windows' default for them lacks most letters."""
    if WINDOWS and not os.environ.get("PYTHONIOENCODING"):
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                # A new encoding would otherwise reset `errors` to "strict".
                stream.reconfigure(encoding="utf-8", errors=stream.errors)


def escape_unencodable() -> None:
    """Print a letter that the encoding lacks as JSON escapes it, rather than raise an error."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
        codecs.register_error(_ESCAPE, _escape)
        stream.reconfigure(errors=_ESCAPE)


def _escape(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    # Output in JSON then stays valid, which it would not with the `\x` of "backslashreplace".
    return json.dumps(error.object[error.start : error.end]).strip('"'), error.end


def enable_escape_sequences() -> None:
    """Have the terminal interpret them. The older console of Windows would print them."""
    if sys.platform == "win32":
        console = HANDLE(msvcrt.get_osfhandle(1))
        mode = DWORD()
        if kernel.GetConsoleMode(console, ctypes.byref(mode)):
            kernel.SetConsoleMode(console, mode.value | _VIRTUAL_TERMINAL_PROCESSING)


def console_keys() -> str:
    """Return what was typed into a Windows console, which no event loop can watch."""
    keys = ""
    if sys.platform == "win32":
        while msvcrt.kbhit():
            keys += msvcrt.getwch()
    return keys
