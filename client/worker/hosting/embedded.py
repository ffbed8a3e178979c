"""The worker of `App.running`. It leaves signals, logging and the process's end to its host.

One coroutine is its whole life. That runs in a thread for `with`, in the caller's event loop for
`async with`, and in the cluster's loop under a virtual cluster.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread
import contextvars
import logging
import os
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Any, Self

from timeball.client.api.current import current_client
from timeball.client.handlers.context import post
from timeball.client.handlers.process_pool import is_handler_process
from timeball.client.runtime.directory_layout import is_directory
from timeball.client.tasks import App
from timeball.client.tasks.running import SERVED_APPS, Running
from timeball.client.transport import guards
from timeball.client.transport.scopes import current_loop
from timeball.client.worker.hosting.console import configure_logging, settle_logging
from timeball.client.worker.hosting.hooks import SETTING_UP, Hook
from timeball.client.worker.hosting.plan import WorkerPlan, WorkerSettings
from timeball.client.worker.hosting.process import HostedWorker, shut_down, start_up
from timeball.client.worker.hosting.readiness import MAX_CLAIM_DELAY_S
from timeball.client.worker.hosting.run import run_in_program

log = logging.getLogger("timeball.worker")

_DIRECTORY_WAIT_S = 30.0
"""The wait for the declarations. A cluster gets less: its outage must not block a site's start."""
_IMPORT_HINT = (
    "; if that line imports a module whose import starts this worker, each waits for the other: "
    "start the worker in a module that no hook imports, such as wsgi.py"
)


