"""Finds the line of the user's own code that an error or a function belongs to."""

from __future__ import annotations

import functools
import inspect
import os
import sysconfig
import traceback
from collections.abc import Callable
from pathlib import Path

_LIBRARIES = (
    *(sysconfig.get_path(name) + os.sep for name in ("stdlib", "purelib", "platlib")),
    str(Path(__file__).parents[2]) + os.sep,
    "<",  # frozen and generated code
)


def is_user_file(path: str) -> bool:
    """Whether a source file belongs neither to Python, nor to an installed package, nor to us."""
    return not path.startswith(_LIBRARIES)


def location(path: str, line: int | None) -> str:
    """Return `path:line`, relative to the current directory if the file is inside it."""
    return f"{path.removeprefix(_start_directory())}:{line or 1}"


def location_of_function(function: Callable[..., object]) -> str:
    """Return where a function is defined."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return repr(function) if code is None else location(code.co_filename, code.co_firstlineno)


def location_of_error(error: BaseException) -> str:
    """Return the innermost line of the user's code in a traceback, or else its last line."""
    if isinstance(error, SyntaxError) and error.filename and is_user_file(error.filename):
        return location(error.filename, error.lineno)
    frames = [(f.f_code.co_filename, line) for f, line in traceback.walk_tb(error.__traceback__)]
    return innermost(frames)


def innermost(frames: list[tuple[str, int]]) -> str:
    """Like `location_of_error`, for the files and lines of a traceback; "" if there are none."""
    candidates = [frame for frame in frames if is_user_file(frame[0])] or frames
    if not candidates or candidates[-1][0].startswith("<"):
        return ""
    return location(*candidates[-1])


def summary(error: BaseException) -> str:
    """Return `path:line: Type: message`."""
    message = error.msg if isinstance(error, SyntaxError) else str(error)
    return ": ".join(filter(None, (location_of_error(error), type(error).__name__, message)))


@functools.cache
def _start_directory() -> str:
    return os.path.join(os.getcwd(), "")
