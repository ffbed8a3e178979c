"""The methods of `Task` that use the current client: `enqueue` and its relatives.

A job's way begins here. Each method drops the recurring schedule of the decorator, so that the job
runs once. It chooses the destination: the cluster, unless a database transaction is open. Then it
runs a coroutine of `sending`.

The leading parameters are positional-only, because every keyword belongs to the user's function.
"""

# A handle's class depends on `blocking`, so the coroutines below these methods return `Any`.
# mypy: warn-return-any=False

from collections.abc import Coroutine
from typing import Any, Protocol, Self, overload

from timeball.client.api.inheritance import with_inherited
from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.times import Duration
from timeball.client.errors import Unavailable
from timeball.client.messages import Recurring
from timeball.client.outbox.destination import for_enqueue, for_id, wait_limit
from timeball.client.tasks.base import CallArguments, P, R, TaskBase
from timeball.client.tasks.full_queues import WhenFull
from timeball.client.tasks.job_lookups import find_job
from timeball.client.tasks.prepared import PreparedCall
from timeball.client.tasks.results import JobsOf, SyncTaskJob, TaskJob, result_by_id
from timeball.client.tasks.sending import (
    Calls,
    checked_calls,
    send_job,
    send_jobs,
    send_with_message,
)
from timeball.client.transport.outage import drop_frames


class WithResult[T](Protocol):
    """A task whose jobs have a result of type `T`. For an async function, that is the awaited type.

    It is the type of `self` in the methods that return a handle or a result. Otherwise each of them
    would need the two overloads of `_awaited`.
    """

    def _awaited(self) -> EnqueueMethods[..., T]: ...
    async def _enqueue(self, args: Any, kwargs: Any, *, blocking: bool) -> Any: ...


