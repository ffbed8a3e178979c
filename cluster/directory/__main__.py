"""The process of a directory's node. It gets the directory's path and the open start lock.

It is started in the directory, and uses only relative paths. So if that is deleted or moved, it
cannot write into a new one of the same name.
"""

import gc
import os
import sys
from contextlib import suppress

from timeball._system import forks, locks, processes

_LOG = "node.log"
"""`directory_layout.LOG`. Importing that would load the client's package before the fork."""


class _Launcher:
    """The client that has launched this process, and waits for the start lock."""

    def __init__(self, start_lock: int) -> None:
        self._start_lock = start_lock
        # Standard error is a pipe to the client, until `log_to_file` redirects it.
        self._errors: int | None = os.dup(2)

    def release(self, error: str = "") -> None:
        """End the start, unless it has ended. `error` is why the node cannot serve."""
        if self._errors is not None:
            with suppress(OSError), open(self._errors, "wb") as pipe:  # the client may have ended
                pipe.write(error.replace("\n", " ").encode(errors="replace"))
            self._errors = None
            locks.unlock_for_child(self._start_lock)


def main() -> None:
    """Detach and serve. The exit code is 0: gunicorn halts for some, even of an adopted process."""
    launcher = _Launcher(processes.detach())  # before the imports: the launcher blocks until here
    gc.disable()  # collections would take a sixth of the time of the imports
    archive = None
    try:
        archive = _fork_archive()
        from timeball.cluster.directory.start_progress import imports_as_progress

        with imports_as_progress():
            from timeball.cluster.directory.node import serve
    except ImportError as error:
        from timeball.client.runtime.extras import needs_extra

        launcher.release(f"its node {needs_extra('server', error)}")
    else:
        gc.freeze()
        gc.enable()
        launcher.release(serve(sys.argv[1], launcher.release, archive))
    # A node that could not start has never taken over the archive's process.
    if archive is not None:
        archive.end_if_unused()
    os._exit(0)


def _fork_archive() -> forks.Forked | None:
    """Fork before the node's other imports, of which the child would come to hold a copy."""
    if not forks.is_safe():
        return None
    from timeball.cluster.archive.storage import child

    return forks.fork_with_sockets(child.main, child.SOCKETS, _LOG)


if __name__ == "__main__":
    main()
