"""Start-up and shutdown hooks: functions that open and close what a process's tasks share."""

import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AsyncContextDecorator, AsyncExitStack, ContextDecorator, asynccontextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, Literal, overload

from timeball.client.hooks.around import as_context_manager
from timeball.client.hooks.registry import is_generator
from timeball.client.messages import NAME_RULE, QUEUE_NAME
from timeball.client.runtime.django_project import allowing_queries
from timeball.client.runtime.signatures import signature_of
from timeball.client.transport.scopes import ContextValue

Hook = Callable[[], object]
"""A plain or async function without arguments."""
HookKind = Literal["startup", "shutdown"]

SETTING_UP: ContextVar[bool] = ContextVar("timeball_setting_up", default=False)
"""Whether the caller is a module or a hook that is run for a worker or a deploy check."""

_MARK = "_timeball_hook"
"""A hook's attribute: its kinds, each with its queues or None."""


@overload
def on_startup[H: Hook](function: H, *, queues: Sequence[str] | None = None) -> H: ...
@overload
def on_startup[H: Hook](*, queues: Sequence[str] | None = None) -> Callable[[H], H]: ...
def on_startup(function: Hook | None = None, *, queues: Sequence[str] | None = None) -> Any:
    """Mark a function of a tasks module to run in each worker process before it claims jobs.

    If it raises, the worker does not start. Hooks run in the order of their definition.

    A generator, such as an application's lifespan, runs up to its `yield`. It continues after the
    last job and the `on_shutdown` hooks.

    With ``@on_startup(queues=["gpu"])``, it runs only in a worker that serves one of these queues.
    """
    mark = partial(_mark, "startup", _checked_queues(queues))
    return mark if function is None else mark(function)


@overload
def on_shutdown[H: Hook](function: H, *, queues: Sequence[str] | None = None) -> H: ...
@overload
def on_shutdown[H: Hook](*, queues: Sequence[str] | None = None) -> Callable[[H], H]: ...
def on_shutdown(function: Hook | None = None, *, queues: Sequence[str] | None = None) -> Any:
    """Mark a function of a tasks module to run in each worker process after its last job.

    Hooks run in the reverse order of their definition, also if a start-up hook has failed.
    `queues` is as for `on_startup`.
    """
    mark = partial(_mark, "shutdown", _checked_queues(queues))
    return mark if function is None else mark(function)


def kinds_of(value: Any) -> dict[HookKind, frozenset[str] | None]:
    """Return what a module's attribute is marked as, without evaluating a lazy object."""
    kinds: dict[HookKind, frozenset[str] | None] = inspect.getattr_static(value, _MARK, {})
    return kinds


def hooks_for(served: Collection[str], hooks: Sequence[Hook], kind: HookKind) -> list[Hook]:
    """Return those hooks that a worker of these queues runs."""
    chosen = []
    for hook in hooks:
        queues = kinds_of(hook).get(kind)
        if queues is None or not queues.isdisjoint(served):
            chosen.append(hook)
    return chosen


async def call_hook(hook: Hook) -> Hook | None:
    """Call a hook in the worker's event loop. For a generator, return the rest of it as a hook."""
    rest = None
    # Django refuses queries in an event loop, but no job is running that they could delay. With
    # `SETTING_UP`, a module that the hook imports starts no second worker.
    with allowing_queries(), ContextValue(SETTING_UP, True):
        result = as_context_manager(hook())
        if isinstance(result, ContextDecorator | AsyncContextDecorator):  # unlike a returned pool
            block: Any = result
            is_async = hasattr(block, "__aenter__")
            result = block.__aenter__() if is_async else block.__enter__()
            rest = partial(block.__aexit__ if is_async else block.__exit__, None, None, None)
            # `lifespan` logs a failed shutdown hook by this name.
            vars(rest)["__name__"] = getattr(hook, "__name__", hook)
    if inspect.isawaitable(result):
        with ContextValue(SETTING_UP, True):
            await result
    return rest


@asynccontextmanager
async def between_hooks(
    startup: Sequence[Hook],
    shutdown: Sequence[Hook],
    call: Callable[[Hook], Awaitable[Hook | None]] = call_hook,
) -> AsyncIterator[None]:
    """Run a block in place of a worker. Raises what a hook raises, once all are closed."""
    async with AsyncExitStack() as generators, AsyncExitStack() as stopping:
        # They are registered first, so that they also run if a start-up hook fails.
        for hook in shutdown:
            stopping.push_async_callback(call, hook)
        for hook in startup:
            if (rest := await call(hook)) is not None:
                generators.push_async_callback(call, rest)
        yield


def _checked_queues(queues: Sequence[str] | None) -> frozenset[str] | None:
    if queues is None:
        return None
    if isinstance(queues, str):
        raise TypeError(f"queues takes a list, such as [{queues!r}]")
    if not queues:
        raise ValueError("queues is empty, so the hook would never run; omit it for all workers")
    for queue in queues:
        if not (isinstance(queue, str) and re.fullmatch(QUEUE_NAME, queue)):
            raise ValueError(f"the name of a queue must be {NAME_RULE}, got {queue!r}")
    return frozenset(queues)


def _mark(kind: HookKind, queues: frozenset[str] | None, function: Hook) -> Hook:
    if not callable(function):
        raise TypeError(f"expected a function, got {function!r}; write @on_{kind}(queues=[...])")
    name = getattr(function, "__name__", repr(function))
    if kind == "shutdown" and is_generator(function):
        raise TypeError(
            f"the hook {name!r} is a generator, so its body would never run: "
            "only @on_startup takes one"
        )
    try:
        signature_of(function).bind()
    except TypeError:
        raise TypeError(f"the hook {name!r} must take no arguments") from None
    # `discovery` finds hooks by this mark, so only the modules that a worker serves contribute any.
    setattr(function, _MARK, {**kinds_of(function), kind: queues})
    return function
