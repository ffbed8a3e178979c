"""The type that `App.running` returns. The worker's package, a layer above, implements it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Self

SERVED_APPS: list[object] = []
"""The apps whose worker runs in this process, with all the tasks that they had at its start."""


class Running(ABC):
    """A worker inside this program. Use it once: in `with` or `async with`, or call `start`."""

    @abstractmethod
    def start(self) -> Self:
        """Run the worker in a thread, until `stop` or the end of the program.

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

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.stop()

    @abstractmethod
    async def __aenter__(self) -> Self: ...

    @abstractmethod
    async def __aexit__(self, *_: object) -> None: ...
