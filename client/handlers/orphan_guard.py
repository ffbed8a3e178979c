"""Kills the processes of an attempt when their worker dies, even by SIGKILL. Not on Windows.

A guard is a small shell that reads from a pipe, whose other end only the worker has. The read ends
when the system closes that end. Linux's PR_SET_PDEATHSIG would reach only a direct child, and a
thread in a handler's process cannot act while C code holds the GIL.
"""

import os
import subprocess

SHELL = "/bin/sh"

# A service manager may signal every process while the worker only drains, hence the trap. A program
# such as `timeout` leaves its process group, but not its session, which only /proc can list.
_SCRIPT = """
trap '' HUP INT TERM
leader=$1
read -r line
[ "$2" = 0 ] || sleep "$2"
kill -s KILL -- "-$leader" "$leader"
for file in /proc/[0-9]*/stat; do
    read -r line < "$file" && set -- ${line##*") "} && [ "$4" = "$leader" ] && kill -s KILL -- "-$3"
done
"""

_guards: set[subprocess.Popen[bytes]] = set()


class OrphanGuard:
    """Kills the session that `leader` leads, `grace_s` after this process has ended.

    Raises OSError if it cannot start.
    """

    def __init__(self, leader: int, grace_s: int = 0) -> None:
        self._shell = subprocess.Popen(
            [SHELL, "-c", _SCRIPT, "timeball-guard", str(leader), str(grace_s)],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env={"PATH": os.environ.get("PATH", os.defpath)},
            start_new_session=True,  # a kill of the worker's group must spare it
        )
        _guards.add(self._shell)

    def dismiss(self) -> None:
        """End the guard without a kill. Call this before the leader's id can be reused."""
        with self._shell:  # closes the pipe, and reaps it
            self._shell.kill()
        _guards.discard(self._shell)


def _close_pipes() -> None:
    """A child that a task forks would keep the pipes open beyond the worker's end."""
    for shell in _guards:
        assert shell.stdin is not None
        shell.stdin.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_pipes)
