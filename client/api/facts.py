"""What each public method of `Client` states about itself, with `@reads()` or `@changes()`.

A change goes through the enqueue log of the running execution, from which a durable task's replay
gets the earlier result; see `durable.base.enqueue_log`. A call goes through the log once, in its
handler's process, however many clients pass it on. The stored log depends on a method's name and
on its `logged` and `takes`, so these must not change after a release.

A read of one job, workflow or bulk action goes through `durable.base.read_log` in the same way.
"""

import functools
import inspect
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from contextvars import ContextVar
from types import SimpleNamespace
from typing import Any, Literal, cast, get_args, get_type_hints

from msgspec import Struct

from timeball.client.api import call_deadline
from timeball.client.api.running_job import Read as Read
from timeball.client.api.running_job import Send, calling_job
from timeball.client.definitions.times import Duration
from timeball.client.errors import Conflict, NotFound
from timeball.client.runtime.running import EXECUTION, STARTERS, RunningExecution
from timeball.client.transport.scopes import ContextValue

LOGGED: ContextVar[RunningExecution | None] = ContextVar("timeball_logged", default=None)
"""The execution whose log has already seen the current call."""
BY_HANDLE: ContextVar[bool] = ContextVar("timeball_by_handle", default=False)
"""Whether a handle makes the current call, as opposed to a task that looks a job up by its id."""
_IDS = ("execution_id", "job_id", "workflow_id", "bulk_id", "job")
_MANNERS = ("consistency", "min_index", "wait_ms", "timeout_ms", "page_size", "on_progress")
"""The arguments that say how to read, and not what."""
_READS_BY_ID: set[str] = set()


class JobExpired(NotFound, Conflict):
    """A job that the run has known is gone. It is a `Conflict` too, as any ended job causes."""


class Facts(Struct, frozen=True, kw_only=True):
    """The facts of one method, and the decorator that records them."""

    changes: bool = False
    logged: bool = False
    """Whether a replay skips it. That is right for all changes but those of a worker or a relay."""
    waits: bool = False
    """Whether it can wait for more than a response, unless `wait_ms` is 0 or `follow` is False."""
    for_workers: bool = False
    """Whether its wait is a worker's poll, and not a wait for what a job does."""
    takes: Literal["", "message", "limit"] = ""
    """Whether its third argument is the value of a message, or its first is a named limit."""
    shown_as: str = ""
    """Its name in warnings, if users call it by another."""
    one_deadline: bool = True
    """Whether its requests share a deadline; see `call_deadline`. False if it runs middleware, or
    takes as long as its work does. Iterators and the methods of workers never have one."""

    def __call__[Method: Callable[..., Any]](self, method: Method) -> Method:
        FACTS[method.__name__] = self
        METHODS[method.__name__] = method
        first = method.__code__.co_varnames[1:2]
        # `executions` names its job in the keyword `job`, and not in a first parameter.
        takes_id = method.__name__ == "executions" or (
            not self.changes and any(x.endswith("_id") for x in first)
        )
        is_of_worker = self.for_workers or (self.changes and not self.logged)
        if self.one_deadline and not is_of_worker and inspect.iscoroutinefunction(method):
            method = cast("Method", call_deadline.shared_by(method))
        if takes_id:
            _READS_BY_ID.add(method.__name__)
            if inspect.isasyncgenfunction(method):
                return _logged_iterator(method)
        return logged(method) if self.logged or takes_id else method


reads = functools.partial(Facts, changes=False)
changes = functools.partial(Facts, changes=True, logged=True)

FACTS: dict[str, Facts] = {}
METHODS: dict[str, Callable[..., Any]] = {}
"""Both are by name, because only the name of a call reaches another process."""
_PRIVATE = Facts()


def of(method: str) -> Facts:
    """Return the facts of a method. A private one that states none has the defaults."""
    return FACTS.get(method, _PRIVATE)


def has_keyword(method: str, keyword: str) -> bool:
    """Return whether a public method has this optional keyword."""
    return method in METHODS and keyword in (METHODS[method].__kwdefaults__ or ())


def wait_limit(method: str, kwargs: Mapping[str, Any]) -> Duration | None:
    """Return how long a method that `waits` may do so with these arguments; None is no limit."""
    keywords = {**(METHODS[method].__kwdefaults__ or {}), **kwargs}
    return keywords.get("wait_ms") if keywords.get("follow", True) else 0


