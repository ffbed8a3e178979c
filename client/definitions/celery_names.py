"""What to write in place of Celery's names. Errors quote these hints; none of the names works."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self


def _by_name(hints: Mapping[str, str]) -> dict[str, str]:
    return {name: hint for names, hint in hints.items() for name in names.split()}


OPTIONS = _by_name(
    {
        "bind": "remove it and the task's first parameter, and call current_execution()",
        "base": "there are no task classes; use hooks, or a decorator below @task",
        "max_retries": "use retry=Retry(max_attempts=...), which also counts the first attempt",
        "autoretry_for": "use @task(retry_on=...)",
        "dont_autoretry_for throws": "use retry=Retry(non_retryable_errors=...)",
        "default_retry_delay retry_backoff retry_backoff_max retry_jitter retry_kwargs": (
            "use retry=Retry(initial_delay=timedelta(...), max_delay=timedelta(...))"
        ),
        "countdown": "use with_options(delay=timedelta(seconds=...))",
        "eta": "use with_options(run_at=...)",
        "expires": "use expires_after=timedelta(...) or expires_at=...",
        "time_limit": "use timeout=timedelta(seconds=...)",
        "soft_time_limit": "use @task(soft_timeout=timedelta(seconds=...))",
        "rate_limit": "a rate limit belongs to a queue: timeball queue set QUEUE --rate 10/1m",
        "task_id": "the cluster chooses ids; against duplicates, use idempotency_key=...",
        "link link_error": "use a Workflow of steps, or an on_failure hook",
        "routing_key exchange task_routes": "give each task its queue=...",
        "acks_late reject_on_worker_lost": "remove it: a job always runs again if its worker dies",
        "ignore_result track_started trail serializer compression": "remove it: it is not needed",
        "broker backend": "pass the cluster's URLs to configure(), or set TIMEBALL_URLS",
    }
)

TASK_ATTRIBUTES = _by_name(
    {
        "delay apply_async": "use enqueue(...), or with_options(...).enqueue(...) for job options",
        "delay_on_commit apply_async_on_commit": "use enqueue(...) with an outbox",
        "s si signature": "use step(...), and pass a step's output to the next one in a Workflow",
        "map starmap chunks": "use enqueue_many(...), or a Workflow of steps",
        "apply": "call the task like a function, or enqueue it in an ImmediateCluster",
        "retry": "raise RetryLater(timedelta(...)) in the task, or let the error propagate",
        "request": "use current_execution()",
        "update_state": "use current_execution().progress(...)",
        "AsyncResult": "use job(id)",
    }
)

JOB_ATTRIBUTES = _by_name(
    {
        "get wait": "use result(), or result(wait=timedelta(...))",
        "task_id": "use id",
        "ready successful failed": "use state()",
        "info": "use progress()",
        "revoke": "use cancel()",
    }
)


class _Missing:
    """An attribute that an instance lacks, unless it is assigned."""

    def __init__(self, message: str) -> None:
        self._message = message

    def __get__(self, instance: object, owner: type | None = None) -> Self:
        if instance is None:
            return self
        raise AttributeError(self._message)


def explain_attributes(cls: type, noun: str, hints: Mapping[str, str]) -> None:
    """Make each of these attributes of `cls` raise an AttributeError with its hint.

    Unlike `__getattr__`, this does not slow down the access to other attributes.
    """
    for name, hint in hints.items():
        setattr(cls, name, _Missing(f"a {noun} has no {name!r}: {hint}"))
