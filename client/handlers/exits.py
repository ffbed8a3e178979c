"""Keeps `sys.exit` in a task that a handler started from stopping the worker's event loop.

asyncio lets `SystemExit` and `KeyboardInterrupt` of any task escape from the loop. The worker
catches them in the handler's own task. For the tasks that a handler starts (`gather`, `wait_for`,
`TaskGroup`), a task factory turns them into an ordinary exception. Other tasks are not affected.
The factory also adds them to `durable.base.task_tree`.

An application may set a factory of its own at any time, as Sentry does. So a worker's loop keeps
this one outermost, and its `set_task_factory` and `get_task_factory` refer to the one inside.
"""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Generator
from types import FrameType
from typing import Any
from weakref import WeakSet, finalize

from timeball.client.durable.base.task_tree import ORIGINS, TaskFamily, TaskOrigin, place_child
from timeball.client.handlers.context import CURRENT

_OBSERVED: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class HandlerExited(Exception):
    """A handler raised an exception that would have ended the worker: the attempt fails."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(f"the handler raised {error!r}")
        self.__cause__ = error


def contain_exits(loop: asyncio.AbstractEventLoop) -> None:
    """Install the task factory, once per loop. The application's factory is still used."""
    install = loop.set_task_factory
    installed = loop.get_task_factory

    def set_task_factory(factory: Any) -> None:
        # An application may set back a factory that it has got, which must not be wrapped twice.
        install(factory if isinstance(factory, _TaskFactory) else _TaskFactory(factory))

    def get_task_factory() -> Any:
        factory = installed()
        # An eager one stays visible, because anyio must find it; see `_TaskFactory`.
        is_hidden = isinstance(factory, _TaskFactory) and not factory.is_eager
        return factory.previous if is_hidden else factory  # type: ignore[union-attr]

    set_task_factory(installed())
    # The methods are replaced on the instance, so other loops of the process are not affected.
    vars(loop).update(set_task_factory=set_task_factory, get_task_factory=get_task_factory)
    _OBSERVED.add(loop)


def record_later_tasks(loop: asyncio.AbstractEventLoop) -> None:
    """Install the task factory in a plain handler's own loop, which may have tasks already."""
    if not (is_observed(loop) or isinstance(factory := loop.get_task_factory(), _TaskFactory)):
        # The loop stays unobserved, because its earlier tasks and its timers are not recorded.
        loop.set_task_factory(_TaskFactory(factory))


def is_observed(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether all tasks and timers of a loop's handlers are recorded."""
    return loop in _OBSERVED


class _TaskFactory:
    def __init__(self, previous: Callable[..., Any] | None) -> None:
        self.previous = previous
        self.is_eager = False
        code = getattr(previous, "__code__", None)
        if code is asyncio.eager_task_factory.__code__:
            # anyio's tasks must not start eagerly. It recognises asyncio's eager factory by these
            # two attributes, and then calls the constructor in the closure instead.
            lazy = _TaskFactory(None)
            self.is_eager = True
            eager: Any = asyncio.create_eager_task_factory(
                lambda run, loop, **x: lazy(loop, run, **x)
            )
            self.__code__ = code
            self.__closure__ = eager.__closure__

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        # Tasks outside handlers are left alone, and asyncio itself rejects what is no coroutine.
        if CURRENT.get(None) is None or not asyncio.iscoroutine(coroutine):
            return self._create(loop, coroutine, options)
        parent = asyncio.current_task(loop)
        contained = _Contained(coroutine)
        # A finalizer's task would look like a branch, which changes how a replay is judged.
        if parent is not None and not _is_in_finalizer():
            contained.origin, contained.family = place_child(parent, options.get("context"))
        task = self._create(loop, contained, options)
        contained.record(task)
        return task

    def _create(self, loop: asyncio.AbstractEventLoop, coroutine: Any, options: Any) -> Any:
        if self.previous is not None:
            return self.previous(loop, coroutine, **options)
        return asyncio.Task(coroutine, loop=loop, **options)


def _is_in_finalizer() -> bool:
    """A collection interrupts any handler, and HTTP clients start a task that closes them."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "__del__" or frame.f_code is finalize.__call__.__code__:
            return True
        frame = frame.f_back
    return False


class _Contained(Coroutine[Any, Any, Any]):
    """A proxy rather than a wrapping coroutine, so that tracebacks and debuggers see no change."""

    def __init__(self, coroutine: Any) -> None:
        self._coroutine = coroutine
        self.family: TaskFamily | None = None
        self.origin: TaskOrigin | None = None
        """That of its task, until it has been recorded."""

    def record(self, task: asyncio.Task[Any] | None) -> None:
        """Add its task to `ORIGINS` and to its family, once."""
        if task is not None and self.origin is not None and self.family is not None:
            ORIGINS[task] = self.origin
            self.family.add(task)
            self.origin = None

    # Libraries and debuggers read attributes such as `cr_frame` from a task's coroutine.
    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

    def __await__(self) -> Generator[Any, None, Any]:
        """The application's factory may await this in a coroutine of its own."""
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        return self._step(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        try:
            return self._step(self._coroutine.throw, *error)
        finally:
            del error  # its traceback has this frame, which would make a cycle

    def close(self) -> None:
        self._coroutine.close()

    def _step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        if self.origin is not None:  # an eager task runs before its constructor has returned
            self.record(asyncio.current_task())
        if self.family is not None:
            # The sequencer releases the next outcome only once this count stands still.
            self.family.steps += 1
        try:
            return resume(*arguments)
        except (SystemExit, KeyboardInterrupt) as error:
            raise HandlerExited(error) from error
        finally:
            del arguments  # as in `throw`
