"""Tells the user's code from libraries: the line that an error is in, and the files to reload."""

import contextlib
import functools
import hashlib
import inspect
import os
import sys
import sysconfig
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path
from types import FrameType

_LIBRARIES = (
    *(sysconfig.get_path(name) + os.sep for name in ("stdlib", "purelib", "platlib")),
    str(Path(__file__).parents[2]) + os.sep,
    "<",  # frozen and generated code
)


def _is_user_file(path: str) -> bool:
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
    if isinstance(error, SyntaxError) and error.filename and _is_user_file(error.filename):
        return location(error.filename, error.lineno)
    return location_in(traceback.walk_tb(error.__traceback__))


def stack_of(thread: threading.Thread) -> list[tuple[FrameType, int]]:
    """List the frames and lines that a thread runs, the outermost first."""
    frame = sys._current_frames().get(thread.ident or 0)
    return [] if frame is None else list(traceback.walk_stack(frame))[::-1]


def location_in(stack: Iterable[tuple[FrameType, int]]) -> str:
    """Like `location_of_error`, for a stack."""
    return innermost([(frame.f_code.co_filename, line) for frame, line in stack])


def innermost(frames: list[tuple[str, int]]) -> str:
    """Like `location_of_error`, for the files and lines of a traceback; "" if there are none."""
    candidates = [frame for frame in frames if _is_user_file(frame[0])] or frames
    if not candidates or candidates[-1][0].startswith("<"):
        return ""
    return location(*candidates[-1])


def summary(error: BaseException) -> str:
    """Return `path:line: Type: message`."""
    message = error.msg if isinstance(error, SyntaxError) else str(error)
    return ": ".join(filter(None, (location_of_error(error), type(error).__name__, message)))


# The directory is read once, because a task may change it later.
@functools.cache
def _start_directory() -> str:
    return os.path.join(os.getcwd(), "")


def source_files() -> list[str]:
    """List the files of the user's imported modules, without loading a lazy one."""
    files = [inspect.getattr_static(each, "__file__", None) for each in list(sys.modules.values())]
    return [file for file in files if isinstance(file, str) and _is_user_file(file)]


def source_directories(error: BaseException | None = None) -> list[str]:
    """List the directories of the user's imported modules, and of those that failed in `error`."""
    files: list[object] = [*source_files()]
    if error is not None:
        files += [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
        files.append(getattr(error, "filename", None))
    return _directories(files)


def running_directories() -> list[str]:
    """List the directories of the user's code that the main thread runs; from any thread."""
    return _directories(frame.f_code.co_filename for frame, _ in stack_of(threading.main_thread()))


def _directories(files: Iterable[object]) -> list[str]:
    own = [file for file in files if isinstance(file, str) and _is_user_file(file)]
    # The current directory always counts, because a worker looks for its modules there first.
    return sorted({os.getcwd(), *(os.path.dirname(os.path.abspath(file)) for file in own)})


def source_digest(ignored_variable: str) -> str:
    """Return what stays equal until the user's files, the packages or the environment change."""
    files = [sorted(_scan(each).items()) for each in source_directories()]
    # Installing a package changes the directory that has it.
    packages = [
        os.stat(x).st_ctime_ns for x in sys.path if x.endswith("-packages") and os.path.isdir(x)
    ]
    variables = sorted(each for each in os.environ.items() if each[0] != ignored_variable)
    return hashlib.blake2b(ascii((files, packages, variables)).encode(), digest_size=8).hexdigest()


class SourceWatcher:
    """Polls the Python files of some directories, which also works on mounted volumes."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[str, tuple[int, int]]] = {}

    def watch(self, directories: Iterable[str], imported_ns: int) -> None:
        """Add directories. A file that was saved after `imported_ns` counts as changed."""
        for directory in set(directories) - self._seen.keys():
            files = _scan(directory)
            now_ns = time.time_ns()
            # Such a file is left out, so `changed` finds it as new. A time in the future does not
            # count, because it comes from another clock and not from an edit.
            self._seen[directory] = {
                path: stamp for path, stamp in files.items() if not imported_ns < stamp[0] <= now_ns
            }

    def changed(self) -> str | None:
        """Return a file that was saved, created or deleted since the last call."""
        paths: set[str] = set()
        for directory, before in self._seen.items():
            self._seen[directory] = now = _scan(directory)
            paths.update(path for path, _ in before.items() ^ now.items())
        return min(paths, default=None)


def _scan(directory: str) -> dict[str, tuple[int, int]]:
    files = {}
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        for entry in entries:
            if entry.name.endswith(".py") and not entry.name.startswith("."):
                with contextlib.suppress(OSError):
                    status = entry.stat()
                    files[entry.path] = (status.st_mtime_ns, status.st_size)
    return files
