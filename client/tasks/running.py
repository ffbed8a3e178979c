"""The type that `App.running` returns. The worker's package, a layer above, implements it."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from typing import Self

SERVED_APPS: list[object] = []
"""The apps whose worker runs in this process, with all the tasks that they had at its start."""
DEFINED_IN_CELLS: dict[str, set[str]] = {}
"""By an app's name, the tasks that a notebook has defined since that app's last `start`."""
IMPORTED_NS = time.time_ns()
"""About when this process loaded its tasks. A file that has changed later may have newer code."""


class Running(ABC):
    """A worker inside this program. Use it once: in `with` or `async with`, or call `start`."""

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

        Raises:
            TimeballError: The cluster had stopped the worker, as by refusing its API key.
        """

    @abstractmethod
    def _run(self) -> None:
        """Work until the worker is stopped; see `App.run`."""

    @abstractmethod
    def __enter__(self) -> Self: ...

    @abstractmethod
    def __exit__(self, *_: object) -> None: ...

    @abstractmethod
    async def __aenter__(self) -> Self: ...

    @abstractmethod
    async def __aexit__(self, *_: object) -> None: ...
