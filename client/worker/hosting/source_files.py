"""Notices changes to the user's source files, for `--reload`."""

from __future__ import annotations

import contextlib
import os
import sys
import time
import traceback
from collections.abc import Iterable

from timeball.client.worker.hosting.locations import is_user_file


def source_directories(error: BaseException | None = None) -> list[str]:
    """List the directories of the user's imported modules, and of those that failed in `error`."""
    files = [
        getattr(module, "__dict__", {}).get("__file__") for module in list(sys.modules.values())
    ]
    if error is not None:
        files += [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
        files.append(getattr(error, "filename", None))
    own = [file for file in files if isinstance(file, str) and is_user_file(file)]
    return sorted({os.getcwd(), *(os.path.dirname(os.path.abspath(file)) for file in own)})


class SourceWatcher:
    """Polls the Python files of some directories, which also works on mounted volumes."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[str, tuple[int, int]]] = {}

    def watch(self, directories: Iterable[str], imported_ns: int) -> None:
        """Add directories. A file that was saved after `imported_ns` counts as changed."""
        for directory in set(directories) - self._seen.keys():
            files, now_ns = _scan(directory), time.time_ns()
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
