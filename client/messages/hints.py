"""What to write in place of the names of Celery, RQ, Dramatiq, arq and Huey.

Errors quote these hints; none of the names works.
"""

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])


def _by_name(hints: Mapping[str, str]) -> dict[str, str]:
    return {name: hint for names, hint in hints.items() for name in names.split()}


_CONNECTION = "pass the cluster's URLs to configure(), or set TIMEBALL_URLS"
_SCHEDULE = "use @app.task(schedule=Cron(...)), or schedule=Every(timedelta(...))"
_CONCURRENCY = (
    "use limits=[app.limit(name, max_concurrency=...)], or for a whole queue "
    "app.queue(name, max_concurrency=...)"
)
_RATE = (
    "use limits=[app.limit(name, rate_limit=RateLimit(executions=..., per=timedelta(...)))], or "
    "for a whole queue app.queue(name, rate_limit=RateLimit(...))"
)
_BACKOFF = "use retry=Retry(initial_delay=timedelta(...), max_delay=timedelta(...))"
_UNNEEDED = "remove it: it is not needed"

START_OPTIONS = _by_name(
    {
        "countdown delay _defer_by": "use with_options(delay=timedelta(seconds=...)).enqueue(...)",
        "eta run_at _defer_until": "use with_options(run_at=...).enqueue(...)",
    }
)

OPTIONS = START_OPTIONS | _by_name(
    {
        "delay delay_ms": f"{START_OPTIONS['delay']}, or create(schedule=After(...))",
        "run_at": f"{START_OPTIONS['run_at']}, or create(schedule=At(...))",
        "bind context": "remove it and the parameter that it fills, and call current_execution()",
        "base actor_class": "there are no task classes; use hooks, or a decorator below @task",
        "actor_name shadow": "use @task(name=...)",
        "args kwargs": "pass the arguments as in a call: enqueue(*args, **kwargs)",
        "max_retries retries max_tries max_attempts attempts": (
            "use retry=Retry(max_attempts=...), which also counts the first attempt"
        ),
        "autoretry_for retry_when retry_on": "use @task(retry_on=...)",
        "dont_autoretry_for throws non_retryable_errors": (
            "use retry=Retry(non_retryable_errors=...)"
        ),
        "default_retry_delay retry_backoff retry_backoff_max retry_jitter retry_kwargs "
        "retry_delay min_backoff max_backoff backoff": _BACKOFF,
        "expires _expires ttl max_age": "use expires_after=timedelta(...) or expires_at=...",
        "time_limit job_timeout default_timeout": "use timeout=timedelta(seconds=...)",
        "soft_time_limit": "use @task(soft_timeout=timedelta(seconds=...))",
        "rate_limit": _RATE,
        "max_concurrency concurrency max_jobs": _CONCURRENCY,
        "max_concurrency_per_key": "use app.queue(name, max_concurrency_per_key=...)",
        "task_id job_id _job_id unique": (
            "the cluster chooses ids; against duplicates, use idempotency_key=..."
        ),
        "link link_error depends_on": "use a Workflow of steps, or an on_failure hook",
        "on_failure on_success on_stopped on_retry on_retry_exhausted": (
            "use a hook: @app.on_failure, @app.on_retry or @app.after_run"
        ),
        "routing_key exchange task_routes queue_name _queue_name": "give each task its queue=...",
        "at_front": "use priority=9",
        "meta description": "use tags=[...], or with_options(headers=...)",
        "result_ttl failure_ttl result_expires keep_result keep_result_forever": (
            "use app.queue(name, archive_keep=timedelta(...))"
        ),
        "cron crontab every run_every interval interval_ms repeat beat_schedule": _SCHEDULE,
        "timezone tz utc": "use Cron(..., time_zone=...)",
        "immediate is_async task_always_eager": "in tests, use an ImmediateCluster",
        "acks_late reject_on_worker_lost": "remove it: a job always runs again if its worker dies",
        "ignore_result store_results track_started trail serializer compression pydantic typing "
        "notify_shutdown": _UNNEEDED,
        "broker broker_url backend result_backend connection redis_settings": _CONNECTION,
    }
)

CONSTRUCTOR_KEYWORDS = {
    "App": _by_name({"timezone tz utc": "use App(..., time_zone=...)"}),
    "Retry": OPTIONS
    | _by_name(
        {
            "max": OPTIONS["max_retries"],
            "interval interval_ms delay delay_ms countdown": _BACKOFF,
            "defer": "Retry is a policy; in a task, raise RetryLater(timedelta(...))",
        }
    ),
    "Cron": _by_name(
        {
            "second minute hour day month weekday day_of_week day_of_month month_of_year": (
                'use an expression, such as Cron("30 7 * * mon") for 07:30 on Mondays'
            ),
            "timezone tz": OPTIONS["timezone"],
            "after_end": "only an interval has it: Every(timedelta(...), after_end=True)",
            "immediately": "only an interval has it; trigger the schedule for one run now",
        }
    ),
    "Every": _by_name(
        {
            "seconds minutes hours days weeks": "use Every(timedelta(...))",
            "month year years": "use Every(months=...), with 12 for a year",
            "timezone tz": "use Every(..., time_zone=...)",
        }
    ),
}

