"""The methods of `Task` that use the current client: `enqueue` and its relatives.

A job's way begins here. Each method does two things, and leaves the rest to one that takes a
client, such as `Task.submit`:

1. It drops the recurring schedule of the decorator (`_without_recurrence`), so the job runs once.
2. It chooses the client. That is normally the current one, which `configure` or the environment
   sets. In a database transaction, it is one that inserts the job into the *outbox*: a table from
   which workers send the committed jobs to the cluster. In Django without an outbox, it is one that
   sends the job at the commit.

Each method has an overload for async functions, so that the handle of an `async def` task has the
type of the awaited result, and not of the coroutine. The leading parameters are positional-only,
because every keyword belongs to the user's function.
"""

from collections.abc import Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Generic, NamedTuple, ParamSpec, Self, TypeVar, overload

from timeball.client.api.sync_client import SyncClient, run_sync
from timeball.client.definitions.times import Duration
from timeball.client.errors import Unavailable
from timeball.client.hooks.enqueue import OutgoingCall, send_prepared
from timeball.client.messages import NewJob, Recurring
from timeball.client.outbox import destination
from timeball.client.tasks.app_middleware import around_create
from timeball.client.tasks.full_queues import WaitingSender, WhenFull
from timeball.client.tasks.job_lookups import find_job
from timeball.client.tasks.prepared import PreparedCall
from timeball.client.tasks.results import JobsOf, SyncTaskJob, TaskJob
from timeball.client.transport.outage import drop_frames

CallArguments = Mapping[str, Any] | tuple[Any, ...]
"""The arguments of one call: a dict of keyword arguments, or a tuple of positional ones."""
Calls = Iterable[CallArguments | PreparedCall]

P = ParamSpec("P")
# Declared, because a type checker would infer an invariant one from the lists of jobs.
R = TypeVar("R", covariant=True)


