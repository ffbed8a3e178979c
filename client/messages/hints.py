"""What to write in place of the commonest names of Celery. Errors quote these hints."""

from collections.abc import Iterable
from typing import Any

_BY_NAMES = {
    # Keywords
    "countdown": "use with_options(delay=timedelta(seconds=...)).enqueue(...)",
    "eta": "use with_options(run_at=...).enqueue(...)",
    "delay run_at": "use with_options(...).enqueue(...), or create(schedule=...)",
    "args kwargs": "pass the arguments as in a call: enqueue(*args, **kwargs)",
    "bind": "remove it and the parameter that it fills, and call current_execution()",
    "max_retries max_attempts": "use retry=Retry(max_attempts=...), which counts the first attempt",
    "autoretry_for": "use @task(retry_on=...)",
    "default_retry_delay retry_backoff": "use retry=Retry(initial_delay=timedelta(...))",
    "expires": "use expires_after=timedelta(...) or expires_at=...",
    "time_limit": "use timeout=timedelta(seconds=...)",
    "soft_time_limit": "use @task(soft_timeout=timedelta(seconds=...))",
    "rate_limit": "use limits=[app.limit(name, rate_limit=...)], or set it in app.queue(...)",
    "task_id": "the cluster chooses ids; against duplicates, use idempotency_key=...",
    "acks_late ignore_result": "remove it: it is not needed",
    "broker backend": "pass the cluster's URLs to configure(), or set TIMEBALL_URLS",
    "minute hour day_of_week": 'use an expression, such as Cron("30 7 * * mon")',
    "timezone": "give the schedule or the App time_zone=...",
    # Attributes of a task
    ".delay .apply_async": "use enqueue(...), or with_options(...).enqueue(...) for job options",
    ".s .si": "use step(...), and pass a step's output to the next one in a Workflow",
    ".retry": "raise RetryLater(timedelta(...)) in the task, or let the error propagate",
    ".request": "use current_execution()",
    # Attributes of a job's handle
    ".get": "use result(), or result(wait=timedelta(...))",
    ".ready .successful": "use state()",
    ".revoke": "use cancel()",
}
HINTS = {name: hint for names, hint in _BY_NAMES.items() for name in names.split()}


def refuse_keywords(caller: str, unknown: Iterable[str]) -> None:
    """Raise TypeError for the first of these keywords that has a hint."""
    for name in unknown:
        if name in HINTS:
            # A constructor calls this while it handles msgspec's own error, which has no hint.
            raise TypeError(f"{caller}: unknown option {name!r}; {HINTS[name]}") from None


def explain_attribute(instance: object, name: str) -> Any:
    """Serves as `__getattr__`. Hide it from type checkers, which would then accept any name."""
    if hint := HINTS.get(f".{name}"):
        raise AttributeError(f"{type(instance).__name__} has no {name!r}: {hint}")
    return object.__getattribute__(instance, name)  # raises Python's own error
