"""The life of one worker process: start-up hooks, work, drain, shutdown hooks."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any

from timeball.client.handlers.context import post
from timeball.client.worker.hosting.discovery import WorkerStartError
from timeball.client.worker.hosting.hooks import Hook, call_hook
from timeball.client.worker.hosting.link import Status, SupervisorLink
from timeball.client.worker.hosting.locations import summary
from timeball.client.worker.session import Session
from timeball.client.worker.signals import on_stop_signal
from timeball.client.worker.worker import Worker

log = logging.getLogger("timeball.worker")

_UNLIMITED_MS = 365 * 86_400_000
"""The grace period of recycling, which interrupts no job."""


class HostedWorker(Worker):
    """A worker whose signals `WorkerProcess` handles."""

    def declare_for(self, modules: Sequence[str], force: bool) -> None:
        """Set the modules whose periodic tasks it declares; see `Declarer`."""
        self._declarer.modules, self._declarer.force = modules, force

    def begin(self, grace_ms: int) -> Session:
        """Start, with the grace period for a stop that the cluster requests."""
        session = self._start()
        session.grace_ms = grace_ms
        return session


class WorkerProcess:
    """Runs one worker between its hooks, until a signal, a limit or the cluster stops it."""

    def __init__(self, link: SupervisorLink | None, drain_ms: int) -> None:
        self._link = link
        self._drain_ms = drain_ms
        self._session: Session | None = None
        self._starting: asyncio.Future[Any] | None = None
        self._signalled = False
        self._recycled = False

    async def run(
        self,
        worker: HostedWorker,
        startup: Sequence[Hook],
        shutdown: Sequence[Hook],
        ready: Callable[[], None],
    ) -> None:
        """Raises `WorkerStartError` if a start-up hook fails, and what `Worker.run` raises."""
        loop = asyncio.get_running_loop()
        if self._link is not None:
            self._link.on_hurry = lambda: post(loop, self._stop, 0)
        with on_stop_signal(self._on_signal):
            try:
                await self._start_up(startup)
                if not self._signalled:
                    self._session = worker.begin(self._drain_ms)
                    ready()
                    await self._session.task
                    if self._link is not None and not (self._signalled or self._recycled):
                        self._link.send(Status("terminated"))
            finally:
                await _shut_down(shutdown)

    def recycle(self, reason: str) -> None:
        """Stop claiming, and exit when the running jobs have ended."""
        assert self._session is not None
        log.info("recycling this process: %s", reason)
        self._recycled = True
        self._session.request_stop(_UNLIMITED_MS)

    async def _start_up(self, hooks: Sequence[Hook]) -> None:
        # The hooks run in this task, so that the handlers inherit their context variables.
        self._starting = asyncio.current_task()
        try:
            for hook in hooks:
                try:
                    await call_hook(hook)
                except (Exception, SystemExit) as error:
                    detail = f"the start-up hook {_name(hook)} failed: {summary(error)}"
                    raise WorkerStartError(detail) from error
            await asyncio.sleep(0)  # a signal that arrived during a plain hook
        except asyncio.CancelledError:
            if not self._signalled:
                raise
        finally:
            self._starting = None

    def _on_signal(self) -> None:
        alone = self._link is None
        if alone and not self._signalled:
            log.info("stopping when the running jobs end; signal again to interrupt them")
        self._stop(0 if alone and self._signalled else self._drain_ms)

    def _stop(self, grace_ms: int) -> None:
        self._signalled = True
        if self._session is not None:
            self._session.request_stop(grace_ms)
        elif self._starting is not None:
            self._starting.cancel()


async def _shut_down(hooks: Sequence[Hook]) -> None:
    for hook in reversed(hooks):
        try:
            await call_hook(hook)
        except Exception as error:
            name, kind = _name(hook), type(error).__name__
            log.exception("the shutdown hook %s failed: %s: %s", name, kind, error)


def _name(hook: Hook) -> str:
    return repr(getattr(hook, "__name__", hook))
