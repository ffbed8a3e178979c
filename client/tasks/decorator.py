"""The `@task` decorator, for a task without an app."""

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Unpack, cast, overload

from timeball.client.definitions.times import Duration
from timeball.client.handlers.executors import RunIn
from timeball.client.handlers.task_policy import RetryOn
from timeball.client.messages import Retry, Schedule
from timeball.client.messages.durations import either
from timeball.client.tasks.base import Options
from timeball.client.tasks.definition import Task
from timeball.client.tasks.options import OtherTaskOptions, TaskOptions
from timeball.client.values.unchecked import CheckArguments


@overload
def task[**P, R](function: Callable[P, R], /) -> Task[P, R]: ...


@overload
def task[**P, R](
    *,
    queue: str = ...,
    retry: Retry | None = ...,
    retry_on: RetryOn | None = ...,
    timeout: timedelta | None = ...,
    schedule: Schedule | None = ...,
    priority: int = ...,
    soft_timeout: timedelta | None = ...,
    run_in: RunIn | None = ...,
    sensitive: Sequence[str] | None = ...,
    name: str | None = None,
    aliases: Sequence[str] = (),
    **options: Unpack[OtherTaskOptions],
) -> Callable[[Callable[P, R]], Task[P, R]]: ...


def task(
    function: Callable[..., Any] | None = None,
    /,
    *,
    name: str | None = None,
    aliases: Sequence[str] = (),
    run_in: RunIn | None = None,
    slots: int = 1,
    check_result: bool = True,
    retry_on: RetryOn | None = None,
    soft_timeout: timedelta | None = None,
    soft_timeout_ms: Duration | None = None,
    sensitive: Sequence[str] | None = (),
    wait_for_worker: timedelta | None = None,
    strict_retry: bool = False,
    check_arguments: CheckArguments = "strict",
    **options: Unpack[TaskOptions],
) -> Any:
    """Turn a function into a `Task`: ``@task``, or ``@task(queue=…, retry=…)``.

    Args:
        function: A plain or async function.
        queue: The queue of its jobs. Default: "default".
        retry: How often and when a failed job runs again. Default: five attempts.
        timeout: The longest time for one attempt. Default: no limit.
        schedule: With a recurring one, the task's workers keep one job that calls it.
        priority: From 0 to 9. Among due jobs, 9 runs first.
        name: The name stored in each job. Default: the function's name.
        aliases: Earlier names of the task, whose jobs its workers also run.
        run_in: "loop", "thread" or "process". Default: the event loop for an async function, else a
            thread.
        slots: How many of a worker process's slots, its `concurrency`, each job takes.
        check_result: If false, the result is converted to the annotation in the reading process,
            even if that changes it.
        retry_on: Retry only these exception classes and their subclasses. Any other error of the
            function, except `RetryLater`, ends the job. Default: retry all.
        soft_timeout: Raise `SoftTimeout` inside the function after this long. It must be below
            `timeout`, which then defaults to 30 s more.
        sensitive: The names of arguments to mask in lists, searches, logs, errors and exports.
            They are still stored as they are.
        wait_for_worker: How long a job whose argument names do not fit the function waits for a
            worker with other code, before its attempts fail. Default: an hour.
        strict_retry: Retry nothing but `retry_on`, which then defaults to `()`: neither a hard
            timeout, nor an error of a hook, nor a crash of the task's own process.
        check_arguments: With "warn", a plain argument or result that does not fit its annotation
            passes as it is, and is logged once. Default: "strict", which refuses it.
        **options: Defaults for the task's jobs: the arguments of `Client.create`, except `payload`.
            `deadline`, `expires_after` and `cleanup_timeout` take a timedelta for the `…_ms` ones.
            `tenant` takes the name of the argument that identifies a job's customer.

    Raises:
        TypeError: The function cannot be a task; the message names the parameter.
    """
    # These settings say how the function runs. Only `options` are sent with its jobs.
    make = partial(
        Task,
        name=name,
        aliases=aliases,
        run_in=run_in,
        options=cast("Options", options),
        slots=slots,
        check_result=check_result,
        retry_on=retry_on,
        soft_timeout_ms=either("soft_timeout", soft_timeout, soft_timeout_ms),
        sensitive=sensitive,
        wait_for_worker=wait_for_worker,
        strict_retry=strict_retry,
        check_arguments=check_arguments,
    )
    return make if function is None else make(function)
