"""The methods of `ExecutionContext` for durable tasks."""

from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import date, datetime, timedelta
from typing import Any, Concatenate, NoReturn, TypeForm, cast, overload

from timeball.client.definitions.named_limits import AnyLimit
from timeball.client.definitions.times import Duration
from timeball.client.durable.base.blocking_calls import BlockingCalls
from timeball.client.durable.base.interface import (
    ANY_TYPE,
    AsyncResult,
    HasDurable,
    StreamNames,
    SyncResult,
)
from timeball.client.durable.base.results import Acquired, TaskRequest
from timeball.client.durable.base.variables import INSIDE, UNCHECKED
from timeball.client.messages import Delivery, JobCreated, NewJob
from timeball.client.messages.durations import either
from timeball.client.transport.scopes import ContextValue, current_loop
from timeball.client.workflows.steps import Step


class DurableMethods(HasDurable):
    """Each method passes its call to the lease's `Durable`, which it creates on first use."""

    __slots__ = ()

    delivery: Delivery

    @overload
    def checkpoint[**P, T](
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def checkpoint[**P, T](
        self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...
    def checkpoint(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call a function and store its value, or return the value that is stored under `name`.

        The function may be async or plain; a plain one runs in a thread. Its return annotation is
        the value's type. Its error is stored only if the task goes on to another durable call. It
        may run again until its outcome is stored, so give its side effects the `checkpoint_key`.

        Raises:
            CheckpointError: The value cannot be stored, or the call could not be replayed.
            CheckpointMismatch: The call differs from the stored ones, or the stored value does not
                fit the annotation. The run is then parked.
        """
        return self.start_durable().checkpoint(name, (function, args, kwargs), blocking=False)

    def sleep(self, name: str, duration: timedelta | datetime, /) -> Coroutine[Any, Any, None]:
        """Suspend for a timedelta from the first call, or until a datetime."""
        return self.start_durable().sleep(name, duration, blocking=False)

    def receive[T = Any](
        self,
        name: str,
        value_type: TypeForm[T] = ANY_TYPE,
        /,
        *,
        timeout: timedelta | None = None,
        timeout_ms: Duration | None = None,
    ) -> Coroutine[Any, Any, T]:
        """Return the value of the next message of this name. Suspend until there is one.

        A union does not convert a value that one of its members already accepts: "2030-01-02"
        stays a string under `date | str`, and becomes a date under `date`.

        Raises:
            ReceiveTimeout: None arrived within `timeout` of the first call.
            CheckpointMismatch: A message that an earlier run has got does not fit `value_type`.
                A new one that does not fit is skipped, with a warning.
        """
        limit = either("timeout", timeout, timeout_ms)
        return self.start_durable().receive(name, (value_type, limit), blocking=False)

    def call[T = Any](
        self,
        name: str,
        job: Step[T] | NewJob,
        /,
        *,
        inherit: bool = False,
        streams: StreamNames = (),
    ) -> Coroutine[Any, Any, T]:
        """Create a child job exactly once, suspend until it ends, and return its result.

        `job` is ``task.step(…)`` or a `NewJob`. Raises `ChildFailed` if it does not succeed.
        The child gets this job's tenant, priority and partition key, unless it has its own. With
        `inherit`, this job's concurrency key and priority replace even those.

        What the child writes to the `streams` that are named here also appears in this job's
        streams of the same names, or of the names that a dict maps them to.
        """
        return self.start_durable().call(name, job, inherit, streams, blocking=False)

    @overload
    def wait_for[T](self, name: str, job: AsyncResult[T], /) -> Coroutine[Any, Any, T]: ...
    @overload
    def wait_for[T](self, name: str, job: SyncResult[T], /) -> Coroutine[Any, Any, T]: ...
    @overload
    def wait_for(self, name: str, job: JobCreated | str, /) -> Coroutine[Any, Any, Any]: ...
    @overload
    def wait_for[T](
        self, name: str, job: Callable[..., Awaitable[T]], /, *, at: date
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def wait_for[T](
        self, name: str, job: Callable[..., T], /, *, at: date
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def wait_for(self, name: str, job: str, /, *, at: date) -> Coroutine[Any, Any, Any]: ...
    def wait_for(self, name: str, job: Any, /, *, at: date | None = None) -> Any:
        """Suspend until an existing job ends, and return its result. It may have ended already.

        `job` is a handle, or an id for an untyped result. Unlike the child of a `call`, that job is
        never cancelled or replayed with this one. Raises `JobFailed` if it does not succeed.

        With `at`, `job` is a scheduled task, or a schedule's full name for an untyped result. The
        wait is then for the latest run of its last time on that date, in its time zone, or of
        exactly that datetime. That run need not exist yet. A skipped time ends no wait, so use
        `timeout`. The result is None if only the success is still known.
        """
        return self.start_durable().wait_for(name, job, at, blocking=False)

    def receive_request[T = Any](
        self, name: str, value_type: TypeForm[T] = ANY_TYPE, /, *, timeout: timedelta | None = None
    ) -> Coroutine[Any, Any, TaskRequest[T]]:
        """Like `receive`, but return a `TaskRequest`, whose reply `job.ask` waits for.

        A request that does not fit `value_type` is rejected, and the wait begins again.

        Raises:
            ReceiveTimeout: None arrived within `timeout`.
        """
        return self.start_durable().receive_request(name, (value_type, timeout), blocking=False)

    def ask[T = Any](
        self,
        name: str,
        job: JobCreated | str,
        topic: str,
        value: Any = None,
        reply_type: TypeForm[T] = ANY_TYPE,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Coroutine[Any, Any, T]:
        """Like `job.ask`, but send exactly once, suspend until the reply, and store it.

        `job` is a handle or its `id`. Uncaught, `RequestFailed` and `ReplyTimeout` are not retried.

        This job gets its own copy of the reply as soon as it is given, so the asked job is free to
        restart.
        """
        sent = topic, value, message_id, value_type
        return self.start_durable().ask(name, job, sent, (reply_type, wait), blocking=False)

    def close_inbox(self) -> Coroutine[Any, Any, bool]:
        """Stop accepting messages, unless one is unread. Return whether the inbox is closed.

        Return from the task after True, and go on receiving after False. Once it is closed,
        `send_message` raises, and `send_or_start` creates a job that begins after this one.
        """
        return self.start_durable().close_inbox(blocking=False)

    def acquire(self, name: str, /, *limits: AnyLimit) -> Coroutine[Any, Any, Acquired]:
        """Take from all these limits for the step that follows. Suspend until they all allow it.

        A replay pays again only if that step has no stored outcome, and so runs again. A place in a
        `max_concurrency` is kept until the result is settled, or the job ends. `Limit.per` refers
        to the arguments of this task.

        It waits in the same line as the jobs that need those keys to start.

        Raises:
            CheckpointError: A cost can never fit, or the API key may not use a limit.
        """
        return self.start_durable().acquisitions.acquire(name, limits, blocking=False)

    def hold_limit(
        self, limit: AnyLimit, until: timedelta | datetime, /
    ) -> Coroutine[Any, Any, None]:
        """Keep all jobs and steps that share a limit from starting, as a 429 response asks.

        With `Limit.per` or `Limit.key` it holds that key, and otherwise every key. It never
        shortens an earlier hold, and a replay does not repeat it. This task goes on.

        A hold lasts at most 31 days. The call takes up to 150 ms, during which workers may still
        start the jobs that they had prefetched. Outside a task, use `Client.hold_limit`.
        """
        # A plain function that forgot `sync` would get a coroutine, and silently hold nothing.
        if current_loop() is None:
            raise TypeError(
                "run.hold_limit is async; in a plain function, write run.sync.hold_limit"
            )
        # A hold stores nothing, so a batch function may make one. `start_durable` would refuse it.
        return self.limit_holder().hold_limit(limit, until, blocking=False)

    @overload
    def transaction[**P, T](
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def transaction[**P, T](
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Coroutine[Any, Any, T]: ...
    def transaction(
        self, name: str, database: object, function: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Like `checkpoint`, for writes to your database that must happen exactly once.

        It calls ``function(connection, *args, **kwargs)`` in a new transaction, and commits the
        function's value with its writes. The function must not commit or roll back. It runs again
        after a serialization failure or a deadlock.

        `database` is a SQLAlchemy engine, sessionmaker or scoped session, a psycopg pool, a
        function that opens a psycopg or sqlite3 connection, or a Django alias. It needs the tables
        of `timeball.client.fencing`. An async database needs an async function.

        Raises:
            TransactionInDoubt: The database is unreachable, or lacks the table.
        """
        return self.start_durable().transaction(
            name, database, (function, args, kwargs), blocking=False
        )

    def first(self, *waits: Awaitable[Any]) -> Coroutine[Any, Any, tuple[str, Any]]:
        """Wait for the first of several waits. Return its name and outcome.

        Pass calls of `receive`, `call`, `wait_for` or `sleep` without `await`. The winner is
        stored, and raises as it would alone. The others are withdrawn: their messages stay unread,
        and their children are cancelled.
        """
        return self.start_durable().first(waits, blocking=False)

    def timeout(
        self, name: str, duration: timedelta | datetime, /
    ) -> AbstractAsyncContextManager[None]:
        """Limit an `async with` block to a timedelta, or until a datetime.

        The deadline is stored under `name` when the block is first entered, so suspensions,
        crashes, retries and deploys do not move it. When it passes, the block is cancelled. A
        `receive` in it then takes no message, but a child or a plain function goes on.

        Raises:
            BlockTimeout: The block has not finished in time. This is a `TimeoutError`.
        """
        return self.start_durable().timeout(name, duration)

    def patched(self, name: str, /) -> Coroutine[Any, Any, bool]:
        """Return False if the run had passed this point before a deploy added it, and else True.

        The answer is stored, so every replay gets the same. Each pass of a loop has an answer of
        its own. Another line that asks for the same name in the same scope gets the latest answer.
        """
        return self.start_durable().patched(name, blocking=False)

    def write(self, stream: str, value: Any, /, *, value_type: Any = None) -> None:
        """Append an item to a stream, which `job.stream` reads. It needs no `await`.

        Call it in the task or in a checkpoint's function, from any thread. The item is stored
        before the next checkpoint or outcome, and a replay does not repeat it. Readers get a
        `Discard` if the attempt that wrote it runs again, or if its function fails and the task
        goes on. An item beyond the limits of an execution fails the job.

        Args:
            stream: Up to 100 letters, digits and characters of `_.:-`.
            value: Anything that a message can be, of at most 1 MiB.
            value_type: As in `Client.send_message`.

        Raises:
            CheckpointError: The value would not arrive as it is or is too large, or an earlier
                item has found the streams full.
        """
        self.start_durable().write(stream, value, value_type)

    def scope(self, name: str, /, *, passive: bool = False) -> AbstractContextManager[None]:
        """In a `with` block, the names of calls start with `name`: "order 7/charge".

        A function with constant names can then run twice at once. The scope also covers the asyncio
        tasks that start in the block. The names of messages and streams do not change.

        Args:
            name: Any text. A path that is too long is shortened, and stays unique.
            passive: Declares that the block and its tasks only wait for the durable calls and the
                scopes that are nested in it. The job can then suspend although a library's helper
                tasks are alive. Give each branch that does work of its own an ordinary scope.
        """
        return self.start_durable().scopes.enter(name, passive)

    @property
    def scope_name(self) -> str:
        """The path of the innermost `scope`, such as "order 7/ship"; empty outside any."""
        scope = self.start_durable().scopes.current
        return "" if scope is None else scope.path

    def next_name(self, name: str, /) -> str:
        """Return `name`, then "name 2" and so on, counted in each scope and again in each replay.

        This is for integrations with libraries that make one call after another, but from changing
        asyncio tasks or threads. A replay must ask in the same order.
        """
        return self.start_durable().scopes.next_name(name)

    def unchecked(self) -> AbstractContextManager[None]:
        """In a `with` block, calls may be new in a replay, be left out, or have other arguments.

        A call that is stored gets its stored outcome, whatever its arguments.
        """
        return ContextValue(UNCHECKED, True)

    def restart(self, value: Any = None, *, value_type: Any = None) -> NoReturn:
        """Drop all checkpoints and run the handler again from the top, for an endless loop.

        Unread messages are kept. `value` and `value_type` are as in `Client.send_message`, and the
        next run reads the value with `restart_value`. This never returns, and needs no `await`.
        """
        self.start_durable().restart(value, value_type)

    def restart_value[T, D](self, value_type: TypeForm[T], default: D, /) -> T | D:
        """Return the value of the last `restart`, or `default` if there has been none."""
        return cast("T | D", self.start_durable().restart_value(value_type, default))

    @property
    def sync(self) -> BlockingCalls:
        """The durable calls for a plain function: ``run.sync.sleep("pause", timedelta(…))``."""
        return BlockingCalls(self)

    @property
    def suspending(self) -> bool:
        """Whether the handler is unwinding because its execution suspends."""
        return self.durable is not None and self.durable.suspension is not None

    @property
    def cleaning_up(self) -> bool:
        """Whether the job is cancelled, and this run replays only to clean up."""
        return self.delivery.durable is not None and self.delivery.durable.cancelled

    @property
    def checkpoint_key(self) -> str:
        """In a checkpoint's function: a UUID that is the same each time that function runs."""
        inside = INSIDE.get()
        # A job that runs inline in another's checkpoint inherits `INSIDE`, but not that key.
        if inside is None or inside[0] is not self.durable:
            raise RuntimeError("checkpoint_key exists only inside the function of a checkpoint")
        return inside[0].key_of(inside[1])

    def key_for(self, name: str, /) -> str:
        """Return the `checkpoint_key` that a first checkpoint of this name has in this scope.

        Use it for an effect that the task itself tries again with other arguments.

        If the task catches a checkpoint's error and uses that name again, it gets the same
        `checkpoint_key` only for the same function and values. Those include the values of a
        `partial`, of a lambda's variables and of `self`, but not the variables of a nested `def`.
        So ``lambda: charge(order, timeout=10 * attempt)`` needs this method.
        """
        return self.start_durable().key_for(name)