class EnqueueMethods(TaskBase[P, R]):
    """A base of `Task`."""

    @overload
    def _awaited[T](self: EnqueueMethods[P, Coroutine[Any, Any, T]]) -> EnqueueMethods[P, T]: ...
    @overload
    def _awaited(self) -> EnqueueMethods[P, R]: ...
    def _awaited(self) -> Any:
        return self

    def enqueue[T](self: WithResult[T], /, *args: P.args, **kwargs: P.kwargs) -> SyncTaskJob[T]:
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
            return run_sync(self._enqueue(args, kwargs, blocking=True))
        except Unavailable as error:
            drop_frames(error)  # the client's own frames do not explain an outage
            raise

    async def aenqueue[T](self: WithResult[T], /, *args: P.args, **kwargs: P.kwargs) -> TaskJob[T]:
        """Like `enqueue`, for async code. It uses `current_client`."""
        try:
            return await self._enqueue(args, kwargs, blocking=False)
        except Unavailable as error:
            drop_frames(error)
            raise

    async def _enqueue(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], *, blocking: bool
    ) -> Any:
        task = self._once()
        destination = await for_enqueue(self._connection, self.app, blocking=blocking)
        payload, options = task._checked_call(args, kwargs, task.options)
        return await send_job(task, destination, payload, with_inherited(options))

    def prepare(self, /, *args: P.args, **kwargs: P.kwargs) -> PreparedCall:
        """Return a call with this task's options, for `enqueue_many`. It creates no job.

        After `with_options`, it gives one job of a batch its own time, key or other options.
        Hooks and middleware run when the batch is sent.

        Raises:
            TypeError: As for `enqueue`.
            InvalidRequest: An argument or an option is invalid.
        """
        task = self._once()
        # None marks an option that `with_options` has removed, so the job gets its default.
        options = {k: v for k, v in task.options.items() if v is not None}
        if "request_id" in options:  # it names a whole request, which the jobs of a batch share
            raise TypeError(f"{task.name}: a job of a batch has no request_id; use idempotency_key")
        return PreparedCall(task, task._new_job(args, kwargs, options))

    def enqueue_many[T](
        self: WithResult[T], calls: Calls, /, *, when_full: WhenFull = "refuse"
    ) -> JobsOf[SyncTaskJob[T]]:
        """Enqueue one job per call, in batches. See `submit_many` for the arguments and result."""
        return run_sync(self._awaited()._enqueue_many(calls, when_full, blocking=True))

    async def aenqueue_many[T](
        self: WithResult[T], calls: Calls, /, *, when_full: WhenFull = "refuse"
    ) -> JobsOf[TaskJob[T]]:
        """Like `enqueue_many`, for async code."""
        return await self._awaited()._enqueue_many(calls, when_full, blocking=False)

    async def _enqueue_many(self, calls: Calls, when_full: WhenFull, *, blocking: bool) -> Any:
        task = self._once()
        destination = await for_enqueue(self._connection, self.app, blocking=blocking)
        return await send_jobs(task, destination, checked_calls(task, calls, when_full))

    def send_or_start[T](
        self: WithResult[T],
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> SyncTaskJob[T]:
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
        task = self._awaited()._once().with_options(idempotency_key=key)
        destination = run_sync(for_enqueue(task._connection, task.app, blocking=True))
        message = {"message_id": message_id, "value_type": value_type}
        return run_sync(send_with_message(task, destination, args, topic, value, **message))

    async def asend_or_start[T](
        self: WithResult[T],
        key: str,
        topic: str,
        value: Any = None,
        /,
        *,
        args: CallArguments = (),
        message_id: str | None = None,
        value_type: Any = None,
    ) -> TaskJob[T]:
        """Like `send_or_start`, for async code."""
        task = self._awaited()._once().with_options(idempotency_key=key)
        destination = await for_enqueue(task._connection, task.app, blocking=False)
        message = {"message_id": message_id, "value_type": value_type}
        return await send_with_message(task, destination, args, topic, value, **message)

    def job[T](self: WithResult[T], job_id: str, /) -> SyncTaskJob[T]:
        """Return the handle of one of this task's jobs, given the `id` of an earlier handle.

        A job is this task's if it has its name or an alias, and is in its queue or from its app.
        After `with_options(queue=…)`, it must be in that queue. An app whose own queue is not named
        after it, such as a region's, looks only in that queue and the task's. No task looks in
        another queue while workers serve it whose code has the task in a different one.
        Ids can be guessed, so check first that the user may see this job.

        Raises:
            NotFound: There is no such job, it is no longer retained, or it is another task's.
        """
        return run_sync(find_job(self._awaited(), job_id, blocking=True))

    async def ajob[T](self: WithResult[T], job_id: str, /) -> TaskJob[T]:
        """Like `job`, for async code."""
        return await find_job(self._awaited(), job_id, blocking=False)

    def get_result[T](
        self: WithResult[T], execution_id: str, /, *, wait_ms: Duration | None = None
    ) -> T:
        """Wait for an execution and return its result: `result` with the current client."""
        task = self._awaited()
        destination = for_id(execution_id, task.app, blocking=True)
        return run_sync(result_by_id(task, destination, execution_id, wait_limit(wait_ms)))

    async def aget_result[T](
        self: WithResult[T], execution_id: str, /, *, wait_ms: Duration | None = None
    ) -> T:
        """Like `get_result`, for async code."""
        task = self._awaited()
        destination = for_id(execution_id, task.app, blocking=False)
        return await result_by_id(task, destination, execution_id, wait_limit(wait_ms))

    def _once(self) -> Self:
        """Return the task without the recurring schedule of its decorator.

        Workers declare that schedule, and an enqueue means "run it now as well". A recurring
        schedule from `with_options` is another object. It is refused: dropping it would ignore what
        the caller asked for, and keeping it would add an endless job with each call.
        """
        schedule = self.options.get("schedule")
        if not isinstance(schedule, Recurring):
            return self
        if schedule is not self.declared_options.get("schedule"):
            raise TypeError(
                f"{self.name}: enqueue runs a task once, so its schedule cannot recur; for a "
                "recurring job, use @task(schedule=...), declare_schedule or put_schedule"
            )
        return self.with_options(schedule=None)