def logged[Method: Callable[..., Any]](method: Method) -> Method:
    """Pass a method through the run's logs. Its return annotation decodes the stored result."""

    @functools.wraps(method)
    async def call(owner: object, /, *args: Any, **kwargs: Any) -> Any:
        if calling_job() is None and not STARTERS:
            return await method(owner, *args, **kwargs)

        def send(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
            return method(owner, *args, **kwargs)

        # The owner is a client, another destination of jobs, or a handle, which has neither.
        is_transactional = getattr(owner, "is_transactional", False)
        blocking = getattr(owner, "_is_blocking", True)
        return await through_log(method.__name__, args, kwargs, send, is_transactional, blocking)

    return cast("Method", call)


def _logged_iterator[Method: Callable[..., Any]](method: Method) -> Method:
    @functools.wraps(method)
    async def iterate(owner: object, /, *args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        async with (
            aclosing(method(owner, *args, **kwargs)) as live,
            aclosing(items_through_log(method.__name__, args, kwargs, live)) as items,
        ):
            async for item in items:
                yield item

    return cast("Method", iterate)


@functools.cache
def result_type(method: str) -> Any:
    """Return the type of a method's result, or of an iterator's items."""
    function = inspect.unwrap(METHODS[method])
    holder = SimpleNamespace(__annotations__={"it": function.__annotations__["return"]})
    kind = get_type_hints(holder, function.__globals__)["it"]
    return get_args(kind)[0] if inspect.isasyncgenfunction(function) else kind


def id_in(args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    """Return the id that a call is about; "" if it has none."""
    given = args[0] if args else next(filter(None, map(kwargs.get, _IDS)), "")
    return given if isinstance(given, str) else ""


def _read_of(method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Read | None:
    """Return None unless a task reads by id. Its own execution cannot expire."""
    if method not in _READS_BY_ID or (context := calling_job()) is None:
        return None
    if (given := id_in(args, kwargs)) in ("", context.delivery.execution_id):
        return None
    others = sorted(x for x in kwargs.items() if x[0] not in (*_IDS, *_MANNERS))
    return Read(given, f"{method}{[*args[1:], *others]!a}", result_type(method))


async def remembered[T](read: Read, send: Callable[[], Awaitable[T]]) -> T:
    """Return what `send` returns, or has returned in an earlier run if its job has expired."""
    if (context := calling_job()) is None:
        return await send()
    return cast("T", await context.enqueues().reads().read(read, send))


def by_handle() -> ContextValue[bool]:
    """Mark reads as those of a handle, which may repeat the outcome of a job that is gone."""
    return ContextValue(BY_HANDLE, True)


async def is_own(given: str, owner: str, check: Callable[[], Awaitable[bool]]) -> bool:
    """Whether an id is that of a task or a workflow. A durable run still finds one that it knew."""
    try:
        return await remembered(Read(given, f"of {owner}", bool, True), check)
    except JobExpired:
        # `JobExpired` means that an earlier run has known the job, which is gone now.
        return True


def was_own(given: str, owner_prefix: str) -> bool:
    """Whether `is_own` was true in an earlier run of the calling execution, for such an owner."""
    if (context := calling_job()) is None:
        return False
    key = Read(given, f"of {owner_prefix}", bool).key
    return context.enqueues().reads().has_affirmed(key)


def items_through_log(
    method: str, args: Sequence[Any], kwargs: Mapping[str, Any], items: AsyncGenerator[Any]
) -> AsyncGenerator[Any]:
    """Like `through_log`, for an iterator. The caller closes both."""
    if (read := _read_of(method, args, kwargs)) and (context := calling_job()):
        items = context.enqueues().reads().iterate(read, items)
    return items


async def as_logged[T](send: Callable[[], Awaitable[T]]) -> T:
    """Make a call whose parts the running execution does not log again."""
    with ContextValue(LOGGED, calling_job()):
        return await send()


async def through_log(
    method: str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    send: Send,
    is_transactional: bool = False,
    blocking: bool = True,
) -> Any:
    """Return what `send` returns, or what it has returned in an earlier run.

    `blocking` says that the caller may be unable to suspend.
    """
    if read := _read_of(method, args, kwargs):
        return await remembered(read, lambda: send(args, kwargs))
    context = calling_job()
    if context is None and of(method).logged:
        # A replay starts a handler's thread again, so that thread's changes are in its log.
        starter = STARTERS.get(threading.current_thread(), lambda: None)()
        if starter is not None and LOGGED.get() is not starter:
            send = functools.partial(_without_execution, send)
            with ContextValue(EXECUTION, starter):
                return await through_log(method, args, kwargs, send, is_transactional, blocking)
    if context is None or LOGGED.get() is context or not of(method).logged:
        return await send(args, kwargs)
    start = context.enqueues().start
    return await as_logged(lambda: start(method, args, kwargs, send, is_transactional, blocking))


async def _without_execution(send: Send, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """A thread may also serve other executions, so its jobs inherit nothing from its starter."""
    with ContextValue(EXECUTION, None):
        return await send(args, kwargs)


async def change_found[T](
    subject: Sequence[str],
    find: Callable[[], Awaitable[str]],
    change: Callable[[str], Awaitable[T]],
) -> T:
    """Make a logged change to the id that `find` returns, or has returned in an earlier run.

    A replay recognises the change by that id, although the name in `subject` may now have another
    one, or none. The stored log depends on `subject`.
    """
    context = calling_job()
    if context is None or LOGGED.get() is context:
        return await change(await find())
    return await context.enqueues().change_found(subject, find, change)