class EnqueueMethods(Generic[P, R]):  # noqa: UP046
    """A base of `Task`. Each method passes the current client to a method that takes one."""

    app: Any
    _connection: destination.Borrowed | None = None
    """The application's database connection, in a copy that `using` has made."""

    def using(self, connection: object, /) -> Self:
        """Return a copy whose `enqueue` methods write to the outbox in a connection's transaction.

        The job exists if and only if that transaction commits. The cluster is not contacted, so the
        handle's `id` names the outbox row; the handle and `job` follow it to its job.

        Args:
            connection: A session or connection of SQLAlchemy, a connection of psycopg 3, `sqlite3`
                or Django, or the alias of a Django database. An async one needs `aenqueue`.
        """
        # All threads share the task, so the connection goes into a copy. `__init__` would define
        # the task again, and `copy.copy` returns the same one, which is pickled by name.
        bound = object.__new__(type(self))
        vars(bound).update(vars(self), _connection=destination.borrow(connection))
        return bound

    @overload
    def enqueue[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> SyncTaskJob[T]: ...
    @overload
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> SyncTaskJob[R]: ...
    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Create a job that calls the function once with these arguments, also if it is periodic.

        It uses `current_sync_client`, and blocks until the cluster has stored the job. It also
        works in an event loop, but blocks that loop; there, prefer `aenqueue`. After `using`, or
        inside Django's `atomic()`, the job is created only if and when the transaction commits.

        Raises:
            TypeError: The arguments do not match the function's signature, or `with_options` has
                set a recurring schedule.
            InvalidRequest: An argument does not match its annotation, or would not arrive
                unchanged.
            TimeballError: As for `Client.create`.
        """
        try:
            return _without_recurrence(self).submit(self._sync_client(), *args, **kwargs)
        except Unavailable as error:
            drop_frames(error)  # the client's own frames do not explain an outage
            raise

    @overload
    async def aenqueue[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> TaskJob[T]: ...
    @overload
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskJob[R]: ...
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Like `enqueue`, for async code. It uses `current_client`."""
        try:
            return await _without_recurrence(self).submit(await self._client(), *args, **kwargs)
        except Unavailable as error:
            drop_frames(error)
            raise

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> PreparedCall:
        """Return a call with this task's options, for `enqueue_many`. It creates no job.

        After `with_options`, it gives one job of a batch its own time, key or other options.
        Hooks and middleware run when the batch is sent.

        Raises:
            TypeError: As for `enqueue`.
            InvalidRequest: An argument or an option is invalid.
        """
        task = _without_recurrence(self)
        # None marks an option that `with_options` has removed, so the job gets its default.
        options = {k: v for k, v in task.options.items() if v is not None}
        if "request_id" in options:  # it names a whole request, which the jobs of a batch share
            raise TypeError(f"{task.name}: a job of a batch has no request_id; use idempotency_key")
        return PreparedCall(task, task._new_job(args, kwargs, options))

    @overload
    def enqueue_many[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]],
        calls: Calls,
        /,
        *,
        when_full: WhenFull = "refuse",
    ) -> JobsOf[SyncTaskJob[T]]: ...
    @overload
    def enqueue_many(
        self, calls: Calls, /, *, when_full: WhenFull = "refuse"
    ) -> JobsOf[SyncTaskJob[R]]: ...
    def enqueue_many(self, calls: Calls, /, *, when_full: WhenFull = "refuse") -> Any:
        """Enqueue one job per call, in batches. See `submit_many` for the arguments and result."""
        task = _without_recurrence(self)
        return _submit_many(task, self._sync_client(), calls, when_full)

    @overload
    async def aenqueue_many[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]],
        calls: Calls,
        /,
        *,
        when_full: WhenFull = "refuse",
    ) -> JobsOf[TaskJob[T]]: ...
    @overload
    async def aenqueue_many(
        self, calls: Calls, /, *, when_full: WhenFull = "refuse"
    ) -> JobsOf[TaskJob[R]]: ...
    async def aenqueue_many(self, calls: Calls, /, *, when_full: WhenFull = "refuse") -> Any:
        """Like `enqueue_many`, for async code."""
        task = _without_recurrence(self)
        return await _submit_many(task, await self._client(), calls, when_full)

    @overload
    def send_or_start[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]],
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> SyncTaskJob[T]: ...
    @overload
    def send_or_start(
        self,
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> SyncTaskJob[R]: ...
    def send_or_start(
        self,
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any:
        """Send a message to the unfinished job of a key, and first enqueue it if there is none.

        Both are one operation, which uses an outbox like `enqueue`. The handle is `merged` if the
        job existed. If the job returns without receiving the message, the key's next job gets it.

        Args:
            key: The job's idempotency key, which it holds until it ends.
            topic: The name that the task passes to `receive`.
            value: Anything that a message can be. `value_type` is as in `send_message`.
            args: The arguments of a new job: a dict of keyword arguments, or a tuple.
            message_id: The jobs of a key accept each id once. Default: random.

        Raises:
            KeyReused: A job of another task or queue has the key.
            Conflict: The job has too many unread messages.
        """
        task = _without_recurrence(self)
        message = _Message(topic, value, message_id, value_type)
        return _send_or_start(task, self._sync_client(), key=key, args=args, message=message)

    @overload
    async def asend_or_start[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]],
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> TaskJob[T]: ...
    @overload
    async def asend_or_start(
        self,
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> TaskJob[R]: ...
    async def asend_or_start(
        self,
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any:
        """Like `send_or_start`, for async code."""
        client = await self._client()
        task = _without_recurrence(self)
        message = _Message(topic, value, message_id, value_type)
        return await _send_or_start(task, client, key=key, args=args, message=message)

    @overload
    def job[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]], job_id: str, /
    ) -> SyncTaskJob[T]: ...
    @overload
    def job(self, job_id: str, /) -> SyncTaskJob[R]: ...
    def job(self, job_id: str, /) -> Any:
        """Return the handle of one of this task's jobs, given the `id` of an earlier handle.

        A job is this task's if it has its name or an alias, and is in its queue or from its app.
        After `with_options(queue=…)`, it must be in that queue. An app whose own queue is not named
        after it, such as a region's, looks only in that queue and the task's. No task looks in
        another queue while workers serve it whose code has the task in a different one.
        Ids can be guessed, so check first that the user may see this job.

        Raises:
            NotFound: There is no such job, it is no longer retained, or it is another task's.
        """
        # One coroutine serves both forms. With a blocking client it never suspends.
        return run_sync(find_job(self, job_id, blocking=True))

    @overload
    async def ajob[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]], job_id: str, /
    ) -> TaskJob[T]: ...
    @overload
    async def ajob(self, job_id: str, /) -> TaskJob[R]: ...
    async def ajob(self, job_id: str, /) -> Any:
        """Like `job`, for async code."""
        return await find_job(self, job_id, blocking=False)

    @overload
    def get_result[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]],
        execution_id: str,
        /,
        *,
        wait_ms: Duration | None = None,
    ) -> T: ...
    @overload
    def get_result(self, execution_id: str, /, *, wait_ms: Duration | None = None) -> R: ...
    def get_result(self: Any, execution_id: str, /, *, wait_ms: Duration | None = None) -> Any:
        """Wait for an execution and return its result: `result` with the current client."""
        # The id may name a row in an outbox, which the cluster does not know.
        client = destination.reading_client(execution_id, self.app, blocking=True)
        return self.result(client, execution_id, wait_ms=wait_ms)

    @overload
    async def aget_result[T](
        self: EnqueueMethods[P, Coroutine[Any, Any, T]],
        execution_id: str,
        /,
        *,
        wait_ms: Duration | None = None,
    ) -> T: ...
    @overload
    async def aget_result(self, execution_id: str, /, *, wait_ms: Duration | None = None) -> R: ...
    async def aget_result(
        self: Any, execution_id: str, /, *, wait_ms: Duration | None = None
    ) -> Any:
        """Like `get_result`, for async code."""
        client = destination.reading_client(execution_id, self.app, blocking=False)
        return await self.result(client, execution_id, wait_ms=wait_ms)

    def _sync_client(self) -> Any:
        return destination.enqueuing_sync_client(self._connection, self.app)

    async def _client(self) -> Any:
        return await destination.enqueuing_client(self._connection, self.app)