CONSTRUCTOR_KEYWORDS["Interval"] = CONSTRUCTOR_KEYWORDS["Every"]

DELAY_KEYWORDS = _by_name(
    {
        "countdown defer delay after seconds eta": (
            "pass timedelta(seconds=...) as the first argument"
        ),
        "exc": "write raise ... from error",
        "max_retries": "give the task retry=Retry(max_attempts=...)",
    }
)

HANDLE_KEYWORDS = _by_name(
    {
        "timeout block blocking": "use result(wait=timedelta(seconds=...))",
        "propagate": "catch TaskFailed",
        "interval poll_delay preserve terminate signal": _UNNEEDED,
        "eta countdown": "use reschedule(run_at=...) or reschedule(delay=timedelta(...))",
    }
)

APP_ATTRIBUTES = _by_name(
    {
        "actor job": "use @app.task",
        "start": "use app.run(), or app.running().start() for a worker in the background",
        "astart": "use `await app.running().astart()`",
        "periodic_task add_periodic_task cron": _SCHEDULE,
        "send_task enqueue enqueue_job enqueue_in enqueue_at": "call the task's own enqueue(...)",
        "AsyncResult fetch_job": "call the task's own job(id)",
        "autodiscover_tasks": "use App(name, include=[...])",
        "conf config_from_object": "pass defaults to App(...), and URLs to configure()",
        "lock_task": _CONCURRENCY,
        "rate_limit": _RATE,
    }
)

TASK_ATTRIBUTES = _by_name(
    {
        "delay apply_async send send_with_options": (
            "use enqueue(...), or with_options(...).enqueue(...) for job options"
        ),
        "enqueue_in enqueue_at schedule": "use with_options(delay=...) or (run_at=...) to enqueue",
        "delay_on_commit apply_async_on_commit": "use enqueue(...) with an outbox",
        "s si signature subtask message message_with_options": (
            "use step(...), and pass a step's output to the next one in a Workflow"
        ),
        "map starmap chunks": "use enqueue_many(...), or a Workflow of steps",
        "apply call_local": "call the task like a function, or enqueue it in an ImmediateCluster",
        "retry": "raise RetryLater(timedelta(...)) in the task, or let the error propagate",
        "max_retries MaxRetriesExceededError": (
            "with run = current_execution(), the last attempt has run.attempt == run.max_attempts"
        ),
        "request": "use current_execution()",
        "update_state": "use current_execution().progress(...)",
        "AsyncResult": "use job(id)",
    }
)

JOB_ATTRIBUTES = _by_name(
    {
        "get wait get_result return_value latest_result result_info": (
            "use result(), or result(wait=timedelta(...))"
        ),
        "traceback exc_info": "result() raises TaskFailed, which has the traceback",
        "task_id message_id": "use id",
        "ready successful failed get_status refresh is_finished is_failed is_queued is_started "
        "is_scheduled is_canceled is_ready is_revoked": "use state()",
        "info meta get_meta": "use progress()",
        "revoke abort delete": "use cancel()",
    }
)


class _Missing:
    """An attribute that an instance lacks, unless it is assigned or another base class has it."""

    def __init__(self, cls: type, name: str, message: str) -> None:
        self._cls = cls
        self._name = name
        self._message = message

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        try:
            return getattr(super(self._cls, owner if instance is None else instance), self._name)
        except AttributeError:
            if instance is None:
                return self
            raise AttributeError(self._message) from None


def explain_attributes(cls: type, noun: str, hints: Mapping[str, str]) -> None:
    """Make each of these attributes of `cls` raise an AttributeError with its hint.

    Unlike `__getattr__`, this does not slow down the access to other attributes.
    """
    for name, hint in hints.items():
        setattr(cls, name, _Missing(cls, name, f"{noun} has no {name!r}: {hint}"))


def refuse_keywords(caller: str, unknown: Iterable[str], hints: Mapping[str, str]) -> None:
    """Raise TypeError for the first of these keywords that has a hint."""
    for name in unknown:
        if name in hints:
            # A constructor calls this while it handles msgspec's own error, which has no hint.
            raise TypeError(f"{caller}: unknown option {name!r}; {hints[name]}") from None


def explains_keywords(method: F) -> F:
    """Make a method of a handle raise TypeError with a hint for each of `HANDLE_KEYWORDS`."""
    caller = f"{method.__name__}()"

    def call(*args: Any, **kwargs: Any) -> Any:
        refuse_keywords(caller, kwargs, HANDLE_KEYWORDS)
        return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await call(*args, **kwargs)

    wrapper = call_async if inspect.iscoroutinefunction(method) else call
    return cast("F", functools.wraps(method)(wrapper))
