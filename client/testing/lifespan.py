"""Runs the start-up and shutdown hooks of a test cluster."""

import asyncio
from collections.abc import Sequence
from contextvars import ContextVar, copy_context
from typing import Any

from timeball.client.worker.hosting.hooks import Hook, between_hooks


class Lifespan:
    """Calls all hooks in one asyncio task, because a task group must end where it began."""

    def __init__(self, startup: Sequence[Hook], shutdown: Sequence[Hook]) -> None:
        if callable(startup) or callable(shutdown):
            raise TypeError("on_startup and on_shutdown each take a list of functions")
        self.has_hooks = bool(startup or shutdown)
        self.variables: dict[ContextVar[Any], Any] = {}
        """The context variables that the start-up hooks have set, for jobs to inherit."""
        self._hooks = startup, shutdown
        self._stopping = asyncio.Event()

    async def start(self) -> None:
        """Call the start-up hooks. Raises what they raise."""
        started = asyncio.get_running_loop().create_future()
        self._task = asyncio.create_task(self._run(started))
        # If a hook raises, the task ends and `started` is never set.
        await asyncio.wait([started, self._task], return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()

    async def stop(self) -> None:
        """Call the shutdown hooks, and finish the generators. Raises what they raise."""
        self._stopping.set()
        await self._task

    async def _run(self, started: asyncio.Future[None]) -> None:
        # The hooks run in a task of their own, so no job would see what they set.
        before = copy_context()
        async with between_hooks(*self._hooks):
            for variable, value in copy_context().items():
                if variable not in before or before[variable] is not value:
                    self.variables[variable] = value
            started.set_result(None)
            await self._stopping.wait()