def _submit_many(task: Any, client: Any, calls: Calls, when_full: WhenFull) -> Any:
    def wait_for_room(direct: SyncClient, jobs: Sequence[NewJob]) -> Any:
        return WaitingSender(direct, task.name, len(jobs)).create_many(jobs)

    at_commit = destination.transport_of(client)
    if at_commit is not None and when_full == "wait":  # it learns of a full queue only then
        at_commit.send_many = wait_for_room
    return task.submit_many(client, calls, when_full=when_full)


class _Message(NamedTuple):
    topic: str
    value: Any
    message_id: str | None
    value_type: Any


def _send_or_start(task: Any, client: Any, *, key: str, args: Any, message: _Message) -> Any:
    """Return a handle, or with a `Client` a coroutine.

    The job may be new, so it gets its task's options, hooks and middleware, as in `Task.submit`.
    They run in this order: the hooks (`send_prepared`), the app's middleware, and the request.
    """
    task = task.with_options(idempotency_key=key)
    # A request id is no field of a job. The message's id makes this request safe to repeat.
    options = {k: v for k, v in task.options.items() if v is not None and k != "request_id"}
    job = task._job_of_call(tuple(args) if isinstance(args, list) else args, options)

    def send(job: NewJob) -> Any:
        return client.send_or_start(
            job,
            message.topic,
            message.value,
            aliases=task.aliases,  # the key's job may be from before a rename of the task
            message_id=message.message_id or task.options.get("request_id"),
            value_type=message.value_type,
        )

    def through_middleware(jobs: list[NewJob]) -> Any:
        return around_create(task.app, client, send, jobs[0])

    create = partial(send_prepared, client, [OutgoingCall(task, job)], through_middleware)
    # After `using`, this also refuses any client that would not join the transaction.
    return task._create_with_handle(client, create)


def _without_recurrence(task: Any) -> Any:
    """Return the task without the recurring schedule of its decorator.

    Workers declare that schedule, and an enqueue means "run it now as well". A recurring schedule
    from `with_options` is another object. It is refused: dropping it would ignore what the caller
    asked for, and keeping it would add an endless job with each call.
    """
    schedule = task.options.get("schedule")
    if not isinstance(schedule, Recurring):
        return task
    if schedule is not task.declared_options.get("schedule"):
        raise TypeError(
            f"{task.name}: enqueue runs a task once, so its schedule cannot recur; for a recurring "
            "job, use @task(schedule=...), declare_schedule or put_schedule"
        )
    return task.with_options(schedule=None)