class EmbeddedWorker(Running):
    """See `App.running`. It does nothing while another worker is being set up around it."""

    def __init__(self, app: App, drain_ms: int, **settings: Any) -> None:
        self._settings = WorkerSettings(tasks=app, is_embedded=True, **settings)
        self._drain_ms = drain_ms
        self._pid: int | None = None
        """The process that has started it. A forked child has no worker to stop."""
        self._is_open = False
        self._test: guards.Guard | None = None
        self._stopping = asyncio.Event()
        self._life: asyncio.Task[None] | None = None
        self._thread: threading.Thread | None = None
        self._work_ended: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._ended: concurrent.futures.Future[None] = concurrent.futures.Future()

    def __enter__(self) -> Self:
        _refuse_handler_process("with app.running():")
        return self.start()

    def _run(self) -> None:
        _refuse_handler_process("app.run()")
        if SETTING_UP.get():
            return
        if _current_test() is not None:
            self._run_in_test()
            return
        configure_logging("text", "info", tracebacks=False)
        if threading.current_thread() is threading.main_thread() and current_loop() is None:
            run_in_program(self._settings, current_client().connection_settings, self._drain_ms)
            return
        # Another thread gets no signals, and a notebook's event loop is taken.
        with self, suppress(KeyboardInterrupt):
            settle_logging()
            self._work_ended.result()

    def _run_in_test(self) -> None:
        if not self._settings.until_empty:
            raise RuntimeError(
                "app.run() would never return in a test: pass until_empty=True, or use "
                "`with app.running():`"
            )
        with self:
            if self._stage is not None:
                self._stage.run(_wait_for(self._work_ended))

    def start(self) -> Self:
        if (plan := self._plan()) is None:
            return self
        if self._stage is not None:
            plan.tasks = self._stage.adapt(plan.tasks)
            self._stage.run(self._open(plan))
            return self
        started: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._thread = threading.Thread(
            target=contextvars.copy_context().run,
            args=(self._run_thread, plan, started),
            name="timeball-worker",
            daemon=True,
        )
        self._thread.start()
        try:
            started.result()
        except BaseException:
            self._cancel()
            raise
        # Unlike `atexit`, this runs while jobs can still use threads and their pools.
        threading._register_atexit(self.stop)  # type: ignore[attr-defined]
        return self

    def stop(self) -> None:
        if not self._is_open or self._life is None or self._pid != os.getpid():
            return
        if self._stage is not None:
            self._stage.run(self._close())
            return
        if self._thread is None:
            raise RuntimeError("this worker stops at the end of its `async with` block")
        self._is_open = False
        post(self._life.get_loop(), self._stopping.set)
        try:
            self._ended.result()
        except BaseException:  # such as a second Ctrl-C
            self._cancel()
            raise

    async def __aenter__(self) -> Self:
        if (plan := self._plan()) is None:
            return self
        if self._stage is not None:
            plan.tasks = await self._stage.aadapt(plan.tasks)
            await self._stage.arun(self._open(plan))
        else:
            await self._open(plan)
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._is_open:
            await (self._close() if self._stage is None else self._stage.arun(self._close()))

    def _plan(self) -> WorkerPlan | None:
        """Load the tasks. Another thread could not, if the caller is importing their module."""
        if self._pid is not None:
            raise RuntimeError("this worker was already started; call app.running() again")
        self._pid = os.getpid()
        if SETTING_UP.get() or is_handler_process():
            return None
        self._test = _current_test()
        plan = WorkerPlan(self._settings, current_client().connection_settings)
        if self._test is None:
            self._real_worker = plan.open_worker()
        return plan

    @property
    def _stage(self) -> guards.Stage | None:
        return None if self._test is None else self._test.stage

    def _run_thread(self, plan: WorkerPlan, started: concurrent.futures.Future[None]) -> None:
        async def main() -> None:
            life = await self._open(plan)
            started.set_result(None)
            try:
                await life
            except BaseException as error:  # noqa: BLE001 (`stop` raises it)
                self._ended.set_exception(error)
            else:  # now, because the loop's end waits for any thread that a job has left
                self._ended.set_result(None)

        work = main()
        try:
            asyncio.run(work)
        except BaseException as error:  # noqa: BLE001 (the caller raises it)
            work.close()
            for waiting in (started, self._ended):
                if not waiting.done():
                    waiting.set_exception(error)

    def _cancel(self) -> None:
        if self._life is not None:
            post(self._life.get_loop(), self._life.cancel)

    async def _open(self, plan: WorkerPlan) -> asyncio.Task[None]:
        started = asyncio.get_running_loop().create_future()
        self._life = life = asyncio.create_task(self._live(plan, started))
        try:
            await asyncio.wait([started, life], return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            life.cancel()
            raise
        if life.done():
            life.result()
        self._is_open = True
        return life

    async def _close(self) -> None:
        assert self._life is not None
        self._is_open = False
        self._stopping.set()
        await self._life

    async def _live(self, plan: WorkerPlan, started: asyncio.Future[None]) -> None:
        async with AsyncExitStack() as stack:
            worker = None
            if self._test is None:
                worker = await stack.enter_async_context(self._real_worker)
            elif self._stage is not None:
                worker = plan.build_worker(self._stage.client())
            else:  # an inline cluster runs the jobs itself
                for task in plan.tasks:
                    self._test.note_task(task)
            await stack.enter_async_context(
                _between_hooks(plan, _IMPORT_HINT if self._thread else "")
            )
            if worker is not None:
                await stack.enter_async_context(self._working(worker))
                if not self._settings.queues:  # or a later task may be another worker's
                    SERVED_APPS.append(self._settings.tasks)
                    stack.callback(SERVED_APPS.remove, self._settings.tasks)
            started.set_result(None)
            await self._stopping.wait()

    @asynccontextmanager
    async def _working(self, worker: HostedWorker) -> AsyncIterator[None]:
        """Start the worker, and wait for its declarations. A cancellation skips the drain."""
        session, grace_ms = worker.begin(self._drain_ms), 0
        session.task.add_done_callback(self._log_failure)
        session.task.add_done_callback(lambda _: self._work_ended.set_result(None))
        is_local = is_directory(worker.client.connection_settings.urls[0])
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_DIRECTORY_WAIT_S if is_local else MAX_CLAIM_DELAY_S):
                    await session.declarer.wait_until_settled()
            if session.error is not None:
                raise session.error
            yield
            grace_ms = self._drain_ms
        finally:
            session.request_stop(grace_ms)
            await session.task

    def _log_failure(self, work: asyncio.Task[None]) -> None:
        if self._is_open and not work.cancelled() and (error := work.exception()) is not None:
            log.error("this program's worker has stopped, and runs no more jobs: %s", error)


def _current_test() -> guards.Guard | None:
    return next((each for each in guards.ACTIVE[::-1] if each.has_cluster), None)


def _refuse_handler_process(call: str) -> None:
    if is_handler_process():
        raise RuntimeError(
            'the process of a task with run_in="process" imports this module too: put '
            f'`{call}` under `if __name__ == "__main__":`'
        )


async def _wait_for(future: concurrent.futures.Future[None]) -> None:
    await asyncio.shield(asyncio.wrap_future(future))


@asynccontextmanager
async def _between_hooks(plan: WorkerPlan, hint: str) -> AsyncIterator[None]:
    closing: list[Hook] = []
    in_real_time = current_client().surroundings.elsewhere  # hooks open real connections
    try:
        with in_real_time():
            await start_up(plan.startup, closing, hint)
        yield
    finally:
        with in_real_time():
            await shut_down([*closing, *plan.shutdown])
