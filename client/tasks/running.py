"""The type that `App.running` returns. The worker's package, a layer above, implements it."""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from typing import Self

from timeball.client.runtime.later import soon_or_at_exit

SERVED_APPS: list[object] = []
"""The apps whose worker runs in this process, with all the tasks that they had at its start."""
SCHEDULED_APPS: list[object] = []
"""Those of them whose worker declares schedules."""
DEFINED_IN_CELLS: dict[str, set[str]] = {}
"""By an app's name, the tasks that a notebook has defined since that app's last `start`."""
LATE_IN_CELLS: dict[str, str] = {}
"""By an app's name, the warning of a schedule that its next `start` would make needless."""
_NEXT_CELL_S = 30.0
IMPORTED_NS = time.time_ns()
"""About when this process loaded its tasks. A file that has changed later may have newer code."""


def late_warning(what: str) -> str:
    """Return the warning of a task or a schedule that a running worker lacks."""
    return (
        f"{what} is defined after app.running() has started, so that worker neither runs nor "
        "schedules it; start the worker after the last task and schedule, or list their module "
        "in App(..., include=[...])"
    )


def log_late_schedule(app: str, what: str, *, is_in_cell: bool) -> None:
    """Log `late_warning`. A notebook first gets the time to call `start` again."""
    log = logging.getLogger("timeball.worker")

    def log_unless_started() -> None:
        if text := LATE_IN_CELLS.pop(app, None):
            log.warning("%s", text)

    if not is_in_cell:
        log.warning("%s", late_warning(what))
    elif app not in LATE_IN_CELLS:
        LATE_IN_CELLS[app] = late_warning(what)
        soon_or_at_exit(log_unless_started, _NEXT_CELL_S)


class Running(ABC):
    """A worker inside this program. Use it once: in a block, or with `start` or `astart`."""

    @abstractmethod
    def start(self) -> Self:
        """Run the worker in a thread, until `stop` or the end of the program.

        It replaces the worker of an earlier `start` for the same app name and queues, if tasks of
        that worker have been defined again, as in a notebook. It does nothing in Django's own
        commands such as `migrate`.

        Raises:
            WorkerStartError: A task or start-up hook is broken, or the directory cannot be used.
        """

    @abstractmethod
    def stop(self) -> None:
        """Stop claiming jobs, and wait for the running ones and the shutdown hooks.

        In one of the worker's own jobs, it returns at once, and the worker stops after that job.

        Raises:
            TimeballError: The cluster had stopped the worker, as by refusing its API key.
        """

    @abstractmethod
    async def astart(self) -> Self:
        """Run the worker in this event loop until `astop`: the first half of `async with`.

        Raises:
            WorkerStartError: A task or start-up hook is broken, or the directory cannot be used.
        """

    @abstractmethod
    async def astop(self) -> None:
        """Like `stop`, for the event loop of `astart`: the second half of `async with`."""

    @abstractmethod
    def _run(self, *, tracebacks: bool) -> None:
        """Work until the worker is stopped; see `App.run`."""

    @abstractmethod
    def __enter__(self) -> Self: ...

    @abstractmethod
    def __exit__(self, *_: object) -> None: ...

    @abstractmethod
    async def __aenter__(self) -> Self: ...

    @abstractmethod
    async def __aexit__(self, *_: object) -> None: ...
